"""Gives the turns of the timetable to a scenario's tasks, and keeps the scenario's first failure.

A task begins only when a turn is due, and its requests are then sent at once. So a timer in a task
measures its payments, while every request still uses exactly one turn:

- A task's first request uses the turn with which the task began.
- Each further request borrows the earliest turn of any free terminal, so the process as a whole
  keeps to its profile. The borrower pays the lender back with its own next turn.
- A turn that its terminal cannot use, because it has no work or is blocked, goes to another.

Latency counts from the time at which the turn was due. The time that a task takes to build its
first request is left out, as it is under plain Locust, unless it waited for another's response.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kessai_client.transport import monotonic_ms
from loadtest.client.history import ResultRecord
from loadtest.load.scenario.failures import BLOCKED_S, ScenarioError
from loadtest.load.scenario.loader import Scenario
from loadtest.load.scenario.terminal import MAX_BORROWED, ScriptedTerminal
from loadtest.load.timetable import Timetable
from loadtest.load.traffic import Action

_POLL_S: Final = 0.05
_POLL_WAITING_S: Final = 0.002
"""The interval while a task waits. It is short because the wait may delay a request."""

_SETTLE_S: Final = 1.0
"""How long the start waits for another terminal to get ready. Some need the others' payments."""

_HOLD_MS: Final = 500.0
"""How long tasks that wait, as for a lock or a queue, may keep a turn. It leaves the request within
the second by which a served request may be late."""

_LEAD_MS: Final = 1000.0
"""How far requests may run ahead of the profile. The silence that follows could hide an outage."""

_SEARCH_MS: Final = 2.0
"""A longer search among terminals without work would hold up the responses."""

_STOPPING_AT_ONCE: Final = 8
"""How many terminals run `on_stop` together. All at once would be a burst that nobody planned."""


@dataclass(slots=True)
class _Turn:
    """A turn of the terminal `owner`. Tasks have spent `held_ms` on it, before `offered_ms`."""

    owner: int
    due_ms: float
    held_ms: float = 0.0
    offered_ms: float = 0.0

    def due_for(self, terminal: ScriptedTerminal) -> float:
        """Return the time from which the latency of a terminal's request counts."""
        return self.due_ms if terminal.waited_for_response else self.due_ms + self.held_ms


