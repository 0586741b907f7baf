"""A cluster's state in the availability model, and what can reach what in that state."""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from coordinator.configuration import majority
from deploy.topology import Topology
from deploy.topology.rules import WITNESS


class Fault(msgspec.Struct, frozen=True, order=True):
    """A failed component. `kind` is a table of the assumptions; `place` is a failure domain."""

    kind: str
    place: str = ""


class Server(msgspec.Struct, frozen=True, order=True):
    """A settlement server. It has no name, so that symmetric states are equal."""

    site: str
    hosts_etcd: bool = False
    down: str = ""  # "node" or "maintenance"
    in_sync: bool = True
    leader: bool = False


class State(msgspec.Struct, frozen=True, cache_hash=True):
    """The servers and the other failed components, both sorted.

    `stale` is the kind of fault that kept the standby from receiving the latest payments.
    """

    active: str
    servers: tuple[Server, ...]
    faults: tuple[Fault, ...] = ()
    serving: bool = False
    stale: str = ""

    def all_faults(self) -> tuple[Fault, ...]:
        """Return a sorted tuple of all current faults, including one per server that is down."""
        down = (Fault(each.down, each.site) for each in self.servers if each.down)
        return tuple(sorted((*self.faults, *down)))

    def with_fault(self, fault: Fault) -> State:
        """This state after a component other than a server has failed."""
        return replace(self, faults=tuple(sorted((*self.faults, fault))))

    def without_fault(self, fault: Fault) -> State:
        """Return this state after one failed component other than a server has been repaired."""
        index = self.faults.index(fault)
        return replace(self, faults=self.faults[:index] + self.faults[index + 1 :])

    def with_down(self, chosen: Iterable[Server], down: str) -> State:
        """Return a copy with the `chosen` servers marked as failed by `down`, or as up if ""."""
        servers = list(self.servers)
        for each in chosen:
            servers[servers.index(each)] = replace(each, down=down, leader=False)
        return replace(self, servers=tuple(sorted(servers)))


def etcd_places(topology: Topology) -> list[str]:
    """Each etcd member's failure domain. An external etcd is assumed to have three members."""
    if topology.external_etcd:
        return [topology.sites[0].name, topology.sites[-1].name, WITNESS]
    return [member.place for member in topology.etcd]


class Connectivity:
    """Which failure domains are powered and connected under a state's faults."""

    def __init__(self, topology: Topology, state: State) -> None:
        faults = state.faults
        self.unpowered = {
            each.place
            for each in faults
            if each.kind in ("site", "disaster", "standby_maintenance")
        }
        self.isolated = {
            site.name
            for site in topology.sites
            if faults.count(Fault("switch", site.name)) >= site.switches
        }
        self._offline = self.unpowered | self.isolated
        linked = topology.sites[:2]  # like the witness, a third location has links that never fail
        self._cut = {site.name for site in linked} if Fault("link") in faults else set()
        self._servers = state.servers
        members = etcd_places(topology)
        failed = [each.place for each in faults if each.kind == "etcd"]
        failed += [each.site for each in state.servers if each.down and each.hosts_etcd]
        self._etcd_quorum = majority(len(members))
        self._etcd_up = {at: members.count(at) - failed.count(at) for at in members + failed}

    def connected(self, one: str, other: str) -> bool:
        """Whether two failure domains can communicate."""
        if one in self._offline or other in self._offline:
            return False
        return one == other or one not in self._cut or other not in self._cut

    def visible(self, place: str) -> list[int]:
        """Return the indexes of the running servers that the failure domain `place` can reach."""
        return [
            index
            for index, each in enumerate(self._servers)
            if not each.down and self.connected(place, each.site)
        ]

    def has_etcd(self, place: str) -> bool:
        """Whether the failure domain `place` can reach an etcd member that has a quorum."""
        return any(
            sum(count for other, count in self._etcd_up.items() if self.connected(member, other))
            >= self._etcd_quorum
            for member, up in self._etcd_up.items()
            if up and self.connected(place, member)
        )

    def can_vote(self, place: str, standby: str) -> bool:
        """Whether the failover coordinator at `place` is up and reaches etcd and the standby.

        A coordinator is assumed to share the host of its etcd member.
        """
        running = self._etcd_up.get(place, 1) > 0
        return running and self.connected(place, standby) and self.has_etcd(place)
