"""A node's settings file: name, data directory, addresses, peers, timeouts and limits."""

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
    """A node's configurable timeouts and intervals, in milliseconds."""

    OMIT_IF_DEFAULT: ClassVar = ("slow_node_ms", "slow_site_ms")

    heartbeat_ms: Positive = 50
    """Interval between the leader's heartbeats."""
    suspicion_ms: Positive = 200
    """Election timeout. It [grows up to threefold](protocol.md#leader-election-and-takeover) while
    the leader's messages are late. It must be at least three times `heartbeat_ms`."""
    eviction_ms: Positive = 500
    """Time until an unresponsive replica leaves the in-sync set. More than `suspicion_ms`."""
    etcd_deadline_ms: Positive = 800
    """Timeout of an etcd request."""
    lease_ms: Positive = 5000
    """TTL of the leader key. A multiple of 1000, at least 2000."""
    handover_ms: Positive = 200
    """Timeout of a planned leader or site change."""
    retransmit_ms: Positive = 300
    """Time until an unacknowledged append is sent again."""
    slow_node_ms: Annotated[int, msgspec.Meta(ge=0)] = 20
    """The least delay for which a node counts as [slow](slow-nodes.md). 0 turns that detection
    off."""
    slow_site_ms: Annotated[int, msgspec.Meta(ge=0)] = 40
    """The least fsync time for which a [site counts as slow](slow-nodes.md#a-slow-site). 0 turns
    that detection off."""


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

    waiting_commands: Positive = 16_384
    """Maximum number of queued requests. It is high because all terminals call at once after a
    failover."""
    batch_commands: Positive = 256
    """Maximum number of requests in a log entry."""
    batches_under_way: Positive = 8
    """Maximum number of batches in flight."""
    batch_interval_ms: Annotated[float, msgspec.Meta(ge=1)] = 30.0
    """Upper bound of the [gap between batches](overload.md#group-commit), which follows CPU
    pressure."""
    message_bytes: Positive = 65536
    """Maximum size of a gRPC request."""
    append_bytes: Positive = 1_048_576
    """Size limit for the entries of one replication message."""
    entries_in_memory: Positive = 1024
    """Log entries cached in memory."""
    log_keep_entries: Positive = 20_000
    """Log entries retained for lagging replicas, beyond those that an in-sync replica may still
    need. Older entries stay for another 15 ms times this number, which is 5 minutes by default,
    because a leader can write hundreds of small entries per second."""
    snapshot_bytes_s: Positive = 33_554_432
    """Rate limit of a snapshot transfer, in bytes per second."""
    queue_delay_ms: Positive = 100
    """Under overload, calls that have waited this long are rejected."""
    scrub_bytes_s: Annotated[int, msgspec.Meta(ge=65_536)] = 8_388_608
    """I/O budget of the [background page scan](integrity.md#background-scans), in bytes per second;
    at least 65536."""
    stage_timing: bool = True  # see node/stages.py
    """Whether nodes time the [stages of each payment](latency.md#stages)."""
    held_rows: Positive = 1_000_000
    """Changed ledger rows that a node keeps in memory during [a long
    read](integrity.md#long-reads), before it cancels that read."""
    test_retention: bool = False
    """For tests: allows fewer than 35 `days` and a `test_calendar` in `[retention]`. The nodes read
    it when they start ([example](retention.md#trying-it-in-a-minute))."""
    log_keep_absent_s: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """Seconds for which the log is also retained for an absent replica, [while there is
    space](operations/long-absence.md#how-long-the-log-is-retained). A replica that returns later
    receives a snapshot. Default: 7200, or 0 if `log_keep_entries` is below its default."""

    @property
    def absence_covered_s(self) -> int:
        """How long the log is retained for an absent replica.

        The default is two hours, unless a lowered `log_keep_entries` asks for a short log.
        """
        if self.log_keep_absent_s is not None:
            return self.log_keep_absent_s
        return 7200 if self.log_keep_entries >= Limits().log_keep_entries else 0