class ScenarioDriver:
    """Knows terminals by their index. `on_failure` gets a failure's text, and ends the load.

    `send` starts a terminal's request with its due time, and `advance` takes the result.
    """

    def __init__(
        self,
        scenario: Scenario,
        timetable: Timetable,
        *,
        send: Callable[[int, Action, float], None],
        reschedule: Callable[[], None],
        on_failure: Callable[[str], None],
    ) -> None:
        self._scenario = scenario
        self._terminals = scenario.terminals
        self._states = scenario.states
        self._timetable = timetable
        self._send = send
        self._reschedule = reschedule
        self._on_failure = on_failure
        self._held: dict[ScriptedTerminal, _Turn] = {}
        self._spare: deque[_Turn] = deque()
        self._lenders = [deque[int](maxlen=MAX_BORROWED) for _ in self._terminals]
        self._results: dict[int, asyncio.Future[None]] = {}  # those that `on_stop` waits for
        self._alive = len(self._terminals)
        self._in_flight = 0
        self._borrowed_until_ms = -math.inf
        self._has_failed = self._is_over = self._is_abandoned = False
        self._poll_timer: asyncio.TimerHandle | None = None
        self._is_polling_fast = False
        self._starved_at_s = math.inf  # since when no terminal could use a turn

    @property
    def has_turns(self) -> bool:
        """Whether a turn that is due may still be used."""
        return bool(self._held or self._spare) and not self._has_failed

    async def begin(self, stopping: asyncio.Event) -> None:
        """Start the users, and wait so that a slow `on_start` stays out of the first latencies."""
        self._run_scenario(self._scenario.begin)
        for terminal in self._terminals:
            self._run_scenario(terminal.start)
        starting, changed_at_s = self._terminals, time.monotonic()
        while not stopping.is_set():
            self._run_scenario(self._scenario.poll)
            remaining = [terminal for terminal in starting if terminal.is_starting]
            if len(remaining) < len(starting):
                starting, changed_at_s = remaining, time.monotonic()
            waited_s = time.monotonic() - changed_at_s
            if not starting or (waited_s > _SETTLE_S and len(starting) < len(self._terminals)):
                break
            if waited_s > BLOCKED_S:
                self._run_scenario(starting[0].fail_as_blocked)
            for terminal in starting:  # it may poll for something with `sleep`
                self._run_scenario(terminal.resume)
            await asyncio.sleep(_POLL_WAITING_S)
        self.take_blocked_ms()  # it has delayed no request
        self._set_poll_timer()

    def take_blocked_ms(self) -> dict[str, float]:
        """Return how long the scenario has held up the load since the previous call."""
        blocked_ms = self._scenario.blocking.take_ms()
        return {} if self._is_over else blocked_ms

    def start_turn(self, index: int, due_ms: float) -> None:
        """Use a turn that was taken from the timetable."""
        self._timetable.release(index)
        turn = _Turn(index, due_ms)
        while self._lenders[index]:
            index = self._lenders[index].popleft()
        terminal = self._terminals[index]
        if terminal.has_ended:
            self._dismiss(terminal, turn)
        elif self._states.is_waiting(terminal):
            self._offer(terminal, turn)
        else:
            self._spare.append(turn)
        self._dispatch()

    def advance(self, index: int, result: ResultRecord | None) -> None:
        """Give a task the result of its request."""
        self._in_flight -= 1
        self._starved_at_s = math.inf
        self._run_scenario(self._scenario.poll)  # a `gevent.Timeout` may have expired meanwhile
        self._run_scenario(partial(self._terminals[index].advance, result))
        if (awaited := self._results.pop(index, None)) and not awaited.done():
            awaited.set_result(None)
        self._dispatch()

    def abandon(self) -> None:
        """Send nothing more."""
        self._is_over = self._is_abandoned = True

    async def stop_terminals(self, within_s: float) -> None:
        """Run the `on_stop` of the free terminals, and give their requests `within_s` in all."""
        self._is_over = True
        for turn in (*self._held.values(), *self._spare):
            self._timetable.forfeit(turn.owner)
        self._run_scenario(self._scenario.end_arrivals, after_failure=True)
        remaining = deque(self._terminals)
        stopping = asyncio.gather(*(self._stop_each(remaining) for _ in range(_STOPPING_AT_ONCE)))
        await asyncio.wait([stopping], timeout=within_s)
        self._is_abandoned = True

    def close(self) -> None:
        """Run the last listeners."""
        self._run_scenario(self._scenario.close, after_failure=True)

    # --- turns -----------------------------------------------------------------------------------

    def _offer(self, terminal: ScriptedTerminal, turn: _Turn) -> None:
        """Let a waiting terminal run with a turn."""
        turn.offered_ms = monotonic_ms()
        self._held[terminal] = turn
        self._run_scenario(terminal.take_turn)
        # Such a turn has passed from one blocked task to the next, and may start them all. Their
        # requests must not all be sent together once they are unblocked.
        if turn.held_ms >= _HOLD_MS and not terminal.action:
            terminal.forbid_borrowing()

    def _dispatch(self) -> None:
        """Send the requests that are ready, and find terminals for the spare turns."""
        if self._is_over or self._has_failed:
            return
        until_ms = monotonic_ms() + _SEARCH_MS
        untried = self._states.count_waiting()
        self._send_ready_requests()
        while self._spare and untried and monotonic_ms() < until_ms and not self._has_failed:
            untried -= 1
            if terminal := self._states.find_waiting():
                self._offer(terminal, self._spare.popleft())
                self._send_ready_requests()
        while self._states.ended:
            self._alive -= 1
            if not self._lenders[(terminal := self._states.ended.pop()).index]:
                self._dismiss(terminal)  # otherwise it first pays its lenders back
        while self._spare and not self._alive:
            turn = self._spare.pop()
            self._dismiss(self._terminals[turn.owner], turn)
        if self._needs_fast_polling and not self._is_polling_fast:
            self._set_poll_timer()

    def _send_ready_requests(self) -> None:
        self._settle_held_turns()
        for terminal in list(self._states.ready):
            self._borrow_turn(terminal)

    def _settle_held_turns(self) -> None:
        """Send the first request of each task that has one, and take back the unused turns."""
        now_ms = monotonic_ms()
        for terminal, turn in list(self._held.items()):
            spent_ms = now_ms - turn.offered_ms
            if terminal in self._states.running and turn.held_ms + spent_ms < _HOLD_MS:
                continue
            del self._held[terminal]
            turn.held_ms += spent_ms
            if terminal.action:
                self._start_request(terminal, turn.due_for(terminal))
            elif terminal.has_ended and terminal.index == turn.owner:
                self._dismiss(terminal, turn)
            else:
                terminal.lacks_work = True
                self._spare.appendleft(turn)

    def _borrow_turn(self, terminal: ScriptedTerminal) -> None:
        """Send a task's further request, if the load has a turn left for it."""
        if self._spare:
            due_ms = self._spare.popleft().due_for(terminal)
        elif self._borrowed_until_ms > monotonic_ms() + _LEAD_MS:
            terminal.report_wait("it would run more than a second ahead of the profile")
            return
        elif (due_ms := self._timetable.next_due_ms()) < math.inf:
            self._borrowed_until_ms = due_ms
            lender = self._timetable.take_next()
            self._timetable.release(lender)
            if lender != terminal.index:
                self._lenders[terminal.index].append(lender)
        else:
            return
        self._start_request(terminal, min(due_ms, monotonic_ms()))

    def _start_request(self, terminal: ScriptedTerminal, due_ms: float) -> None:
        self._timetable.withdraw(terminal.index)
        self._in_flight += 1
        self._send(terminal.index, terminal.take_action(), due_ms)

    def _dismiss(self, terminal: ScriptedTerminal, turn: _Turn | None = None) -> None:
        """Leave the turns of a user that has stopped unused. Unless allowed, that fails the run."""
        self._timetable.withdraw(terminal.index)
        if turn:
            self._timetable.forfeit(turn.owner)
        is_needed = turn or self._timetable.due_ms(terminal.index) < math.inf
        if is_needed and not self._scenario.may_stop_users:
            self._run_scenario(terminal.fail_as_stopped)

    # --- the scenario's steps --------------------------------------------------------------------

    async def _stop_each(self, remaining: deque[ScriptedTerminal]) -> None:
        """Stop one free terminal after another, and send the requests of each `on_stop`."""
        while remaining and not (self._has_failed or self._is_abandoned):
            terminal = remaining.popleft()
            if not terminal.is_in_flight:
                self._run_scenario(terminal.stop)
            while terminal.action and not (self._has_failed or self._is_abandoned):
                result = self._results[terminal.index] = asyncio.Future()
                self._start_request(terminal, monotonic_ms())
                await result
            if not (terminal.has_ended or terminal.is_in_flight):
                remaining.append(terminal)  # it may wait for a terminal that has yet to stop
                await asyncio.sleep(_POLL_WAITING_S)
                self._run_scenario(terminal.resume)
                self._run_scenario(self._scenario.poll)

    def _run_scenario(self, step: Callable[[], None], *, after_failure: bool = False) -> None:
        """Run the user's code, by default only if it has not failed. A failure stops the load."""
        if self._has_failed and not after_failure:
            return
        try:
            self._scenario.blocking.run(step)
        except ScenarioError as problem:
            self._has_failed = True
            self._on_failure(str(problem))

    @property
    def _needs_fast_polling(self) -> bool:
        return bool(self._states.running or self._spare)

    def _set_poll_timer(self) -> None:
        if self._poll_timer:
            self._poll_timer.cancel()
        self._is_polling_fast = self._needs_fast_polling
        delay_s = _POLL_WAITING_S if self._is_polling_fast else _POLL_S
        self._poll_timer = asyncio.get_running_loop().call_later(delay_s, self._poll)

    def _poll(self) -> None:
        """Run the blocked tasks and background greenlets, and fail if no turn can be used."""
        had_turns = self.has_turns
        self._run_scenario(self._scenario.poll)
        self._dispatch()
        # The response to a call in flight may still release a task.
        is_starved = self.has_turns and not (self._in_flight or self._is_over)
        self._starved_at_s = min(self._starved_at_s, time.monotonic()) if is_starved else math.inf
        if time.monotonic() - self._starved_at_s > BLOCKED_S:
            blocked = next(iter(self._states.running), None) or self._states.find_waiting()
            self._run_scenario((blocked or self._terminals[0]).fail_as_blocked)
        if had_turns and not self.has_turns:  # the load may have drained
            self._reschedule()
        self._set_poll_timer()
