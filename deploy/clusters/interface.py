"""What every kind of cluster offers: it is started, looked at, hurt and mended by names.

Names are those of the topology: nodes, etcd members, coordinators; "site:a" means all that stands
at a place, and "terminals" the host of whoever pays. A kind that cannot do something says so in its
`abilities`, and raises `NotAble`.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, ClassVar, Final, NoReturn, Self, TypeVar

from deploy.clusters import ClusterError

if TYPE_CHECKING:
    from deploy.clusters.cluster_status import ClusterStatus
    from deploy.clusters.node_client import NodeStatus
    from deploy.topology import Topology
    from kessai_wire.control_pb2 import MoveReply
    from node.storage.faults import DiskFault

T = TypeVar("T")

SITE: Final = "site:"
"""Before a place's name: everything that stands there, as in "site:a"."""

SWITCH: Final = "switch:"
"""Before a site's name and a number: one of its network switches, as in "switch:a/1"."""

TERMINALS: Final = "terminals"
"""The host of the terminals."""


class Ability(StrEnum):
    """What not every kind of cluster can do."""

    KILL = "kill"
    PAUSE = "pause"
    NEW_DISK = "new-disk"
    DISK_FAULTS = "disk-faults"
    CLOCK = "clock"
    CUT = "cut"
    LOSS = "loss"
    DELAY = "delay"
    SWITCHES = "switches"
    BECOME = "become"


NETWORK: Final = frozenset({Ability.CUT, Ability.LOSS, Ability.DELAY, Ability.SWITCHES})
"""What takes a network whose equipment can fail."""


class NotAble(ClusterError):
    """This kind of cluster, or this one, cannot do that at all."""


@dataclass(frozen=True, slots=True)
class Cut:
    """Nothing that `src` sends arrives at `dst`, whichever way it takes, and nobody is told. Each
    is a host or a "site:a"; the other direction is another `Cut`."""

    needs: ClassVar[Ability] = Ability.CUT
    src: str
    dst: str


@dataclass(frozen=True, slots=True)
class Loss:
    """A `share` (0 to 1) of the packets from `src` to `dst` vanishes."""

    needs: ClassVar[Ability] = Ability.LOSS
    src: str
    dst: str
    share: float


@dataclass(frozen=True, slots=True)
class Delay:
    """Packets from one place to another take so much longer; `src` and `dst` are "site:a" or
    "terminals"."""

    needs: ClassVar[Ability] = Ability.DELAY
    src: str
    dst: str
    delay_ms: float


@dataclass(frozen=True, slots=True)
class SwitchDown:
    """A network switch ("switch:a/1") has no power, and all its links are down; with a `host`, only
    the cable between the two is out. Whoever is at the other end sees that."""

    needs: ClassVar[Ability] = Ability.SWITCHES
    switch: str
    host: str = ""


@dataclass(frozen=True, slots=True)
class SwitchLoss:
    """A network switch loses a `share` (0 to 1) of what comes to it; its links look well."""

    needs: ClassVar[Ability] = Ability.SWITCHES
    switch: str
    share: float


Impairment = Cut | Loss | Delay | SwitchDown | SwitchLoss
"""Something that is wrong with a network."""


