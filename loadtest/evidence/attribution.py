"""Splits each request's latency into stages, and attributes it to causes (docs/latency.md).

A stage is where a request waited, and a cause is why. They differ when a request queues behind
slow ones: that time is charged to whatever made those slow.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from kessai_client.stages import NodeStages
from loadtest.client.history import History, Result, ResultRecord
from loadtest.evidence.books import AcquirerBooks, responsible_acquirer


class Stage(enum.StrEnum):
    """Where a request spends its time. UNREPORTED replaces the last four if they are unknown."""

    GENERATOR = "generator"
    RETRIES = "retries"
    NETWORK = "network"
    QUEUE = "queue"
    COMMIT = "commit"
    APPLY = "apply"
    UNREPORTED = "unreported"


class Cause(enum.StrEnum):
    """Why a request waits."""

    TERMINALS = "terminals"
    GENERATOR = "generator"
    RETRIES = "retries"
    NETWORK = "network"
    QUEUE = "queue"
    DISK = "disk"
    REPLICATION = "replication"
    PROCESSING = "processing"
    DATABASE_COMMIT = "database-commit"
    DATABASE_READS = "database-reads"
    ACQUIRER = "acquirer"
    UNREPORTED = "unreported"


SLOW_RESOURCE_MS: Final = {Cause.DISK: 20.0, Cause.REPLICATION: 30.0, Cause.DATABASE_COMMIT: 40.0}
"""A batch that waits this long for a resource is slow enough to explain queueing."""

SLOW_RESPONSE_MS: Final = 100.0
"""A response this slow explains its terminal's backlog, whatever delayed it."""

CONGESTED_MS: Final = 50.0
"""So does this long in the network and the node's queue: more terminals would only add to it."""

QUEUED_BATCHES: Final = 2.0
"""A slow commit explains a wait in the node's queue of up to this multiple of its own duration."""

TURNAROUND_MS: Final = 20.0
"""The time that a busy terminal may need between a response and its next request."""

Causes = dict[Cause, float]


@dataclass(slots=True)
class AttributedRequest:
    """A request's last result, and its latency in milliseconds by stage and by cause."""

    record: ResultRecord
    stages: dict[Stage, float]
    causes: Causes

    @property
    def latency_ms(self) -> float:
        """The time from the scheduled start to the result."""
        return self.record.heard_ms - self.record.intended_ms


@dataclass(slots=True)
class _Terminal:
    """A terminal's previous request: why it started late, and what its duration counts as."""

    free_at_ms: float = -math.inf
    node: str = ""
    wait: Causes = field(default_factory=dict)
    service: Causes = field(default_factory=dict)

    def attribute_wait(self, record: ResultRecord) -> Causes:
        """Return the milliseconds that a request waited to be sent, broken down by cause.

        A backlog keeps the causes that built it. Only its growth is charged to the last request.
        """
        wait_ms = max(0.0, record.sent_ms - record.intended_ms)
        blocked_ms = min(wait_ms, self.free_at_ms - record.intended_ms)
        if blocked_ms <= 0:
            return {Cause.GENERATOR: wait_ms}
        causes: Causes = {}
        if wait_ms - blocked_ms > TURNAROUND_MS:
            causes[Cause.GENERATOR] = wait_ms - blocked_ms
            wait_ms = blocked_ms
        inherited_ms = min(wait_ms, sum(self.wait.values()))
        _add_scaled(causes, self.wait, inherited_ms)
        _add_scaled(causes, self.service, wait_ms - inherited_ms)
        return causes


_HEALTHY_SERVICE: Final = {Cause.TERMINALS: 1.0}


