"""The immutable structs of a topology, and the process settings derived from them."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, ClassVar, Final

import msgspec

from coordinator.etcd.external import ExternalEtcd
from coordinator.monitor.settings import CoordinatorSettings, MonitoredNode, Switching
from coordinator.runtime.addresses import join_address, split_address
from coordinator.runtime.settings import WILDCARDS, path_addresses
from coordinator.tls.names import CLUSTER_CA, Role
from deploy.inputs import schema
from deploy.topology.acquirers import AcquiredService, Acquirer
from deploy.topology.endpoint import Endpoint
from deploy.topology.firewall import Firewall
from deploy.topology.hosts import Host
from deploy.topology.postgres import LOCAL_ROLE, DatabaseServer, Patroni, Postgres, format_dsn
from deploy.topology.values import TLS_OFF, Address, IpAddress, Name, Tls, is_host_name
from node.ledger.horizon import Calendar
from node.ledger.retention_policy import DAYS_MAX
from node.settings import Gateway, Limits, Peer, Rebuild, Settings, Timings
from node.settings import Postgres as PostgresSettings
lazy from coordinator.tls.connections import Credentials, credentials

REPLICATION_ABOVE: Final = 400

PLAIN: Final = TLS_OFF
"""The `tls` value that disables encryption and authentication."""


class Node(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One settlement node and its `host:port` addresses."""

    OMIT_IF_DEFAULT: ClassVar = ("listen",)

    name: Name
    """Name of the node."""
    terminals: Address
    """Address of the settlement API."""
    peers: Address
    """Address of the control API for operators."""
    metrics: Address
    """Address of the Prometheus endpoint."""
    paths: tuple[IpAddress, ...] = ()
    """Additional IP addresses of the host, one for each redundant network, with the same ports."""
    replication: Address = ""
    """Address for replication and snapshots. Default: `peers`, port + 400."""
    listen: IpAddress = ""
    """The IP address to bind in place of the advertised host, as behind NAT. Default: see
    [Addresses](#addresses)."""

    def __post_init__(self) -> None:
        """Default the replication address to a fixed port offset from the `peers` address."""
        if not self.replication:
            with suppress(ValueError):  # `check` reports an invalid `peers`
                host, port = split_address(self.peers)
                default = join_address(host, port + REPLICATION_ABOVE)
                msgspec.structs.force_setattr(self, "replication", default)

    def addresses(self) -> tuple[tuple[str, str], ...]:
        """Return the node's addresses as (label, address) pairs, for validation messages."""
        return (
            (f"terminals of {self.name}", self.terminals),
            (f"peers of {self.name}", self.peers),
            (f"replication of {self.name}", self.replication),
            (f"metrics of {self.name}", self.metrics),
        )


