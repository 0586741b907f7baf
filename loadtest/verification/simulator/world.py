"""Assembles the hosts of one simulation and decides whether the cluster can recover."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    is_takeover_quorum,
    is_write_quorum,
)
from loadtest.client.history import History, Line, gathered
from loadtest.verification.simulator.events import EventKind, Listener, SimEvent
from loadtest.verification.simulator.hosts.acquirer import SimAcquirer
from loadtest.verification.simulator.hosts.acquirer_observer import AcquirerObserver
from loadtest.verification.simulator.hosts.acquirer_probes import (
    HeldMessageOperator,
    ImpatientMerchant,
    PendingInquiryProbe,
)
from loadtest.verification.simulator.hosts.archiver import SimArchiver
from loadtest.verification.simulator.hosts.coordinators import SimCoordinator
from loadtest.verification.simulator.hosts.node import ClusterContext, SimNode
from loadtest.verification.simulator.hosts.operators import SimOperator
from loadtest.verification.simulator.hosts.probes import FollowUpProbe, StaleReadProbe
from loadtest.verification.simulator.hosts.retention_observer import RetentionObserver
from loadtest.verification.simulator.hosts.terminals import SimTerminal
from loadtest.verification.simulator.loop import SeededRandom
from loadtest.verification.simulator.plan import Setup
from node.replication.interface import HaltCause


def why_unrecoverable(world: World) -> str:
    """Return a message if too few intact disks remain for the cluster to recover, or else ""."""
    configuration = world.etcd.configuration
    if configuration is None:
        return ""
    return why_unavailable(configuration, disks(world))


def disks(world: World) -> set[ReplicaId]:
    """Return the IDs of the replicas with a usable disk: never corrupted, and not rolled back."""
    return {
        ReplicaId(name, node.disk.disk_id)
        for name, node in world.nodes.items()
        if (node.up or not node.disk.ignored_fsync) and not node.disk.was_corrupted
    }


def why_unavailable(configuration: Configuration, available: Collection[ReplicaId]) -> str:
    """Return a message if the `available` replicas are too few to elect and commit, or else "".

    They need a takeover quorum in the active site (T4), and either a write quorum or enough copies
    to evict the missing replicas (S5, S6).
    """
    site = configuration.active_site
    left = {
        each: frozenset(members.intersection(available))
        for each, members in configuration.in_sync.items()
    }
    counting = f"{len(left[site])} of the {len(configuration.active_set)} in-sync disks"
    if not is_takeover_quorum(configuration, site, available):
        return f"{counting} in the active site {site} are left: no takeover quorum"
    if is_write_quorum(configuration, available):
        return ""
    kept = configuration
    for each, members in left.items():
        kept = kept.with_set(each, members)
    if kept.copies() < configuration.copies_min:
        return (
            f"{counting} in the active site {site} are left, {len(kept.members)} in all: "
            f"fewer copies than {configuration.copies_min}, so eviction is not allowed"
        )
    return ""


_TERMINALS_START_MS: Final = 600.0
"""When terminals start, which is while the cluster is still initialising."""

_OPERATOR_DELAY_MS: Final = (800.0, 4_000.0)
"""Min and max time until an operator restarts a halted node."""


class World(ClusterContext):
    """A complete simulated system: nodes, coordinators, etcd, terminals, acquirers and operator."""

    def __init__(self, seed: int, setup: Setup, listeners: Sequence[Listener] = ()) -> None:
        super().__init__(setup, SeededRandom(seed), tuple(listeners), [self._restart_halted_node])
        self.acquirer_observer = observer = AcquirerObserver(self)
        for each in setup.acquirers:
            self.acquirers[each.settings.name] = SimAcquirer(each, self, observer)
        for name in setup.nodes:
            self.nodes[name] = SimNode(name, self)
        self.lines: list[Line] = []
        self.operator = SimOperator(self)
        self.coordinators = {place: SimCoordinator(place, self) for place in setup.places}
        self.terminals = [
            SimTerminal(number, self, self.lines.append) for number in range(setup.terminals)
        ]
        self.probes = [StaleReadProbe(self, self.lines), FollowUpProbe(self, self.lines)]
        if setup.acquirers:
            self.listeners = (*self.listeners, observer.on_observation)
            self.probes += [PendingInquiryProbe(self, observer), ImpatientMerchant(self)]
            self.probes.append(HeldMessageOperator(self, self.acquirers))
        self.retention_observer: RetentionObserver | None = None
        self.archiver: SimArchiver | None = None
        if setup.retention:
            self.retention_observer = watcher = RetentionObserver(self, setup.retention)
            self.listeners = (*self.listeners, watcher.on_observation)
            self.archiver = SimArchiver(self, setup.retention, watcher.archive, self._race_deletion)

    # -- lifecycle ---------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start all hosts and initialise the cluster (E1)."""
        for node in self.nodes.values():
            node.start()
        self.operator.initialise()
        for coordinator in self.coordinators.values():
            coordinator.start()
        for probe in self.probes:
            probe.start()
        if self.archiver:
            self.archiver.start()
        for terminal in self.terminals:
            self.timeline.at(_TERMINALS_START_MS, terminal.start)

    def run(self, until_ms: float) -> None:
        """Advance virtual time. Raises `Violation` or `UnhandledError` if the run fails."""
        self.timeline.run(until_ms)
        if self.violation is not None:
            raise self.violation

    def heal(self) -> None:
        """Clear all faults and restart every stopped process."""
        self.network.restore_links()
        self.network.recover()
        self.network.profile = replace(self.network.profile, loss=0.0, repeat=0.0)
        self.heal_processes([host.name for host in self.processes])
        self.emit(EventKind.PHASE, "simulator", "liveness")

    def heal_processes(self, names: Collection[str]) -> None:
        """Heal etcd, the acquirers and the named nodes and coordinators, but not their links."""
        self.etcd.profile = replace(self.etcd.profile, answer_lost=0.0, late=0.0)
        self.etcd.end_outage()
        for acquirer in self.acquirers.values():
            acquirer.is_down, acquirer.profile = False, acquirer.usual_profile.without_faults()
            acquirer.refused_nodes.clear()
        for host in self.processes:
            if host.name not in names:
                continue
            if isinstance(host, SimNode):
                host.clock_error_ms, host.clock_rate = 0.0, 1.0
                host.disk.repair()
                host.restart_after_stop = True
            del self.starved[host.name]
            host.wake()
            host.start()

    def close(self) -> None:
        """Kill all remaining processes."""
        for host in self.network.hosts.values():
            if host.loop is not None:
                host.loop.kill()

    def _race_deletion(self, keys: Collection[str]) -> None:
        """Make a terminal send a request about one of `keys`, just as they are being deleted."""
        terminal = self.rngs.of("races").choice(self.terminals[: self.setup.terminals])
        self.timeline.after(0.0, partial(terminal.race_deletion, keys))

    # -- inspection --------------------------------------------------------------------------------

    @property
    def processes(self) -> list[SimNode | SimCoordinator]:
        """The nodes and the coordinators."""
        return [*self.nodes.values(), *self.coordinators.values()]

    @property
    def history(self) -> History:
        """The terminals' requests and responses so far."""
        return gathered(self.lines)

    def leader(self) -> str:
        """The node that holds the leader key, or ""."""
        record = self.etcd.leader
        return record.node if record is not None else ""

    # -- recovery of halted nodes ------------------------------------------------------------------

    def _restart_halted_node(self, observed: SimEvent) -> None:
        """Restart a halted node after a delay, on a new disk if its own is damaged or discarded."""
        if observed.kind is not EventKind.HALTED:
            return
        node, incarnation = self.nodes[observed.who], self.nodes[observed.who].incarnation
        if node.last_halt_cause is HaltCause.DISK_FULL:
            return  # it restarts itself when there is space
        needs_new_disk = node.last_halt_cause in (HaltCause.DISCARDED, HaltCause.DAMAGED)

        def restart() -> None:
            """Restart the halted node, on a new disk if needed, unless its process has exited."""
            if node.incarnation != incarnation or not node.up:
                return
            if needs_new_disk:
                node.lose_disk()
            else:
                node.crash("restarted by the operator")
            node.start()

        wait = self.rngs.of("attendants").uniform(*_OPERATOR_DELAY_MS)
        self.timeline.after(wait, restart)
