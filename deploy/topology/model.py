"""What a cluster is made of: sites, nodes, etcd members, addresses and timings, read from TOML.

The file is checked whole before anything is started. Everything read is frozen.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Final

import msgspec

from coordinator.addresses import join_address, split_address
from coordinator.monitor.settings import CoordinatorSettings, Switching, Watched
from coordinator.settings import over_each
from coordinator.tls import Credentials, Role, credentials
from deploy.inputs import schema
from deploy.topology.values import TLS_OFF, Address, IpAddress, Name, Tls
from node.settings import Gateway, Limits, Peer, Settings, Timings

REPLICATION_ABOVE: Final = 400

PLAIN: Final = TLS_OFF
"""As `tls`: anybody on this machine may do anything with the cluster."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where a node hears operators (`host:port`), and with which certificate they come."""

    address: str
    tls: Credentials | None = None

    def __str__(self) -> str:
        return self.address


class Node(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One settlement node and its `host:port` addresses.

    `paths`: more IP addresses of its host, each reached over one of the site's switches alone; the
    ports are the same there. `replication`, where replicas speak to it, is at `peers` unless it is
    given, with a port that is higher by `REPLICATION_ABOVE`.
    """

    name: Name
    terminals: Address
    peers: Address
    metrics: Address
    paths: tuple[IpAddress, ...] = ()
    replication: Address = ""

    def __post_init__(self) -> None:
        if not self.replication:
            with suppress(ValueError):  # `check` reports an invalid `peers`
                host, port = split_address(self.peers)
                default = join_address(host, port + REPLICATION_ABOVE)
                msgspec.structs.force_setattr(self, "replication", default)

    def addresses(self) -> tuple[tuple[str, str], ...]:
        """Each address after whose it is, in words."""
        return (
            (f"terminals of {self.name}", self.terminals),
            (f"peers of {self.name}", self.peers),
            (f"replication of {self.name}", self.replication),
            (f"metrics of {self.name}", self.metrics),
        )


class Site(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A group of nodes in one place; every host there is wired to each of its network switches.

    `batch_every_ms`: while it is the standby it is not kept in sync, but sent what was settled once
    in so long; 0: it is kept in sync in real time. `services`: what is offered while it is active,
    by the names of proto/settlement.proto; none named: all.
    """

    name: Name
    nodes: tuple[Node, ...]
    switches: Annotated[int, msgspec.Meta(ge=1, le=2)] = 2
    batch_every_ms: Annotated[int, msgspec.Meta(ge=0)] = 0
    services: tuple[schema.ServiceName, ...] = ()


class Operators(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The people on duty, as far as drills play them. `decide_s`: from the outage to the moment at
    which they begin to act. `network_failures`: may they let the standby take over for equipment of
    the network that has failed?
    """

    decide_s: Annotated[float, msgspec.Meta(ge=0)] = 10.0
    network_failures: bool = True


class EtcdMember(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One etcd member; `place` says with which site it fails, or that it stands apart.

    `paths`: as those of a node.
    """

    name: Name
    place: Name
    client: Address
    peers: Address
    paths: tuple[IpAddress, ...] = ()

    def addresses(self) -> tuple[tuple[str, str], ...]:
        """Each address after whose it is, in words."""
        return (f"clients of {self.name}", self.client), (f"peers of {self.name}", self.peers)


class Coordinator(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One of those who watch the sites; `place` says where it stands, and with what it fails."""

    name: Name
    place: Name


class Topology(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A whole cluster. `load` checks it; nothing else should make one. `tls`: the folder of its
    certificates (docs/operations/certificates.md); a cluster on this machine makes its own, unless
    that is `PLAIN`."""

    cluster: Name
    active_site: Name
    copies_min: int
    sites: tuple[Site, ...]
    etcd: tuple[EtcdMember, ...]
    coordinators: tuple[Coordinator, ...] = ()
    switching: Switching = Switching()
    operators: Operators = Operators()
    timings: Timings = Timings()
    limits: Limits = Limits()
    gateways: tuple[Gateway, ...] = ()
    tls: Tls = ""

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The nodes of all sites, in the file's order."""
        return tuple(node for site in self.sites for node in site.nodes)

    @property
    def etcd_endpoints(self) -> tuple[str, ...]:
        """Where etcd's clients connect."""
        return tuple(member.client for member in self.etcd)

    @property
    def terminal_endpoints(self) -> dict[str, str]:
        """Node name to the `host:port` that terminals speak to."""
        return {node.name: node.terminals for node in self.nodes}

    @property
    def control_endpoints(self) -> dict[str, Endpoint]:
        """Node name to where operators speak to it."""
        tls = self.credentials()
        return {node.name: Endpoint(node.peers, tls) for node in self.nodes}

    def credentials(self, role: Role = Role.OPERATOR) -> Credentials | None:
        """With which certificate a `role` speaks to this cluster; None where there are none."""
        return credentials(self.certificate(role))

    @property
    def secured(self) -> bool:
        """Does everybody there have a certificate?"""
        return self.tls not in ("", PLAIN)

    def certificate(self, holder: str) -> str:
        """The folder of a holder's certificate; empty where there are none."""
        return str(Path(self.tls) / holder) if self.secured else ""

    def places(self) -> tuple[str, ...]:
        """The sites in the file's order, then where else something stands (the witness)."""
        found = [site.name for site in self.sites]
        found += [member.place for member in self.etcd]
        found += [coordinator.place for coordinator in self.coordinators]
        return tuple(dict.fromkeys(found))

    def at(self, place: str) -> tuple[str, ...]:
        """The names of all that stands at `place`: nodes, etcd members, coordinators.

        Raises `KeyError` for a place where nothing stands.
        """
        if place not in self.places():
            raise KeyError(place)
        found = [node.name for site in self.sites if site.name == place for node in site.nodes]
        found += [member.name for member in self.etcd if member.place == place]
        found += [each.name for each in self.coordinators if each.place == place]
        return tuple(found)

    def site(self, name: str) -> Site:
        """The site of this name. Raises `KeyError`."""
        for site in self.sites:
            if site.name == name:
                return site
        raise KeyError(name)

    def site_of(self, node: str) -> str:
        """The site of a node. Raises `KeyError` for a name that is not in the topology."""
        return self._site_of(node).name

    def _site_of(self, node: str) -> Site:
        for site in self.sites:
            if any(each.name == node for each in site.nodes):
                return site
        raise KeyError(node)

    def settings(self, node: str, folder: Path) -> Settings:
        """What the program of `node` is told, with its data in `folder`. Raises `KeyError`."""
        site = self._site_of(node)
        own = next(each for each in site.nodes if each.name == node)
        return Settings(
            cluster=self.cluster,
            node=node,
            site=site.name,
            folder=str(folder),
            terminals=own.terminals,
            peers=own.peers,
            replication=own.replication,
            metrics=own.metrics,
            etcd=self._etcd_near(site.name),
            others=tuple(
                Peer(
                    each.name,
                    other.name,
                    each.replication,
                    each.terminals,
                    each.paths,
                    other.batch_every_ms,
                )
                for other in self.sites
                for each in other.nodes
                if each.name != node
            ),
            timings=self.timings,
            limits=self.limits,
            paths=own.paths,
            services=site.services,
            batch_every_ms=site.batch_every_ms,
            gateways=self.gateways,
            tls=self.certificate(node),
        )

    def coordinator_settings(self, name: str) -> CoordinatorSettings:
        """What the coordinator `name` is told. Raises `KeyError`."""
        own = next((each for each in self.coordinators if each.name == name), None)
        if own is None:
            raise KeyError(name)
        return CoordinatorSettings(
            cluster=self.cluster,
            name=name,
            place=own.place,
            etcd=self._etcd_near(own.place),
            nodes=tuple(
                Watched(each.name, self.site_of(each.name), each.terminals, each.paths)
                for each in self.nodes
            ),
            switching=self.switching,
            etcd_deadline_ms=self.timings.etcd_deadline_ms,
            tls=self.certificate(name),
        )

    def _etcd_near(self, place: str) -> tuple[str, ...]:
        """Where etcd is reached: each member's first address, then each one's next, and so on. The
        member at `place` is the first: it does not go with another place."""
        nearest = sorted(self.etcd, key=lambda member: member.place != place)
        every = [over_each(member.client, member.paths) for member in nearest]
        return tuple(each for row in zip_longest(*every) for each in row if each is not None)


def with_certificates(topology: Topology, root: Path) -> Topology:
    """The same for a cluster that is kept below `root`: its certificates are there, unless the
    topology says where they are."""
    if topology.tls:
        return topology
    return msgspec.structs.replace(topology, tls=str(root.resolve() / "certificates"))


def readdressed(topology: Topology, hosts: Mapping[str, Sequence[str]]) -> Topology:
    """The same topology and ports at other IP addresses: those of each host, its main one first."""

    def moved(shape: msgspec.Struct, name: str, *fields: str) -> dict[str, object]:
        main, *paths = hosts[name]
        new = {each: join_address(main, split_address(getattr(shape, each))[1]) for each in fields}
        return {**new, "paths": tuple(paths)}

    replace = msgspec.structs.replace
    ports = ("terminals", "peers", "replication", "metrics")
    return replace(
        topology,
        sites=tuple(
            replace(site, nodes=tuple(replace(n, **moved(n, n.name, *ports)) for n in site.nodes))
            for site in topology.sites
        ),
        etcd=tuple(replace(m, **moved(m, m.name, "client", "peers")) for m in topology.etcd),
    )
