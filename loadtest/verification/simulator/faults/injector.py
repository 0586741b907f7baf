"""Resolves fault targets to hosts, and applies and reverts faults.

Resolution is deterministic and prefers running nodes, so that a fault has an effect.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.acquirer import SimAcquirer
from loadtest.verification.simulator.hosts.coordinators import SimCoordinator
from loadtest.verification.simulator.hosts.node import SimNode
from loadtest.verification.simulator.hosts.terminals import SimTerminal
from loadtest.verification.simulator.plan import ETCD, Fault, FaultKind, Target
from loadtest.verification.simulator.world import World

Names = tuple[str, ...]
"""The host names that a target resolves to; empty if no host has that role."""


def resolve_target(world: World, target: Target, pick: int, triggering: str = "") -> Names:
    """Resolve a fault's target role, such as leader or standby site, to host names.

    `pick` chooses among several candidates. `triggering` is the host that fired the trigger.
    """
    active, standby = sites(world)
    leader = world.leader()
    match target:
        case Target.EVERYTHING:
            return tuple(world.nodes)
        case Target.ETCD:
            return (ETCD,)
        case Target.ACTIVE_SITE:
            return world.setup.sites[active]
        case Target.STANDBY_SITE:
            return world.setup.sites.get(standby, ())
        case Target.COORDINATOR:
            return _pick_one(
                [coordinator.name for coordinator in world.coordinators.values()], pick
            )
        case Target.TERMINAL:
            return _pick_one([terminal.name for terminal in world.terminals], pick)
        case Target.ACQUIRER:
            return _pick_one(list(world.acquirers), pick)
        case Target.LEADER:
            return _first_node(world, leader) or _pick_one(_running_nodes(world, active))
        case Target.CUED:
            return _first_node(world, triggering, leader) or _pick_one(
                _running_nodes(world, active)
            )
        case Target.FOLLOWER:
            return _pick_one(_running_nodes(world, active, leader, triggering), pick)
        case Target.STANDBY:
            return _pick_one(
                _running_nodes(world, standby, triggering) or _running_nodes(world, standby), pick
            )


def sites(world: World) -> tuple[str, str]:
    """Return the names of the active and the standby site; the latter is "" with only one site."""
    configuration = world.etcd.configuration
    every = list(world.setup.sites)
    active = configuration.active_site if configuration is not None else every[0]
    return active, next((site for site in every if site != active), "")


def _first_node(world: World, *names: str) -> Names:
    """Return a 1-tuple with the first of `names` that is a Kessai node, or () if none is."""
    return tuple(name for name in names if name in world.nodes)[:1]


def _running_nodes(world: World, site: str, *but: str) -> Names:
    """Return the site's running nodes except `but`, or its stopped ones if none is running."""
    others = tuple(name for name in world.setup.sites.get(site, ()) if name not in but)
    return tuple(name for name in others if world.nodes[name].up) or others


def _pick_one(names: Sequence[str], pick: int = 0) -> Names:
    """Select one fault target from the candidates by index, wrapping around.

    The result is empty if there are none.
    """
    return (names[pick % len(names)],) if names else ()


Links = set[tuple[str, str]]
Injection = Iterator[None]
"""A generator that applies a fault before its `yield` and reverts it afterwards."""

_MIN_STALL_MS: Final = 50.0
"""The shortest stall during CPU starvation."""
_POLL_MS: Final = 200.0
"""How often to check whether a stopping process has exited."""

_ACQUIRER_FIELDS: Final = {
    FaultKind.ACQUIRER_SLOW: "max_ms",
    FaultKind.ACQUIRER_SILENT: "response_loss",
    FaultKind.ACQUIRER_LOSES: "request_loss",
    FaultKind.ACQUIRER_DELAYS: "late_payments",
    FaultKind.ACQUIRER_ERRORS: "errors",
    FaultKind.ACQUIRER_GARBLES: "invalid",
    FaultKind.ACQUIRER_CUTOVER: "cutover",
    FaultKind.ACQUIRER_DEFERS: "defers",
    FaultKind.ACQUIRER_REJECTS: "rejects",
}
"""The field of `AcquirerProfile` that each fault sets to its magnitude."""


