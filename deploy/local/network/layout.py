"""Computes a topology's virtual network: hosts, links, addresses and routes."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from deploy.clusters import ClusterError
from deploy.clusters.interface import SITE, SWITCH, TERMINALS
from deploy.topology import Topology, readdressed

MANAGEMENT: Final = "room"
"""The management host, where the drill runner and operator commands run."""

_EVERYWHERE: Final = "198.18.0.0/16"
_PATHS_APART: Final = 64
_FIRST_LINK: Final = 101  # some kernels give every namespace a few interfaces, counted from 1
_OTHER_END: Final = 10_000
_SHORT: Final = {"witness": "w", TERMINALS: "t"}


@dataclass(frozen=True, slots=True)
class Host:
    """A server, switch or router of the virtual network, implemented as a network namespace.

    `paths` has one extra address per switch number, routed only through switches of that number.
    """

    name: str
    address: str
    paths: tuple[str, ...] = ()
    forwards: bool = False

    @property
    def addresses(self) -> tuple[str, ...]:
        """The virtual host's IP addresses: the main one, then one for each network switch."""
        return (self.address, *self.paths)


@dataclass(frozen=True, slots=True)
class Link:
    """A virtual cable (veth pair) between two hosts. `number` is unique in the network."""

    number: int
    ends: tuple[str, str]

    @property
    def label(self) -> str:
        """The name of this link's network interface, which is the same on both hosts."""
        return f"l{self.number}"

    def far(self, host: str) -> str:
        """Returns the host at the opposite end of the link from `host`."""
        return self.ends[1] if self.ends[0] == host else self.ends[0]

    def interface(self, host: str) -> int:
        """Returns the index of the link's network interface on `host`.

        The ends must differ, or the kernel may take up to a second to report carrier loss.
        """
        return self.number + (_OTHER_END if host == self.ends[1] else 0)


@dataclass(frozen=True, slots=True)
class Route:
    """A routing table entry: `host` reaches the prefix `to` over `link` (None: unreachable).

    The lowest `metric` whose link is up wins. A `crossed` route applies only to packets from the
    inter-switch link. `source` is the source address of locally generated packets.
    """

    host: str
    to: str
    link: Link | None
    metric: int = 1
    crossed: bool = False
    source: str = ""


class Layout:
    """The hosts, links and routes of a topology's virtual network.

    `topology` is readdressed for that network. `places` and `routers` give the hosts and router of
    each failure domain, `switches` the switches of each site. Raises `ClusterError` on duplicate
    host names.
    """

    def __init__(self, topology: Topology) -> None:
        self.places = {place: topology.at(place) for place in topology.places()}
        if TERMINALS in self.places:
            raise ClusterError(f"a place cannot be called {TERMINALS!r}: the name is reserved")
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
        addresses = {
            name: host.addresses if len(host.paths) > 1 else (host.address,)
            for name, host in self.hosts.items()
        }
        # Test acquirers are outside both sites, on the terminals' host.
        addresses |= {each.name: addresses[TERMINALS] for each in topology.simulated_acquirers}
        self.topology = readdressed(topology, addresses)

    # Looking things up --------------------------------------------------------------------------

    def link(self, one: str, other: str) -> Link:
        """Looks up the simulated network cable between two hosts; raises `ClusterError` if none."""
        found = self._links.get(frozenset((one, other)))
        if found is None:
            raise ClusterError(f"there is no link between {one} and {other}")
        return found

    def at(self, host: str) -> tuple[Link, ...]:
        """Returns the virtual network links attached to `host`."""
        return tuple(link for link in self.links if host in link.ends)

    def place(self, name: str) -> str:
        """Return the site or witness of a host or of a selector like "site:a", or raise."""
        for place, names in self.places.items():
            if name == SITE + place or name in names:
                return place
        known = (*(SITE + place for place in self.places), *itertools.chain(*self.places.values()))
        raise ClusterError(f"no {name!r} here; expected one of {', '.join(known)}")

    def members(self, name: str) -> tuple[str, ...]:
        """Resolves a selector such as "site:a", or a host name, to hosts. Raises `ClusterError`."""
        place = self.place(name)
        return self.places[place] if name == SITE + place else (name,)

    def switch(self, name: str) -> str:
        """Resolves a selector such as "switch:a/1" to a switch's name. Raises `ClusterError`."""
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
        """Yields every host, router and switch with its addresses."""
        yield Host(MANAGEMENT, f"198.18.{len(self.places) + 1}.1")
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
        """Yields the two endpoints of each cable in the simulated network.

        Hosts connect to the management host and to each switch of their site, or to the router if
        it has none. Switches connect to each other and to the router. Routers form a full mesh,
        except that the terminals' router connects only to sites.
        """
        for place, names in self.places.items():
            own, router = self.switches.get(place, ()), self.routers[place]
            yield from itertools.product(names, own or (router,))
            yield from itertools.combinations(own, 2)
            yield from ((switch, router) for switch in own)
            yield from ((MANAGEMENT, name) for name in names)
        for one, other in itertools.combinations(self.places, 2):
            if other != TERMINALS or one in self.switches:
                yield self.routers[one], self.routers[other]

    # Routes -------------------------------------------------------------------------------------

    def _routes(self) -> Iterator[Route]:
        """Yields the routes of every host, router and switch."""
        for place, names in self.places.items():
            router, own = self.routers[place], self.switches.get(place, ())
            for name in names:
                link = self.link(MANAGEMENT, name)
                yield Route(name, f"{self.hosts[MANAGEMENT].address}/32", link)
                yield from (
                    Route(MANAGEMENT, f"{each}/32", link) for each in self.hosts[name].addresses
                )
                yield from self._routes_of_host(name, own, router)
            yield from self._routes_of_router(place)
            for number, switch in enumerate(own, 1):
                yield from self._routes_of_switch(place, number, switch)

    def _routes_of_host(self, name: str, own: tuple[str, ...], router: str) -> Iterator[Route]:
        """Yields a virtual host's IP routes, which prefer the first network switch.

        Per-switch addresses have no fallback, so a connection to each reveals which switch works.
        """
        for number, source in enumerate(self.hosts[name].paths, 1):
            link = self.link(name, own[number - 1] if own else router)
            if own or number == 1:
                yield Route(name, _net(0, 0, 18), link, metric=number)
            yield Route(name, _net(0, number, 18), link, source=source)

    def _routes_of_router(self, place: str) -> Iterator[Route]:
        """Yields the IP routes of the virtual router of a site or the witness."""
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

    def _routes_of_switch(self, place: str, number: int, switch: str) -> Iterator[Route]:
        """Yields a virtual switch's routes to each host and the router, with their fallbacks.

        To prevent loops, packets from the other switch are never sent back, and packets for a
        disconnected local host never go to the router.
        """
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
        """Return the /24 subnet of a site or the witness on network switch number `path`."""
        return _net(list(self.places).index(place) + 1, path, 24)


def _net(third: int, path: int, length: int) -> str:
    """Format a test subnet in CIDR notation, shifting the `third` octet by the switch number."""
    return f"198.18.{third + _PATHS_APART * path}.0/{length}"
