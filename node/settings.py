"""A node's settings file: name, data directory, addresses, peers, timeouts and limits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import msgspec

from coordinator.etcd.external import ExternalEtcd
from coordinator.runtime.addresses import is_loopback, split_address
from coordinator.runtime.settings import Positive, SettingsError, bind_addresses, read
from node.host_profile import HostProfile, profile_errors


class Peer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The site and addresses of another node in the cluster.

    `terminals` is its payment address. `paths` lists its host's IP addresses on other networks,
    with the same ports. `batch_every_ms` is its asynchronous replication interval while its site is
    the standby, or 0 for synchronous replication.
    """

    node: str
    site: str
    replication: str
    terminals: str
    paths: tuple[str, ...] = ()
    batch_every_ms: int = 0


class Timings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node's configurable timeouts and intervals, in milliseconds.

    `suspicion_ms` is the election timeout. It grows up to threefold while the leader's messages are
    late. `slow_node_ms` is the least delay for which a node counts as slow (`node.health`); 0 turns
    that detection off. `slow_site_ms` is the same for the fsync time of a whole site (H4).
    """

    OMIT_IF_DEFAULT: ClassVar = ("slow_node_ms", "slow_site_ms")

    heartbeat_ms: Positive = 50
    suspicion_ms: Positive = 200
    eviction_ms: Positive = 500
    etcd_deadline_ms: Positive = 800
    lease_ms: Positive = 5000
    handover_ms: Positive = 200
    retransmit_ms: Positive = 300
    slow_node_ms: Annotated[int, msgspec.Meta(ge=0)] = 20
    slow_site_ms: Annotated[int, msgspec.Meta(ge=0)] = 40


class Limits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node's limits on queues, batches, messages and log retention."""

    OMIT_IF_DEFAULT: ClassVar = (
        "queue_delay_ms",
        "scrub_bytes_s",
        "held_rows",
        "stage_timing",
        "test_retention",
        "log_keep_absent_s",
    )

    waiting_commands: Positive = 16_384  # after a failover all terminals call at once
    batch_commands: Positive = 256
    batches_under_way: Positive = 8
    batch_interval_ms: Annotated[float, msgspec.Meta(ge=1)] = 30.0  # upper bound
    message_bytes: Positive = 65536
    append_bytes: Positive = 1_048_576
    entries_in_memory: Positive = 1024
    log_keep_entries: Positive = 20_000  # kept beyond what an in-sync replica may still need
    snapshot_bytes_s: Positive = 33_554_432  # how fast a snapshot is sent, at most
    queue_delay_ms: Positive = 100  # under overload, calls that wait longer are rejected
    scrub_bytes_s: Annotated[int, msgspec.Meta(ge=65_536)] = 8_388_608  # for the page scan
    stage_timing: bool = True  # see node/stages.py
    held_rows: Positive = 1_000_000  # changed rows that an audit or export may keep in memory
    test_retention: bool = False  # allows fewer than 35 days, and a compressed calendar
    log_keep_absent_s: Annotated[int, msgspec.Meta(ge=0)] | None = None

    @property
    def absence_covered_s(self) -> int:
        """How long the log is retained for an absent replica.

        The default is two hours, unless a lowered `log_keep_entries` asks for a short log.
        """
        if self.log_keep_absent_s is not None:
            return self.log_keep_absent_s
        return 7200 if self.log_keep_entries >= Limits().log_keep_entries else 0


