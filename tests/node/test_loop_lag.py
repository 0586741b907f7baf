"""The lag of an event loop, on a manual clock."""

from types import SimpleNamespace

import pytest

from node import loop_lag
from node.loop_lag import TICK_S, LoopLag


@pytest.fixture
def loop(monkeypatch):
    loop = SimpleNamespace(now_s=100.0, timers=[])
    loop.call_later = lambda delay_s, callback: loop.timers.append(callback)

    def tick(lag_s=0.0):
        loop.now_s += TICK_S + lag_s
        loop.timers.pop()()

    loop.tick = tick
    monkeypatch.setattr(loop_lag, "time", SimpleNamespace(monotonic=lambda: loop.now_s))
    monkeypatch.setattr(loop_lag, "asyncio", SimpleNamespace(get_running_loop=lambda: loop))
    return loop


def test_peak_covers_only_the_requested_time(loop):
    lag = LoopLag()
    assert lag.peak_ms(1.0) == 0
    for lag_s in (0.2, *[0.0] * 20, 0.03, *[0.0] * 5):
        loop.tick(lag_s)
    peaks = [lag.peak_ms(within_s) for within_s in (0.01, 0.1, 1.0)]
    assert peaks == pytest.approx([0, 30, 200], abs=1e-6)


def test_peak_includes_a_pause_that_the_timer_has_not_noticed_yet(loop):
    lag = LoopLag()
    lag.peak_ms(0.0)
    loop.now_s += TICK_S + 0.5
    assert lag.peak_ms(0.0) == pytest.approx(500)


def test_timer_stops_while_nobody_reads_and_idle_time_is_no_lag(loop):
    lag = LoopLag()
    assert not loop.timers
    lag.peak_ms(0.0)
    for _ in range(1000):
        if loop.timers:
            loop.tick()
    assert not loop.timers
    loop.now_s += 60
    assert lag.peak_ms(1.0) == 0
    assert len(loop.timers) == 1
