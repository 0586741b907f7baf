"""How far the replicas of a site have come that nobody leads, and which of them may go on (X4).

Pure. Told by fences: each replica has vowed, and its log has an end that nobody moves any more.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    SwitchRefused,
    is_takeover_quorum,
    majority,
    plan_with_loss,
    switch_refusal,
    target_refusal,
)
from kessai_wire.control_pb2 import FenceReply


@dataclass(frozen=True, slots=True)
class Survivors:
    """`survivors` can carry a site on. Whichever of them leads, it keeps everything up to `index`,
    which `epoch` wrote; `commit_index` is the highest of which one knows that it was committed."""

    survivors: frozenset[ReplicaId]
    epoch: int
    index: int
    commit_index: int

    def shared_with(self, other: FenceReply) -> int:
        """Up to which index the survivors' logs are surely those of `other`, a replica elsewhere.

        Logs whose last entries were written in one epoch differ in length only. Otherwise only
        what was committed is sure.
        """
        if other.last_epoch == self.epoch:
            return min(self.index, other.last_index)
        return self.commit_index


def choose_survivors(
    found: Mapping[str, FenceReply], given_up: frozenset[ReplicaId]
) -> Survivors | None:
    """The survivors among the replicas of one site (node to its answer); None if there are none.

    Each must hold all that any of them knows to be committed: one that lacks some of it could be
    elected and cut the others' logs below their commit index. Those are the logs that end in the
    last epoch and reach that index, and those that know of the whole commitment themselves.
    """
    logs = {
        replica: fenced
        for node, fenced in found.items()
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
    # The worst that a takeover quorum of them can find: its members are the shortest ones.
    ranked = sorted(survivors.values(), reverse=True)
    epoch, index = ranked[majority(len(ranked)) - 1]
    return Survivors(frozenset(survivors), epoch, max(index, committed), committed)


class ConcurrentChange(Exception):
    """Something changed in between: look again, from the beginning."""


@dataclass(frozen=True, slots=True)
class FenceReplies:
    """What the replicas of the old site and of the new one vowed: node to answer, without the
    silent ones."""

    old: Mapping[str, FenceReply]
    new: Mapping[str, FenceReply]

    def holds(self, configuration: Configuration) -> bool:
        """Have so many of the active site vowed that it settles nothing more?"""
        vowed = {ReplicaId(node, each.disk_id) for node, each in self.old.items()}
        return is_takeover_quorum(configuration, configuration.active_site, vowed)

    def donors(self) -> list[tuple[str, FenceReply]]:
        """Whom to ask for what is given up: first whose log a takeover would have chosen (T5).

        Among those that vowed it has all that was ever settled in the old site.
        """
        return sorted(
            self.old.items(),
            key=lambda each: (each[1].last_epoch, each[1].last_index, each[1].commit_index),
            reverse=True,
        )


def check_loss(configuration: Configuration | None, to: str) -> Configuration:
    """The configuration, if `to` may be promoted and that would lose something.

    Raises `SwitchRefused` where it may not, or where nothing needs to be lost.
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
            f"leave --allow-data-loss away"
        )
    return configuration


def split_by_site(
    found: Mapping[str, FenceReply], sites: Mapping[str, str], to: str
) -> FenceReplies:
    """The answers by side; `sites` maps every node to its site.

    Raises `ConcurrentChange` if one has vowed a later epoch already.
    """
    if not all(each.promised for each in found.values()):
        raise ConcurrentChange("somebody won a later epoch in between")
    return FenceReplies(
        {name: each for name, each in found.items() if sites[name] != to},
        {name: each for name, each in found.items() if sites[name] == to},
    )


def plan_promotion(
    configuration: Configuration, to: str, fencing: FenceReplies, disks: Set[ReplicaId]
) -> tuple[Survivors, Configuration]:
    """Who of site `to` goes on, and in which configuration; `disks` are those that the old site is
    known to have had.

    Raises `SwitchRefused` if nobody can.
    """
    ends = choose_survivors(fencing.new, configuration.given_up)
    if ends is None:
        raise SwitchRefused(f"no replica of site {to} answers: start its nodes first")
    return ends, plan_with_loss(configuration, to, ends.survivors, disks)
