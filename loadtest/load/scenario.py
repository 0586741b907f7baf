"""Runs a user's `Terminal` subclasses on the schedule of a load plan.

Each terminal's tasks run in a greenlet of the terminals' asyncio process. `Terminal.send` hands
its request to the event loop, which sends it at the terminal's next scheduled time and resumes the
task with the result. A scenario thus chooses what is sent, and never when.

Tasks that wait for anything else, and the scenario's own greenlets, continue whenever the event
loop calls `poll`.

Loading a scenario changes the whole process: its directory, `time`, `threading`, `random`,
imports and SIGALRM.
"""

from __future__ import annotations

import atexit
import logging
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NoReturn

from greenlet import getcurrent

from kessai_client.transport import monotonic_ms
from kessai_client.validation import validate
from loadtest.client.history import ResultRecord
from loadtest.client.request import Request
from loadtest.load.plan import LoadPlan, ScenarioFile
from loadtest.load.scenario_clock import TaskClock, compile_timed, patch_clocks, patch_imports
from loadtest.load.scenario_failures import BLOCKED_S, Blocked, Failures, is_users_file
from loadtest.load.scenario_failures import ScenarioError as ScenarioError
from loadtest.load.scenario_processes import MasterCheck, read_users_modules
from loadtest.load.traffic import Action, TrafficGenerator

_REMEMBERED_KEYS: Final = 64
_YIELDS_TO_WAKE: Final = 2  # one sets a waiter's event, and the next switches to it

# A pause is a sleep or the start of a task. A few between two requests are think time, and are
# skipped. A terminal with more may have no work, so it runs only in slices, in turn with its like.
# Once it is clearly idle, it really sleeps, within bounds that let it notice new work.
_FREE_PAUSES: Final = 16
_SLICE_S: Final = 0.001
_IDLE_AFTER_S: Final = 1.0
_IDLE_AFTER_SLICES: Final = 10  # among many terminals, the wait for one slice can take that long
_MIN_SLEEP_S: Final = 0.05
_MAX_SLEEP_S: Final = 1.0


class Scenario:
    """The loaded file of a plan. Creating it and every step of its run raise `ScenarioError`.

    `preparing` holds the terminals whose tasks have yet to reach their next request. `resting` has
    an event for each of them that waits for another slice of time.
    """

    def __init__(self, file: ScenarioFile, plan: LoadPlan) -> None:
        self._plan = plan
        self._failures = failures = Failures(file.path)
        self.terminals: list[ScriptedTerminal] = []
        self.preparing: set[ScriptedTerminal] = set()
        self.resting: deque[Any] = deque()
        self._trimmed_at_s = 0.0
        self._stuck = ""
        _prepare_process(file, failures)
        # Locust can be imported only now that its patches are turned off.
        from loadtest.load import scenario_refusals, scenario_runner

        master_check = MasterCheck(failures, plan.workers.count) if plan.workers else None
        scenario_runner.install_events(failures, master_check)
        sys.path[:0] = [str(Path(file.path).parent), os.getcwd()]  # as under plain Locust
        self._exit_handlers = ExitStack()
        imported = set(sys.modules)
        with failures.guard(), _collect_exit_handlers(self._exit_handlers):
            module = sys.modules["kessai_scenario"] = ModuleType("kessai_scenario")
            module.__file__ = file.path
            exec(compile_timed(file.source, file.path), vars(module))
            logging.basicConfig(level=logging.INFO)  # Locust's default, unless the file has its own
            classes = scenario_refusals.find_user_classes(module, file)
            if master_check:
                names = sorted(sys.modules.keys() - imported - {module.__name__})
                modules = read_users_modules(sys.modules[name] for name in names)
                master_check.check_sources({file.path: file.source, **modules})
            options = scenario_runner.parse_options(file, plan)
        self._runner = scenario_runner.ScheduledRunner(
            classes, options, plan, failures, master_check
        )
        with failures.guard(), _collect_exit_handlers(self._exit_handlers):
            self._runner.fire_init()
            scenario_refusals.check_user_classes(self._runner.user_classes, file)
        with failures.guard(), _collect_exit_handlers(self._exit_handlers):
            self._runner.fire_test_start()
            self._classes = assign_classes(self._runner.user_classes, plan.terminals)

    def create_terminal(self, number: int, till: TrafficGenerator) -> ScriptedTerminal:
        """Create the terminal of this number, which builds its requests with `till`."""
        till.account_prefix = f"{self._plan.tag}-"
        seeds = random.Random(f"scenario/{self._plan.seed}/{number}")
        user_class = self._classes[number]
        terminal = ScriptedTerminal(self._failures, self._runner, user_class, till, seeds, self)
        self.terminals.append(terminal)
        return terminal

    def begin(self) -> None:
        """Create the users, and tell the listeners. An `on_start` may wait for that event."""
        with self._failures.guard():
            for terminal in self.terminals:
                _run_with_alarm(terminal.create_user)
            self._runner.fire_spawning_complete()

    def poll(self) -> None:
        """Run the tasks and background greenlets until all of them wait."""
        import gevent

        if time.monotonic() - self._trimmed_at_s >= 1.0:
            self._trimmed_at_s = time.monotonic()
            self._runner.trim_stats()
        if self.resting:
            self.resting.popleft().set()
        with self._failures.guard():
            _run_with_alarm(gevent.idle)

    def end_arrivals(self) -> None:
        """Tell the listeners that the test is about to stop, and note a class that is stuck."""
        # The others took its turns, so nothing else shows that its part of the load is missing.
        working = {terminal.user_class for terminal in self.terminals if not terminal.is_stuck}
        stuck = (terminal for terminal in self.terminals if terminal.user_class not in working)
        self._stuck = next((terminal.describe_wait() for terminal in stuck), "")
        with self._failures.guard():
            self._runner.fire_test_stopping()

    def close(self) -> None:
        """Stop the remaining terminals, and run the last listeners, also after a failure."""
        for terminal in self.terminals:
            with suppress(ScenarioError):  # the guard below raises it
                terminal.abandon()
        with self._failures.guard(), self._exit_handlers:
            self._runner.finish()
            if self._stuck:
                self._failures.add(self._stuck)


