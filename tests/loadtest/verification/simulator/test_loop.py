"""The virtual timeline and the per-process event loops with their own clocks."""

import asyncio
import inspect
import random

import pytest

from loadtest.verification.simulator.loop import Timeline, UnhandledError, VirtualLoop


class Harness:
    """A timeline with one process, and a record of the callbacks that ran."""

    def __init__(self, *, rate: float = 1.0) -> None:
        self.timeline = Timeline()
        self.loop = VirtualLoop("p", self.timeline, random.Random(1), rate=rate)
        self.seen: list[tuple[float, str]] = []

    def record(self, what: str) -> None:
        """Record the label `what` with the current virtual time."""
        self.seen.append((round(self.timeline.now, 3), what))

    def at(self, ms: float, what: str) -> None:
        """Schedule the label `what` to be recorded at virtual time `ms`."""
        self.timeline.at(ms, lambda: self.record(what))


def test_timeline_runs_events_in_time_order_with_fifo_ties() -> None:
    sim = Harness()
    sim.at(20, "late")
    sim.at(10, "one")
    sim.timeline.at(10, lambda: sim.at(0, "said for the past"))
    sim.at(10, "two")
    sim.timeline.at(12, lambda: pytest.fail("it was cancelled")).cancel()
    sim.timeline.run(15)
    assert sim.seen == [(10, "one"), (10, "two"), (10, "said for the past")]
    assert sim.timeline.now == 15
    sim.timeline.at(17, sim.timeline.halt)
    sim.timeline.run(30)
    assert (sim.timeline.now, len(sim.seen)) == (17, 3)


def test_simulation_trace_hash_differs_if_an_event_time_or_annotation_differs() -> None:
    traces = set()
    for at, note in ((5.0, ""), (6.0, ""), (5.0, "noted")):
        timeline = Timeline()
        timeline.at(at, lambda timeline=timeline, note=note: timeline.note(note))  # type: ignore[misc]
        timeline.run(10.0)
        traces.add(timeline.trace)
    assert len(traces) == 3


def test_killed_process_runs_no_more_callbacks() -> None:
    sim = Harness()

    async def work() -> None:
        try:
            await asyncio.sleep(10)
        finally:
            sim.record("a dead process cleans nothing up")

    sim.loop.enter(lambda: sim.loop.create_task(work()))
    sim.loop.call_later(1, sim.record, "timer")
    sim.timeline.run(500)
    sim.loop.kill()
    sim.loop.enter(lambda: sim.record("entered"))
    sim.timeline.run(20_000)
    assert sim.seen == []
    assert sim.loop.is_closed()


def test_paused_process_runs_missed_callbacks_in_order_on_resume() -> None:
    sim = Harness()
    sim.loop.call_later(1, sim.record, "timer")
    sim.timeline.run(500)
    before = sim.loop.time()
    sim.loop.pause()
    sim.timeline.at(1_500, lambda: sim.loop.enter(lambda: sim.record("message")))
    sim.timeline.run(3_000)
    assert sim.seen == []
    sim.loop.wake()
    sim.timeline.run(3_000)
    assert sim.seen == [(3_000.0, "timer"), (3_000.0, "message")]
    assert sim.loop.time() - before == pytest.approx(2.5)


def test_timers_fire_early_when_the_clock_runs_fast() -> None:
    sim = Harness(rate=2.0)
    began = sim.loop.time()
    sim.loop.call_later(1.0, sim.record, "timer")
    sim.timeline.run(10_000)
    assert sim.seen == [(500.0, "timer")]
    assert sim.loop.time() - began == pytest.approx(20.0)


def test_kill_closes_a_coroutine_that_was_passed_to_an_unstarted_task() -> None:
    sim, inner = Harness(), asyncio.sleep(1)
    sim.loop.create_task(asyncio.wait_for(inner, 2))
    sim.loop.kill()
    assert inspect.getcoroutinestate(inner) == inspect.CORO_CLOSED


def test_callback_that_is_cancelled_during_a_pause_never_runs() -> None:
    sim = Harness()
    sim.loop.pause()
    handles = [sim.loop.call_soon(sim.record, "soon"), sim.loop.call_later(1, sim.record, "timer")]
    sim.timeline.run(2_000)
    for handle in handles:
        assert not handle.cancelled()
        handle.cancel()
        assert handle.cancelled()
    sim.loop.wake()
    sim.timeline.run(3_000)
    assert sim.seen == []


def test_loop_is_the_running_one_only_during_its_own_callbacks() -> None:
    sim, seen = Harness(), []
    other = VirtualLoop("q", sim.timeline, random.Random(2))

    def record_loop() -> None:
        seen.append(asyncio._get_running_loop())

    sim.loop.call_soon(record_loop)
    sim.timeline.after(0, record_loop)
    other.call_soon(record_loop)
    sim.loop.call_soon(record_loop)
    sim.timeline.run(1)
    record_loop()
    assert seen == [sim.loop, None, other, sim.loop, None]


def test_exception_in_a_callback_fails_the_run() -> None:
    sim = Harness()
    sim.loop.call_soon(divmod, 1, 0)
    with pytest.raises(UnhandledError, match="divmod: ZeroDivisionError"):
        sim.timeline.run(1)


def test_task_group_cancels_its_tasks_in_the_same_order_in_every_run() -> None:
    async def wait(sim: Harness, name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            sim.record(name)

    async def run_group(sim: Harness) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(20):
                group.create_task(wait(sim, str(number)))

    first, second = Harness(), Harness()
    for sim in (first, second):
        sim.timeline.at(2, sim.loop.create_task(run_group(sim)).cancel)
        sim.timeline.run(1)  # both have their tasks at once, so at different addresses
    for sim in (first, second):
        sim.timeline.run(3)
    assert len(first.seen) == 20
    assert first.seen == second.seen


def test_executor_job_returns_raises_or_is_cancelled_before_it_starts() -> None:
    sim = Harness()
    returning = sim.loop.run_in_executor(None, divmod, 7, 2)
    raising = sim.loop.run_in_executor(None, divmod, 7, 0)
    sim.loop.run_in_executor(None, sim.record, "cancelled").cancel()
    sim.timeline.run(10)
    assert returning.result() == (3, 1)
    assert isinstance(raising.exception(), ZeroDivisionError)
    assert sim.seen == []


async def test_timeline_runs_tasks_inside_a_task_of_a_real_loop() -> None:
    sim, caller = Harness(), asyncio.current_task()
    task = sim.loop.create_task(asyncio.sleep(0.001, "done"))
    sim.timeline.run(10)
    assert (task.result(), asyncio.current_task()) == ("done", caller)
