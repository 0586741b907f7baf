"""The pause-aware clock and `wait_for_event`."""

import asyncio
from itertools import pairwise

import pytest

from coordinator.runtime.clocks import AwakeClock, wait_for_event


def test_awake_clock_does_not_count_time_while_the_process_is_paused() -> None:
    looks_s = [100.0, 100.03, 100.05, 100.15, 102.15, 102.15, 162.2, 162.22]
    looks = iter(looks_s)
    clock = AwakeClock(lambda: next(looks), 50)
    passed = [later - before for before, later in pairwise(clock.now_ms() for _ in looks_s[1:])]
    assert [round(ms) for ms in passed] == [20, 100, 100, 0, 100, 20]


async def test_wait_for_event_returns_false_on_timeout_and_true_once_set() -> None:
    event = asyncio.Event()
    assert not await wait_for_event(event, 0.001)
    event.set()
    assert await wait_for_event(event, 60.0)


@pytest.mark.parametrize("turns", range(3))
async def test_wait_for_event_honours_a_cancellation_that_coincides_with_the_event(
    turns: int,
) -> None:
    event = asyncio.Event()
    waiting = asyncio.ensure_future(wait_for_event(event, 60.0))
    for _ in range(3):
        await asyncio.sleep(0)
    event.set()
    for _ in range(turns):
        if not waiting.done():
            await asyncio.sleep(0)
    if waiting.cancel():
        with pytest.raises(asyncio.CancelledError):
            await waiting
    assert waiting.done()
