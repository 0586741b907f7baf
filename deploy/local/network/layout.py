"""The network of a topology before it is built: hosts, links, addresses and routes."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from deploy.clusters import ClusterError
from deploy.clusters.interface import SITE, SWITCH, TERMINALS
from deploy.topology import Topology, readdressed

ROOM: Final = "room"
"""The host of whoever made the network: the drill's runner, the operators."""

_EVERYWHERE: Final = "198.18.0.0/16"
_PATHS_APART: Final = 64
_FIRST_LINK: Final = 101  # some kernels give every namespace a few interfaces, counted from 1
_OTHER_END: Final = 10_000
_SHORT: Final = {"witness": "w", TERMINALS: "t"}


@dataclass(frozen=True, slots=True)
class Host:
    """A network namespace. `paths` has an address more for each switch number, to which nothing
    finds a way but over the switches of that number. A router or a switch `forwards`."""

    name: str
    address: str
    paths: tuple[str, ...] = ()
    forwards: bool = False

    @property
    def addresses(self) -> tuple[str, ...]:
        """All of them."""
        return (self.address, *self.paths)


@dataclass(frozen=True, slots=True)
class Link:
    """A cable between two hosts; `number` is unique in the network."""

    number: int
    ends: tuple[str, str]

    @property
    def label(self) -> str:
        """The name of the interface at either end."""
        return f"l{self.number}"

    def far(self, host: str) -> str:
        """The host at the other end."""
        return self.ends[1] if self.ends[0] == host else self.ends[0]

    def interface(self, host: str) -> int:
        """The number of the interface at this end. Two ends differ: where they are of one number,
        the kernel may take up to a second to notice that the other end is gone."""
        return self.number + (_OTHER_END if host == self.ends[1] else 0)


@dataclass(frozen=True, slots=True)
class Route:
    """What `host` sends to the addresses `to` goes over `link`; if that is None, there is no way.
    Of several the lowest `metric` counts that is up.

    `crossed`: only for what came over the cable between two switches. `source` is the address that
    our own packets bear.
    """

    host: str
    to: str
    link: Link | None
    metric: int = 1
    crossed: bool = False
    source: str = ""