class Site(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A data centre: a group of nodes, each connected to all of the site's network switches."""

    name: Name
    """Name of the site. It cannot be `witness`."""
    nodes: tuple[Node, ...]
    switches: Annotated[int, msgspec.Meta(ge=1, le=2)] = 2
    """Number of network switches, 1 or 2. Drills in network namespaces can make them fail."""
    batch_every_ms: Annotated[int, msgspec.Meta(ge=0)] = 0
    """Interval of asynchronous batch replication while the site is the standby. 0 is synchronous,
    and is required for `active_site`."""
    services: tuple[schema.ServiceName, ...] = ()
    """Services offered while the site is active. Default: all."""


class Operators(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How the scripted operators in drills respond to an outage."""

    decide_s: Annotated[float, msgspec.Meta(ge=0)] = 10.0
    """Time from an outage to the operator's first action."""
    network_failures: bool = True
    """Whether the operator may fail over to the standby when network equipment fails."""


class Retention(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How many business dates the ledger keeps, and how fast older records are deleted."""

    OMIT_IF_DEFAULT: ClassVar = ("records_per_s", "test_calendar")

    days: Annotated[int, msgspec.Meta(ge=1, le=DAYS_MAX)]
    """How many past business dates stay in the ledger, beside the current one; at least 35."""
    records_per_s: Annotated[int, msgspec.Meta(ge=1)] = 1000
    """Upper limit of the deletion rate. While the cluster is busy, deletion slows to as little as a
    fifth of it. Keep it at several times the average rate of payments."""
    test_calendar: tuple[int, ...] = ()
    """For tests: `[DATE, START, LENGTH]` begins the date YYYYMMDD at the Unix time `START`, and
    makes every date last `LENGTH`, both in milliseconds."""

    @property
    def calendar(self) -> Calendar:
        """The calendar that maps the ledger's time to business dates."""
        return Calendar(*self.test_calendar)


class EtcdMember(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One etcd member, with its failure domain and addresses."""

    OMIT_IF_DEFAULT: ClassVar = ("listen",)

    name: Name
    """Name of the member."""
    place: Name
    """Failure domain: a site's name or `witness`."""
    client: Address
    """Address for etcd clients."""
    peers: Address
    """Address for the other members."""
    paths: tuple[IpAddress, ...] = ()
    """Additional IP addresses of the host, as for a node."""
    listen: IpAddress = ""
    """The IP address to bind, as for a node. Default: see [Addresses](#addresses)."""

    def addresses(self) -> tuple[tuple[str, str], ...]:
        """Return the member's addresses as (label, address) pairs, for validation messages."""
        return (f"clients of {self.name}", self.client), (f"peers of {self.name}", self.peers)


def listen_host(server: Node | EtcdMember) -> str:
    """Returns the IP address a server listens on; "" to use its configured addresses.

    With host names, the default is every IPv4 interface: etcd cannot bind a name, and Debian
    resolves a machine's own name to a loopback address.
    """
    hosts = {split_address(address)[0] for _, address in server.addresses()}
    return server.listen or (WILDCARDS[0] if any(map(is_host_name, hosts - {"localhost"})) else "")


class Coordinator(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A process that probes the sites and votes on failover."""

    name: Name
    """Name of the coordinator."""
    place: Name
    """Failure domain: a site's name or `witness`."""


class Topology(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A cluster's complete configuration. Use `load` or `find` to get a validated one."""

    OMIT_IF_DEFAULT: ClassVar = (
        "external_etcd",
        "postgres",
        "rtt_ms",
        "hosts",
        "ssh_config",
        "rebuild",
        "acquirers",
        "without_acquirer",
        "retention",
        "firewall",
    )

    cluster: Name
    """Name of the cluster and of its folder in `.kessai/clusters`."""
    active_site: Name
    """The active site at the first start. After that, etcd records it."""
    copies_min: int
    """Minimum number of disks that hold a payment before it is approved."""
    sites: tuple[Site, ...]
    etcd: tuple[EtcdMember, ...] = ()
    coordinators: tuple[Coordinator, ...] = ()
    switching: Switching = Switching()
    operators: Operators = Operators()
    timings: Timings = Timings()
    limits: Limits = Limits()
    gateways: tuple[Gateway, ...] = ()
    tls: Tls = ""
    """A [certificate folder](operations/certificates.md), or `"off"` in any case. `~` is expanded,
    and a relative path starts at the topology file's folder. Default: generated certificates."""
    hosts: tuple[Host, ...] = ()
    ssh_config: str = ""
    """An OpenSSH configuration file for reaching the `[[hosts]]`. Default: the user's own."""
    rtt_ms: Annotated[float, msgspec.Meta(ge=0, le=1000)] = 0.0
    """Round-trip time between the two sites. A much slower link raises
    [`link-slow`](operations/network-fault.md). Drills, `capacity`, `compare` and `review` emulate
    it in network namespaces; `up`, `bench` and real hosts do not. After `up`, `load` therefore
    refuses a ramp or a latency limit. Links to the witness and the terminals have no delay."""
    external_etcd: ExternalEtcd | None = None
    postgres: Postgres | None = None
    rebuild: Rebuild = Rebuild()
    acquirers: tuple[Acquirer, ...] = ()
    without_acquirer: tuple[AcquiredService, ...] = ()
    """Card services, such as `["dcc"]`, whose payments the ledger [decides by
    itself](acquirers.md#card-payments-without-an-acquirer) if no acquirer takes them. You must
    charge those in another way."""
    retention: Retention | None = None
    firewall: Firewall | None = None
    wait_for_other_site: bool | msgspec.UnsetType = msgspec.UNSET  # obsolete: a site always waits

    def __post_init__(self) -> None:
        """Drop the obsolete key, which earlier topologies, evidence and reviews still hold."""
        msgspec.structs.force_setattr(self, "wait_for_other_site", msgspec.UNSET)

    @property
    def allows_last_site(self) -> bool:
        """Whether `kessai site switch --last-site` applies to this kind of cluster."""
        return len(self.sites) > 1 and bool(self.etcd) and not self.postgres

    @property
    def real_acquirers(self) -> tuple[str, ...]:
        """The names of the acquirers that are not simulated."""
        return tuple(each.name for each in self.acquirers if not each.simulated)

    @property
    def simulated_acquirers(self) -> tuple[Acquirer, ...]:
        """The test acquirers, which run with the cluster but belong to no failure domain."""
        return tuple(each for each in self.acquirers if each.simulated)

    @property
    def programs(self) -> tuple[str, ...]:
        """The names of the etcd members, test acquirers, nodes and coordinators, in start order."""
        groups = (self.etcd, self.simulated_acquirers, self.nodes, self.coordinators)
        return tuple(each.name for group in groups for each in group)

    def host_of(self, name: str) -> Host:
        """The host of a program or service. Raises `KeyError`."""
        for host in self.hosts:
            if name in host.processes:
                return host
        raise KeyError(name)

    def ip_addresses(self, programs: Collection[str]) -> list[str]:
        """The IP addresses of the nodes and etcd members among `programs`, without host names."""
        servers: tuple[Node | EtcdMember, ...] = (*self.nodes, *self.etcd)
        hosts: list[str] = []
        for server in servers:
            if server.name in programs:
                hosts += [split_address(address)[0] for _, address in server.addresses()]
                hosts += server.paths
        return [host for host in dict.fromkeys(hosts) if not is_host_name(host)]

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The nodes of all sites, in the file's order."""
        return tuple(node for site in self.sites for node in site.nodes)

    @property
    def etcd_endpoints(self) -> tuple[str, ...]:
        """The client address of each etcd member."""
        if self.external_etcd:
            return self.external_etcd.endpoints
        return tuple(member.client for member in self.etcd)

    @property
    def terminal_endpoints(self) -> dict[str, str]:
        """The settlement API address of each node, by name."""
        return {node.name: node.terminals for node in self.nodes}

    @property
    def control_endpoints(self) -> dict[str, Endpoint]:
        """The control API endpoint of each node, by name, with operator credentials."""
        tls = self.credentials()
        return {node.name: Endpoint(node.peers, tls) for node in self.nodes}

    @property
    def patroni(self) -> Patroni | None:
        """Patroni's settings, if Kessai runs the database itself."""
        return self.postgres.patroni if self.postgres and not self.postgres.dsn else None

    @property
    def database_servers(self) -> tuple[DatabaseServer, ...]:
        """The servers of the local Patroni cluster, if there is one."""
        nodes = self.nodes if self.patroni else ()
        return tuple(DatabaseServer.beside(node.name, node.peers) for node in nodes)

    @property
    def database_dsn(self) -> str:
        """The connection string of the ledger's database; empty with the embedded engine."""
        if self.postgres is None:
            return ""
        return self.postgres.dsn or self.local_dsn(
            *self.database_servers, target_session_attrs="read-write"
        )

    def local_dsn(self, *servers: DatabaseServer, **options: str) -> str:
        """Builds the PostgreSQL connection string for the given locally run database servers."""
        assert self.patroni is not None
        hosts, ports = zip(*(split_address(each.postgres) for each in servers), strict=True)
        ca = Path(self.certificate(servers[0].name), CLUSTER_CA)
        tls = {"sslmode": "verify-full", "sslrootcert": ca}
        return format_dsn(
            {
                "host": ",".join(hosts),
                "port": ",".join(map(str, ports)),
                "dbname": LOCAL_ROLE,
                "user": LOCAL_ROLE,
                "passfile": self.patroni.passfile,
                **(tls if self.secured else {"sslmode": "disable"}),
                **options,
            }
        )

    def credentials(self, role: Role = Role.OPERATOR) -> Credentials | None:
        """The client credentials for `role`; None without TLS."""
        return credentials(self.certificate(role))

    @property
    def secured(self) -> bool:
        """Whether a certificate directory is set, so that connections use mutual TLS."""
        return self.tls not in ("", PLAIN)

    def certificate(self, holder: str) -> str:
        """Returns the directory with a process's or client role's TLS files; "" without TLS."""
        if isinstance(holder, Role) and holder in self.programs:
            holder = f"{holder}/all"  # the program of that name has the role's directory
        return str(Path(self.tls) / holder) if self.secured else ""

    def places(self) -> tuple[str, ...]:
        """The failure domains: the sites in file order, then the witness."""
        found = [site.name for site in self.sites]
        found += [member.place for member in self.etcd]
        found += [coordinator.place for coordinator in self.coordinators]
        return tuple(dict.fromkeys(found))

    def at(self, place: str) -> tuple[str, ...]:
        """List the nodes, etcd members and coordinators in a failure domain. Raises `KeyError`."""
        found = [node.name for site in self.sites if site.name == place for node in site.nodes]
        found += [member.name for member in self.etcd if member.place == place]
        found += [each.name for each in self.coordinators if each.place == place]
        if not found and place not in self.places():
            raise KeyError(place)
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
        """The site that contains `node`. Raises `KeyError`."""
        for site in self.sites:
            if any(each.name == node for each in site.nodes):
                return site
        raise KeyError(node)

    def settings(self, node: str, folder: Path) -> Settings:
        """Build the process settings of `node`, with its data in `folder`. Raises `KeyError`."""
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
            external_etcd=self.external_etcd,
            listen=listen_host(own),
            postgres=self._postgres_settings(),
            rebuild=self.rebuild if self.rebuild.automatic else Rebuild(),
            acquirers=tuple(each.link_settings(site.name) for each in self.acquirers),
            without_acquirer=self.without_acquirer if self.acquirers else (),
        )

    def _postgres_settings(self) -> PostgresSettings | msgspec.UnsetType:
        """A node's PostgreSQL settings; unset with the embedded engine."""
        if (table := self.postgres) is None:
            return msgspec.UNSET
        return PostgresSettings(
            self.database_dsn, table.durability, self.copies_min, table.timeout_ms
        )

    def coordinator_settings(self, name: str) -> CoordinatorSettings:
        """The process settings of a coordinator. Raises `KeyError`."""
        own = next((each for each in self.coordinators if each.name == name), None)
        if own is None:
            raise KeyError(name)
        return CoordinatorSettings(
            cluster=self.cluster,
            name=name,
            place=own.place,
            etcd=self._etcd_near(own.place),
            nodes=tuple(
                MonitoredNode(each.name, self.site_of(each.name), each.terminals, each.paths)
                for each in self.nodes
            ),
            switching=self.switching,
            etcd_deadline_ms=self.timings.etcd_deadline_ms,
            tls=self.certificate(name),
            external_etcd=self.external_etcd,
        )

    def _etcd_near(self, place: str) -> tuple[str, ...]:
        """Lists the etcd addresses for a process at `place` to try, nearest member first.

        The member at `place` comes first, because it survives the loss of any other failure domain.
        """
        if self.external_etcd:
            return self.external_etcd.endpoints
        nearest = sorted(self.etcd, key=lambda member: member.place != place)
        every = [path_addresses(member.client, member.paths) for member in nearest]
        return tuple(each for row in zip_longest(*every) for each in row if each is not None)


def with_certificates(topology: Topology, root: Path) -> Topology:
    """Default the certificate directory to `root/certificates`, unless `tls` is set.

    The password file of a local database is always under `root`.
    """
    if topology.postgres and topology.patroni:
        replace = msgspec.structs.replace
        patroni = replace(topology.patroni, passfile=str(root.resolve() / "data" / ".pgpass"))
        topology = replace(topology, postgres=replace(topology.postgres, patroni=patroni))
    if topology.tls:
        return topology
    return msgspec.structs.replace(topology, tls=str(root.resolve() / "certificates"))


def readdressed(topology: Topology, hosts: Mapping[str, Sequence[str]]) -> Topology:
    """Return a copy with each host at its IP addresses in `hosts` (main address first).

    The ports are kept. A test acquirer moves only if `hosts` names it.
    """

    def moved(shape: msgspec.Struct, name: str, *fields: str) -> dict[str, object]:
        """Return a server's address settings with the IP address replaced and the ports kept."""
        main, *paths = hosts[name]
        new = {each: join_address(main, split_address(getattr(shape, each))[1]) for each in fields}
        return {**new, "paths": tuple(paths), "listen": ""}

    replace = msgspec.structs.replace
    ports = ("terminals", "peers", "replication", "metrics")
    return replace(
        topology,
        sites=tuple(
            replace(site, nodes=tuple(replace(n, **moved(n, n.name, *ports)) for n in site.nodes))
            for site in topology.sites
        ),
        etcd=tuple(replace(m, **moved(m, m.name, "client", "peers")) for m in topology.etcd),
        acquirers=tuple(
            replace(each, address=moved(each, each.name, "address")["address"])
            if each.simulated and each.name in hosts
            else each
            for each in topology.acquirers
        ),
    )