class Rebuild(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether and when a node replaces its damaged data with a copy from its peers."""

    automatic: bool = False
    """Whether the node archives its damaged files and copies the ledger from its peers."""
    delay_s: Annotated[float, msgspec.Meta(ge=0, le=86_400)] = 30.0
    """How long the node stays halted before it rebuilds, so that monitoring records the damage and
    a failover can finish."""
    max_archives: Positive = 2
    """Maximum number of archives of damaged files from automatic rebuilds. A node that keeps this
    many does not rebuild again."""


class Gateway(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The terminals that a gateway may act for, and its rate limit."""

    name: str
    """The name in the certificate `gateway/NAME`."""
    terminals: tuple[str, ...]
    """`MERCHANT/TERMINAL` patterns for which it may pay; `*` matches anything."""
    calls_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    """Rate limit per node, in requests per second. 0 is unlimited."""


SignOnName = Annotated[str, msgspec.Meta(pattern="^[0-9A-Za-z-]{0,31}$")]


class Acquirer(HostProfile, frozen=True, forbid_unknown_fields=True):
    """A card company or bank that decides the payments of `services` (docs/acquirers.md)."""

    OMIT_IF_DEFAULT: ClassVar[tuple[str, ...]] = (
        *HostProfile.__struct_fields__,
        "backup_addresses",
        "sign_on_name",
    )

    name: str
    """Name of the acquirer. The ledger stores it with each payment, so do not change it."""
    address: str
    """Its `host:port`. For a simulated acquirer, a loopback IP address and a free port."""
    services: tuple[Literal["CREDIT", "UNIONPAY", "J_DEBIT", "DCC"], ...]
    """Some of `CREDIT`, `UNIONPAY`, `J_DEBIT` and `DCC`."""
    brands: tuple[str, ...] = ()
    """The brands that it takes, in any case. An acquirer that names a brand wins over one for all
    brands. Two acquirers cannot take the same service and brand. Default: all."""
    repeats: bool = False
    """Whether it [detects duplicates](acquirers.md#what-the-acquirer-must-do), so that pending
    payments may be repeated after a failover."""
    remembers_reversals: bool = False
    """Whether it declines a payment that arrives after its reversal."""
    timeout_ms: Positive = 5000
    """Time after which an unanswered payment is declined and reversed."""
    echo_ms: Positive = 2000
    """Interval of the echo test that checks the link."""
    reverse_again_ms: Positive = 30_000
    """Without `remembers_reversals`, the delay before each timeout reversal is sent a second
    time."""
    max_in_flight: Positive = 1000
    """Maximum number of its payments in progress on one node. Further ones are declined with code
    91."""
    ca: str = ""
    """The CA of its server certificate, in PEM. Required unless `address` is on loopback. Default:
    no TLS."""
    certificate: str = ""
    """The nodes' client certificate, in PEM."""
    key: str = ""
    """The unencrypted private key of that certificate. Default: `certificate`."""
    server_name: str = ""
    """The name that its server certificate must have. Default: the host in `address`."""
    backup_addresses: tuple[str, ...] = ()
    """[Further addresses](acquirers.md#several-addresses), in the order in which they are tried.
    Not for a simulated acquirer."""
    sign_on_name: SignOnName = ""
    """Up to 31 letters, digits and hyphens that each sign-on [carries](acquirer-protocol.md). A
    test acquirer always gets the node's name."""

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
        "without_acquirer",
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
    without_acquirer: tuple[str, ...] = ()  # card services that need no acquirer (Q12)
    wait_for_other_site: bool | msgspec.UnsetType = msgspec.UNSET  # ignored; 0.9.0 wrote it

    @property
    def may_be_given_up(self) -> bool:
        """Whether the other site could take over with an etcd of its own, unknown to this (X7)."""
        return self.external_etcd is None and any(peer.site != self.site for peer in self.others)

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