class Rebuild(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether and when a node replaces its damaged data with a copy from its peers.

    `delay_s` is how long it stays halted first. It does not rebuild while it keeps the damaged
    files of `max_archives` earlier rebuilds.
    """

    automatic: bool = False
    delay_s: Annotated[float, msgspec.Meta(ge=0, le=86_400)] = 30.0
    max_archives: Positive = 2


class Gateway(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The terminals that a gateway may act for, and its rate limit.

    `terminals` holds MERCHANT/TERMINAL patterns with `*` wildcards. `calls_s` is the limit per node
    and second, or 0 for none.
    """

    name: str
    terminals: tuple[str, ...]
    calls_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0


SignOnName = Annotated[str, msgspec.Meta(pattern="^[0-9A-Za-z-]{0,31}$")]


class Acquirer(HostProfile, frozen=True, forbid_unknown_fields=True):
    """A card company or bank that decides the payments of `services` (docs/acquirers.md).

    Empty `brands` means every brand that no other acquirer names. `repeats` says that it detects
    duplicates, and `remembers_reversals` that it declines a payment which arrives after its
    reversal. Otherwise each timeout reversal is sent again after `reverse_again_ms`.

    `ca`, `certificate` and `key` are PEM files: the CA of its certificate, and this node's client
    certificate. Without `ca`, the link is unencrypted, which is allowed only on loopback.
    """

    OMIT_IF_DEFAULT: ClassVar[tuple[str, ...]] = (
        *HostProfile.__struct_fields__,
        "backup_addresses",
        "sign_on_name",
    )

    name: str
    address: str
    services: tuple[Literal["CREDIT", "UNIONPAY", "J_DEBIT", "DCC"], ...]
    brands: tuple[str, ...] = ()
    repeats: bool = False
    remembers_reversals: bool = False
    timeout_ms: Positive = 5000
    echo_ms: Positive = 2000
    reverse_again_ms: Positive = 30_000
    max_in_flight: Positive = 1000
    ca: str = ""
    certificate: str = ""
    key: str = ""
    server_name: str = ""  # the name in its certificate; empty: the host in `address`
    backup_addresses: tuple[str, ...] = ()  # tried in this order if `address` fails
    sign_on_name: SignOnName = ""

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """The acquirer's addresses, the preferred one first."""
        return (self.address, *self.backup_addresses)


class Postgres(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the PostgreSQL engine (docs/postgres.md).

    `dsn` is a libpq connection string without a password. With `durability = "checked"`, a node
    serves only while commits reach `copies_min` servers; "provider" leaves replication to a service
    that implements it below PostgreSQL. `timeout_ms` is the deadline of one transaction.
    """

    dsn: str
    durability: Literal["checked", "provider"] = "checked"
    copies_min: Positive = 2
    timeout_ms: Positive = 3000


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of a node's settings file.

    Addresses are `host:port`: `terminals` for payments, `peers` for operators, `replication` for
    other replicas and `metrics` for Prometheus. `folder` is the data directory, created if absent.
    `services` lists what this site offers while active; empty means all. For `paths` and
    `batch_every_ms`, see `Peer`.
    """

    OMIT_IF_DEFAULT: ClassVar = (
        "listen",
        "external_etcd",
        "rebuild",
        "acquirers",
        "wait_for_other_site",
    )

    cluster: str
    node: str
    site: str
    folder: str
    terminals: str
    peers: str
    replication: str
    metrics: str
    etcd: tuple[str, ...]
    others: tuple[Peer, ...]
    timings: Timings = Timings()
    limits: Limits = Limits()
    paths: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    batch_every_ms: int = 0
    tls: str = ""  # the folder of its certificate (coordinator/tls); without one: loopback only
    gateways: tuple[Gateway, ...] = ()
    disk_fault_file: str = ""  # drills: a file that tells the store's VFS how to misbehave
    postgres: Postgres | msgspec.UnsetType = msgspec.UNSET  # unset: the embedded engine
    listen: str = ""  # the IP address to bind, if it differs from the advertised host
    external_etcd: ExternalEtcd | None = None
    rebuild: Rebuild = Rebuild()
    acquirers: tuple[Acquirer, ...] = ()
    wait_for_other_site: bool = False  # X8

    def addresses_to_bind(self, address: str) -> tuple[str, ...]:
        """Return the local addresses to bind in order to serve the advertised `address`."""
        return bind_addresses(address, self.paths, self.listen)


def topology_beside(settings_file: Path) -> Path:
    """Return the path of the topology from which a settings file was generated.

    It is a file of its own, because earlier releases reject unknown settings.
    """
    return settings_file.with_suffix(".topology")


def load(path: Path) -> Settings:
    """Read and check a settings file. Raises `SettingsError` saying what is wrong and where."""
    settings = read(path, Settings)
    if any(peer.node == settings.node for peer in settings.others):
        raise SettingsError(f"{path}: `others` must not include this node, {settings.node!r}")
    for name in ("terminals", "peers", "replication", "metrics"):
        address: str = getattr(settings, name)
        if settings.listen:
            address = settings.addresses_to_bind(address)[0]
        if not settings.tls and not address.startswith(("127.", "localhost:", "[::1]:")):
            raise SettingsError(
                f"{path}: {name}: {address} is not on loopback and needs a certificate (`tls`)"
            )
    try:
        check_acquirers(settings.acquirers)
    except ValueError as problem:
        raise SettingsError(f"{path}: {problem}") from problem
    return settings


def check_acquirers(acquirers: Sequence[Acquirer]) -> None:
    """Raise `ValueError` for an unusable link, or for a name or route that two acquirers share."""
    names: set[str] = set()
    for acquirer in acquirers:
        name = acquirer.name
        if not name or name in names:
            raise ValueError(f"acquirers: each needs a name of its own, not {name!r}")
        names.add(name)
        for address in acquirer.all_addresses:
            try:
                host, _ = split_address(address)
            except ValueError as problem:
                raise ValueError(f"address of {name}: {problem}") from problem
            at_address = msgspec.structs.replace(acquirer, address=address)
            if error := next(acquirer_tls_errors(at_address, host), ""):
                raise ValueError(error)
        if error := next(profile_errors(acquirer, name), ""):
            raise ValueError(error)
    if error := next(acquirer_route_conflicts(acquirers), ""):
        raise ValueError(error)


def acquirer_tls_errors(acquirer: Acquirer, host: str) -> Iterator[str]:
    """Yield a message per error in the TLS keys of an acquirer whose address is on `host`."""
    name = acquirer.name
    if not acquirer.ca and not is_loopback(host):
        yield (
            f"address of {name}: {acquirer.address} is not on loopback and needs TLS: "
            "set `ca` to the CA file of the acquirer's certificate"
        )
    for key, needed in (("certificate", "ca"), ("key", "certificate"), ("server_name", "ca")):
        if getattr(acquirer, key) and not getattr(acquirer, needed):
            yield f"{key} of {name}: needs `{needed}` as well"


def acquirer_route_conflicts(acquirers: Sequence[Acquirer]) -> Iterator[str]:
    """Yield a message per service and brand that two acquirers both take."""
    owners: dict[tuple[str, str], str] = {}
    for each in acquirers:
        for service in each.services:
            for brand in each.brands or ("",):
                if (other := owners.setdefault((service, brand.upper()), each.name)) != each.name:
                    payments = f"{service} payments of {brand or 'every brand'}"
                    yield (
                        f"acquirers: {other} and {each.name} both take {payments}; "
                        "expected different services or brands"
                    )
