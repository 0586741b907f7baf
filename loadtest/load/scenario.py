"""Runs a user's `Terminal` subclasses on the schedule of a load plan.

Each terminal's tasks run in a greenlet of the terminals' asyncio process. `Terminal.send` hands
its request to the event loop, which sends it at the terminal's next scheduled time and resumes the
task with the result. A scenario thus chooses what is sent, and never when.

The scenario's own gevent greenlets run in between, whenever the event loop calls `poll`.

Loading a scenario changes the whole process: its directory, `sleep`, `random` and SIGALRM.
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

from greenlet import getcurrent, greenlet

from kessai_client.validation import validate
from loadtest.client.history import ResultRecord
from loadtest.client.request import Request
from loadtest.load.plan import LoadPlan, ScenarioFile
from loadtest.load.scenario_failures import Failures
from loadtest.load.scenario_failures import ScenarioError as ScenarioError
from loadtest.load.scenario_processes import check_source, read_users_modules
from loadtest.load.traffic import Action, TrafficGenerator

_BLOCKED_S: Final = 10
_REMEMBERED_KEYS: Final = 64


class Blocked(BaseException):
    """Interrupts a task that holds up all terminals. It passes the task's `except Exception`."""


class Scenario:
    """The loaded file of a plan. Creating it and every step of its run raise `ScenarioError`."""

    def __init__(self, file: ScenarioFile, plan: LoadPlan) -> None:
        self._plan = plan
        self._failures = failures = Failures(file.path)
        self._terminals: list[ScriptedTerminal] = []
        _prepare_process(file, failures)
        # Locust can be imported only now that its patches are turned off.
        from loadtest.load import scenario_refusals, scenario_runner

        scenario_runner.install_events(failures, plan)
        sys.path[:0] = [str(Path(file.path).parent), os.getcwd()]  # as under plain Locust
        self._exit_handlers = ExitStack()
        imported = set(sys.modules)
        with failures.guard(), _collect_exit_handlers(self._exit_handlers):
            module = sys.modules["kessai_scenario"] = ModuleType("kessai_scenario")
            module.__file__ = file.path
            exec(compile(file.source, file.path, "exec", dont_inherit=True), vars(module))
            logging.basicConfig(level=logging.INFO)  # Locust's default, unless the file has its own
            classes = scenario_refusals.find_user_classes(module, file)
            if plan.workers:
                names = sorted(sys.modules.keys() - imported - {module.__name__})
                modules = read_users_modules(sys.modules[name] for name in names)
                for path, source in {file.path: file.source, **modules}.items():
                    check_source(path, source, plan.workers.count)
            options = scenario_runner.parse_options(file, plan)
        self._runner = scenario_runner.ScheduledRunner(classes, options, plan, failures)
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
        terminal = ScriptedTerminal(self._failures, self._runner, user_class, till, seeds)
        self._terminals.append(terminal)
        return terminal

    def begin(self) -> None:
        """Create the users, and tell the listeners. An `on_start` may wait for that event."""
        with self._failures.guard():
            for terminal in self._terminals:
                _run_with_alarm(terminal.create_user)
            self._runner.fire_spawning_complete()

    def poll(self) -> None:
        """Run the scenario's background greenlets until all of them wait."""
        import gevent

        self._runner.trim_stats()
        with self._failures.guard():
            _run_with_alarm(gevent.idle)

    def end_arrivals(self) -> None:
        """Tell the listeners that the test is about to stop."""
        with self._failures.guard():
            self._runner.fire_test_stopping()

    def close(self) -> None:
        """Stop the remaining terminals, and run the last listeners, also after a failure."""
        for terminal in self._terminals:
            with suppress(ScenarioError):  # the guard below raises it
                terminal.abandon()
        with self._failures.guard(), self._exit_handlers:
            self._runner.finish()