class ScriptedTerminal:
    """One Locust user. `action` is the request that it waits to send, if any."""

    def __init__(
        self,
        failures: Failures,
        runner: Any,
        user_class: Any,
        till: TrafficGenerator,
        seeds: random.Random,
        scenario: Scenario,
    ) -> None:
        import gevent.hub  # a load without a scenario does not import gevent

        self._gevent = gevent
        self._scenario = scenario
        self.action: Action | None = None
        self._failures = failures
        self._runner = runner
        self._till = till
        self._seeds = seeds
        self.user_class = user_class
        self._user: Any = None
        self._is_stopping = False
        self._stopped_at = ""
        self._sent_keys: deque[str] = deque(maxlen=_REMEMBERED_KEYS)
        self._result = gevent.hub.Waiter()
        self._clock = TaskClock()
        self._has_sent = False
        self._has_ever_sent = False
        self._pauses = 0
        self._slices = 0
        self._ran_at_s = 0.0
        self._idle_since_s = 0.0
        self._slice_began_s = 0.0
        self._last_task: Any = None
        self._tasks: Any = None

    @property
    def is_preparing(self) -> bool:
        """Whether the task is alive, and has neither a request ready nor one in flight."""
        return self in self._scenario.preparing

    @property
    def may_lack_work(self) -> bool:
        """Whether the task has paused too often since its last request for mere think time."""
        return self._pauses > _FREE_PAUSES

    @property
    def is_stuck(self) -> bool:
        """Whether the task has never had a request, and has long been in one wait."""
        is_waiting = self.is_preparing and not (self._has_ever_sent or self.may_lack_work)
        return is_waiting and time.monotonic() - self._ran_at_s > BLOCKED_S

    def describe_wait(self) -> str:
        """Return the failure of a class whose terminals are all stuck."""
        return (
            f"{self._locate()}: Blocked: {self.user_class.__name__} sent nothing, and has waited "
            f"for over {BLOCKED_S} s; if it may have no work, wait with a shorter timeout"
        )

    def create_user(self) -> None:
        """Create the user, without running its `on_start`."""
        random.seed(copy(self._seeds).random())  # a copy leaves the tasks' numbers as they are
        self._user = self.user_class(self._runner.environment)
        self._runner.users.add(self._user)
        self._tasks = self._gevent.Greenlet(self._run_user, self._user)
        # The patches of `time` and of Locust find these on the current greenlet.
        self._tasks.task_clock = self._clock
        self._tasks.scripted_terminal = self
        # Scenarios find a user's greenlet, and the user of a greenlet, where Locust keeps them.
        self._user._greenlet = self._tasks
        self._user._group = self._runner.user_greenlets
        self._user._group.add(self._tasks)

    def start(self) -> None:
        """Run the user until it waits. Raises `ScenarioError`."""
        self._ran_at_s = time.monotonic()
        self._run(self._tasks.start)

    def take_action(self) -> Action:
        """Remove and return the request that is waiting."""
        action, self.action = self.action, None
        assert action is not None
        return action

    def advance(self, result: ResultRecord | None) -> None:
        """Return `result` to the task, and run it until it waits. Raises `ScenarioError`."""
        self._run(partial(self._tasks.loop.run_callback, self._result.switch, result))

    def stop(self) -> None:
        """End the task, and run `on_stop` up to its first request. Raises `ScenarioError`."""
        if self._is_stopping:
            return
        self._is_stopping = True
        if self._tasks:
            self._user._state = "stopping"  # also ends a task that catches every exception
            self._run(partial(self._tasks.kill, block=False))

    def begin_task(self, task: object) -> None:
        """Note that Locust is about to run a task."""
        self._last_task = task
        self._clock.reset()
        if self._has_sent and len(self._scenario.preparing) > 1:
            # Whoever waits for what the last task has released gets it before the next task does.
            numbers = random.getstate()
            for _ in range(_YIELDS_TO_WAKE):
                self._gevent.hub.sleep()
            random.setstate(numbers)
        self._has_sent = False
        self.pause(0.0)

    def pause(self, seconds: float = 0.0, ref: bool = True) -> None:
        """Replace `gevent.sleep`: go on at once, unless the terminal seems to have no work."""
        self._pauses += 1
        now_s = self._ran_at_s = time.monotonic()
        if not self.may_lack_work:
            self._idle_since_s = self._slice_began_s = now_s
            return
        is_idle = self._slices >= _IDLE_AFTER_SLICES and now_s - self._idle_since_s > _IDLE_AFTER_S
        if not is_idle and now_s - self._slice_began_s < _SLICE_S:
            return
        from gevent.event import Event

        numbers = random.getstate()
        if is_idle:
            self._gevent.hub.sleep(min(max(seconds, _MIN_SLEEP_S), _MAX_SLEEP_S), ref)
        # Even after a sleep: hundreds that woke at will would leave the event loop no time.
        turn = Event()
        self._scenario.resting.append(turn)
        turn.wait()
        self._slices += 1
        random.setstate(numbers)
        self._slice_began_s = time.monotonic()

    def fail_as_blocked(self) -> None:
        """Raise `ScenarioError` with the line at which the task waits."""
        with self._failures.guard():
            reason = f"no terminal had a request to send for {BLOCKED_S} s"
            self._failures.add(f"{self._locate()}: Blocked: {reason}")

    def fail_if_stopped(self) -> None:
        """Raise `ScenarioError` if the user has stopped itself. Call it if a request remains."""
        if self._stopped_at and not self._is_stopping:
            with self._failures.guard():
                self._failures.add(
                    f"{self._stopped_at}: the user stopped before the end of the load, "
                    "so its remaining requests cannot be sent"
                )

    def abandon(self) -> None:
        """Stop the terminal when no request can be sent any more. Raises `ScenarioError`."""
        if not self._is_stopping:
            self.stop()
        elif self._tasks:
            self._failures.add(f"{self._locate()}: on_stop did not finish in time")

    def _run_user(self, user: Any) -> None:
        """Run the user until it stops."""
        self._begin_preparing()
        try:
            frames = user.run_on_schedule(self._till, self._send)
            self._stopped_at = self._failures.locate(frames) if frames else self._locate()
        except BaseException as problem:
            self._failures.add_exception(problem)
        finally:
            self._runner.users.discard(user)
            self._scenario.preparing.discard(self)

    def _begin_preparing(self) -> None:
        """Give the user's code random numbers that do not depend on the other terminals."""
        random.seed(self._seeds.getrandbits(64))
        self._pauses = 0
        self._slices = 0
        self._scenario.preparing.add(self)

    def _run(self, wake: Callable[[], object]) -> None:
        """Queue the task in gevent's hub, and yield to it."""
        with self._failures.guard():
            wake()
            for _ in range(1 + _YIELDS_TO_WAKE):
                _run_with_alarm(self._gevent.hub.sleep)
                if not self.is_preparing:
                    break

    def _locate(self) -> str:
        """Return the line that the task has reached, or between tasks that of the latest."""
        frames = list(traceback.extract_stack(self._tasks.gr_frame))
        if code := getattr(self._last_task, "__code__", None):
            frames.insert(0, traceback.FrameSummary(code.co_filename, code.co_firstlineno, ""))
        return self._failures.locate(frames)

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
        self._has_sent = self._has_ever_sent = True
        return self._wait_for_result()

    def _wait_for_result(self) -> ResultRecord:
        """Wait until the event loop has sent the request, and has its result.

        A `gevent.Timeout` around the request may expire while the terminal waits for its turn in
        the schedule. It is held back, and raised only if the request itself took that long.
        """
        expired = []
        result: ResultRecord | None = None
        ready_ms = monotonic_ms()
        self._scenario.preparing.discard(self)
        try:
            while result is None:
                try:
                    result = self._result.get()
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
            self._begin_preparing()
        self._clock.waited_s += max(0.0, result.intended_ms - ready_ms) / 1000.0
        for held in expired:
            if result.heard_ms - result.intended_ms >= held.seconds * 1000.0:
                raise held
        return result


