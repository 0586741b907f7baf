"""Adaptive group commit: decides when the next batch starts. No I/O."""

from __future__ import annotations

from collections import deque
from math import inf
from statistics import median_low
from typing import Final

from node.settings import Limits

SPACING: Final = 3.0
"""Under load, batches start this many commit times apart."""

PIPELINE_AFTER_S: Final = 0.1
"""Maximum time that a batch waits for the previous batch to commit."""

HISTORY: Final = 8
"""Recent batches from which concurrency and commit time are estimated."""


class GroupCommit:
    """Decides when the leader starts its next batch, from observed load and commit time.

    Trades latency against the fixed cost of a batch: its fsyncs, messages and wake-ups.

    Spacing batches by a multiple of the observed commit time keeps that cost a fixed share of the
    machine, whatever its speed; `batch_interval_ms` is the upper bound. A batch does not wait when
    it is full, or when it holds as many commands as were recently outstanding at once: then all
    callers are waiting for it, and no more will come.
    """

    def __init__(self, limits: Limits) -> None:
        self._full_size = limits.batch_commands
        self._max_interval_s = limits.batch_interval_ms / 1000
        self._concurrency: deque[int] = deque(maxlen=HISTORY)
        self._commit_s: deque[float] = deque(maxlen=HISTORY)
        self._expected_size = 1
        self._interval_s = 0.0
        self._last_start = -inf

    def is_complete(self, waiting: int, batches_in_flight: int) -> bool:
        """Are enough commands waiting to start a batch before it is due?"""
        return waiting >= (self._full_size if batches_in_flight else self._expected_size)

    def due_at(self, batches_in_flight: int) -> float:
        """When the next batch starts, however small it is."""
        return self._last_start + (PIPELINE_AFTER_S if batches_in_flight else self._interval_s)

    def started(self, now: float) -> None:
        self._last_start = now

    def committed(self, commit_s: float, outstanding: int) -> None:
        """A batch took `commit_s`; `outstanding` commands, its own included, were unanswered."""
        self._concurrency.append(outstanding)
        self._commit_s.append(commit_s)
        self._expected_size = min(self._full_size, max(self._concurrency))
        self._interval_s = min(self._max_interval_s, SPACING * median_low(self._commit_s))