class Layout:
    """The network for `topology`; its `topology` has the network's addresses.

    `routers` has the router of each place, `switches` those of each site, `places` the hosts that
    stand there. Raises `ClusterError` where two hosts would have one name.
    """

    def __init__(self, topology: Topology) -> None:
        self.places = {place: topology.at(place) for place in topology.places()}
        if TERMINALS in self.places:
            raise ClusterError(f"a place cannot be called {TERMINALS!r}: the terminals are there")
        self.places[TERMINALS] = (TERMINALS,)
        self.routers = {place: f"r{_SHORT.get(place, place)}" for place in self.places}
        self.switches = {
            site.name: tuple(f"s{site.name}{number + 1}" for number in range(site.switches))
            for site in topology.sites
        }
        most = max(map(len, self.switches.values()))
        self._paths = {
            place: range(1, 1 + len(self.switches.get(place, range(most)))) for place in self.places
        }
        self.hosts: dict[str, Host] = {}
        for host in self._hosts():
            if host.name in self.hosts:
                raise ClusterError(f"two hosts would be called {host.name!r}; rename one")
            self.hosts[host.name] = host
        self.links = tuple(Link(n, pair) for n, pair in enumerate(self._pairs(), _FIRST_LINK))
        self._links = {frozenset(link.ends): link for link in self.links}
        self.routes = tuple(self._routes())
        # With one switch the main address is as good as that of a path.
        self.topology = readdressed(
            topology,
            {
                name: host.addresses if len(host.paths) > 1 else (host.address,)
                for name, host in self.hosts.items()
            },
        )

    # Looking things up --------------------------------------------------------------------------

    def link(self, one: str, other: str) -> Link:
        """The link between two hosts. Raises `ClusterError`."""
        found = self._links.get(frozenset((one, other)))
        if found is None:
            raise ClusterError(f"there is no link between {one} and {other}")
        return found

    def at(self, host: str) -> tuple[Link, ...]:
        """All links of a host."""
        return tuple(link for link in self.links if host in link.ends)

    def place(self, name: str) -> str:
        """The place that "site:a" means, or at which a host stands. Raises `ClusterError`."""
        for place, names in self.places.items():
            if name == SITE + place or name in names:
                return place
        known = (*(SITE + place for place in self.places), *itertools.chain(*self.places.values()))
        raise ClusterError(f"no {name!r} here; expected one of {', '.join(known)}")

    def members(self, name: str) -> tuple[str, ...]:
        """The hosts that "site:a" means, or the one host of that name. Raises `ClusterError`."""
        place = self.place(name)
        return self.places[place] if name == SITE + place else (name,)

    def switch(self, name: str) -> str:
        """The host that "switch:a/1" means. Raises `ClusterError`."""
        known = {
            f"{SWITCH}{site}/{number}": switch
            for site, own in self.switches.items()
            for number, switch in enumerate(own, 1)
        }
        if name not in known:
            raise ClusterError(f"no switch {name!r} here; expected one of {', '.join(known)}")
        return known[name]

    # Hosts and links ----------------------------------------------------------------------------

    def _hosts(self) -> Iterator[Host]:
        yield Host(ROOM, f"198.18.{len(self.places) + 1}.1")
        for third, (place, names) in enumerate(self.places.items(), 1):
            for number, name in enumerate((self.routers[place], *self.switches.get(place, ()))):
                yield Host(name, f"198.18.{third}.{254 - number}", forwards=True)
            for number, name in enumerate(names, 1):
                main, *paths = (
                    f"198.18.{third + _PATHS_APART * path}.{number}"
                    for path in (0, *self._paths[place])
                )
                yield Host(name, main, tuple(paths))

    def _pairs(self) -> Iterator[tuple[str, str]]:
        """Each host is wired to every switch of its site (to the router, where there is none) and
        to the room; the switches to one another and to the router; any two places; each site and
        the terminals."""
        for place, names in self.places.items():
            own, router = self.switches.get(place, ()), self.routers[place]
            yield from itertools.product(names, own or (router,))
            yield from itertools.combinations(own, 2)
            yield from ((switch, router) for switch in own)
            yield from ((ROOM, name) for name in names)
        for one, other in itertools.combinations(self.places, 2):
            if other != TERMINALS or one in self.switches:
                yield self.routers[one], self.routers[other]

    # Routes -------------------------------------------------------------------------------------

    def _routes(self) -> Iterator[Route]:
        for place, names in self.places.items():
            router, own = self.routers[place], self.switches.get(place, ())
            for name in names:
                link = self.link(ROOM, name)
                yield Route(name, f"{self.hosts[ROOM].address}/32", link)
                yield from (Route(ROOM, f"{each}/32", link) for each in self.hosts[name].addresses)
                yield from self._from_host(name, own, router)
            yield from self._from_router(place)
            for number, switch in enumerate(own, 1):
                yield from self._from_switch(place, number, switch)

    def _from_host(self, name: str, own: tuple[str, ...], router: str) -> Iterator[Route]:
        """A host prefers its first switch. To an address that is bound to switches of one number
        there is no second way: whoever has a connection over each finds out which one is well."""
        for number, source in enumerate(self.hosts[name].paths, 1):
            link = self.link(name, own[number - 1] if own else router)
            if own or number == 1:
                yield Route(name, _net(0, 0, 18), link, metric=number)
            yield Route(name, _net(0, number, 18), link, source=source)

    def _from_router(self, place: str) -> Iterator[Route]:
        router = self.routers[place]
        for number, switch in enumerate(self.switches.get(place, ()), 1):
            link = self.link(switch, router)
            yield Route(router, self._net(place, 0), link, metric=number)
            yield Route(router, self._net(place, number), link)
        if place not in self.switches:
            for name in self.places[place]:
                link = self.link(name, router)
                for address in self.hosts[name].addresses:
                    yield Route(router, f"{address}/32", link)
        for other, there in self.routers.items():
            if frozenset((router, there)) in self._links:  # nothing passes through a third place
                for path in (0, *self._paths[other]):
                    yield Route(router, self._net(other, path), self.link(router, there))

    def _from_switch(self, place: str, number: int, switch: str) -> Iterator[Route]:
        """A switch sends to each host directly, and out by the router; where its own cable is down,
        by the other switch. That one must not send it back: what crossed goes on directly or not at
        all. Nor is a host of the site that is on no switch any more looked for outside."""
        others = [each for each in self.switches[place] if each != switch]
        ways = [(f"{self.hosts[name].address}/32", name) for name in self.places[place]]
        for to, next_host in (*ways, (_EVERYWHERE, self.routers[place])):
            for crossed in (False, True):
                yield Route(switch, to, self.link(switch, next_host), crossed=crossed)
            for other in others:
                yield Route(switch, to, self.link(switch, other), metric=2)
        for crossed in (False, True):
            yield Route(switch, self._net(place, 0), None, metric=3, crossed=crossed)
        for name in self.places[place]:
            own = f"{self.hosts[name].paths[number - 1]}/32"
            yield Route(switch, own, self.link(switch, name))
        yield Route(switch, self._net(place, number), None, metric=3)

    def _net(self, place: str, path: int) -> str:
        return _net(list(self.places).index(place) + 1, path, 24)


def _net(third: int, path: int, length: int) -> str:
    return f"198.18.{third + _PATHS_APART * path}.0/{length}"
