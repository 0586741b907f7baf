"""Summarises recent samples of a delay. No I/O; times are milliseconds."""

from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean


class Window:
    """The last `count` intervals of a measurement, each reduced to one value by `summarise`.

    An interval ends with the first sample after `interval_ms`. Sparse samples therefore stretch the
    window, and a burst of samples after one long stall fills only one or two intervals.

    These figures describe the values. They are read far more often than they change.

    - `peak`: the highest; None without data.
    - `recurring`: the highest after dropping the `outliers`; 0 if there are too few.
    - `sustained`: the lowest after dropping the `outliers`; 0 until the window is full.
    - `mean`: their mean; 0 without data.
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
        self._samples: list[float] = []
        self._started_at: float | None = None
        self._update_figures()

    def add(self, sample: float, now: float) -> None:
        """Add a measurement to the sliding window, and summarise each interval when it ends."""
        self._samples.append(sample)
        if self._started_at is None or now - self._started_at >= self._interval_ms:
            self._values.append(self._summarise(self._samples))
            self._update_figures()
            self._samples, self._started_at = [], now

    def clear(self) -> None:
        """Empty the sliding window of measurements."""
        self._values.clear()
        self._update_figures()
        self._samples.clear()

    @property
    def intervals(self) -> int:
        """How many intervals the window holds so far."""
        return len(self._values)

    def _update_figures(self) -> None:
        ascending = sorted(self._values)
        count = len(ascending)
        self.peak: float | None = ascending[-1] if count else None
        self.recurring: float = ascending[-1 - self._outliers] if count > self._outliers else 0.0
        self.sustained: float = ascending[self._outliers] if count == self._values.maxlen else 0.0
        self.mean: float = sum(self._values) / count if count else 0.0
