"""Finds in a load test's history when another server began to answer."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path
from typing import Final

from loadtest.client.history import History, Result
from loadtest.evidence.cluster_health import read_cluster_health
from loadtest.evidence.downtime import longest_downtime
from loadtest.evidence.metrics import tally
from loadtest.evidence.requests import sort_by_wait

_MAX_CHANGES: Final = 8
"""Without a known leader, more mean that servers share the load, or that notes name no server."""


@dataclass(frozen=True, slots=True)
class LeaderChange:
    """The first approval by the server `after`, in seconds since the load began.

    `downtime_ms` is the longest downtime since the last approval by `before`.
    """

    at_s: float
    before: str
    after: str
    downtime_ms: float


def list_leader_changes(
    folder: Path, history: History, began_ms: float
) -> tuple[LeaderChange, ...]:
    """Return the changes of a cluster's leader, or of the server in an own system's notes."""
    servers = (row.server for row in sort_by_wait(history, began_ms) if row.server)
    if all(one == other for one, other in pairwise(servers)):
        return ()
    cluster = read_cluster_health(folder)
    # With PostgreSQL every node serves, and no leader is recorded.
    has_leader = bool(cluster and cluster.before.leader)
    pairs = ((old, new) for old, new in pairwise(_list_approvers(history)) if old[0] != new[0])
    changes = list(islice(pairs, None if has_leader else _MAX_CHANGES + 1))
    if not has_leader and len(changes) > _MAX_CHANGES:
        return ()
    return tuple(
        LeaderChange(
            round((at_ms - began_ms) / 1000, 3),
            before,
            after,
            _measure_downtime_ms(history, last_ms, at_ms),
        )
        for (before, last_ms), (after, at_ms) in changes
    )


def _measure_downtime_ms(history: History, from_ms: float, to_ms: float) -> float:
    payments = tally(history).payments
    waiting = (each for each in payments if each.due_ms <= to_ms and each.ended_ms > from_ms)
    return round(longest_downtime(waiting, from_ms, to_ms, history.scratch)[0], 1)


def _list_approvers(history: History) -> Iterator[tuple[str, float]]:
    last_index, last_heard_ms = 0, 0.0
    for line in history.heard:
        if line.result is not Result.OK:
            continue
        if line.exchange and line.exchange.note:
            yield line.exchange.note, line.heard_ms
        elif line.stages and line.reply and not line.reply.replayed:
            # A former leader's reply can arrive late, so the log's order decides. Only a failover
            # that lost entries gives a lower index to a request that was sent later.
            is_newer = line.reply.index > last_index or line.sent_ms + line.retry_ms > last_heard_ms
            if is_newer:
                last_index, last_heard_ms = line.reply.index, line.heard_ms
                yield line.stages.node, line.heard_ms
