"""Adaptive group commit: decides when the next batch starts. No I/O."""

from collections import deque
from collections.abc import Callable
from math import inf
from statistics import median_low
from typing import Final, Protocol

from node.settings import Limits

SPACING: Final = 3.0
"""Without pipelining, batches under load start this many commit times apart."""

MIN_GAP_S: Final = 0.002
"""Pipelined batches start at least this far apart. Each uses a log index, and with it reference
numbers, of which a restore assumes fewer than one per millisecond (N4)."""

GROUP_SIZE: Final = 3
"""A batch of this size, during whose commit nothing else arrived, is taken for a fixed group of
callers that each wait for a response before they send again."""

HISTORY: Final = 8
"""Recent batches from which concurrency and commit time are estimated."""


class Pacer(Protocol):
    """Sets the minimum time between the starts of two pipelined batches."""

    @property
    def gap_s(self) -> float:
        """The minimum time between the starts of two batches, in seconds."""

    def run(self, start_batch: Callable[[], None]) -> None:
        """Call `start_batch`, and use its cost to adjust the minimum time between batches."""
        ...


class FixedPacer:
    """A constant gap, for virtual time, in which batches cost nothing."""

    def __init__(self, gap_s: float) -> None:
        self.gap_s = gap_s

    def run(self, start_batch: Callable[[], None]) -> None:
        """Start a batch through a callback, without changing the gap between batches."""
        start_batch()


class GroupCommit:
    """Decides when the next batch starts, for an engine that commits one batch at a time.

    Trades latency against the fixed cost of a batch: its fsyncs, messages and wake-ups.

    Spacing batches by a multiple of the observed commit time keeps that cost a fixed share of the
    machine, whatever its speed; `batch_interval_ms` is the upper bound. A batch does not wait when
    it is full, or when it holds as many commands as were recently outstanding at once: then all
    callers are waiting for it, and no more will come.
    """

    def __init__(self, limits: Limits) -> None:
        self.max_in_flight = 1
        self._full_size = limits.batch_commands
        self._max_interval_s = limits.batch_interval_ms / 1000
        self._concurrency: deque[int] = deque(maxlen=HISTORY)
        self._commit_times_s: deque[float] = deque(maxlen=HISTORY)
        self._expected_size = 1
        self._commit_s = 0.0
        self._last_start = -inf

    def is_complete(self, waiting: int, batches_in_flight: int) -> bool:
        """Whether enough commands are waiting to start a batch before its scheduled time."""
        return waiting >= (self._full_size if batches_in_flight else self._expected_size)

    def due_at(self, batches_in_flight: int) -> float:
        """Return the time at which the next batch starts, however small it is."""
        return self._last_start + min(self._max_interval_s, SPACING * self._commit_s)

    def start(self, now: float, start_batch: Callable[[], None]) -> None:
        """Call `start_batch`, and remember `now` as the time at which the last batch started."""
        self._last_start = now
        start_batch()

    def record_commit(self, started_at: float, now: float, size: int, outstanding: int) -> None:
        """Update the concurrency and commit time estimates after a batch has committed.

        `outstanding` counts the commands that had no response yet, including this batch's.
        """
        self._concurrency.append(outstanding)
        self._commit_times_s.append(now - started_at)
        self._expected_size = min(self._full_size, max(self._concurrency))
        self._commit_s = median_low(self._commit_times_s)


class PipelinedGroupCommit(GroupCommit):
    """Starts batches without waiting for earlier ones, so a payment waits for one round trip only.

    The pacer sets the gap between them, up to `batch_interval_ms`. Two rules lengthen it:

    - While a batch is in flight, the gap is at least `MIN_GAP_S`, and at least the commit time
      divided by `batches_under_way`. Only this rule can exceed `batch_interval_ms`.
    - If `GROUP_SIZE` or more callers were answered together and nothing else arrived meanwhile,
      the next batch waits about one commit time for them. A fixed pool then stays in one batch.
    """

    def __init__(self, limits: Limits, pacer: Pacer) -> None:
        super().__init__(limits)
        self.max_in_flight = limits.batches_under_way
        self._pacer = pacer
        self._group_answered_at = -inf

    def due_at(self, batches_in_flight: int) -> float:
        """Return the time at which the next batch of commands should start committing.

        It depends on the pacer's gap, the commit time and the batches in flight.
        """
        gap_s = min(self._max_interval_s, self._pacer.gap_s)
        if batches_in_flight:
            # Spread the window over a commit, or a slow link would use it up and then stall.
            gap_s = max(gap_s, MIN_GAP_S, self._commit_s / self.max_in_flight)
        # A group that is split into several batches pays for all of them in every later round.
        regroup_s = min(self._max_interval_s, max(gap_s, self._commit_s))
        return max(self._last_start + gap_s, self._group_answered_at + regroup_s)

    def start(self, now: float, start_batch: Callable[[], None]) -> None:
        """Record the start of a batch, and start it through the pacer."""
        self._last_start, self._group_answered_at = now, -inf
        self._pacer.run(start_batch)

    def record_commit(self, started_at: float, now: float, size: int, outstanding: int) -> None:
        """Update the commit time and concurrency estimates after a batch has committed.

        If a large batch answered every waiting caller, remember when, so that the next batch waits
        for them to return.
        """
        super().record_commit(started_at, now, size, outstanding)
        if GROUP_SIZE <= size == outstanding:
            self._group_answered_at = now
