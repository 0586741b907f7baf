"""The leader's response to slow nodes: it hands over (H3), or evicts slow followers (S7, H4).

The diagnoses come from `node.health`. Times are milliseconds.

The leader defers the admission of a replica on probation if its site's majority would need it. In
these cases, the leader admits it without that delay:

- The replica is in the standby site, and that site cannot take over without it.
- The replica is in the active site, and the leader has no other follower there.
- The cluster cannot commit without a membership change.
"""

from collections.abc import Iterable, Set
from typing import Final

import msgspec

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    is_write_quorum,
    majority,
    switch_refusal,
)
from node.replication.interface import HealthAssessed
from node.replication.membership import without_replicas
from node.replication.progress import Progress

RETRY_MS: Final = (1_000.0, 60_000.0)
"""The first and the longest wait after a handover that failed. Each one holds requests back."""


class SlowNodes(msgspec.Struct):
    """The latest diagnoses, and the back-off between one leader's attempts to hand over."""

    health: HealthAssessed = HealthAssessed()
    retry_at: float = -1e18
    retry_ms: float = RETRY_MS[0]

    def choose_successor(
        self, configuration: Configuration, peers: Iterable[Progress], now: float
    ) -> Progress | None:
        """Return the most up-to-date healthy peer to replace this slow leader, or None.

        A choice starts an exponential back-off, during which the result is None.
        """
        if now < self.retry_at:
            return None
        fit = [
            peer
            for peer in peers
            if peer.node in self.health.successors
            and peer.replica in configuration.active_set
            and not peer.is_unresponsive(peer.replica, now)
        ]
        if not fit:
            return None
        if now - self.retry_at > RETRY_MS[1]:
            self.retry_ms = RETRY_MS[0]
        self.retry_at = now + self.retry_ms
        self.retry_ms = min(2 * self.retry_ms, RETRY_MS[1])
        return max(fit, key=lambda peer: peer.match)

    def next_site_eviction(
        self, configuration: Configuration, responsive: Set[ReplicaId]
    ) -> tuple[Configuration, str] | None:
        """Return a configuration without a failed standby's slow members, and the reason (H4)."""
        if not self.health.failed:
            return None
        gone = {member for member in configuration.members if member.node in self.health.failed}
        target = without_replicas(configuration, gone)
        if target is None or not is_write_quorum(target, responsive):
            return None
        return target, _describe_eviction(gone)

    def next_eviction(
        self, configuration: Configuration, me: ReplicaId, responsive: Set[ReplicaId]
    ) -> tuple[Configuration, str] | None:
        """Return a configuration without the slow members that delay commits, and the reason.

        A site that has a majority without its slow members keeps them, and no site is emptied.
        Neither is a site reduced so far that it could no longer replace the leader.
        """
        slow = self.health.slow
        if not slow or me.node in slow:
            return None
        fast = {replica for replica in responsive if replica.node not in slow}
        for site, members in configuration.in_sync.items():
            kept = frozenset(member for member in members if member.node not in slow)
            if not kept or kept == members or _has_majority(members, fast):
                continue
            target = configuration.with_set(site, kept)
            if (
                _has_majority(kept, fast)
                and target.copies() >= target.copies_min
                and is_write_quorum(target, responsive)
                and _allows_failover(target, site)
            ):
                return target, _describe_eviction(members - kept)
        return None

    def find_deferred(
        self, configuration: Configuration, peers: Iterable[Progress], responsive: Set[ReplicaId]
    ) -> set[str]:
        """Name the non-members on probation that every commit would wait for.

        A node is left out if its site needs it to be able to replace the leader.
        """
        on_probation = self.health.on_probation
        if not on_probation:
            return set()
        fast = {replica for replica in responsive if replica.node not in on_probation}

        def is_deferred(peer: Progress) -> bool:
            """Whether to keep a recently slow peer out of the quorum, as it would slow commits."""
            site = peer.state.identity.peers[peer.node]
            members = configuration.in_sync.get(site, frozenset())
            return (
                peer.node in on_probation
                and _allows_failover(configuration, site)
                and all(member.node != peer.node for member in members)
                and len(members & fast) < majority(len(members) + 1)
            )

        return {peer.node for peer in peers if is_deferred(peer)}


def _describe_eviction(replicas: Set[ReplicaId]) -> str:
    """Name the slow replicas that a change evicts, for events and the status."""
    return "evict slow " + " ".join(sorted(map(str, replicas)))


def _allows_failover(configuration: Configuration, site: str) -> bool:
    """Whether the members of `site` could take over from the leader in `configuration`.

    The standby site is no substitute for a follower: site failover may be manual or paused.
    """
    if site == configuration.active_site:
        return len(configuration.active_set) > 1
    return not switch_refusal(configuration, site)


def _has_majority(members: Set[ReplicaId], replicas: Set[ReplicaId]) -> bool:
    """Whether `replicas` includes a majority of `members`."""
    return len(members & replicas) >= majority(len(members))