class _Attributor:
    """Attributes results in the order of their arrival, with constant state per terminal."""

    def __init__(self, acquired_calls: Container[str]) -> None:
        self._acquired_calls = acquired_calls
        self._terminals: dict[str, _Terminal] = {}
        self._last_slow: dict[str, tuple[float, Cause]] = {}  # by node

    def first_result(self, record: ResultRecord) -> tuple[AttributedRequest, Causes]:
        """Split the latency of a request's first result by stage and cause.

        This result frees the terminal. Also returns the causes of the request's late start.
        """
        terminal = self._terminal_state(record)
        wait = terminal.attribute_wait(record)
        stages, service, is_slow = self._split_service(record, terminal.node)
        terminal.free_at_ms, terminal.wait = record.heard_ms, wait
        terminal.service = service if is_slow else _HEALTHY_SERVICE
        if record.stages:
            terminal.node = record.stages.node
        return _attributed_request(record, wait, stages, service), wait

    def late_result(self, record: ResultRecord, wait: Causes) -> AttributedRequest:
        """Split by stage and cause the latency of a request that was resolved after a timeout."""
        stages, service, _ = self._split_service(record, "")
        return _attributed_request(record, wait, stages, service)

    def _terminal_state(self, record: ResultRecord) -> _Terminal:
        """Return the latency bookkeeping for the terminal that sent a request."""
        name = record.ask.partition("/")[0]
        return self._terminals.get(name) or self._terminals.setdefault(name, _Terminal())

    def _split_service(
        self, record: ResultRecord, previous_node: str
    ) -> tuple[dict[Stage, float], Causes, bool]:
        """Break down a request's response time into milliseconds per stage and per cause.

        Also returns whether that time was abnormally long.
        """
        service_ms = max(0.0, record.heard_ms - (record.sent_ms or record.intended_ms))
        is_slow = service_ms >= SLOW_RESPONSE_MS
        unanswered = record.result in (Result.UNKNOWN, Result.REVERSED)
        retry_ms = service_ms if unanswered else min(record.retry_ms, service_ms)
        last_ms, node = service_ms - retry_ms, record.stages
        if node is None or unanswered:
            stages = {Stage.RETRIES: retry_ms, Stage.UNREPORTED: last_ms}
            return stages, {Cause.RETRIES: retry_ms, Cause.UNREPORTED: last_ms}, is_slow
        batch_ms = node.commit_ms + node.apply_ms
        network_ms = max(0.0, last_ms - node.queue_ms - batch_ms)
        stages = {
            Stage.RETRIES: retry_ms,
            Stage.NETWORK: network_ms,
            Stage.QUEUE: node.queue_ms,
            Stage.COMMIT: node.commit_ms,
            Stage.APPLY: node.apply_ms,
        }
        is_slow |= network_ms + node.queue_ms >= CONGESTED_MS
        causes = _batch_causes(node)
        resource = max(causes, key=causes.__getitem__)
        causes[Cause.NETWORK], causes[Cause.QUEUE] = network_ms, node.queue_ms
        if has_slow_batch := causes[resource] >= SLOW_RESOURCE_MS.get(resource, math.inf):
            is_slow = True
            self._last_slow[node.node] = record.heard_ms, resource
            queued_ms = min(node.queue_ms, QUEUED_BATCHES * batch_ms)
            causes[Cause.QUEUE] -= queued_ms
            causes[resource] += queued_ms
        if is_acquired := record.ask in self._acquired_calls:
            causes[Cause.ACQUIRER] = causes.pop(Cause.QUEUE)  # where a node reports that wait
        if retry_ms:
            # Without a change of leader, attempts time out or are shed because commits are slow.
            slow_at_ms, cause = self._last_slow.get(node.node, (-math.inf, Cause.RETRIES))
            if node.node != previous_node:
                cause = Cause.RETRIES
            elif is_acquired and not has_slow_batch:
                cause = Cause.ACQUIRER  # a long wait for it overlaps with some slow batch by chance
            elif slow_at_ms < record.sent_ms:
                cause = Cause.RETRIES
            causes[cause] = causes.get(cause, 0.0) + retry_ms
        return stages, causes, is_slow


def attribute(
    history: History, acquirers: Sequence[AcquirerBooks] = ()
) -> Iterator[AttributedRequest]:
    """Yield each completed request with its latency split by stage and by cause."""
    requests = ((each.ask, each.request) for each in history.intents if acquirers)
    attributor = _Attributor(
        {
            ask
            for ask, it in requests
            if responsible_acquirer(acquirers, it.service, it.type, it.brand)
        }
    )
    timed_out: dict[str, Causes] = {}
    for record in history.heard:
        if record.ask.endswith("/reversal"):
            continue
        if record.ask not in timed_out:
            request, wait = attributor.first_result(record)
            if record.result is Result.UNKNOWN:
                timed_out[record.ask] = wait
            else:
                yield request
        elif record.result is not Result.UNKNOWN:
            yield attributor.late_result(record, timed_out.pop(record.ask))
    # A reversal may have resolved a request that has no response of its own.
    relevant = (e for e in history.heard if e.ask in timed_out or e.ask.endswith("/reversal"))
    final = replace(history, heard=tuple(relevant)).final() if timed_out else {}
    for call_id, wait in timed_out.items():
        yield attributor.late_result(final[call_id], wait)


def _batch_causes(node: NodeStages) -> Causes:
    """Split the time that a node spent committing a batch by cause, such as disk."""
    if node.fsync_ms is None or node.replication_ms is None:
        return {Cause.DATABASE_COMMIT: node.commit_ms, Cause.DATABASE_READS: node.apply_ms}
    other_ms = node.commit_ms + node.apply_ms - node.fsync_ms - node.replication_ms
    return {
        Cause.DISK: node.fsync_ms,
        Cause.REPLICATION: node.replication_ms,
        Cause.PROCESSING: max(0.0, other_ms),
    }


def _attributed_request(
    record: ResultRecord, wait: Causes, stages: dict[Stage, float], service: Causes
) -> AttributedRequest:
    """Return a request's full latency breakdown: its wait to be sent plus its response time."""
    stages[Stage.GENERATOR] = max(0.0, record.sent_ms - record.intended_ms)
    causes = dict(service)
    for cause, ms in wait.items():
        causes[cause] = causes.get(cause, 0.0) + ms
    return AttributedRequest(record, stages, causes)


def _add_scaled(causes: Causes, shares: Causes, total_ms: float) -> None:
    """Add a latency to the per-cause totals, split in the given proportions."""
    if total_ms > 0 and (whole := sum(shares.values())):
        for cause, share in shares.items():
            causes[cause] = causes.get(cause, 0.0) + total_ms * share / whole
