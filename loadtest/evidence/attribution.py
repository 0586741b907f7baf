"""Splits each request's latency into stages, and attributes it to causes (docs/latency.md).

A stage is where a request waited, and a cause is why. They differ when a request queues behind
slow ones: that time is charged to whatever made those slow.

- A wait in the node's queue is charged to a slow batch's disk or link, up to `QUEUED_BATCHES` times
  the batch's duration. `SLOW_RESOURCE_MS` says when a batch is slow.
- Retries are charged to that disk or link if the same node served the terminal before, and had a
  slow batch during the request.
- A node whose loop lags by `STARVED_MS` is short of CPU. Its queue is charged to PROCESSING, as is
  the part of its other times that the lag explains. Once that has lasted `STARVATION_MS`, so are
  retries, including those of the leadership transfer that may follow.
- The waits for a core during a request are charged to MACHINE, whichever stage they delayed. The
  wait for an acquirer is not.

A terminal sends one request at a time, so a slow request delays the next. That delay is charged to
the causes of the slow request. A request is slow in any of these cases:

- Its batch was slow, or its node was short of CPU.
- It spent `CONGESTED_MS` outside its batch, or `SLOW_RESPONSE_MS` in all.
- It waited `STARVED_MS` for a core.

If the previous request was not slow, the cause is TERMINALS: there are too few for the rate.
"""

import bisect
import enum
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import repeat
from typing import Final, NamedTuple

from kessai_client.stages import NodeStages
from loadtest.client.history import History, MachineSample, Result, ResultRecord, with_results
from loadtest.evidence.books import AcquirerBooks, responsible_acquirer
from loadtest.evidence.delay import MeasuredDelay, measure_delays
from loadtest.evidence.response_floors import LOOP_TURNS
from loadtest.evidence.usage import crowded_by


class Stage(enum.StrEnum):
    """Where a request spends its time. UNREPORTED replaces NETWORK to APPLY if they are unknown."""

    GENERATOR = "generator"
    RETRIES = "retries"
    NETWORK = "network"
    QUEUE = "queue"
    COMMIT = "commit"
    APPLY = "apply"
    UNREPORTED = "unreported"
    CONNECTING = "connecting"


class Cause(enum.StrEnum):
    """Why a request waits."""

    TERMINALS = "terminals"
    GENERATOR = "generator"
    MACHINE = "machine"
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
    CONNECTING = "connecting"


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

STARVED_MS: Final = 20.0
"""A process whose event loop lags this much is short of CPU."""

STARVATION_MS: Final = 500.0
"""A leader that stays short of CPU this long explains the retries of the next second too, even if
they end at its successor."""

SLOW_DESPITE_CROWDING_MS: Final = 80.0
"""On a crowded machine, a disk or a link is named only if a batch waited this long for it."""

_UNANSWERED: Final = (Result.UNKNOWN, Result.REVERSED)  # without a response of its own
_CAUSE_OF: Final[dict[str, Cause]] = {cause: cause for cause in Cause}  # by a stage of its name
_STARVED_SHARE: Final = 0.9
_SAMPLE_SPAN_MS: Final = 2_000.0

Causes = dict[Cause, float]


class ResponseTime(NamedTuple):
    """The time from a request's first attempt to its result."""

    generator_ms: float
    retry_ms: float
    last_attempt_ms: float


def split_response_time(record: ResultRecord) -> ResponseTime:
    """Split a response time into the generator's own part, retries and the last attempt.

    The generator gets as much as its lag can explain of what the node has not reported. That is
    up to `LOOP_TURNS` times its longest lag, or all of that time if it lagged by `STARVED_MS`.
    """
    total_ms = max(0.0, record.heard_ms - (record.sent_ms or record.intended_ms))
    retry_ms = total_ms if record.result in _UNANSWERED else min(record.retry_ms, total_ms)
    last_ms, node = total_ms - retry_ms, record.stages
    in_node_ms = node.queue_ms + node.commit_ms + node.apply_ms if node else 0.0
    lagged_ms = LOOP_TURNS * record.lag_ms
    unreported_ms = last_ms - in_node_ms if last_ms > in_node_ms else 0.0
    is_starved = node is not None and record.lag_ms >= STARVED_MS  # it may have lagged many times
    of_last_ms = unreported_ms if is_starved or lagged_ms > unreported_ms else lagged_ms
    if record.exchange:  # the wait for a thread of the client's own
        of_last_ms = min(max(of_last_ms, record.exchange.queued_ms), unreported_ms)
    of_retry_ms = min(lagged_ms - of_last_ms, retry_ms) if lagged_ms > of_last_ms else 0.0
    return ResponseTime(of_last_ms + of_retry_ms, retry_ms - of_retry_ms, last_ms - of_last_ms)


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

    def attribute_wait(self, record: ResultRecord, late_start: Cause) -> Causes:
        """Return the milliseconds that a request waited to be sent, broken down by cause.

        `late_start` is the cause of waiting while the terminal was free.
        A backlog keeps the causes that built it. Only its growth is charged to the last request.
        """
        wait_ms = max(0.0, record.sent_ms - record.intended_ms)
        if not wait_ms or self.free_at_ms <= record.intended_ms:
            return {late_start: wait_ms}
        blocked_ms = min(wait_ms, self.free_at_ms - record.intended_ms)
        causes: Causes = {}
        if wait_ms - blocked_ms > TURNAROUND_MS:
            causes[late_start] = wait_ms - blocked_ms
            wait_ms = blocked_ms
        inherited_ms = min(wait_ms, sum(self.wait.values()))
        _add_scaled(causes, self.wait, inherited_ms)
        _add_scaled(causes, self.service, wait_ms - inherited_ms)
        return causes


