"""Cluster membership and quorum arithmetic, as defined in docs/protocol.md. No I/O.

A write quorum is a majority of *both* sites' in-sync sets. A takeover quorum intersects every write
quorum within one site.
"""

from collections.abc import Collection, Mapping, Set

import msgspec


class ReplicaId(msgspec.Struct, frozen=True, order=True):
    """Identifies a replica by node and disk id. A node with a new disk is a new replica."""

    node: str
    disk: str

    def __str__(self) -> str:
        return f"{self.node}/{self.disk}"

    @classmethod
    def parse(cls, text: str) -> ReplicaId:
        """Parse a replica id written as `node/disk`. Raises `ValueError` for other text."""
        node, slash, disk = text.partition("/")
        if not (node and slash and disk):
            raise ValueError(f"a replica is written node/disk, not {text!r}")
        return cls(node, disk)


class ConfigurationError(ValueError):
    """A cluster configuration is inconsistent or cannot be decoded."""


class Configuration(msgspec.Struct, frozen=True):
    """Cluster membership as stored in etcd: active site, in-sync sets and log format.

    `in_sync` maps each site to its set; the active site's is never empty. `copies_min` is the
    minimum number of copies per commit. `given_up` lists the replicas that a forced failover has
    permanently discarded (X4). It must never shrink: reference numbers depend on its size (N2).
    They start above `reference_base`, which never changes (N5).
    """

    cluster_id: str
    active_site: str
    in_sync: Mapping[str, frozenset[ReplicaId]] = msgspec.field(default_factory=dict)
    copies_min: int = 2
    given_up: frozenset[ReplicaId] = frozenset()
    log_format: int = 1
    reference_base: int = 0

    def __post_init__(self) -> None:
        if not self.cluster_id:
            raise ConfigurationError("a configuration needs a cluster id")
        if self.copies_min < 1:
            raise ConfigurationError(f"copies_min must be at least 1, not {self.copies_min}")
        if self.reference_base < 0:
            raise ConfigurationError(f"reference_base is negative: {self.reference_base}")
        if not self.in_sync.get(self.active_site):
            raise ConfigurationError(
                f"the in-sync set of the active site {self.active_site!r} is empty"
            )
        if len(self.members) != sum(map(len, self.in_sync.values())):
            raise ConfigurationError("a replica is in the in-sync sets of two sites")
        if self.members & self.given_up:
            raise ConfigurationError("a discarded replica is in an in-sync set")

    @property
    def active_set(self) -> frozenset[ReplicaId]:
        """Return the in-sync replicas of the active site."""
        return self.in_sync[self.active_site]

    @property
    def members(self) -> frozenset[ReplicaId]:
        """The in-sync replicas of both sites."""
        return frozenset().union(*self.in_sync.values())

    def with_set(self, site: str, members: Collection[ReplicaId]) -> Configuration:
        """Return a copy of this configuration with one site's in-sync replicas replaced."""
        return msgspec.structs.replace(self, in_sync={**self.in_sync, site: frozenset(members)})

    @property
    def standby_site(self) -> str | None:
        """Return the site that is not active, or None in a single-site cluster."""
        return next((site for site in sorted(self.in_sync) if site != self.active_site), None)

    def copies(self) -> int:
        """Return how many replicas must store a log entry before it counts as committed (S6)."""
        return sum(majority(len(members)) for members in self.in_sync.values())

    def to_json(self) -> bytes:
        """Serialise the configuration to canonical JSON bytes for etcd."""
        written = _StoredConfiguration(
            self.cluster_id,
            self.active_site,
            {site: set(map(str, members)) for site, members in self.in_sync.items()},
            self.copies_min,
            set(map(str, self.given_up)),
            self.log_format,
            self.reference_base or msgspec.UNSET,
        )
        return msgspec.json.encode(written, order="sorted")

    @classmethod
    def from_json(cls, data: bytes) -> Configuration:
        """Parse the JSON that `to_json` writes. Raises `ConfigurationError` on anything else."""
        try:
            written = msgspec.json.decode(data, type=_StoredConfiguration)
            return cls(
                written.cluster_id,
                written.active_site,
                {site: _parse_replicas(members) for site, members in written.in_sync.items()},
                written.copies_min,
                _parse_replicas(written.given_up),
                written.log_format,
                written.reference_base or 0,
            )
        except ConfigurationError:
            raise
        except (msgspec.MsgspecError, ValueError) as problem:
            raise ConfigurationError(f"not a configuration record: {problem}") from problem


class _StoredConfiguration(msgspec.Struct, frozen=True):
    """The JSON form of a configuration in etcd, with replicas written as `node/disk`."""

    cluster_id: str
    active_site: str
    in_sync: dict[str, set[str]]
    copies_min: int
    given_up: set[str] = set()
    log_format: int = 1
    reference_base: int | msgspec.UnsetType = msgspec.UNSET


