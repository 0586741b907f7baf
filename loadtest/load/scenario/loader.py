"""Loads a user's `Terminal` subclasses, to run them on the schedule of a load plan.

Each terminal's tasks run in a greenlet of the terminals' asyncio process. `Terminal.send` hands
its request to the event loop, which resumes the task with the result. A scenario chooses what is
sent, and `ScenarioDriver` decides when. Tasks that wait for anything else, and the scenario's own
greenlets, continue whenever the event loop calls `poll`.

The user's files run as they are written, and every clock is true. Loading a scenario does change
the process's directory, `sleep`, `threading`, `random` and SIGALRM.
"""

import atexit
import logging
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

from greenlet import getcurrent

from kessai_client.transport import monotonic_ms
from loadtest.client.history import Line, Mark
from loadtest.evidence.notes import SCENARIO_NOTE
from loadtest.load.plan import LoadPlan, ScenarioFile
from loadtest.load.scenario.blocking import ScenarioBlocking
from loadtest.load.scenario.failures import BLOCKED_S, Blocked, Failures, ScenarioError
from loadtest.load.scenario.processes import MasterCheck, read_users_modules
from loadtest.load.scenario.terminal import ScriptedTerminal, TerminalStates, run_with_alarm
from loadtest.load.traffic import TrafficGenerator
from loadtest.load.user_imports import allow_imports, list_import_folders


class Scenario:
    """The loaded file of a plan. Creating it and every step of its run raise `ScenarioError`.

    Each of its `terminals` builds requests with one of `tills`. What the result must say about the
    scenario goes to `write`.
    """

    def __init__(
        self,
        file: ScenarioFile,
        plan: LoadPlan,
        tills: Sequence[TrafficGenerator],
        write: Callable[[Line], None],
    ) -> None:
        self.may_stop_users = file.may_stop_users
        self.blocking = ScenarioBlocking(file.path)
        self.states = TerminalStates(self._note_wait_inside)
        self._failures = failures = Failures(file.path)
        self._write = write
        self._notes: set[str] = set()
        self._trimmed_at_s = 0.0
        self._stuck = ""
        _prepare_process(file, failures)
        # Locust can be imported only now that its patches are turned off.
        from loadtest.load.scenario import refusals, runner

        workers = plan.workers
        master_check = MasterCheck(failures, workers.count, self._note) if workers else None
        runner.install_events(failures, master_check)
        # First, as under plain Locust.
        allow_imports(list_import_folders(Path(file.path)), before_libraries=True)
        self._exit_handlers = ExitStack()
        imported = set(sys.modules)
        with failures.guard(), _collect_exit_handlers(self._exit_handlers):
            module = sys.modules["kessai_scenario"] = ModuleType("kessai_scenario")
            module.__file__ = file.path
            exec(compile(file.source, file.path, "exec", dont_inherit=True), vars(module))
            logging.basicConfig(level=logging.INFO)  # Locust's default, unless the file has its own
            classes = refusals.find_user_classes(module, file)
            if master_check:
                names = sorted(sys.modules.keys() - imported - {module.__name__})
                modules = read_users_modules(sys.modules[name] for name in names)
                master_check.check_sources({file.path: file.source, **modules})
            options = runner.parse_options(file, plan, failures)
        self._runner = runner.ScheduledRunner(classes, options, plan, failures, master_check)
        with failures.guard(), _collect_exit_handlers(self._exit_handlers):
            self._runner.fire_init()
            refusals.check_user_classes(self._runner.user_classes, file)
        with failures.guard(), _collect_exit_handlers(self._exit_handlers):
            self._runner.fire_test_start()
            assigned = assign_classes(self._runner.user_classes, plan.terminals)
        self.terminals: list[ScriptedTerminal] = []
        for index, (number, till) in enumerate(zip(plan.own_terminals, tills, strict=True)):
            till.account_prefix = f"{plan.tag}-"
            terminal = ScriptedTerminal(
                index,
                assigned[number],
                till=till,
                seeds=random.Random(f"scenario/{plan.seed}/{number}"),
                runner=self._runner,
                failures=failures,
                states=self.states,
            )
            self.terminals.append(terminal)

    def begin(self) -> None:
        """Create the users, and tell the listeners. An `on_start` may wait for that event."""
        with self._failures.guard():
            for terminal in self.terminals:
                run_with_alarm(terminal.create_user)
            self._runner.fire_spawning_complete()

    def poll(self) -> None:
        """Run the tasks and background greenlets until all of them wait."""
        import gevent

        if time.monotonic() - self._trimmed_at_s >= 1.0:
            self._trimmed_at_s = time.monotonic()
            self._runner.trim_stats()
        with self._failures.guard():
            run_with_alarm(gevent.idle)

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

    def _note_wait_inside(self, location: str, reason: str) -> None:
        self._note(
            f"{location}: this request had to wait for its turn, because {reason}. The scenario's "
            "own timers around it include that wait"
        )

    def _note(self, text: str) -> None:
        if text not in self._notes:
            self._notes.add(text)
            self._write(Mark(SCENARIO_NOTE + text, monotonic_ms()))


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

    from loadtest.load.scenario.threads import patch_threading

    patch_threading()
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


def _interrupt_task(*_: object) -> NoReturn:
    """Raise `Blocked` at the line that the task has reached."""
    raise Blocked(f"a terminal ran for {BLOCKED_S} s without sending a request")
