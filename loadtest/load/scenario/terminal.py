"""Runs one Locust user of a scenario in a greenlet, which the event loop suspends and resumes."""

import itertools
import random
import signal
import time
import traceback
from collections import deque
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, Final

from greenlet import getcurrent

from kessai_client.validation import validate
from loadtest.client.history import ResultRecord
from loadtest.client.request import Request
from loadtest.load.scenario.failures import BLOCKED_S, Failures, is_users_file
from loadtest.load.traffic import Action, TrafficGenerator

MAX_BORROWED: Final = 20
"""The further requests that a task may send at once. Without a limit, an endless loop would take
the turns of all other terminals."""

_FREE_PAUSES: Final = 200
"""A pause is a sleep or the start of a task. So many in one turn are think time, and are skipped.
A terminal with more has no work, and gives up its turn."""

_REMEMBERED_KEYS: Final = 64
_YIELDS_TO_WAKE: Final = 2  # one sets a waiter's event, and the next switches to it

_Group = dict["ScriptedTerminal", None]


class TerminalStates:
    """Sorts the terminals by what they wait for. One with a request in flight is in no group.

    `on_wait_inside` gets the location of a request that must wait for its turn within a task, and
    the reason.
    """

    def __init__(self, on_wait_inside: Callable[[str, str], None]) -> None:
        self.on_wait_inside = on_wait_inside
        self.running: _Group = {}  # which includes those that are blocked
        self.ready: _Group = {}  # with a request that may be sent at once
        self.with_request: _Group = {}
        self.between_tasks: _Group = {}
        self.without_work: _Group = {}
        self.answered: ScriptedTerminal | None = None  # the one that is being given a result
        self.ended: list[ScriptedTerminal] = []
        self.long_tasks: set[int] = set()  # by `id`, as a task need not have a hash
        self._waiting = self.with_request, self.between_tasks, self.without_work

    def is_waiting(self, terminal: ScriptedTerminal) -> bool:
        """Whether a terminal waits for a turn."""
        return any(terminal in group for group in self._waiting)

    def count_waiting(self) -> int:
        """Return how many terminals wait for a turn."""
        return sum(map(len, self._waiting))

    def find_waiting(self) -> ScriptedTerminal | None:
        """Return the terminal that has waited longest, of those most likely to use a turn."""
        return next(itertools.chain(*self._waiting), None)


