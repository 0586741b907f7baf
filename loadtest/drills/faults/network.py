"""What may be done to network equipment: links, switches, ports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Literal

from msgspec import Meta

from deploy.clusters import interface
from deploy.clusters.interface import SITE, SWITCH, TERMINALS, Ability, Impairment
from deploy.topology import Topology
from loadtest.drills.faults import Fault
from loadtest.drills.targets import BETWEEN_SITES, PROCESSES, TERMINALS_LINK, TargetKind

Way = Literal["both", "to", "from"]
"""Which packets vanish, seen from whoever suffers: those it sends there ("to"), those that come
from there ("from"), or all."""


class Cut(Fault, frozen=True, tag="cut"):
    """A link swallows everything, without a word. `target`: between-sites, or terminals-link (of
    the active site). `way`: seen from that site; between the sites, from the one that is active at
    the start."""

    way: Way = "both"

    needs = frozenset({Ability.CUT})
    target_kinds = (TargetKind.LINK,)
    words = ("{} cut", "{} 切断")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        for here, there in _ends(topology, names):
            yield from _cut(here, there, self.way)


class Isolate(Fault, frozen=True, tag="isolate"):
    """A site is cut from everything but itself: the other site, the witness, the terminals."""

    needs = frozenset({Ability.CUT})
    target_kinds = PROCESSES
    words = ("{} cut off", "{} ネットワーク孤立")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        places = [TERMINALS, *(SITE + place for place in topology.places())]
        for here in names:
            for there in places:
                if there != here:
                    yield from _cut(here, there, "both")


class CutOff(Fault, frozen=True, tag="cut-off"):
    """A node's host is cut from some of those it speaks to: the hosts of the other nodes, those of
    the etcd members, or that of the terminals. Without a word, whichever way packets take."""

    others: Literal["peers", "etcd", "terminals"]
    way: Way = "both"

    needs = frozenset({Ability.CUT})
    target_kinds = PROCESSES
    words = ("{} cut off from others", "{} 一部との通信断")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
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
    """A network switch loses its power; so do all its links.

    `target`: switch-1, switch-2 or all-switches (of the active site), standby-switch-1 and so on,
    or switch:SITE/NUMBER.
    """

    needs = frozenset({Ability.SWITCHES})
    target_kinds = (TargetKind.SWITCH,)
    words = ("{} down", "{} 停止")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        return map(interface.SwitchDown, names)


class PortDown(Fault, frozen=True, tag="port-down"):
    """The link between a node's host and its site's switch of number `switch` is down."""

    switch: Annotated[int, Meta(ge=1)] = 1

    needs = frozenset({Ability.SWITCHES})
    target_kinds = (TargetKind.NODE,)
    words = ("port of {} down", "{} のポート断")

    def missing(self, topology: Topology) -> str:
        most = max(site.switches for site in topology.sites)
        return f"no site has a switch {self.switch}" if self.switch > most else ""

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        for name in names:
            switch = f"{SWITCH}{topology.site_of(name)}/{self.switch}"
            yield interface.SwitchDown(switch, name)


class Lossy(Fault, frozen=True, tag="lossy"):
    """A `share` (0 to 1) of all packets over a link vanishes, each way. `target`: as for `Cut`."""

    share: Annotated[float, Meta(gt=0, le=1)]

    needs = frozenset({Ability.LOSS})
    target_kinds = (TargetKind.LINK,)
    words = ("{} loses packets", "{} パケット損失")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        for here, there in _ends(topology, names):
            yield interface.Loss(here, there, self.share)
            yield interface.Loss(there, here, self.share)


class LossySwitch(Fault, frozen=True, tag="lossy-switch"):
    """A `share` (0 to 1) of all packets vanishes at a switch; everything looks up and well.
    `target`: as for `SwitchDown`."""

    share: Annotated[float, Meta(gt=0, le=1)]

    needs = frozenset({Ability.SWITCHES})
    target_kinds = (TargetKind.SWITCH,)
    words = ("{} loses packets", "{} パケット損失")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        return (interface.SwitchLoss(name, self.share) for name in names)


class Slow(Fault, frozen=True, tag="slow"):
    """Packets take so much longer over a link, each way. `target`: as for `Cut`."""

    delay_ms: Annotated[float, Meta(gt=0)]

    needs = frozenset({Ability.DELAY})
    target_kinds = (TargetKind.LINK,)
    words = ("{} slow", "{} 遅延")

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        for here, there in _ends(topology, names):
            yield interface.Delay(here, there, self.delay_ms)
            yield interface.Delay(there, here, self.delay_ms)


def _ends(topology: Topology, links: Iterable[str]) -> Iterator[tuple[str, str]]:
    """What is at both ends of these links, a site first."""
    for link in links:
        if link == BETWEEN_SITES:
            own = topology.active_site
            (other,) = (site.name for site in topology.sites if site.name != own)
            yield SITE + own, SITE + other
        else:
            yield SITE + link.removeprefix(TERMINALS_LINK), TERMINALS


def _cut(here: str, there: str, way: Way) -> Iterator[Impairment]:
    if way != "from":
        yield interface.Cut(here, there)
    if way != "to":
        yield interface.Cut(there, here)
