"""Decides which replicas continue after a forced promotion (protocol rule X4). No I/O.

The input is fence replies. A fenced replica rejects earlier epochs, so its log end is stable.
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    SwitchRefused,
    is_takeover_quorum,
    majority,
    plan_forced_failover,
    switch_refusal,
    target_refusal,
)
from kessai_wire.control_pb2 import FenceReply
from node.ledger.references import failover_offset


@dataclass(frozen=True, slots=True)
class Survivors:
    """The replicas that can continue a promoted site, and the log prefix they are sure to keep.

    Any leader elected among them keeps all entries up to `index`, written in `epoch`.
    `commit_index` is the highest index that any of them knows to be committed.
    """

    survivors: frozenset[ReplicaId]
    epoch: int
    index: int
    commit_index: int

    def shared_with(self, other: FenceReply) -> int:
        """Return the last log index up to which an old replica agrees with the new active site.

        `other` describes where that replica's log ends. If both logs end in the same epoch, they
        differ only in length, so the result is the end of the shorter one. Otherwise only committed
        entries are known to match, so the result is the survivors' commit index.
        """
        if other.last_epoch == self.epoch:
            return min(self.index, other.last_index)
        return self.commit_index


def choose_survivors(
    replies: Mapping[str, FenceReply], given_up: frozenset[ReplicaId]
) -> Survivors | None:
    """Select the replicas of the promoted site that may form its in-sync set; None if none may.

    `replies` are that site's fence replies. A survivor must hold every entry that any replica knows
    to be committed, or its election could truncate committed entries. So it either has the highest
    commit index, or its log ends in the latest epoch and reaches that index.
    """
    logs = {
        replica: fenced
        for node, fenced in replies.items()
        if (replica := ReplicaId(node, fenced.disk_id)) not in given_up
    }
    if not logs:
        return None
    committed = max(each.commit_index for each in logs.values())
    last_epoch = max(each.last_epoch for each in logs.values())
    survivors = {
        replica: (each.last_epoch, each.last_index)
        for replica, each in logs.items()
        if each.commit_index == committed
        or (each.last_epoch == last_epoch and each.last_index >= committed)
    }
    # Worst case: the takeover quorum consists of the survivors with the shortest logs.
    ranked = sorted(survivors.values(), reverse=True)
    epoch, index = ranked[majority(len(ranked)) - 1]
    return Survivors(frozenset(survivors), epoch, max(index, committed), committed)


class ConcurrentChange(Exception):
    """The epoch or configuration changed during a promotion attempt, which must be retried."""


@dataclass(frozen=True, slots=True)
class FenceReplies:
    """The fence replies of the old and the new site, by node. Unresponsive nodes are absent."""

    old: Mapping[str, FenceReply]
    new: Mapping[str, FenceReply]

    def holds(self, configuration: Configuration) -> bool:
        """Whether enough replicas were fenced that the old leader can no longer commit writes."""
        fenced = {ReplicaId(node, each.disk_id) for node, each in self.old.items()}
        return is_takeover_quorum(configuration, configuration.active_site, fenced)

    def donors(self) -> list[tuple[str, FenceReply]]:
        """Return the fenced replicas of the old active site, the one with the newest log first.

        A takeover would order them in the same way (T5).
        If the fence holds, the first one has every entry that the old site committed.
        """
        return sorted(
            self.old.items(),
            key=lambda each: (each[1].last_epoch, each[1].last_index, each[1].commit_index),
            reverse=True,
        )


def check_loss(configuration: Configuration | None, to: str) -> Configuration:
    """Raise unless site `to` can take over only by losing data; return the configuration.

    Raises `SwitchRefused` if it is not allowed, or if a lossless switchover is possible.
    """
    if configuration is None:
        raise SwitchRefused("the cluster has no configuration: it was never initialised")
    refusal = target_refusal(configuration, to)
    if refusal:
        raise SwitchRefused(refusal)
    if not switch_refusal(configuration, to):
        count = len(configuration.in_sync[to])
        raise SwitchRefused(
            f"site {to} is in sync ({count} replicas): nothing would be lost; "
            f"omit --allow-data-loss"
        )
    return configuration


def reference_warning(configuration: Configuration, lost_entries: int) -> str:
    """Return a warning if a failover could issue a payment reference number twice, or "".

    New payments may get the reference numbers of lost ones (N2).
    """
    skipped = failover_offset(len(configuration.active_set), configuration.log_format)
    if not skipped:
        reason = "`kessai upgrade finish` has not been run"
    elif lost_entries > skipped:
        reason = f"{lost_entries:,} entries are lost, and only {skipped:,} are skipped"
    else:
        return ""
    return (
        f"new payments may get the reference numbers of lost ones, because {reason}: "
        "reconcile by idempotency key"
    )


def split_by_site(
    replies: Mapping[str, FenceReply], sites: Mapping[str, str], to: str
) -> FenceReplies:
    """Split fence replies into the old site and site `to`. `sites` maps nodes to sites.

    Raises `ConcurrentChange` if a replica has already promised a later epoch.
    """
    if not all(each.promised for each in replies.values()):
        raise ConcurrentChange("a later epoch began during the promotion")
    return FenceReplies(
        {name: each for name, each in replies.items() if sites[name] != to},
        {name: each for name, each in replies.items() if sites[name] == to},
    )


def plan_promotion(
    configuration: Configuration, to: str, fencing: FenceReplies, disks: Set[ReplicaId]
) -> tuple[Survivors, Configuration]:
    """Compute a forced failover to site `to`: the replicas to keep, and the new configuration.

    `disks` are the old site's known replicas. Raises `SwitchRefused` if there is no survivor.
    """
    chosen = choose_survivors(fencing.new, configuration.given_up)
    if chosen is None:
        raise SwitchRefused(f"no replica of site {to} answers: start its nodes first")
    return chosen, plan_forced_failover(configuration, to, chosen.survivors, disks)
