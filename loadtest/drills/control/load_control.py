"""Controls a drill's load: fits it to the machine, sets the rate and detects a steady state.

With `--rate N`, the rate is reached after two consecutive seconds with 95% of N, allowing for
random arrivals, and a median latency of at most 1 s.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from deploy.clusters.clock import Clock
from loadtest.client.history import MachineSample
from loadtest.client.request import following
from loadtest.evidence.events import EventLog, LoadFitted, Steady
from loadtest.evidence.metrics import MAX_REFUSED_PERCENT, SLOW_MS
from loadtest.evidence.usage import WORKING_SHARE
from loadtest.load.plan import Progress
from loadtest.load.schedule import PAUSED
from loadtest.runs.watch import DrillFailed, MachineTooSlow, WaitTimeout

STEADY_SHARE: Final = 0.8
"""A steady state is two consecutive seconds at this share of the rate, without a backlog."""

DEFAULT_MIN_RATE: Final = 20.0
"""Default for the lowest rate, in requests/s, to which a drill's load may be reduced."""

_EXACT_SHARE: Final = 0.95
"""Replaces `STEADY_SHARE` when checking that a rate chosen by the user is reached."""

_MIN_HEADROOM: Final = 2.0
"""At its minimum rate, a drill may use half of the measured capacity."""

_REMEASURE_BELOW: Final = 120.0
"""A capacity below this is measured again, because cold connections may have lowered it."""

HEADROOM: Final = 3.0
"""Default ratio of capacity to load. The reserve is for recovery and for the backlog."""

_RAMP_S: Final = 6.0
_BAD_SECONDS: Final = 2  # a single one may be a hiccup
_CAUGHT_UP_MS: Final = 2000.0
_POLL_INTERVAL_S: Final = 0.05
_TO_BEGIN_S: Final = 20.0
_TO_SETTLE_S: Final = 10.0
"""How long a rate may take to become a steady state before a lower one is tried."""


class Load(Protocol):
    """The controls of a load generator, whether Locust or simulated."""

    def check(self) -> None:
        """Raise `GeneratorFailed` if the load generator has exited."""

    def change_rate(self, times: float) -> None:
        """Set the load generator's request rate to `times` its initial rate."""

    def keep_busy(self, terminals: int) -> None:
        """Have this many terminals send a request whenever they are free; 0 ends that."""

    def roll_over(self) -> None:
        """Make the load generator close the business date and move to the next."""