def _parse_replicas(written: Set[str]) -> frozenset[ReplicaId]:
    """Parse a set of replica ids, each written as `node/disk`."""
    return frozenset(map(ReplicaId.parse, written))


def majority(size: int) -> int:
    """Return the size of a majority of `size` members, or 0 for an empty set."""
    return size // 2 + 1 if size else 0


def takeover_size(size: int) -> int | None:
    """Return how many of `size` replicas are needed to elect a leader; None if `size` is 0.

    It is the smallest number that overlaps every majority.
    """
    return size - majority(size) + 1 if size else None


def is_write_quorum(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Whether `replicas` includes a majority of the in-sync replicas of every site.

    That is enough to commit an entry (`W(C)`).
    """
    have = frozenset(replicas)
    return all(
        len(members & have) >= majority(len(members)) for members in configuration.in_sync.values()
    )


def is_takeover_quorum(
    configuration: Configuration, site: str, replicas: Collection[ReplicaId]
) -> bool:
    """Whether `replicas` includes enough of a site's in-sync replicas to elect a leader.

    They must overlap every write quorum within `site` (`R_X(C)`).
    """
    members = configuration.in_sync.get(site, frozenset())
    needed = takeover_size(len(members))
    return needed is not None and len(members & frozenset(replicas)) >= needed


def quorum_index(configuration: Configuration, durable: Mapping[ReplicaId, int]) -> int:
    """Return the highest log index stored by a majority of each site's in-sync replicas.

    `durable` gives each replica's matched index; a member without one counts as 0. With both
    sets empty there would be no bound, which `Configuration` forbids.
    """
    bounds: list[int] = []
    for members in configuration.in_sync.values():
        if members:
            ranked = sorted([durable.get(member, 0) for member in members])
            bounds.append(ranked[-majority(len(members))])
    return min(bounds)


def switch_refusal(configuration: Configuration, to: str) -> str:
    """Explain why a standby site cannot become the active site now, or return "" (E5)."""
    refusal = target_refusal(configuration, to)
    if refusal:
        return refusal
    count, copies_min = len(configuration.in_sync[to]), configuration.copies_min
    if majority(count) >= copies_min:
        return ""
    counting = f"{count} in-sync replicas" if count > 1 else f"{count or 'no'} in-sync replica"
    least = max(1, 2 * (copies_min - 1))  # the smallest set whose majority is copies_min
    return (
        f"site {to} is not in sync: it has {counting}, and a switchover needs {least} "
        f"(copies_min {copies_min}); "
        f"the leader in {configuration.active_site} readmits replicas as they catch up"
    )


def target_refusal(configuration: Configuration, to: str) -> str:
    """Return the reason why site `to` is not a standby site, or "" if it is one."""
    sites = sorted(configuration.in_sync)
    if to not in configuration.in_sync:
        there = f"there are {' and '.join(sites)}" if len(sites) > 1 else f"there is {sites[0]}"
        return f"no site {to}; {there}"
    if to == configuration.active_site:
        return f"site {to} is already active"
    return ""


class SwitchRefused(Exception):
    """A change of the active site was rejected and will not take effect later."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def plan_switchover(configuration: Configuration, to: str) -> Configuration:
    """Return the cluster configuration in which the given standby site is the active one.

    Raises `SwitchRefused` if that site is unknown, already active or not in sync.
    """
    refusal = switch_refusal(configuration, to)
    if refusal:
        raise SwitchRefused(refusal)
    return msgspec.structs.replace(configuration, active_site=to)


def plan_forced_failover(
    configuration: Configuration,
    to: str,
    survivors: Set[ReplicaId],
    others: Set[ReplicaId] = frozenset(),
) -> Configuration:
    """Return the configuration after a forced failover to a standby site's surviving replicas.

    The old site's members are discarded, and so are `others`, its non-members that may have lost
    entries. With too few survivors for `copies_min`, writes wait until more catch up (S6). Raises
    `SwitchRefused` for an invalid target, or if a lossless switchover is possible.
    """
    refusal = target_refusal(configuration, to)
    if refusal:
        raise SwitchRefused(refusal)
    if not switch_refusal(configuration, to):
        raise SwitchRefused(f"site {to} is in sync: use a normal switchover, which loses no data")
    former = configuration.members - configuration.in_sync[to]
    unfit = sorted(str(replica) for replica in survivors & (former | configuration.given_up))
    if unfit:
        raise SwitchRefused(f"replicas not eligible for promotion in site {to}: {', '.join(unfit)}")
    if not survivors:
        raise SwitchRefused(f"no replica is reachable in site {to}: start its nodes first")
    try:
        return msgspec.structs.replace(
            configuration,
            active_site=to,
            in_sync={
                site: frozenset(survivors if site == to else ()) for site in configuration.in_sync
            },
            given_up=configuration.given_up | former | (others - survivors),
        )
    except ConfigurationError as problem:
        raise SwitchRefused(str(problem)) from problem
