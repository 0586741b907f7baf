"""Summarises recent samples of a delay. No I/O; times are milliseconds."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean


class Window:
    """The last `count` intervals of a measurement, each reduced to one value by `summarise`.

    An interval ends with the first sample after `interval_ms`. Sparse samples therefore stretch the
    window, and a burst of samples after one long stall fills only one or two intervals.
    """

    def __init__(
        self,
        count: int,
        interval_ms: float,
        summarise: Callable[[Sequence[float]], float] = fmean,
        *,
        outliers: int = 0,
    ) -> None:
        self._interval_ms = interval_ms
        self._outliers = outliers
        self._summarise = summarise
        self._values: deque[float] = deque(maxlen=count)
        self._ascending: list[float] = []  # the values are read far more often than they change
        self._samples: list[float] = []
        self._started_at: float | None = None

    def add(self, sample: float, now: float) -> None:
        """Add a measurement to the sliding window, and summarise each interval when it ends."""
        self._samples.append(sample)
        if self._started_at is None or now - self._started_at >= self._interval_ms:
            self._values.append(self._summarise(self._samples))
            self._ascending = sorted(self._values)
            self._samples, self._started_at = [], now

    def clear(self) -> None:
        """Empty the sliding window of measurements."""
        self._values.clear()
        self._ascending.clear()
        self._samples.clear()

    @property
    def intervals(self) -> int:
        """How many intervals the window holds so far."""
        return len(self._values)

    @property
    def sustained(self) -> float:
        """Return the level that nearly all measurements in the window reach; 0 until it is full.

        It is the lowest measurement after dropping the outliers.
        """
        is_full = len(self._values) == self._values.maxlen
        return self._ascending[self._outliers] if is_full else 0.0

    @property
    def peak(self) -> float | None:
        """The highest per-interval measurement in the sliding window; None without data."""
        return self._ascending[-1] if self._ascending else None

    @property
    def recurring(self) -> float:
        """The highest measurement in the sliding window, without outliers; 0 if too few."""
        values = self._ascending
        return values[-1 - self._outliers] if len(values) > self._outliers else 0.0

    @property
    def mean(self) -> float:
        """The mean of the measurements in this sliding window, one per interval; 0 without data."""
        return sum(self._values) / max(1, len(self._values))