def assign_classes(classes: Sequence[Any], terminals: int) -> list[Any]:
    """Give each terminal a class, by `fixed_count` and then by `weight`. Raises `ValueError`."""
    assigned = [each for each in classes for _ in range(each.fixed_count)]
    counts = {each: 0 for each in classes if not each.fixed_count and each.weight > 0}
    if len(assigned) > terminals or (len(assigned) < terminals and not counts):
        raise ValueError(
            f"`fixed_count` and `weight` give {len(assigned)} terminals, "
            f"but --terminals is {terminals}"
        )
    while len(assigned) < terminals:
        furthest_behind = min(counts, key=lambda each: (counts[each] + 0.5) / each.weight)
        counts[furthest_behind] += 1
        assigned.append(furthest_behind)
    return assigned


def _prepare_process(file: ScenarioFile, failures: Failures) -> None:
    """Let a scenario find its files, keep it from blocking, and catch its background exceptions."""
    import gevent

    from loadtest.load.scenario_threads import patch_threading

    patch_threading()
    patch_clocks()
    patch_imports()
    os.environ["LOCUST_SKIP_MONKEY_PATCH"] = "1"
    with suppress(OSError):  # a remote worker stays in its own directory
        os.chdir(file.directory)
    sys.stdout = sys.stderr  # standard output carries the generator's messages
    os.dup2(2, 1)  # also for the programs that a scenario starts
    time.sleep = _without_blocking(time.sleep, gevent.sleep)
    gevent.sleep = _without_blocking(gevent.sleep, gevent.sleep)
    signal.signal(signal.SIGALRM, _interrupt_task)

    def on_greenlet_error(context: object, kind: type, problem: BaseException, _: object) -> None:
        """Record a greenlet's exception. gevent raises one without a context in the event loop."""
        if context is not None:
            failures.add_exception(problem)

    def on_thread_error(error: threading.ExceptHookArgs) -> None:
        """Record the exception that ended a thread."""
        if error.exc_value and not isinstance(error.exc_value, SystemExit):
            failures.add_exception(error.exc_value)

    gevent.get_hub().print_exception = on_greenlet_error
    threading.excepthook = on_thread_error