_HEALTHY_SERVICE: Final = {Cause.TERMINALS: 1.0}


class _Crowding:
    """When outside work filled the machine, for evidence without measured waits for a core."""

    def __init__(self, machine: Sequence[MachineSample]) -> None:
        ends_ms = [each.at_ms for each in machine]
        if ends_ms:
            ends_ms[-1] += _SAMPLE_SPAN_MS
        self._bounds_ms = [-math.inf, *ends_ms, math.inf]
        self._causes = [*(Cause(e) if e else None for e in map(crowded_by, machine)), None]

    def during(self, from_ms: float, to_ms: float) -> tuple[Cause | None, float]:
        """Return what last crowded the machine in an interval, and the interval's crowded share."""
        bounds_ms = self._bounds_ms
        first, last = (bisect.bisect_left(bounds_ms, at_ms) - 1 for at_ms in (from_ms, to_ms))
        if first >= last:
            return self._causes[last], 1.0
        cause, crowded_ms = None, 0.0
        for index in range(first, last + 1):
            if self._causes[index]:
                cause = self._causes[index]
                crowded_ms += min(to_ms, bounds_ms[index + 1]) - max(from_ms, bounds_ms[index])
        return cause, crowded_ms / (to_ms - from_ms)


class _Attributor:
    """Attributes results in the order of their arrival, with constant state per terminal."""

    def __init__(self, history: History) -> None:
        has_waits = any(each.waits is not None for each in history.machine)
        measured, self.delays = measure_delays(history)
        self._delay = measured if has_waits else None
        self._crowding = _Crowding(() if has_waits else history.machine)
        self._terminals: defaultdict[str, _Terminal] = defaultdict(_Terminal)
        self._last_slow: dict[str, tuple[float, Cause]] = {}  # by node
        self._starved_since_ms: dict[str, float] = {}  # by node
        self._starvation_ends_ms = -math.inf

    def first_result(
        self, record: ResultRecord, delay: tuple[float, float], is_acquired: bool
    ) -> tuple[AttributedRequest, Causes]:
        """Split the latency of a request's first result by stage and cause.

        This result frees the terminal. Also returns the causes of the request's late start.
        """
        terminal = self._terminals[record.ask.partition("/")[0]]
        crowding, share = None, 0.0
        if not self._delay:
            crowding, share = self._crowding.during(record.sent_ms, record.heard_ms)
        wait = terminal.attribute_wait(record, crowding or self._explain_late_start(record))
        stages, service, is_slow = self._split_service(record, terminal.node, is_acquired)
        if self._delay:
            is_slow |= _split_off_delay(self._delay, record, delay, service) >= STARVED_MS
        elif crowding and _may_be_crowding(record, service):
            is_slow |= _charge_to(crowding, share, service) >= STARVED_MS
        terminal.free_at_ms, terminal.wait = record.heard_ms, wait
        terminal.service = service if is_slow else _HEALTHY_SERVICE
        if record.stages:
            terminal.node = record.stages.node
        return _attributed_request(record, wait, stages, service), wait

    def _explain_late_start(self, record: ResultRecord) -> Cause:
        """Blame the machine if the servers waited for a core for most of that time too."""
        late_ms = record.sent_ms - record.intended_ms
        if self._delay and late_ms >= STARVED_MS:
            waited_ms = self._delay.of_wait(record.intended_ms, record.sent_ms).machine_ms
            return Cause.MACHINE if 2 * waited_ms > late_ms else Cause.GENERATOR
        return Cause.GENERATOR

    def late_result(
        self, record: ResultRecord, wait: Causes, is_acquired: bool
    ) -> AttributedRequest:
        """Split by stage and cause the latency of a request that was resolved after a timeout."""
        stages, service, _ = self._split_service(record, "", is_acquired)
        return _attributed_request(record, wait, stages, service)

    def _track_starvation(self, node: NodeStages, at_ms: float) -> None:
        """Note for how long every response of a node has shown it to be short of CPU."""
        if node.lag_ms < STARVED_MS:
            self._starved_since_ms.pop(node.node, None)
        elif at_ms - self._starved_since_ms.setdefault(node.node, at_ms) >= STARVATION_MS:
            self._starvation_ends_ms = at_ms + 1000.0

    def _split_service(
        self, record: ResultRecord, previous_node: str, is_acquired: bool
    ) -> tuple[dict[Stage, float], Causes, bool]:
        """Break down a request's response time into milliseconds per stage and per cause.

        Also returns whether that time was abnormally long.
        """
        own_ms, retry_ms, last_ms = split_response_time(record)
        is_slow = own_ms + retry_ms + last_ms >= SLOW_RESPONSE_MS
        stages, node = {Stage.GENERATOR: own_ms, Stage.RETRIES: retry_ms}, record.stages
        if node is None or record.result in _UNANSWERED:
            connect_ms = min(last_ms, record.exchange.connect_ms) if record.exchange else 0.0
            if connect_ms:
                stages[Stage.CONNECTING] = connect_ms
            stages[Stage.UNREPORTED] = last_ms - connect_ms
            return stages, {_CAUSE_OF[stage]: ms for stage, ms in stages.items()}, is_slow
        outside_ms = max(0.0, last_ms - node.queue_ms - node.commit_ms - node.apply_ms)
        unread_ms = min(outside_ms, LOOP_TURNS * node.lag_ms)  # in the node, before it could tell
        network_ms, queue_ms = outside_ms - unread_ms, node.queue_ms + unread_ms
        stages[Stage.NETWORK], stages[Stage.QUEUE] = network_ms, queue_ms
        stages[Stage.COMMIT], stages[Stage.APPLY] = node.commit_ms, node.apply_ms
        causes, bottleneck = _node_causes(node, queue_ms, is_acquired=is_acquired)
        causes[Cause.GENERATOR], causes[Cause.NETWORK] = own_ms, network_ms
        if bottleneck:
            self._last_slow[node.node] = record.heard_ms, bottleneck
        self._track_starvation(node, record.heard_ms)
        if retry_ms:
            # Without a change of leader, attempts time out or are shed because the node is slow.
            slow_at_ms, cause = self._last_slow.get(node.node, (-math.inf, Cause.RETRIES))
            if record.sent_ms < self._starvation_ends_ms:
                cause = Cause.PROCESSING
            elif node.node != previous_node:
                cause = Cause.RETRIES
            elif is_acquired and not bottleneck:
                cause = Cause.ACQUIRER  # a long wait for it overlaps with some slow batch by chance
            elif slow_at_ms < record.sent_ms:
                cause = Cause.RETRIES
            causes[cause] = causes.get(cause, 0.0) + retry_ms
        is_congested = own_ms + outside_ms + node.queue_ms >= CONGESTED_MS
        return stages, causes, is_slow or is_congested or bottleneck is not None