class ScriptedTerminal:
    """One Locust user. Methods that run it raise `ScenarioError`.

    `action` is the request that it waits to send. It `is_starting` until its first task or request.
    It `waited_for_response` if another terminal's result has unblocked it, as by releasing a lock.
    """

    def __init__(
        self,
        index: int,
        user_class: Any,
        *,
        till: TrafficGenerator,
        seeds: random.Random,
        runner: Any,
        failures: Failures,
        states: TerminalStates,
    ) -> None:
        import gevent.hub  # a load without a scenario does not import gevent

        self.index = index
        self.user_class = user_class
        self.action: Action | None = None
        self.is_starting = True
        self.is_in_flight = self.has_ended = self.lacks_work = self.waited_for_response = False
        self._gevent = gevent
        self._till = till
        self._seeds = seeds
        self._runner = runner
        self._failures = failures
        self._states = states
        self._group: _Group = {}
        self._user: Any = None
        self._tasks: Any = None
        self._task: object = None
        self._noted_task: object = self
        self._wakeup = gevent.hub.Waiter()
        self._sent_keys: deque[str] = deque(maxlen=_REMEMBERED_KEYS)
        self._has_turn = self._is_stopping = self._has_ever_sent = False
        self._may_borrow = 0
        self._requests_in_task = 0
        self._pauses_left = _FREE_PAUSES
        self._ran_at_s = 0.0
        self._stopped_at = ""

    @property
    def is_stuck(self) -> bool:
        """Whether the task has never had a request, and has long been in one wait."""
        is_blocked = self in self._states.running and not self._has_ever_sent
        return is_blocked and time.monotonic() - self._ran_at_s > BLOCKED_S

    def describe_wait(self) -> str:
        """Return the failure of a class whose terminals are all stuck."""
        return (
            f"{self._locate()}: Blocked: {self.user_class.__name__} sent nothing, and has waited "
            f"for over {BLOCKED_S} s; if it may have no work, wait with a shorter timeout"
        )

    # --- on the event loop -----------------------------------------------------------------------

    def create_user(self) -> None:
        """Create the user, without running its `on_start`."""
        random.seed(copy(self._seeds).random())  # a copy leaves the tasks' numbers as they are
        self._user = self.user_class(self._runner.environment)
        self._runner.users.add(self._user)
        self._tasks = self._gevent.Greenlet(self._run_user, self._user)
        # The patches of `sleep` and of Locust find this on the current greenlet.
        self._tasks.scripted_terminal = self
        # Scenarios find a user's greenlet, and the user of a greenlet, where Locust keeps them.
        self._user._greenlet = self._tasks
        self._user._group = self._runner.user_greenlets
        self._user._group.add(self._tasks)

    def start(self) -> None:
        """Run the user until it waits."""
        self._run(self._tasks.start)

    def take_turn(self) -> None:
        """Give a waiting terminal a turn, and run it until it has a request or waits again."""
        self._has_turn = True
        self._pauses_left = _FREE_PAUSES
        self._may_borrow = 0 if self.action else 1 + MAX_BORROWED
        self.resume()

    def forbid_borrowing(self) -> None:
        """Make the requests of the current task wait for their turns."""
        self._may_borrow = 0

    def report_wait(self, reason: str) -> None:
        """Warn that the task waits for a turn inside the user's code."""
        if self._noted_task is not self._task:  # reading the stack is too slow for each request
            self._noted_task = self._task
            is_running = getcurrent() is self._tasks
            location = self._failures.locate() if is_running else self._locate()
            self._states.on_wait_inside(location, reason)

    def resume(self) -> None:
        """Run a terminal that waits for a turn in a pause."""
        if self._states.is_waiting(self) and not self.action:
            self.advance(None)

    def take_action(self) -> Action:
        """Remove and return the request that is waiting."""
        action, self.action = self.action, None
        assert action is not None
        self._join({})
        self._has_turn = self.lacks_work = False
        self.is_in_flight = True
        return action

    def advance(self, result: ResultRecord | None) -> None:
        """Return `result` to the task, and run it until it waits."""
        self.is_in_flight = False
        self._states.answered = self if result else None
        try:
            self._run(partial(self._tasks.loop.run_callback, self._wakeup.switch, result))
        finally:
            self._states.answered = None

    def stop(self) -> None:
        """End the task, and run `on_stop` up to its first request."""
        if self._is_stopping:
            return
        self._is_stopping = True
        if self._tasks:
            self._user._state = "stopping"  # also ends a task that catches every exception
            self._run(partial(self._tasks.kill, block=False))

    def abandon(self) -> None:
        """Stop the terminal when no request can be sent any more."""
        if not self._is_stopping:
            self.stop()
        elif self._tasks:
            self._failures.add(f"{self._locate()}: on_stop did not finish in time")

    def fail_as_blocked(self) -> None:
        """Raise `ScenarioError` with the line at which the task waits."""
        with self._failures.guard():
            reason = f"no terminal had a request to send for {BLOCKED_S} s"
            self._failures.add(f"{self._locate()}: Blocked: {reason}")

    def fail_as_stopped(self) -> None:
        """Raise `ScenarioError` with the line at which the user has stopped itself."""
        with self._failures.guard():
            self._failures.add(
                f"{self._stopped_at}: the user stopped before the end of the load, "
                "so its remaining requests cannot be sent"
            )

    def _run(self, wake: Callable[[], object]) -> None:
        """Queue the task in gevent's hub, and yield to it and to whoever it unblocks."""
        self._ran_at_s = time.monotonic()
        self._join(self._states.running)
        with self._failures.guard():
            wake()
            for _ in range(1 + _YIELDS_TO_WAKE):
                run_with_alarm(self._gevent.hub.sleep)
                if not self._states.running:
                    break

    def _join(self, group: _Group) -> None:
        self._group.pop(self, None)
        self._group = group
        group[self] = None

    def _locate(self) -> str:
        """Return the line that the task has reached, or between tasks that of the latest."""
        frames = list(traceback.extract_stack(self._tasks.gr_frame))
        if code := getattr(self._task, "__code__", None):
            frames.insert(0, traceback.FrameSummary(code.co_filename, code.co_firstlineno, ""))
        return self._failures.locate(frames)

    # --- in the greenlet -------------------------------------------------------------------------

    def begin_task(self, task: object) -> None:
        """Wait for a turn before Locust runs a task, unless the terminal still has one."""
        self._states.long_tasks.discard(id(self._task))  # it has ended, so it is no endless loop
        self._task = task
        self._requests_in_task = 0
        self.is_starting = False
        if self._has_turn:
            self.pause()
        else:
            self._wait_for_turn()
        if id(task) in self._states.long_tasks:  # it would only bunch its first requests
            self._may_borrow = min(1, self._may_borrow)

    def pause(self, seconds: float = 0.0, ref: bool = True) -> None:
        """Replace `gevent.sleep`: go on at once, unless the terminal seems to have no work."""
        self._pauses_left -= 1
        self._ran_at_s = time.monotonic()
        if self._pauses_left < 0:
            self.lacks_work = True
            if self._requests_in_task:
                self.report_wait(f"its task sleeps more than {_FREE_PAUSES} times in a row")
            self._wait_for_turn()

    def _wait_for_turn(self) -> None:
        states, numbers = self._states, random.getstate()
        self._has_turn = False
        self._join(states.without_work if self.lacks_work else states.between_tasks)
        try:
            self._wakeup.get()
        finally:
            self._join(states.running)
            random.setstate(numbers)

    def _run_user(self, user: Any) -> None:
        """Run the user until it stops."""
        self._seed()
        try:
            frames = user.run_on_schedule(self._till, self._send)
            self._stopped_at = self._failures.locate(frames) if frames else self._locate()
        except BaseException as problem:
            self._failures.add_exception(problem)
        finally:
            self._runner.users.discard(user)
            self._join({})
            self.is_starting = False
            self.has_ended = True
            self._states.ended.append(self)

    def _seed(self) -> None:
        """Give the user's code random numbers that do not depend on the other terminals."""
        random.seed(self._seeds.getrandbits(64))

    def _send(self, request: Request) -> ResultRecord:
        """Suspend the task until its request has a result."""
        if getcurrent() is not self._tasks:
            reason = "a terminal can send only from its own tasks"
            has_line = any(is_users_file(frame.filename) for frame in traceback.extract_stack())
            location = self._failures.locate() if has_line else self._locate()
            # A thread pool would keep the exception in a future that nobody may read.
            self._failures.add(f"{location}: RuntimeError: {reason}")
            raise RuntimeError(reason)
        validate(request)  # keeps card numbers and unreadable values out of the history
        key = request.key
        self.action = Action(request, again=key in self._sent_keys)
        if key:
            self._sent_keys.append(key)
        self._has_ever_sent = True
        self.waited_for_response = self._states.answered not in (None, self)
        self.is_starting = False
        self._pauses_left = _FREE_PAUSES
        self._requests_in_task += 1
        if self._requests_in_task > 1 + MAX_BORROWED:
            self._states.long_tasks.add(id(self._task))
        if self._may_borrow or self._is_stopping:
            self._may_borrow = max(0, self._may_borrow - 1)
            self._join(self._states.ready)
        else:
            self.report_wait(self._explain_wait())
            self._join(self._states.with_request)
        return self._wait_for_result()

    def _explain_wait(self) -> str:
        if self._task is None:
            return "on_start sent it"
        if id(self._task) in self._states.long_tasks:
            return f"its task sends more than {1 + MAX_BORROWED} requests"
        return "many tasks were blocked at once"

    def _wait_for_result(self) -> ResultRecord:
        """Wait until the event loop has sent the request, and has its result.

        A `gevent.Timeout` around the request is held back, because a request cannot be recalled.
        It is raised afterwards if the request itself took that long, and not its wait for a turn.
        """
        expired = []
        result: ResultRecord | None = None
        try:
            while result is None:
                try:
                    result = self._wakeup.get()
                except self._gevent.Timeout as timeout:
                    expired.append(timeout)
        except BaseException:
            if not self._is_stopping:  # the result would reach the task's next request
                self._failures.add(f"{self._locate()}: the task was interrupted during a request")
            if self.action and self.action.request.service and not self.action.again:
                # It is never sent, so `on_stop` must not refund it.
                self._till.record_decline(self.action.request)
            self.action = None
            raise
        finally:
            self._seed()
        for held in expired:
            if result.heard_ms - result.intended_ms >= held.seconds * 1000.0:
                raise held
        return result


def run_with_alarm(step: Callable[[], object]) -> None:
    """Run the user's code, and interrupt it if it holds up the terminals for too long."""
    signal.alarm(BLOCKED_S)
    try:
        step()
    finally:
        signal.alarm(0)