class ScriptedTerminal:
    """One Locust user. `action` is the request that it waits to send, if any."""

    def __init__(
        self,
        failures: Failures,
        runner: Any,
        user_class: Any,
        till: TrafficGenerator,
        seeds: random.Random,
    ) -> None:
        self.action: Action | None = None
        self._failures = failures
        self._runner = runner
        self._till = till
        self._seeds = seeds
        self._user_class = user_class
        self._user: Any = None
        self._is_stopping = False
        self._stopped_at = ""
        self._sent_keys: deque[str] = deque(maxlen=_REMEMBERED_KEYS)
        self._event_loop = getcurrent()
        self._tasks = greenlet(lambda _: self._run_user())

    def create_user(self) -> None:
        """Create the user. The first `advance` runs its `on_start`."""
        random.seed(copy(self._seeds).random())  # a copy leaves the tasks' numbers as they are
        self._user = self._user_class(self._runner.environment)
        self._runner.users.add(self._user)

    def take_action(self) -> Action:
        """Remove and return the request that is waiting."""
        action, self.action = self.action, None
        assert action is not None
        return action

    def advance(self, result: ResultRecord | None) -> None:
        """Return `result` to the task, and run it to its next request. Raises `ScenarioError`."""
        self._run(partial(self._tasks.switch, result))

    def stop(self) -> None:
        """End the task, and run `on_stop` up to its first request. Raises `ScenarioError`."""
        self._is_stopping = True
        if self.action and self.action.request.service and not self.action.again:
            # It is never sent, so `on_stop` must not refund it.
            self._till.record_decline(self.action.request)
        self.action = None
        if self._tasks:
            self._user._state = "stopping"  # also ends a task that catches every exception
            self._run(self._tasks.throw)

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

    def _run_user(self) -> None:
        """Run the user until it stops."""
        try:
            frames = self._user.run_on_schedule(self._till, self._send)
        finally:
            self._runner.users.discard(self._user)
        self._stopped_at = self._failures.locate(frames)

    def _run(self, resume: Callable[[], object]) -> None:
        """Run the user's code with random numbers that do not depend on the other terminals."""
        random.seed(self._seeds.getrandbits(64))
        with self._failures.guard():
            try:
                _run_with_alarm(resume)
            except Blocked as problem:
                if self._tasks:  # it waits in gevent, so the traceback lacks its line
                    self._failures.add(f"{self._locate()}: Blocked: {problem}")
                raise

    def _locate(self) -> str:
        """Return the line at which the task is suspended."""
        return self._failures.locate(traceback.extract_stack(self._tasks.gr_frame))

    def _send(self, request: Request) -> ResultRecord:
        """Suspend the task until its request has a result."""
        if getcurrent() is not self._tasks:
            raise RuntimeError("a terminal can send only from its own tasks")
        validate(request)  # keeps card numbers and unreadable values out of the history
        key = request.key
        self.action = Action(request, again=key in self._sent_keys)
        if key:
            self._sent_keys.append(key)
        return self._wait_for_result()

    def _wait_for_result(self) -> ResultRecord:
        """Switch to the event loop, which switches back with the result.

        A `gevent.Timeout` around the request may expire while the terminal waits for its turn in
        the schedule. It is held back, and raised only if the request itself took that long.
        """
        import gevent

        suspend: Callable[[], Any] = self._event_loop.switch
        expired = []
        result: ResultRecord | None = None
        while result is None:
            try:
                result = suspend()
            except gevent.Timeout as timeout:
                expired.append(timeout)
                suspend = gevent.get_hub().switch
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
    """Wrap a sleep function so that it is skipped in tasks, and yields in background greenlets."""
    from gevent import Greenlet

    def sleep_outside_tasks(*arguments: object, **keywords: object) -> None:
        """Sleep in the way that suits the current greenlet."""
        current = getcurrent()
        if current.parent is None:
            sleep(*arguments, **keywords)
        elif isinstance(current, Greenlet):
            cooperative_sleep(*arguments, **keywords)

    return sleep_outside_tasks


def _run_with_alarm(step: Callable[[], object]) -> None:
    """Run the user's code, and interrupt it if it holds up the terminals for too long."""
    signal.alarm(_BLOCKED_S)
    try:
        step()
    finally:
        signal.alarm(0)


def _interrupt_task(*_: object) -> NoReturn:
    """Raise `Blocked` at the line that the task has reached."""
    raise Blocked(f"a terminal ran for {_BLOCKED_S} s without sending a request")
