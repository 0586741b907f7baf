"""Network faults on links, switches and ports."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Literal

from msgspec import Meta

from deploy.clusters import interface
from deploy.clusters.interface import SITE, SWITCH, TERMINALS, Ability, Impairment
from deploy.clusters.roles import BETWEEN_SITES, TERMINALS_LINK
from deploy.topology import Topology
from loadtest.drills.faults import Fault
from loadtest.drills.targets import PROCESSES, TargetKind

Way = Literal["both", "to", "from"]
"""Which packets are dropped, seen from the target: outbound ("to"), inbound ("from") or both."""


class Cut(Fault, frozen=True, tag="cut"):
    """Silently drop all packets on a link.

    `target`: between-sites, or terminals-link (of the active site). `way`: outbound ("to"), inbound
    ("from") or "both", seen from that site; for between-sites, from the initially active one.
    """

    way: Way = "both"

    needs = frozenset({Ability.CUT})
    target_kinds = (TargetKind.LINK,)
    words = ("{} cut", "{} 切断")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Yield a network block for each named link, in one or both directions as `way` says."""
        for here, there in _ends(topology, names):
            yield from _cut(here, there, self.way)


class Isolate(Fault, frozen=True, tag="isolate"):
    """Partition a site from the other site, the witness and the terminals."""

    needs = frozenset({Ability.CUT})
    target_kinds = PROCESSES
    words = ("{} cut off", "{} ネットワーク孤立")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Yield the cuts that separate each target from the terminals and all other sites."""
        places = [TERMINALS, *(SITE + place for place in topology.places())]
        for here in names:
            for there in places:
                if there != here:
                    yield from _cut(here, there, "both")


class CutOff(Fault, frozen=True, tag="cut-off"):
    """Partition a node's host from the other nodes, from etcd or from the terminals.

    Packets are dropped silently on every path. `way`: outbound ("to"), inbound ("from") or "both".
    """

    others: Literal["peers", "etcd", "terminals"]
    way: Way = "both"

    needs = frozenset({Ability.CUT})
    target_kinds = PROCESSES
    words = ("{} cut off from others", "{} 一部との通信断")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Yield the cuts between each target and its peers, etcd or the terminals."""
        others = {
            "peers": [node.name for node in topology.nodes],
            "etcd": [member.name for member in topology.etcd],
            "terminals": [TERMINALS],
        }
        for here in names:
            for there in others[self.others]:
                if there != here:
                    yield from _cut(here, there, self.way)


class SwitchDown(Fault, frozen=True, tag="switch-down"):
    """Power off a network switch, taking all its links down.

    `target`: switch-1, switch-2 or all-switches (of the active site), standby-switch-1 and so on,
    or switch:SITE/NUMBER.
    """

    needs = frozenset({Ability.SWITCHES})
    target_kinds = (TargetKind.SWITCH,)
    words = ("{} down", "{} 停止")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Return an impairment that takes down each target network switch."""
        return map(interface.SwitchDown, names)


class PortDown(Fault, frozen=True, tag="port-down"):
    """Take down the link between a node's host and network switch number `switch`."""

    switch: Annotated[int, Meta(ge=1)] = 1

    needs = frozenset({Ability.SWITCHES})
    target_kinds = (TargetKind.NODE,)
    words = ("port of {} down", "{} のポート断")

    def missing(self, topology: Topology) -> str:
        """Return an error message if no site has the requested network switch, or ""."""
        most = max(site.switches for site in topology.sites)
        return f"no site has a switch {self.switch}" if self.switch > most else ""

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Yield an impairment that disconnects each target from one network switch."""
        for name in names:
            switch = f"{SWITCH}{topology.site_of(name)}/{self.switch}"
            yield interface.SwitchDown(switch, name)


class Lossy(Fault, frozen=True, tag="lossy"):
    """Drop a `share` (0 to 1) of a link's packets in each direction. `target`: as for `cut`."""

    share: Annotated[float, Meta(gt=0, le=1)]

    needs = frozenset({Ability.LOSS})
    target_kinds = (TargetKind.LINK,)
    words = ("{} loses packets", "{} パケット損失")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Yield packet loss in both directions of each target link."""
        for here, there in _ends(topology, names):
            yield interface.Loss(here, there, self.share)
            yield interface.Loss(there, here, self.share)


class LossyNode(Fault, frozen=True, tag="lossy-node"):
    """Drop a `share` (0 to 1) of the packets between a node and the other nodes, on every path."""

    share: Annotated[float, Meta(gt=0, le=1)]

    needs = frozenset({Ability.LOSS})
    target_kinds = (TargetKind.NODE,)
    words = ("{} loses packets", "{} パケット損失")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Yield packet loss in both directions between each target and every other node."""
        for here in names:
            for there in topology.nodes:
                if there.name != here:
                    yield interface.Loss(here, there.name, self.share)
                    yield interface.Loss(there.name, here, self.share)


class LossySwitch(Fault, frozen=True, tag="lossy-switch"):
    """Drop a `share` (0 to 1) of the packets at a network switch while its links stay up.

    `target`: as for `switch-down`.
    """

    share: Annotated[float, Meta(gt=0, le=1)]

    needs = frozenset({Ability.SWITCHES})
    target_kinds = (TargetKind.SWITCH,)
    words = ("{} loses packets", "{} パケット損失")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Return packet loss for each target network switch."""
        return (interface.SwitchLoss(name, self.share) for name in names)


class Slow(Fault, frozen=True, tag="slow"):
    """Add `delay_ms` of latency to a link in each direction. `target`: as for `cut`."""

    delay_ms: Annotated[float, Meta(gt=0)]

    needs = frozenset({Ability.DELAY})
    target_kinds = (TargetKind.LINK,)
    words = ("{} slow", "{} 遅延")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """Yield a delay of `delay_ms` in both directions of each target link."""
        for here, there in _ends(topology, names):
            yield interface.Delay(here, there, self.delay_ms)
            yield interface.Delay(there, here, self.delay_ms)


def _ends(topology: Topology, links: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Return the two ends of each network link; the first is always a site."""
    for link in links:
        if link == BETWEEN_SITES:
            own = topology.active_site
            (other,) = (site.name for site in topology.sites if site.name != own)
            yield SITE + own, SITE + other
        else:
            yield SITE + link.removeprefix(TERMINALS_LINK), TERMINALS


def _cut(here: str, there: str, way: Way) -> Iterator[Impairment]:
    """Yield the network blocks from `here` to `there`, the reverse, or both, as `way` says."""
    if way != "from":
        yield interface.Cut(here, there)
    if way != "to":
        yield interface.Cut(there, here)
