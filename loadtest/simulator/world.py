"""One day's world, put together, healed and looked at; and whether it must come right again."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    is_takeover_quorum,
    is_write_quorum,
)
from loadtest.client.history import History, Line, gathered
from loadtest.simulator.coordinators import SimWatch
from loadtest.simulator.events import Happened, Kind, Listener, Told
from loadtest.simulator.loop import Dice
from loadtest.simulator.node import ClusterContext, SimNode
from loadtest.simulator.operators import Desk
from loadtest.simulator.plan import Setup
from loadtest.simulator.probes import Headquarters, SecondShop
from loadtest.simulator.terminals import SimTerminal
from node.storage import FULL


def must_recover(world: World) -> str:
    """Why the cluster need not come right again once faults stop, in words; "" where it must."""
    configuration = world.etcd.configuration
    if configuration is None:
        return ""
    return forlorn(configuration, disks(world))


def disks(world: World) -> set[ReplicaId]:
    """The replicas whose disks are there, and will be accepted when their nodes begin again."""
    return {
        ReplicaId(name, node.disk.disk_id)
        for name, node in world.nodes.items()
        if node.up or not node.disk.lied
    }


def forlorn(configuration: Configuration, there: Collection[ReplicaId]) -> str:
    """Why the replicas `there`, all of them running and connected, cannot be sure to settle
    anything in `configuration`; "" where they can.

    They need a takeover quorum of the active site (T4), and then a write quorum, or the leave to
    evict all that are not there (S5, S6).
    """
    site = configuration.active_site
    left = {
        each: frozenset(members.intersection(there))
        for each, members in configuration.in_sync.items()
    }
    counting = f"{len(left[site])} of the {len(configuration.active_set)} disks that count"
    if not is_takeover_quorum(configuration, site, there):
        return f"{counting} in the active site {site} are left: nobody may take over"
    if is_write_quorum(configuration, there):
        return ""
    kept = configuration
    for each, members in left.items():
        kept = kept.with_set(each, members)
    if kept.copies() < configuration.copies_min:
        return (
            f"{counting} in the active site {site} are left, {len(kept.members)} in all: "
            f"fewer copies than {configuration.copies_min}, so nobody may be evicted"
        )
    return ""


_OPENING_MS: Final = 600.0
"""When the terminals are switched on: the cluster is being initialised then."""

_ATTENDED_MS: Final = (800.0, 4_000.0)
"""How long it takes until somebody attends to a node that fell silent: least and most."""


class World(ClusterContext):
    """One day's world, from one seed; `listeners` are told of everything that happens in it."""

    def __init__(self, seed: int, setup: Setup, listeners: Sequence[Listener] = ()) -> None:
        super().__init__(setup, Dice(seed), (*listeners, self._attend))
        for name in setup.nodes:
            self.nodes[name] = SimNode(name, self)
        self.lines: list[Line] = []
        self.desk = Desk(self)
        self.watches = {place: SimWatch(place, self) for place in setup.places}
        self.terminals = [
            SimTerminal(number, self, self.lines.append) for number in range(setup.terminals)
        ]
        self.probes = (Headquarters(self, self.lines), SecondShop(self, self.lines))

    # -- the day ---------------------------------------------------------------------------------

    def begin(self) -> None:
        """Switch everything on; somebody initialises the cluster (E1)."""
        for node in self.nodes.values():
            node.start()
        self.desk.initialise()
        for watch in self.watches.values():
            watch.start()
        for probe in self.probes:
            probe.start()
        for terminal in self.terminals:
            self.timeline.at(_OPENING_MS, terminal.start)

    def run(self, until_ms: float) -> None:
        """Let the time pass. Raises `Violation` if something is that must not be, `Defect` if a
        program raised what nobody caught."""
        self.timeline.run(until_ms)
        if self.violation is not None:
            raise self.violation

    def heal(self) -> None:
        """Calm: nothing goes wrong any more, and everybody is there again."""
        self.network.mend()
        self.network.recover()
        self.network.manners = replace(self.network.manners, loss=0.0, repeat=0.0)
        self.etcd.manners = replace(self.etcd.manners, answer_lost=0.0, late=0.0)
        self.etcd.back()
        for node in self.nodes.values():
            node.clock_error_ms, node.clock_rate = 0.0, 1.0
            node.disk.repair()
            node.returns = True
            node.wake()
            node.start()
        for watch in self.watches.values():
            watch.wake()
            watch.start()
        self.happened(Kind.PHASE, "the world", "calm")

    def close(self) -> None:
        """The day is over: whatever still runs ends, and leaves nothing behind."""
        for host in self.network.hosts.values():
            if host.loop is not None:
                host.loop.kill()

    # -- looking at it ---------------------------------------------------------------------------

    @property
    def history(self) -> History:
        """What the terminals intended and heard so far."""
        return gathered(self.lines)

    def leader(self) -> str:
        """The node that holds the leader key, "" for nobody."""
        record = self.etcd.leader
        return record.node if record is not None else ""

    # -- attendants ------------------------------------------------------------------------------

    def _attend(self, told: Told) -> None:
        """Somebody sees to a node whose replica has halted: a disk that was given up is put aside,
        any other node is begun again."""
        if not isinstance(told, Happened) or told.kind is not Kind.HALTED or FULL in told.detail:
            return
        node, life = self.nodes[told.who], self.nodes[told.who].life
        given_up = "discarded" in told.detail

        def put_right() -> None:
            if node.life != life or not node.up:
                return
            if given_up:
                node.lose_disk()
            else:
                node.crash("begun again by its operator")
            node.start()

        wait = self.dice.of("attendants").uniform(*_ATTENDED_MS)
        self.timeline.after(wait, put_right)