class LoadControl:
    """Fits a generator's rate to the machine, and waits for steady states.

    `rate`: the target in requests/s. `greatest`: the drill's highest multiple of it. `fitted`: skip
    the capacity measurement. `exact`: never reduce the rate. `min_rate`: never reduce it below
    this. The attribute `first` is the starting rate. `added` describes a second generator's load.
    `counts_refusals`: whether the target now refuses some requests by design.
    """

    generator: Load
    added = ""
    rate_remedy = "lower --rate, or omit it to fit the load to this machine"

    is_rate_required = True
    """False if the drill has a result at whatever rate its target answers."""

    def __init__(
        self,
        clock: Clock,
        rate: float,
        terminals: int,
        business_date: int,
        log: EventLog,
        *,
        greatest: float = 1.0,
        fitted: bool = False,
        exact: bool = False,
        min_rate: float = DEFAULT_MIN_RATE,
        counts_refusals: Callable[[], bool] = lambda: False,
    ) -> None:
        self._clock = clock
        self._counts_refusals = counts_refusals
        self.business_date = business_date
        self.requested_rate = rate
        self.first = rate if fitted else min(DEFAULT_MIN_RATE, rate)
        self._fitted = fitted
        self._exact = exact
        self._min_rate = min(min_rate, rate)
        self._headroom = max(HEADROOM, greatest)
        self._fitted_rate = rate
        self._rate = rate
        self.terminals = terminals
        self._log = log
        self._lock = threading.Lock()
        self._recent: deque[Progress] = deque(maxlen=3)
        self._machine: MachineSample | None = None
        self._lagged_ms = -math.inf

    def record_progress(self, progress: Progress) -> None:
        """Record one second of progress. Called on the generator's thread."""
        with self._lock:
            self._recent.append(progress)

    def record_machine(self, sample: MachineSample) -> None:
        """Record one second of the machine's processor time. Called on the sampler's thread."""
        self._machine = sample

    def mark_added_load_lagging(self) -> None:
        """Note the current time as the last at which the traffic file's requests were slow.

        The load does not count as steady while they are.
        """
        self._lagged_ms = self._clock.now_ms()

    # Orders -------------------------------------------------------------------------------------

    def change_rate(self, times: float) -> float:
        """Set the request rate to `times` the drill's base rate, and return it in requests/s."""
        self._set_rate(self._fitted_rate * times)
        return self._rate

    @contextmanager
    def paused(self, within_s: float) -> Iterator[None]:
        """Start no request in the block. Those in flight first get `within_s` to end."""
        until_ms = self._clock.now_ms() + 1000 * within_s
        self.generator.change_rate(PAUSED)
        try:
            self.next_second()  # which may be from before the pause
            while self.next_second().waiting and self._clock.now_ms() < until_ms:
                pass
            yield
        finally:
            self._set_rate(self._rate)

    @contextmanager
    def without_schedule(self) -> Iterator[None]:
        """In the block, send requests only from the terminals that the generator keeps busy."""
        self.generator.change_rate(PAUSED)
        try:
            yield
        finally:
            self.generator.keep_busy(0)
            self._set_rate(self._rate)

    @contextmanager
    def at_rate(self, rate: float) -> Iterator[None]:
        """Offer `rate` requests/s in the block, and the drill's base rate after it."""
        self._set_rate(rate)
        try:
            yield
        finally:
            self.change_rate(1.0)

    def roll_over(self) -> int:
        """Move the load generator to the next business date, and return that date."""
        self.business_date = following(self.business_date)
        self.generator.roll_over()
        return self.business_date

    def fit(self) -> None:
        """Bring the load up to the requested rate, or to a lower one that this machine sustains.

        Raises `DrillFailed` if an exact rate, or the minimum rate, is not sustained.
        """
        self.next_second()
        if not self.is_rate_required:
            return
        if not self._fitted:
            self._set_rate(self.first)
            self._steady_within(_TO_BEGIN_S)  # opening connections takes a slow machine long
        if self._exact:
            self._reach_exactly()
            return
        served = rate = self.requested_rate
        if not self._fitted and self.requested_rate > self._min_rate:
            served = self._calibrate()
            if served < _MIN_HEADROOM * self._min_rate:
                raise self._too_slow_error(f"it reached {served:.0f} requests/s")
            if served < STEADY_SHARE * self._headroom * self.requested_rate:
                rate = max(self._min_rate, served / self._headroom)
        while True:
            self._fitted_rate = rate
            self.change_rate(1.0)
            if self._steady_within(_TO_BEGIN_S if self._fitted else _TO_SETTLE_S):
                self._log.add(LoadFitted(self.requested_rate, rate, served, self.added))
                return
            if rate <= self._min_rate:
                raise self._too_slow_error(self._describe_last_second())
            served, rate = min(served, rate), max(self._min_rate, rate / 2)

    def _reach_exactly(self) -> None:
        """Run the load at exactly the requested rate; raise `DrillFailed` if it is not reached."""

        def is_rate_reached(second: Progress) -> bool:
            """Whether this second sustained the requested rate with normal latency."""
            return self._is_steady(second, _EXACT_SHARE) and second.p50_ms <= SLOW_MS

        self.change_rate(1.0)
        if not self._steady_within(_TO_BEGIN_S, is_rate_reached):
            raise DrillFailed(
                f"the requested {self.requested_rate:g} requests/s were not reached "
                f"({self._describe_last_second()}); {self.rate_remedy}"
            )
        self._log.add(LoadFitted(self.requested_rate, self.requested_rate, self.requested_rate))

    def _too_slow_error(self, measured: str) -> DrillFailed:
        """Build the error for a machine that cannot sustain the minimum rate."""
        is_shared = self._machine is not None and self._machine.others_share >= WORKING_SHARE
        remedy = "stop other programs" if is_shared else "use more cores"
        return MachineTooSlow(
            f"this machine is too busy or slow ({measured}): a drill needs {self._min_rate:g} "
            f"requests/s and as much again in reserve; {remedy}, or set a lower --rate"
        )

    def _describe_last_second(self) -> str:
        """Wait for the next progress report, and describe its served and refused counts."""
        last = self.next_second()
        return f"{last.rate:.0f} served and {last.refused} refused in the last second"

    def _calibrate(self) -> float:
        """Ramp the load up, and return the highest requests/s that the cluster served in time.

        The ramp ends at the drill's rate times the headroom factor.
        """
        top = self._headroom * self.requested_rate
        times = (top / self.first) ** (1 / _RAMP_S)
        served = self._ramp_up(self.first, times, top)
        if served < min(_REMEASURE_BELOW, STEADY_SHARE * top):
            served = max(served, self._ramp_up(self.first, times, top))
        return served

    def _ramp_up(self, rate: float, times: float, top: float) -> float:
        """Raise the request rate each second, and return the best throughput answered in time.

        Multiplies the rate by `times` until latency degrades or `top` is reached.
        """
        best, bad = 0.0, 0
        while bad < _BAD_SECONDS and best < STEADY_SHARE * top:
            self._set_rate(rate)
            second = self.next_second()
            healthy = second.p99_ms <= SLOW_MS and not _is_refusing(second)
            in_time = healthy and second.waiting < self.terminals / 2
            best = max(best, second.rate + second.undecided) if in_time else best
            bad = 0 if in_time else bad + 1
            rate = min(top, rate * times)
        return best

    def _set_rate(self, rate: float) -> None:
        """Set the load generator's target to `rate` requests per second."""
        self._rate = rate
        self.generator.change_rate(rate / self.requested_rate)

    # Waiting ------------------------------------------------------------------------------------

    def hold(self, for_s: float) -> None:
        """Keep the load running for a time. Raises `GeneratorFailed` if the generator exits."""
        until_ms = self._clock.now_ms() + for_s * 1000
        while (left_ms := until_ms - self._clock.now_ms()) > 0:
            self.generator.check()
            self._clock.sleep(min(_POLL_INTERVAL_S, left_ms / 1000))

    def await_steady(self, within_s: float) -> None:
        """Wait until throughput is steady at the target rate. Raises `WaitTimeout`."""
        if not self._steady_within(within_s):
            rate = f"{self._rate:.0f} requests/s" + (f", plus {self.added}," if self.added else "")
            raise WaitTimeout(f"throughput did not reach {rate} within {within_s:.0f} s")
        self._log.add(Steady(self._rate))

    def _steady_within(
        self, within_s: float, is_steady: Callable[[Progress], bool] | None = None
    ) -> bool:
        """Wait for two consecutive seconds of steady load; return False after `within_s`."""
        with self._lock:
            self._recent.clear()
        until_ms = self._clock.now_ms() + within_s * 1000
        while self._clock.now_ms() < until_ms:
            self.hold(_POLL_INTERVAL_S)
            with self._lock:
                last = list(self._recent)[-2:]
            caught_up = self._clock.now_ms() > self._lagged_ms + _CAUGHT_UP_MS
            served = caught_up and any(each.rate or each.undecided for each in last)
            if len(last) == 2 and served and all(map(is_steady or self._is_steady, last)):
                return True
        return False

    def next_second(self) -> Progress:
        """Wait for the generator's next progress report, and return it."""
        self._recent.clear()
        while not self._recent:
            self.hold(_POLL_INTERVAL_S)
        return self._recent[-1]

    def _is_steady(self, progress: Progress, share: float = STEADY_SHARE) -> bool:
        """Whether one second's throughput reached `share` of the target rate without a backlog."""
        # With most terminals waiting the cluster is not keeping up, whatever it answers.
        # Arrivals are Poisson, so allow one standard deviation below the rate.
        # The verdict judges refusals by design, and the declines that no acquirer decided.
        refused = progress.refused if self._counts_refusals() else 0
        handled = progress.rate + progress.undecided + refused
        enough = handled >= share * self._rate - math.sqrt(self._rate)
        # A generator that is behind keeps its backlog in the schedule, where nothing is waiting.
        is_on_time = progress.overdue <= handled / 2
        return enough and is_on_time and progress.waiting < self.terminals / 2

    @property
    def is_stalled(self) -> bool:
        """Whether throughput was zero in the latest second."""
        with self._lock:
            return bool(self._recent) and not self._recent[-1].rate + self._recent[-1].undecided


def _is_refusing(second: Progress) -> bool:
    """Whether the cluster refused too many requests in one second of load."""
    return second.refused > max(1.0, second.rate * MAX_REFUSED_PERCENT / 100)