class FaultInjector:
    """Applies and reverts process, disk, network, clock, etcd and acquirer faults in a simulation.

    Link cuts and etcd outages are reference-counted, so they may overlap.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._cuts: Counter[tuple[str, str]] = Counter()
        self._outages = 0

    def inject(self, fault: Fault, names: Names) -> Callable[[], None]:
        """Apply `fault` to the named hosts and return a function that reverts it."""
        injections = list(self._injections(fault, names))

        def advance_injections() -> None:
            """Advance each part of the fault: the first call applies it, the second reverts it."""
            for injection in injections:
                next(injection, None)

        advance_injections()
        return advance_injections

    def _injections(self, fault: Fault, names: Names) -> Iterator[Injection]:
        """Yield generators that apply `fault` on their first `next()` and undo it on the second.

        A fault with nothing to undo, such as a handover, is applied directly.
        """
        world = self._world
        match fault.what:
            case FaultKind.ETCD_AWAY:
                yield self._etcd_outage()
            case FaultKind.UNHEARD:
                yield self._silence_etcd()
            case FaultKind.HANDOVER:
                world.operator.handover()
            case FaultKind.SWITCH:
                world.operator.switch(world.setup.nodes[names[0]])
            case FaultKind.PROMOTE:
                world.operator.promote(world.setup.nodes[names[0]])
            case FaultKind.WINDOW:
                world.operator.stop_services(round(fault.for_ms))
            case FaultKind.SET_COPIES_MIN:
                world.operator.set_copies_min(names[0], round(fault.magnitude))
            case FaultKind.CORRECT_TIME:
                world.operator.correct_time(fault.magnitude)
            case FaultKind.COMPACT:
                world.etcd.keyspace.compact()
            case FaultKind.SWITCH_OFF:
                for terminal in world.terminals:
                    if terminal.name in names:
                        yield self._power_off_terminal(terminal)
            case FaultKind.LOSSY | FaultKind.LAGGING | FaultKind.REPEATING:
                yield self._degrade_links(fault, names)
            case FaultKind.BUSY:
                coordinators = [coordinator.name for coordinator in world.coordinators.values()]
                together = (*names, *coordinators) if fault.target is Target.EVERYTHING else names
                yield self._starve_cpu(together, fault.magnitude)
            case FaultKind.CRASH | FaultKind.PAUSE | FaultKind.STOP:
                for number, name in enumerate(names):
                    yield self._process_fault(fault, name, number)
            case FaultKind.REFUSED_BY_ACQUIRERS:
                yield self._refuse_lines(names)
            case _ if fault.target is Target.ACQUIRER:
                yield self._acquirer_fault(fault, world.acquirers[names[0]])
            case _:
                if links := self.links(fault.what, names):
                    yield self._cut_links(links, f"{' '.join(names)} {fault.what}")
                else:
                    for name in names:
                        if name in world.nodes:
                            yield self._node_fault(fault, world.nodes[name])

    # -- processes -------------------------------------------------------------------------------

    def _process_fault(self, fault: Fault, name: str, number: int) -> Injection:
        """Pause, stop or kill a process, and resume or restart it when the fault ends."""
        host, timeline = self._find_host(name), self._world.timeline
        if fault.what is FaultKind.PAUSE:
            host.pause()
            yield
            host.wake()
        elif fault.what is FaultKind.STOP and isinstance(host, SimNode):
            incarnation = host.incarnation
            host.stop()
            yield
            self._restart_after_exit(host, incarnation)
        else:
            host.crash()
            yield
            # After a loss of power the machines come up one after another.
            if wait_ms := number * fault.magnitude:
                timeline.after(wait_ms, host.start)
            else:
                host.start()

    def _restart_after_exit(self, node: SimNode, incarnation: int) -> None:
        """Poll until the node's process `incarnation` has exited, then start the node."""
        if node.up and node.incarnation == incarnation:
            again = partial(self._restart_after_exit, node, incarnation)
            self._world.timeline.after(_POLL_MS, again)
        else:
            node.start()

    def _starve_cpu(self, names: Iterable[str], longest_ms: float) -> Injection:
        """Simulate CPU starvation by pausing the hosts together for half of the time."""
        hosts = [self._find_host(name) for name in names]
        rng, timeline = self._world.rngs.of("processor"), self._world.timeline
        starved, over = self._world.starved, False
        starved.update(host.name for host in hosts)

        def pause_hosts() -> None:
            """Pause the hosts for a random time, and schedule their resumption and next pause."""
            hosts[:] = [host for host in hosts if starved[host.name] > 0]  # not healed since
            if over or not hosts:
                return
            for host in hosts:
                host.pause()
            # Log-uniform, like scheduling delays on an overloaded machine.
            for_ms = _MIN_STALL_MS * (longest_ms / _MIN_STALL_MS) ** rng.random()
            timeline.after(for_ms, resume_hosts)
            timeline.after(2 * for_ms, pause_hosts)

        def resume_hosts() -> None:
            """Resume the hosts that were paused to simulate CPU starvation."""
            for host in hosts:
                host.wake()

        pause_hosts()
        yield
        over = True
        starved.subtract(host.name for host in hosts)
        resume_hosts()

    def _find_host(self, name: str) -> SimNode | SimCoordinator:
        """Return the simulated node or coordinator with this host name."""
        node = self._world.nodes.get(name)
        if node is not None:
            return node
        return next(
            coordinator
            for coordinator in self._world.coordinators.values()
            if coordinator.name == name
        )

    def _power_off_terminal(self, terminal: SimTerminal) -> Injection:
        """Switch a terminal off, and switch it on again when the fault ends."""
        terminal.switch_off()
        yield
        terminal.switch_on()

    # -- one node --------------------------------------------------------------------------------

    def _node_fault(self, fault: Fault, node: SimNode) -> Injection:
        """Inject a disk, lease or clock fault."""
        disk, magnitude = node.disk, fault.magnitude
        match fault.what:
            case FaultKind.LOSE_DISK:
                node.lose_disk()
                yield
                node.start()
            case FaultKind.LIE:
                disk.ignore_fsync()
                yield
                # Power loss discards the writes whose fsync was ignored.
                node.crash("power loss with fsync ignored")
                node.start()
            case FaultKind.DISK_ERROR:
                disk.fail_next_sync()
            case FaultKind.DISK_FULL:
                disk.fill(True)
                yield
                disk.fill(False)
            case FaultKind.DISK_SLOW:
                disk.slow(magnitude)
                yield
                disk.slow(0.0)
            case FaultKind.DISK_HANGS:
                disk.hang(True)
                yield
                disk.hang(False)
            case FaultKind.UNREADABLE:
                disk.fail_next_read()
            case FaultKind.CORRUPT_LOG | FaultKind.CORRUPT_LEDGER:
                self._corrupt_disk(fault, node)
            case FaultKind.LEASE_ENDS:
                self._world.etcd.expire(node.name)
            case FaultKind.CLOCK_JUMP:
                self._shift_wall_clock(node, magnitude)
                yield
                self._shift_wall_clock(node, -magnitude)
            case FaultKind.CLOCK_DRIFT:
                node.clock_rate = 1.0 + magnitude
                words = f"rate {node.clock_rate:g} after the next restart"
                self._world.emit(EventKind.CLOCK, node.name, words)
                node.crash()
                node.start()
                yield
                node.clock_rate = 1.0

    def _corrupt_disk(self, fault: Fault, node: SimNode) -> None:
        """Corrupt a node's log or ledger, and schedule the scan that finds the damage."""
        rng = self._world.rngs.of("corruption")
        if fault.what is FaultKind.CORRUPT_LOG:
            node.disk.corrupt_log(round(fault.magnitude), rng)
        else:
            setup = self._world.setup
            node.disk.corrupt_ledger(
                rng, has_outboxes=bool(setup.acquirers), has_horizon=bool(setup.retention)
            )
        if node.running is not None:
            node.running.store.schedule_scan()

    def _shift_wall_clock(self, node: SimNode, ms: float) -> None:
        """Move a node's wall clock forward or back, and emit an event."""
        node.clock_error_ms += ms
        self._world.emit(EventKind.CLOCK, node.name, f"wall clock set by {ms:+.0f} ms")

    # -- links -----------------------------------------------------------------------------------

    def links(self, what: FaultKind, mine: Names) -> Links:
        """Return the (source, destination) pairs to block for partition `what` of hosts `mine`."""
        world, between = self._world, self._world.network.between
        nodes = [name for name in world.nodes if name not in mine]
        outside = [coordinator.name for coordinator in world.coordinators.values()]
        outside += [terminal.name for terminal in world.terminals]
        match what:
            case FaultKind.DEAF:
                return between(nodes, mine)
            case FaultKind.DUMB:
                return between(mine, nodes)
            case FaultKind.CUT_OFF:
                return between(mine, nodes) | between(nodes, mine)
            case FaultKind.CUT_ONE:
                return between(mine, nodes[:1])
            case FaultKind.CUT_ETCD:
                return between(mine, [ETCD]) | between([ETCD], mine)
            case FaultKind.DEAF_TO_ETCD:
                return between([ETCD], mine)
            case FaultKind.CUT_TERMINALS:
                # Coordinators share the terminals' network path.
                return between(mine, outside) | between(outside, mine)
            case FaultKind.CUT_ACQUIRERS:
                return between(mine, world.acquirers) | between(world.acquirers, mine)
            case FaultKind.ISOLATE:
                inside = set(mine)
                for site, coordinator in world.coordinators.items():
                    if inside >= set(world.setup.sites.get(site, (site,))):
                        inside.add(coordinator.name)  # its whole site is isolated
                others = [name for name in world.network.hosts if name not in inside]
                return between(inside, others) | between(others, inside)
            case _:
                return set()

    def _cut_links(self, links: Links, why: str) -> Injection:
        """Cut links until the fault ends, keeping those that another fault also cuts."""
        self._cuts.update(links)
        self._world.network.cut_links(links, why)
        yield
        self._cuts.subtract(links)
        self._world.network.restore_links([each for each in links if self._cuts[each] <= 0], why)

    def _degrade_links(self, fault: Fault, names: tuple[str, ...]) -> Injection:
        """Add latency, loss or duplication to the hosts' links.

        Loss and duplication apply only between nodes, because etcd and terminal connections are
        reliable streams.
        """
        network, magnitude = self._world.network, fault.magnitude
        slow = fault.what is FaultKind.LAGGING
        others = network.hosts if slow else self._world.nodes
        links = network.between(names, others) | network.between(others, names)
        if slow:
            network.degrade(links, min_ms=magnitude / 2, max_ms=magnitude, late_ms=3 * magnitude)
        elif fault.what is FaultKind.LOSSY:
            network.degrade(links, loss=magnitude)
        else:
            network.degrade(links, repeat=magnitude)
        yield
        for link in links:
            network.special.pop(link, None)

    # -- acquirers -------------------------------------------------------------------------------

    def _acquirer_fault(self, fault: Fault, acquirer: SimAcquirer) -> Injection:
        """Break an acquirer's connections, or worsen one value of its profile."""
        if (name := _ACQUIRER_FIELDS.get(fault.what)) is not None:
            acquirer.profile = replace(acquirer.profile, **{name: fault.magnitude})
            yield
            usual = getattr(acquirer.usual_profile, name)
            acquirer.profile = replace(acquirer.profile, **{name: usual})
            return
        acquirer.drop_connections()
        if fault.what is FaultKind.ACQUIRER_DOWN:
            acquirer.is_down = True
            yield
            acquirer.is_down = False

    def _refuse_lines(self, names: Sequence[str]) -> Injection:
        """Make every acquirer reset and refuse the connections of these hosts."""
        for acquirer in self._world.acquirers.values():
            acquirer.refused_nodes.update(names)
            acquirer.drop_connections(names)
        yield
        for acquirer in self._world.acquirers.values():
            acquirer.refused_nodes.subtract(names)

    # -- etcd ------------------------------------------------------------------------------------

    def _etcd_outage(self) -> Injection:
        """Make etcd unavailable until the last overlapping outage ends."""
        self._outages += 1
        self._world.etcd.begin_outage()
        yield
        self._outages -= 1
        if not self._outages:
            self._world.etcd.end_outage()

    def _silence_etcd(self) -> Injection:
        """Drop etcd's responses. Requests still take effect and watches still deliver."""
        etcd = self._world.etcd
        etcd.profile = replace(etcd.profile, answer_lost=1.0)
        yield
        etcd.profile = replace(etcd.profile, answer_lost=self._world.setup.etcd.answer_lost)
