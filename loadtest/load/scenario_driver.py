"""Runs the steps of a scenario on the terminals' event loop, and keeps its first failure."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from loadtest.client.history import ResultRecord
from loadtest.load.scenario import Scenario
from loadtest.load.scenario_failures import BLOCKED_S, ScenarioError

_POLL_S: Final = 0.05
_POLL_WAITING_S: Final = 0.002
"""The interval while a task waits. It is short because the wait may delay a request."""
_SETTLE_S: Final = 1.0
"""How long the start waits for another terminal to get ready. Some need the others' payments."""


class ScenarioDriver:
    """Knows terminals by their index. `on_failure` gets a failure's text, and ends the load."""

    def __init__(self, scenario: Scenario, on_failure: Callable[[str], None]) -> None:
        self._scenario = scenario
        self._scripted = scenario.terminals
        self._on_failure = on_failure
        self._has_failed = False
        self._poll_timer: asyncio.TimerHandle | None = None
        self._is_polling_fast = False
        # Since when a request has been due that no terminal could supply.
        self._starved_at_s = math.inf

    async def begin(self, stopping: asyncio.Event) -> None:
        """Start the users, and wait so that a slow `on_start` stays out of the first latencies."""
        self._run_scenario(self._scenario.begin)
        for scripted in self._scripted:
            self._run_scenario(scripted.start)
        self._poll()
        waiting = self._scenario.preparing
        count = len(waiting)
        changed_at_s = time.monotonic()
        while waiting and not stopping.is_set():
            # Terminals that seldom have work would keep getting ready for minutes.
            starting = sum(not scripted.may_lack_work for scripted in waiting)
            if starting != count:
                count = starting
                changed_at_s = time.monotonic()
            waited_s = time.monotonic() - changed_at_s
            if waited_s > _SETTLE_S and len(waiting) < len(self._scripted):
                return
            if waited_s > BLOCKED_S:
                self._run_scenario(self._scripted[0].fail_as_blocked)
            await asyncio.sleep(_POLL_WAITING_S)

    def advance(self, index: int, result: ResultRecord | None) -> None:
        """Give a task the result of its request."""
        self._starved_at_s = math.inf
        self._run_scenario(partial(self._scripted[index].advance, result))
        if self._scenario.preparing and not self._is_polling_fast:
            self._poll()

    def has_left(self, index: int, *, is_needed: bool) -> bool:
        """Whether a free terminal will send nothing more. If it is needed, that fails the run."""
        scripted = self._scripted[index]
        if scripted.action or (scripted.is_preparing and not self._has_failed):
            return False
        if is_needed:
            self._run_scenario(scripted.fail_if_stopped)
        return True

    def note_no_request(self, index: int, *, has_calls: bool) -> float:
        """Return when to look again if no terminal can take this turn. Fail if that lasts."""
        now_s = time.monotonic()
        # The response to a call in flight may still release a task.
        self._starved_at_s = now_s if has_calls else min(self._starved_at_s, now_s)
        if now_s - self._starved_at_s > BLOCKED_S:
            self._run_scenario(self._scripted[index].fail_as_blocked)
        return _POLL_WAITING_S

    def end_arrivals(self) -> None:
        """Tell the listeners that the test is about to stop."""
        self._run_scenario(self._scenario.end_arrivals, after_failure=True)

    async def stop_terminals(
        self, indexes: deque[int], send: Callable[[int], Awaitable[None]]
    ) -> None:
        """Stop one free terminal after another, and `send` the requests of each `on_stop`."""
        while indexes and not self._has_failed:
            index = indexes.popleft()
            scripted = self._scripted[index]
            if scripted.action or scripted.is_preparing:
                self._run_scenario(scripted.stop)
            while scripted.action and not self._has_failed:
                await send(index)
            if scripted.is_preparing:  # it may wait for a terminal that has yet to stop
                indexes.append(index)
                await asyncio.sleep(_POLL_WAITING_S)
                self._poll()

    def close(self) -> None:
        """Run the last listeners."""
        self._run_scenario(self._scenario.close, after_failure=True)

    def _run_scenario(self, step: Callable[[], None], *, after_failure: bool = False) -> None:
        """Run the user's code, by default only if it has not failed. A failure stops the load."""
        if self._has_failed and not after_failure:
            return
        try:
            step()
        except ScenarioError as problem:
            self._has_failed = True
            self._on_failure(str(problem))

    def _poll(self) -> None:
        """Give the waiting tasks and background greenlets a turn, now and at short intervals."""
        if self._poll_timer:
            self._poll_timer.cancel()
        self._run_scenario(self._scenario.poll)
        self._is_polling_fast = bool(self._scenario.preparing)
        delay_s = _POLL_WAITING_S if self._is_polling_fast else _POLL_S
        self._poll_timer = asyncio.get_running_loop().call_later(delay_s, self._poll)
