"""The configuration record and its arithmetic: which replicas count, and how many are enough.

Pure. The names and numbers are those of docs/protocol.md ("Words"): a write quorum is a majority
of *both* sites' in-sync sets, a takeover quorum meets every write quorum inside one site.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Set

import msgspec


class ReplicaId(msgspec.Struct, frozen=True, order=True):
    """One copy of the log: a node and the disk it is on. Another disk is another replica."""

    node: str
    disk: str

    def __str__(self) -> str:
        return f"{self.node}/{self.disk}"

    @classmethod
    def parse(cls, text: str) -> ReplicaId:
        """The inverse of `str()`. Raises `ValueError` unless `text` is `node/disk`."""
        node, slash, disk = text.partition("/")
        if not (node and slash and disk):
            raise ValueError(f"a replica is written node/disk, not {text!r}")
        return cls(node, disk)


class ConfigurationError(ValueError):
    """A configuration that breaks its own rules, or bytes that are not one."""


class Configuration(msgspec.Struct, frozen=True):
    """What etcd holds under `configuration`: who counts, where, how few copies may do, and in which
    format the leader writes log entries (E6).

    `in_sync` maps each site's name to its in-sync set; the active site's is never empty.
    `given_up`: disks that a promotion with loss has left behind (X4); they never count again.
    """

    cluster_id: str
    active_site: str
    in_sync: Mapping[str, frozenset[ReplicaId]] = msgspec.field(default_factory=dict)
    copies_min: int = 2
    given_up: frozenset[ReplicaId] = frozenset()
    log_format: int = 1

    def __post_init__(self) -> None:
        if not self.cluster_id:
            raise ConfigurationError("a configuration needs a cluster id")
        if self.copies_min < 1:
            raise ConfigurationError(f"copies_min must be at least 1, not {self.copies_min}")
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
        """The in-sync set of the active site."""
        return self.in_sync[self.active_site]

    @property
    def members(self) -> frozenset[ReplicaId]:
        """Every replica that counts, in either site."""
        return frozenset().union(*self.in_sync.values())

    def with_set(self, site: str, members: Collection[ReplicaId]) -> Configuration:
        """This configuration with another in-sync set for `site`."""
        return msgspec.structs.replace(self, in_sync={**self.in_sync, site: frozenset(members)})

    @property
    def standby_site(self) -> str | None:
        """The other site; None where there is only one."""
        return next((site for site in sorted(self.in_sync) if site != self.active_site), None)

    def copies(self) -> int:
        """How many disks hold a settlement before it is acknowledged (S6)."""
        return sum(majority(len(members)) for members in self.in_sync.values())

    def to_json(self) -> bytes:
        """Canonical bytes for etcd."""
        written = _StoredConfiguration(
            self.cluster_id,
            self.active_site,
            {site: set(map(str, members)) for site, members in self.in_sync.items()},
            self.copies_min,
            set(map(str, self.given_up)),
            self.log_format,
        )
        return msgspec.json.encode(written, order="sorted")

    @classmethod
    def from_json(cls, data: bytes) -> Configuration:
        """The inverse of `to_json`. Raises `ConfigurationError` on anything else."""
        try:
            written = msgspec.json.decode(data, type=_StoredConfiguration)
            return cls(
                written.cluster_id,
                written.active_site,
                {site: _replicas(members) for site, members in written.in_sync.items()},
                written.copies_min,
                _replicas(written.given_up),
                written.log_format,
            )
        except ConfigurationError:
            raise
        except (msgspec.MsgspecError, ValueError) as problem:
            raise ConfigurationError(f"not a configuration record: {problem}") from problem


class _StoredConfiguration(msgspec.Struct, frozen=True):
    """A configuration in etcd; each replica is written node/disk."""

    cluster_id: str
    active_site: str
    in_sync: dict[str, set[str]]
    copies_min: int
    given_up: set[str] = set()
    log_format: int = 1


def _replicas(written: Set[str]) -> frozenset[ReplicaId]:
    return frozenset(map(ReplicaId.parse, written))


def majority(size: int) -> int:
    """`size // 2 + 1`, and 0 for an empty set, which asks for nothing."""
    return size // 2 + 1 if size else 0


def takeover_size(size: int) -> int | None:
    """How many members meet every majority of `size`; None for an empty set: it cannot be had."""
    return size - majority(size) + 1 if size else None


def is_write_quorum(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Is `replicas` a majority of every site's in-sync set? (`W(C)`)"""
    have = frozenset(replicas)
    return all(
        len(members & have) >= majority(len(members)) for members in configuration.in_sync.values()
    )


def is_takeover_quorum(
    configuration: Configuration, site: str, replicas: Collection[ReplicaId]
) -> bool:
    """Does `replicas` meet every write quorum inside `site`? (`R_X(C)`)"""
    members = configuration.in_sync.get(site, frozenset())
    needed = takeover_size(len(members))
    return needed is not None and len(members & frozenset(replicas)) >= needed


def quorum_index(configuration: Configuration, durable: Mapping[ReplicaId, int]) -> int:
    """The highest index that is durable on a write quorum of `configuration`.

    `durable` gives each replica's matched index; a member without one counts as 0. With both
    sets empty there would be no bound, which `Configuration` forbids.
    """
    bounds: list[int] = []
    for members in configuration.in_sync.values():
        if members:
            ranked = sorted((durable.get(member, 0) for member in members), reverse=True)
            bounds.append(ranked[majority(len(members)) - 1])
    return min(bounds)


def switch_refusal(configuration: Configuration, to: str) -> str:
    """Why the active site may not become `to` just now, in words; "" where it may (E5)."""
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
    """Why `to` is no site that could become the active one, in words; "" where it is one."""
    sites = sorted(configuration.in_sync)
    if to not in configuration.in_sync:
        there = f"there are {' and '.join(sites)}" if len(sites) > 1 else f"there is {sites[0]}"
        return f"no site {to}; {there}"
    if to == configuration.active_site:
        return f"site {to} is already active"
    return ""


class SwitchRefused(Exception):
    """The switch was not made, and this one never will be; `reason` says why, and what to do."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def plan(configuration: Configuration, to: str) -> Configuration:
    """`configuration` with `to` as its active site.

    Raises `SwitchRefused` for a site there is not, the active one, and one that is not in sync.
    """
    refusal = switch_refusal(configuration, to)
    if refusal:
        raise SwitchRefused(refusal)
    return msgspec.structs.replace(configuration, active_site=to)


def plan_with_loss(
    configuration: Configuration,
    to: str,
    survivors: Set[ReplicaId],
    others: Set[ReplicaId] = frozenset(),
) -> Configuration:
    """`configuration` with `to` active and `survivors` as its set; the old site's disks given up.

    `others`: disks of the old site that did not count, but may hold what is given up. With fewer
    survivors than make `copies_min` copies nothing is settled until more have caught up (S6).
    Raises `SwitchRefused` as `plan` does, and where nothing needs to be lost.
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