def attribute(
    history: History, acquirers: Sequence[AcquirerBooks] = ()
) -> Iterator[AttributedRequest]:
    """Yield each completed request with its latency split by stage and by cause."""
    attributor = _Attributor(history)
    timed_out: dict[str, tuple[Causes, bool]] = {}
    acquired = _find_acquired(history, acquirers)
    for record, delay, is_acquired in zip(history.heard, attributor.delays, acquired, strict=True):
        if record.ask.endswith("/reversal"):
            continue
        if record.ask not in timed_out:
            request, wait = attributor.first_result(record, delay, is_acquired)
            if record.result is Result.UNKNOWN:
                timed_out[record.ask] = wait, is_acquired
            else:
                yield request
        elif record.result is not Result.UNKNOWN:
            yield attributor.late_result(record, *timed_out.pop(record.ask))
    if not timed_out:
        return
    # A reversal may have resolved a request that has no response of its own.
    relevant = (e for e in history.heard if e.ask in timed_out or e.ask.endswith("/reversal"))
    groups = with_results(history, history.scratch.store(relevant, ResultRecord)).groups()
    final = (each for group in groups for each in group.final.items())
    for last in filter(None, history.scratch.look_up(timed_out, final, ResultRecord)):
        yield attributor.late_result(last, *timed_out[last.ask])