@contextmanager
def _collect_exit_handlers(handlers: ExitStack) -> Iterator[None]:
    """Divert `atexit.register` to `handlers`, because the process ends without running Python's."""
    register = atexit.register
    atexit.register = handlers.callback
    try:
        yield
    finally:
        atexit.register = register


def _without_blocking(
    sleep: Callable[..., None], cooperative_sleep: Callable[..., None]
) -> Callable[..., None]:
    """Wrap a sleep function so that it is a pause in tasks, and yields in background greenlets."""
    from gevent import Greenlet

    def sleep_outside_tasks(*arguments: object, **keywords: object) -> None:
        """Sleep in the way that suits the current greenlet."""
        current = getcurrent()
        if current.parent is None:
            sleep(*arguments, **keywords)
        elif terminal := getattr(current, "scripted_terminal", None):
            terminal.pause(*arguments, **keywords)
        elif isinstance(current, Greenlet):
            cooperative_sleep(*arguments, **keywords)

    return sleep_outside_tasks


def _run_with_alarm(step: Callable[[], object]) -> None:
    """Run the user's code, and interrupt it if it holds up the terminals for too long."""
    signal.alarm(BLOCKED_S)
    try:
        step()
    finally:
        signal.alarm(0)


def _interrupt_task(*_: object) -> NoReturn:
    """Raise `Blocked` at the line that the task has reached."""
    raise Blocked(f"a terminal ran for {BLOCKED_S} s without sending a request")