class Cluster(ABC):
    """One cluster. It is stopped when its `with` block ends. Not for use by two threads at once.

    Every method raises `ClusterError` where it cannot do what it is for, also for a name that is
    not in the topology.
    """

    topology: Topology
    """What it is made of, with the addresses that it has here."""

    abilities: frozenset[Ability]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *problem: object) -> None:
        try:
            self.stop()
        finally:
            self.take_away()

    def take_away(self) -> None:  # noqa: B027 - most kinds have nothing beside
        """What this kind of cluster has beside its programs, once these have stopped."""

    # Every kind has these -----------------------------------------------------------------------

    @abstractmethod
    def start(self, names: Sequence[str] = (), *, wait_s: float = 60.0) -> None:
        """Start what does not run of these, and wait until the nodes among them answer. No names:
        everything, in order, until a leader serves."""

    @abstractmethod
    def stop(self, names: Sequence[str] = (), *, grace_s: float = 10.0) -> None:
        """Ask these to end, and end them after `grace_s`. No names: everything, in order."""

    @abstractmethod
    def running(self) -> tuple[str, ...]:
        """The programs that run now, also those that are paused."""

    def pid(self, name: str) -> int | None:
        """The number of a program's process; None if it does not run, or not on this machine."""
        return None

    @abstractmethod
    def statuses(self, timeout_s: float = 1.0) -> dict[str, NodeStatus | None]:
        """What each node says of itself; None for one that does not answer."""

    @abstractmethod
    def view(self) -> ClusterStatus:
        """What nodes, etcd members and etcd's records say at this moment; silence is no error."""

    @abstractmethod
    def etcd_leader(self) -> str:
        """The etcd member that leads; empty where none says so."""

    @abstractmethod
    def read_log(self, name: str, from_byte: int = 0) -> bytes:
        """What a program has written, after so many bytes; nothing if it has not written yet."""

    @abstractmethod
    def handover(self, leader: str) -> MoveReply:
        """Ask the node that leads to pass the lead on, as planned."""

    @abstractmethod
    def switch_site(self, leader: str, site: str) -> MoveReply:
        """Ask the node that leads to switch the active site, as planned."""

    def command_on(self, host: str, command: Sequence[str]) -> list[str]:
        """The command that runs `command` on a host, as the same process."""
        return list(command)

    def now_ms(self) -> float:
        """The clock that histories share."""
        return time.monotonic() * 1000.0

    def sleep(self, seconds: float) -> None:
        """Let time pass."""
        time.sleep(seconds)

    def wait(self, look: Callable[[], T], within_s: float, every_s: float) -> T:
        """Look every so often until something is there, for so long at most: what was seen last."""
        until_ms = self.now_ms() + within_s * 1000
        while not (seen := look()) and self.now_ms() < until_ms:
            self.sleep(every_s)
        return seen

    # Those of its `abilities` -------------------------------------------------------------------

    def kill(self, names: Iterable[str]) -> None:
        """End these at one moment, without a word."""
        self._lacks(Ability.KILL)

    def pause(self, names: Iterable[str]) -> None:
        """These stand still; their connections stay."""
        self._lacks(Ability.PAUSE)

    def resume(self, names: Iterable[str]) -> None:
        """These go on."""
        self._lacks(Ability.PAUSE)

    def replace_disk(self, node: str) -> None:
        """A node that does not run gets an empty disk; the old one is kept aside."""
        self._lacks(Ability.NEW_DISK)

    def become(self, topology: Topology) -> None:
        """From now on it is made of this. What runs goes on as it was told, until it is started
        anew; what is no part of it any more is stopped."""
        self._lacks(Ability.BECOME)

    def set_disk(self, node: str, fault: DiskFault | None) -> None:
        """From now on a node's disk misbehaves so, also when the node starts anew; None: it is well
        again, and holds what it held."""
        self._lacks(Ability.DISK_FAULTS)

    def set_clock(self, node: str, offset_s: int) -> None:
        """A node's wall clock goes so many seconds ahead (below 0: behind); its monotonic clock
        stays right."""
        self._lacks(Ability.CLOCK)

    def set_network(self, wrong: Collection[Impairment]) -> None:
        """All that is wrong with the network from now on; nothing: it is well."""
        for each in wrong:
            self._lacks(each.needs)

    # Observing the effect of faults. None means that this kind of cluster cannot tell ------------

    def is_paused(self, name: str) -> bool | None:
        """Whether a process is suspended."""
        return None

    def has_empty_disk(self, node: str) -> bool | None:
        """Whether a stopped node has no data."""
        return None

    def disk_fault_hit(self, node: str) -> bool | None:
        """Whether the current `set_disk` fault has delayed or failed any of the node's I/O."""
        return None

    def clock_is_offset(self, node: str, offset_s: int) -> bool | None:
        """Whether the wall clock that a node reads is off by `offset_s`."""
        return None

    def impairment_hit(self, impairment: Impairment) -> bool | None:
        """Whether a current impairment has dropped or delayed a packet, or holds its links down."""
        return None

    def _lacks(self, ability: Ability) -> NoReturn:
        raise NotAble(f"{self.topology.cluster} runs where there is no {ability}")
