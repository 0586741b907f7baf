"""Runs the simulated terminals of one load generator process on an asyncio event loop.

A terminal that is still waiting for a response starts its next request late, and latency counts
from the scheduled start. When the load ends, late and in-flight requests have `drain_s` to finish,
and those never sent are counted.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from coordinator.runtime.clocks import wait_for_event
from kessai_client.call import CallContext, RecordedCall
from kessai_client.endpoints import EndpointSelector
from kessai_client.retry import RetryPolicy
from kessai_client.transport import AsyncChannelPool, AsyncSender, monotonic_ms
from loadtest.client.batch import send_batch
from loadtest.client.history import Header, Line, Mark, Result, ResultRecord, Unsent
from loadtest.client.request import Request
from loadtest.evidence.interference import BEHIND_MS
from loadtest.load.background_calls import RetryTurns
from loadtest.load.destination import choose_destination
from loadtest.load.meter import Meter
from loadtest.load.own_system.direct import Owner
from loadtest.load.own_system.flights import Turn
from loadtest.load.plan import ChangeRate, LoadPlan, Order, Progress, RollOver, SendBatch, Stop
from loadtest.load.scenario import Scenario, ScriptedTerminal
from loadtest.load.scenario_driver import ScenarioDriver
from loadtest.load.schedule import ScheduleClock
from loadtest.load.sources import Sources
from loadtest.load.traffic import TrafficGenerator

Report = Callable[[Request, ResultRecord], None]

_DIRECT_AT_ONCE: Final = 8
_STOPPING_AT_ONCE: Final = 8
"""How many terminals run `on_stop` together. All at once would be a burst that nobody planned."""


def reversal_after(call: RecordedCall, traffic: TrafficGenerator) -> Request | None:
    """Tell a terminal's traffic about a call's result, and return the reversal that it requires."""
    if call.last is not None and call.last.result is Result.DECLINED:
        traffic.record_decline(call.request)
    elif call.last is not None and call.last.result is Result.OK:
        traffic.record_approval(call.request)
    return traffic.take_back(call.request) if call.needs_reversal else None


@dataclass(slots=True, eq=False)
class _Terminal:
    """One terminal. `slot_ms` is the place of its next request in `schedule`, or infinite.

    A terminal that sends `directly` is queued for that slot at once, as it will usually be free.
    """

    traffic: TrafficGenerator
    channels: AsyncSender
    selector: EndpointSelector
    context: CallContext
    schedule: Iterator[float]
    slot_ms: float = math.inf
    sent: int = 0
    dates_closed: int = 0
    free_at_ms: float = -math.inf
    scripted: ScriptedTerminal | None = None
    directly: Turn | None = None
    withdrawn: int = 0


class TerminalLoop:
    """Sends a plan's requests, and passes every record to `write` before acting on it.

    `report` is called for every final result and every timeout. A scenario that cannot be loaded
    raises `ScenarioError`. A later failure stops the load, and is kept in `scenario_error`.
    """

    def __init__(
        self,
        plan: LoadPlan,
        channels: AsyncChannelPool,
        write: Callable[[Line], None],
        report: Report,
        write_all: Callable[[Sequence[Line]], object] | None = None,
    ) -> None:
        """Any thread may call `write`. `write_all` does the same for several lines at once."""
        self._plan = plan
        self._write = write
        self._report = report
        self._meter = Meter(plan.worker_index, write)
        write_all = write_all or (lambda lines: list(map(write, lines)))
        owner = Owner(
            write,
            write_all,
            self._meter,
            self._on_approved,
            self._start,
            self._fail,
            self._take_upcoming,
        )
        self._connections = choose_destination(plan, channels, owner)
        self._direct = self._connections.direct
        self._policy = RetryPolicy().with_hedging(not plan.no_hedge)
        self._sources = Sources(plan, self._connections.traffic)
        self._scenario = Scenario(plan.scenario, plan) if plan.scenario else None
        self._driver = self._scenario and ScenarioDriver(self._scenario, self._on_scenario_error)
        self._on_due = self._start_scripted_request if self._driver else self._start_due_request
        self._search_steps = itertools.count(1)
        self.scenario_error = ""
        self.has_failed_after_load = False
        self._clock = ScheduleClock()
        for at_s, times in plan.tempo:
            self._clock.change(at_s * 1000.0, times)
        clients: Iterator[AsyncSender] = itertools.cycle(self._connections.clients)
        self._terminals = list(map(self._create_terminal, plan.own_terminals, clients))
        self._idle: list[tuple[float, int]] = []  # a heap of next slots, with the terminal's index
        self._calls: set[RecordedCall] = set()
        self._turns = RetryTurns()
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.Handle | None = None
        self._begin_ms: float | None = None
        self._stop_ms = math.inf
        self._taken_until_ms = -math.inf
        self._is_finishing = False
        self._is_abandoned = False
        self._dates_closed = 0
        self._stopping = asyncio.Event()
        self._drained = asyncio.Event()
        self._failure: BaseException | None = None

    # --- lifecycle -------------------------------------------------------------------------------

    async def connect(self) -> None:
        """Open the connections and find the leader, so that the first requests do not pay for it.

        A cluster that does not answer is left to the test itself.
        """
        traffic = self._sources.create_traffic(0)
        inquiry = traffic.inquiry(traffic.close().key)
        if leader := await self._connections.open(inquiry, self._policy):
            for terminal in self._terminals:
                terminal.selector.preferred = leader

    async def run(self) -> int:
        """Send the load and drain it. Return the number of requests that were never sent."""
        plan = self._plan
        if self._driver:
            await self._driver.begin(self._stopping)
        # Rounded like the requests' times, so that none appears to precede the start.
        self._begin_ms = now_ms = round(monotonic_ms(), 3)
        unix_at_zero_ms = time.time() * 1000.0 - now_ms
        clients = len(self._connections.clients)
        self._write(
            Header(plan.run, plan.seed, unix_at_zero_ms, plan.rate, plan.terminals, clients)
        )
        self._write(Mark("load began", now_ms))
        self._stop_ms = now_ms + (0.0 if self._stopping.is_set() else plan.duration_s * 1000.0)
        self._meter.start()
        for index in range(len(self._terminals)):
            self._schedule_next(index)
        await wait_for_event(self._stopping, plan.duration_s)
        self._stopping.set()
        self._write(Mark("arrivals stopped", self._stop_ms))
        self._reschedule()
        await wait_for_event(self._drained, plan.drain_s)
        if self._driver:
            await self._stop_scenario(self._driver)
        if plan.finish_s:
            self._is_finishing = True
            await wait_for_event(self._drained, plan.finish_s)
        self._abandon_calls()
        self._meter.stop()
        await self._connections.close()
        if self._failure is not None:
            raise self._failure
        unsent = sum(map(self._count_unsent, self._terminals))
        self._write(Mark("drained", monotonic_ms()))
        if self._driver:
            self._driver.close()
        return unsent

    def apply(self, order: Order) -> None:
        """Apply a generator command. Rate changes and roll-overs are recorded in the history."""
        match order:
            case Stop():
                self._stop()
                return
            case SendBatch(requests, history, within_s):
                arguments = self._plan.nodes, requests, Path(history), within_s
                threading.Thread(target=send_batch, args=arguments, daemon=True).start()
                return
            case ChangeRate(times):
                # Requests that are already built keep their times.
                from_ms = max(monotonic_ms(), self._taken_until_ms)
                elapsed_ms = 0.0 if self._begin_ms is None else from_ms - self._begin_ms
                self._clock.change(elapsed_ms, times)
                self._reschedule()
            case RollOver():
                self._dates_closed += 1
        self._write(Mark(str(order), monotonic_ms()))

    def abandon(self) -> None:
        """Stop the load without waiting for the requests in flight."""
        self._is_abandoned = True
        self._stop()
        self._drained.set()

    def take_progress(self) -> Progress:
        """Return the statistics since the previous call, and record the process's own load."""
        if self._direct:
            self._direct.record()
        return self._meter.take_progress(
            waiting=len(self._calls) + (self._direct.unrecorded if self._direct else 0),
            unknown=sum(each.last is not None for each in self._calls),
            blocked_ms=self._connections.take_blocked_ms(),
        )

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # which makes a system call

    @property
    def _has_direct_calls(self) -> bool:
        return bool(self._direct and self._direct.has_requests)

    def _fail(self, failure: BaseException) -> None:
        """End the load, as when its history cannot be written."""
        self._failure = self._failure or failure
        self.abandon()

    def _stop(self) -> None:
        """Schedule no more requests. Those that are late or in flight continue."""
        self._stopping.set()
        with self._direct.lock if self._direct else nullcontext():  # or threads would go on sending
            self._stop_ms = min(self._stop_ms, monotonic_ms())
            if self._direct:
                for turn in self._direct.withdraw(self._stop_ms):
                    self._schedule_next(turn.index)

    def _abandon_calls(self) -> None:
        """End the open calls with an unknown outcome, and start no others."""
        if self._direct:
            for turn in self._direct.withdraw(-math.inf):
                self._terminals[turn.index].withdrawn += 1
            for turn in self._direct.abandon():
                call = self._create_call(turn)
                call.begin()
                self._calls.add(call)
        self._idle.clear()
        for task in self._tasks:
            task.cancel()
        for call in self._calls:
            previous = call.last
            call.give_up()
            if call.last is not previous:  # otherwise its timeout was already reported
                self._count(call, math.inf)

    def _count_unsent(self, terminal: _Terminal) -> int:
        """Record and return how many of a terminal's requests were due but never sent."""
        slots_ms = itertools.chain([terminal.slot_ms], terminal.schedule)
        due = itertools.takewhile(lambda slot_ms: self._due_ms(slot_ms) <= self._stop_ms, slots_ms)
        if unsent := terminal.withdrawn + sum(1 for _ in due):
            self._write(Unsent(terminal.traffic.terminal, unsent))
        return unsent

    # --- a scenario ------------------------------------------------------------------------------

    def _on_scenario_error(self, text: str) -> None:
        if not self.scenario_error:
            self.has_failed_after_load = self._is_finishing
        self.scenario_error = text
        self._stop()

    def _has_left(self, index: int) -> bool:
        assert self._driver
        may_stop = self._plan.scenario and self._plan.scenario.may_stop_users
        has_slots = self._due_ms(self._terminals[index].slot_ms) <= self._stop_ms
        return self._driver.has_left(index, is_needed=has_slots and not may_stop)

    def _start_scripted_request(self) -> None:
        """Start the request that is due, once a terminal has one for that slot."""
        assert self._driver
        now_ms = monotonic_ms()
        while self._next_due_ms() <= now_ms and self._has_left(self._idle[0][1]):
            heapq.heappop(self._idle)
        if self._next_due_ms() > now_ms or self._fill_first_slot():
            self._start_due_request(now_ms)
        else:
            delay_s = self._driver.note_no_request(self._idle[0][1], has_calls=bool(self._calls))
            self._timer = self._loop.call_later(delay_s, self._on_due)

    def _fill_first_slot(self) -> bool:
        """Return whether the first slot has a request, if need be after a swap of schedules.

        A task may have no work, or wait for a lock. Another terminal then keeps up the rate.
        """
        first_ms, first = self._idle[0]
        # Each search goes on where the last ended, or one terminal would get every spare slot.
        count = len(self._idle)
        for step in itertools.chain([0], itertools.islice(self._search_steps, count)):
            position = -step % count
            slot_ms, other = self._idle[position]
            ready = self._terminals[other]
            if ready.scripted and ready.scripted.action:
                due = self._terminals[first]
                due.schedule, ready.schedule = ready.schedule, due.schedule
                due.slot_ms, ready.slot_ms = ready.slot_ms, due.slot_ms
                self._idle[position] = (slot_ms, first)
                self._idle[0] = (first_ms, other)
                return True
        return False

    async def _stop_scenario(self, driver: ScenarioDriver) -> None:
        """Run the `on_stop` of the free terminals, and give their requests `drain_s` in all."""
        self._is_finishing = True
        driver.end_arrivals()
        indexes = deque(() if self._is_abandoned else range(len(self._terminals)))
        stop = partial(driver.stop_terminals, indexes, self._send_unscheduled)
        stopping = [self._spawn(stop()) for _ in range(_STOPPING_AT_ONCE)]
        await asyncio.wait(stopping, timeout=self._plan.drain_s)

    async def _send_unscheduled(self, index: int) -> None:
        if self._is_abandoned:
            raise asyncio.CancelledError
        terminal = self._terminals[index]
        # Put back the slot that a turn takes.
        terminal.schedule = itertools.chain([terminal.slot_ms], terminal.schedule)
        await self._serve(self._take_turn(index, monotonic_ms()))

    # --- the schedule ----------------------------------------------------------------------------

    def _due_ms(self, slot_ms: float) -> float:
        """Convert a place in the schedule to the time at which its request is due."""
        assert self._begin_ms is not None
        return self._begin_ms + self._clock.when(slot_ms)

    def _schedule_next(self, index: int) -> None:
        """Queue a free terminal for its next request, unless its scenario has ended."""
        terminal = self._terminals[index]
        turn, terminal.directly = terminal.directly, None
        if turn and not turn.is_awaited:  # it is still queued
            return
        if terminal.scripted and self._has_left(index):
            return
        heapq.heappush(self._idle, (terminal.slot_ms, index))
        if self._idle[0][1] == index:
            self._reschedule()

    def _reschedule(self) -> None:
        """Look for due requests in the loop's next turn."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_soon(self._on_due)

    def _start_due_request(self, now_ms: float = 0.0) -> None:
        """Start the oldest request that is due, and set the timer for the next.

        Under sustained load, `grpc.aio` takes in one response per turn of the loop. Late requests
        therefore start in every second turn. Past the generator's limit, the backlog then stays in
        the schedule, instead of growing into unread responses, timeouts and retries.
        """
        loop, now_ms = self._loop, now_ms or monotonic_ms()
        self._timer = None
        due_ms, room = self._next_due_ms(), _DIRECT_AT_ONCE
        while due_ms <= now_ms and room:
            room = room - 1 if self._send(heapq.heappop(self._idle)[1], due_ms) else 0
            due_ms = self._next_due_ms()
        if self._timer is not None:  # a terminal may have become free meanwhile
            self._timer.cancel()
        if due_ms <= now_ms:
            self._timer = loop.call_soon(self._reschedule)
        elif due_ms < math.inf:
            delay_s = math.ceil(due_ms - now_ms) / 1000.0  # uvloop spins through less than 1 ms
            self._timer = loop.call_later(delay_s, self._on_due)
        elif self._stopping.is_set() and not self._tasks and not self._has_direct_calls:
            self._drained.set()
        if self._direct:
            self._direct.start()

    def _send(self, index: int, due_ms: float) -> bool:
        """Start a terminal's next request, and return whether that needed no task."""
        terminal, direct = self._terminals[index], self._direct
        if direct and terminal.directly:
            terminal.directly.is_awaited = True
            direct.record()  # which queues it again, if its approval has come
            return True
        try:
            turn = self._take_turn(index, due_ms)
            if direct and direct.send(turn):
                terminal.directly = turn
                heapq.heappush(self._idle, (terminal.slot_ms, index))
                return True
            self._start(turn)
        except Exception as failure:  # the event loop would only log it
            self._fail(failure)
        return False

    def _take_upcoming(self, until_ms: float, count: int) -> list[Turn]:
        """Take the free terminals' requests among the next `count`, unless the load is behind."""
        turns: list[Turn] = []
        queued: list[int] = []
        from_ms = monotonic_ms() - BEHIND_MS
        try:
            while len(queued) < count and from_ms < (due_ms := self._next_due_ms()) < until_ms:
                queued.append(index := heapq.heappop(self._idle)[1])
                if not (terminal := self._terminals[index]).directly:
                    terminal.directly = self._take_turn(index, due_ms)
                    turns.append(terminal.directly)
        except Exception as failure:  # the event loop would only log it
            self._fail(failure)
        for index in queued:
            heapq.heappush(self._idle, (self._terminals[index].slot_ms, index))
        if turns:
            self._taken_until_ms = max(self._taken_until_ms, turns[-1].due_ms)
            self._reschedule()
        return turns

    def _start(self, turn: Turn) -> None:
        self._spawn(self._serve(turn))

    def _next_due_ms(self) -> float:
        """Return when the next request of a free terminal is due; infinite if after the load."""
        if not self._idle or self._is_finishing or self._begin_ms is None:
            return math.inf
        due_ms = self._begin_ms + self._clock.when(self._idle[0][0])
        return due_ms if due_ms <= self._stop_ms else math.inf

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a call in the background."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """End the load if a call failed."""
        self._tasks.discard(task)
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._fail(failure)
        elif not self._tasks and self._stopping.is_set():
            self._reschedule()

    # --- one terminal ----------------------------------------------------------------------------

    def _create_terminal(self, number: int, channels: AsyncSender) -> _Terminal:
        """Create a terminal with its own traffic, schedule and view of the cluster."""
        jitter = random.Random(f"terminal/{self._plan.seed}/{number}")
        schedule = self._sources.create_schedule(number)
        traffic = self._sources.create_traffic(number)
        return _Terminal(
            traffic,
            channels,
            self._connections.nodes.selector(number),
            CallContext(monotonic_ms, jitter.random, self._write, self._meter.lag.peak_ms),
            schedule,
            slot_ms=next(schedule, math.inf),
            scripted=self._scenario.create_terminal(number, traffic) if self._scenario else None,
        )

    def _take_turn(self, index: int, due_ms: float) -> Turn:
        """Take a terminal's next request and its slot."""
        terminal = self._terminals[index]
        traffic, number = terminal.traffic, terminal.sent
        while terminal.dates_closed < self._dates_closed:
            traffic.roll_over()
            terminal.dates_closed += 1
        action = terminal.scripted.take_action() if terminal.scripted else traffic.next()
        terminal.sent += 1
        terminal.slot_ms = next(terminal.schedule, math.inf)
        ready_ms = due_ms if due_ms > terminal.free_at_ms else terminal.free_at_ms
        return Turn(index, f"{traffic.terminal}/{number}", action, due_ms, ready_ms)

    def _on_approved(self, turn: Turn, record: ResultRecord) -> None:
        """Count a request that was sent directly, and free its terminal."""
        self._meter.count_approval(record, turn.ready_ms)
        self._report(turn.action.request, record)
        self._terminals[turn.index].free_at_ms = record.heard_ms
        self._schedule_next(turn.index)
        if self._stopping.is_set():
            self._reschedule()

    def _create_call(self, turn: Turn, companion: Request | None = None) -> RecordedCall:
        terminal = self._terminals[turn.index]
        return RecordedCall(
            f"{turn.call_id}+" if companion else turn.call_id,
            companion or turn.action.request,
            intended_ms=turn.due_ms,
            selector=terminal.selector,
            policy=self._connections.allow_for_lag(self._policy, self._meter.lag.peak_ms),
            context=terminal.context,
            again=turn.action.again,
            sent_ms=turn.sent_ms,
        )

    async def _serve(self, turn: Turn) -> None:
        """Send a request. Its first response or timeout frees the terminal.

        After a timeout, retries continue, or the payment is reversed if the customer paid by
        another method.
        """
        terminal, action = self._terminals[turn.index], turn.action
        traffic = terminal.traffic
        is_waiting = True
        is_reversed = False

        def on_result(call: RecordedCall) -> None:
            """Count a result, reverse the payment if that is required, and free the terminal."""
            nonlocal is_waiting, is_reversed
            is_reversed = call.needs_reversal
            self._count(call, turn.ready_ms)
            self._reverse(terminal, call, reversal_after(call, traffic))
            if is_waiting:
                is_waiting = False
                if not call.done and not action.again:
                    self._reverse(terminal, call, traffic.after_slip(call.request))
                terminal.free_at_ms = monotonic_ms()
                if self._driver:
                    self._driver.advance(turn.index, call.last)
                self._schedule_next(turn.index)

        if action.companion:
            self._send_aside(terminal, self._create_call(turn, action.companion))
        call = self._create_call(turn)
        await self._run_call(terminal, call, on_result, in_background=False)
        if call.needs_reversal and not is_reversed:  # giving up after a timeout is no new result
            self._reverse(terminal, call, traffic.take_back(call.request))

    def _reverse(self, terminal: _Terminal, call: RecordedCall, request: Request | None) -> None:
        """Start sending the reversal of a call's payment, if there is one."""
        if request is not None:
            self._send_aside(terminal, call.reversal(request))

    def _send_aside(self, terminal: _Terminal, call: RecordedCall) -> None:
        """Start a call for which its terminal does not wait."""
        count = partial(self._count, ready_ms=math.inf)
        self._spawn(self._run_call(terminal, call, count, in_background=True))

    async def _run_call(
        self,
        terminal: _Terminal,
        call: RecordedCall,
        on_result: Callable[[RecordedCall], None],
        *,
        in_background: bool,
    ) -> None:
        """Run a call with its retries until it is done."""
        self._calls.add(call)
        try:
            await self._turns.run(call, terminal.channels, on_result, in_background=in_background)
        finally:
            self._calls.discard(call)

    def _count(self, call: RecordedCall, ready_ms: float) -> None:
        """Count and report a call's latest result. It could have been sent from `ready_ms`."""
        assert call.last is not None
        self._meter.count(call.request, call.last, ready_ms)
        self._report(call.request, call.last)