def _find_acquired(history: History, acquirers: Sequence[AcquirerBooks]) -> Iterator[bool]:
    """Yield, for each result in turn, whether an acquirer decides its request."""
    if not acquirers:
        return repeat(False, len(history.heard))
    requests = ((each.ask, each.request) for each in history.intents)
    acquired = (
        (ask, True)
        for ask, it in requests
        if responsible_acquirer(acquirers, it.service, it.type, it.brand)
    )
    return map(bool, history.scratch.look_up((each.ask for each in history.heard), acquired, bool))


def _node_causes(
    node: NodeStages, queue_ms: float, *, is_acquired: bool
) -> tuple[Causes, Cause | None]:
    """Split a request's time in a node by cause. Also return what was slow there, if anything."""
    causes, bottleneck = _batch_causes(node), None
    if node.lag_ms >= STARVED_MS:  # a paused process also measures long waits for disks and peers
        bottleneck = Cause.PROCESSING
        paused = {cause: min(ms, LOOP_TURNS * node.lag_ms) for cause, ms in causes.items()}
        causes = {cause: ms - paused[cause] for cause, ms in causes.items()}
        causes[bottleneck] = causes.get(bottleneck, 0.0) + sum(paused.values())
    resource = max(causes, key=causes.__getitem__)
    if causes[resource] >= SLOW_RESOURCE_MS.get(resource, math.inf):
        bottleneck = resource
    if bottleneck:
        explained_ms = QUEUED_BATCHES * (node.commit_ms + node.apply_ms)
        if bottleneck is Cause.PROCESSING and not is_acquired:
            explained_ms = math.inf
        causes[bottleneck] += min(queue_ms, explained_ms)
        queue_ms -= min(queue_ms, explained_ms)
    # A node reports the wait for an acquirer as time in its queue.
    causes[Cause.ACQUIRER if is_acquired else Cause.QUEUE] = queue_ms
    return causes, bottleneck


def _split_off_delay(
    measured: MeasuredDelay, record: ResultRecord, delay: tuple[float, float], causes: Causes
) -> float:
    """Charge the generator and the machine with no more than was measured. Return the machine's."""
    machine_ms, generator_ms = delay
    if (excess_ms := causes[Cause.GENERATOR] - (machine_ms + generator_ms)) > 0:
        causes[Cause.GENERATOR] -= excess_ms
        outside = Cause.NETWORK if record.stages else Cause.UNREPORTED
        cause = Cause.RETRIES if record.attempts > 1 else outside
        causes[cause] = causes.get(cause, 0.0) + excess_ms
    # The waits of several threads overstate what one request lost, unless they cover most of it.
    # While it waits long for a disk or a link, those threads are serving other requests.
    total_ms = sum(causes.values()) or 1.0
    share = machine_ms / total_ms
    if share < _STARVED_SHARE or _has_very_slow_batch(record, causes):
        share = measured.longest.between(record.sent_ms, record.heard_ms) / total_ms
    return _charge_to(Cause.MACHINE, min(1.0, share), causes)


def _may_be_crowding(record: ResultRecord, service: Causes) -> bool:
    """Whether a crowded machine can explain a response time, unlike an outage or a slow disk."""
    return record.result not in _UNANSWERED and not _has_very_slow_batch(record, service)


def _has_very_slow_batch(record: ResultRecord, service: Causes) -> bool:
    """Whether a request's batch waited `SLOW_DESPITE_CROWDING_MS` for a disk or a link."""
    batch = _batch_causes(record.stages) if record.stages else {}
    waits_ms = (min(batch.get(each, 0.0), service.get(each, 0.0)) for each in SLOW_RESOURCE_MS)
    return max(waits_ms) >= SLOW_DESPITE_CROWDING_MS


def _charge_to(cause: Cause, share: float, service: Causes) -> float:
    """Move a share of all but the wait for an acquirer to one cause, and return its new total."""
    moved_ms, exempt = 0.0, Cause.ACQUIRER
    for each, ms in service.items():
        if each is not exempt:
            service[each] = ms - share * ms
            moved_ms += share * ms
    service[cause] = service.get(cause, 0.0) + moved_ms
    return service[cause]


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
    stages[Stage.GENERATOR] += max(0.0, record.sent_ms - record.intended_ms)
    causes = dict(service)
    for cause, ms in wait.items():
        causes[cause] = causes.get(cause, 0.0) + ms
    return AttributedRequest(record, stages, causes)


def _add_scaled(causes: Causes, shares: Causes, total_ms: float) -> None:
    """Add a latency to the per-cause totals, split in the given proportions."""
    if total_ms > 0 and (whole := sum(shares.values())):
        for cause, share in shares.items():
            causes[cause] = causes.get(cause, 0.0) + total_ms * share / whole
