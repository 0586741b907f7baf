"""Runs a user's `Terminal` subclasses on the schedule of a load plan.

Each terminal's tasks run in a greenlet of the terminals' asyncio process. `Terminal.send` hands
its request to the event loop, which sends it at the terminal's next scheduled time and resumes the
task with the result. A scenario thus chooses what is sent, and never when.

Loading a scenario changes the whole process: its directory, `sleep`, `random` and SIGALRM.
"""

from __future__ import annotations

import os
import random
import signal
import sys
import sysconfig
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NoReturn

from greenlet import getcurrent, greenlet

from kessai_client.validation import validate
from loadtest.client.history import ResultRecord
from loadtest.client.request import Request
from loadtest.load.plan import LoadPlan, ScenarioFile
from loadtest.load.traffic import Action, TrafficGenerator

_BLOCKED_S: Final = 10
_REMEMBERED_KEYS: Final = 64


class ScenarioError(Exception):
    """A scenario is invalid or has raised an exception. The message names the file and line."""


class Blocked(BaseException):
    """Interrupts a task that holds up all terminals. It passes the task's `except Exception`."""


class Scenario:
    """The loaded file of a plan. Creating and closing it raise `ScenarioError`."""

    def __init__(self, file: ScenarioFile, plan: LoadPlan) -> None:
        self._file = file
        self._plan = plan
        self._terminals: list[ScriptedTerminal] = []
        _prepare_process(file)
        # Locust can be imported only now that its patches are turned off.
        from locust import argument_parser, env, events

        sys.path[:0] = [str(Path(file.path).parent), os.getcwd()]  # as under plain Locust
        with _naming_line(file):
            module = sys.modules["kessai_scenario"] = ModuleType("kessai_scenario")
            module.__file__ = file.path
            exec(compile(file.source, file.path, "exec", dont_inherit=True), vars(module))
            options = argument_parser.get_parser(default_config_files=[]).parse_args([])
            self._classes = assign_classes(_find_classes(module), plan.terminals)
        self._environment = env.Environment(
            events=events, catch_exceptions=False, parsed_options=options
        )
        self._fire(events.init, runner=None, web_ui=None)
        self._fire(events.test_start)

    def create_terminal(self, number: int, till: TrafficGenerator) -> ScriptedTerminal:
        """Create the terminal of this number, which builds its requests with `till`."""
        till.account_prefix = f"{self._plan.tag}-"
        create_user = partial(self._classes[number], self._environment)
        seeds = random.Random(f"scenario/{self._plan.seed}/{number}")
        self._terminals.append(ScriptedTerminal(self._file, create_user, till, seeds))
        return self._terminals[-1]

    def close(self) -> None:
        """Run every terminal's `on_stop`, and the `test_stop` listeners."""
        for terminal in self._terminals:
            terminal.stop()
        self._fire(self._environment.events.test_stop)

    def _fire(self, hook: Any, **arguments: object) -> None:
        """Call the listeners of a Locust event. Its own `fire` would only log their exceptions."""
        with _naming_line(self._file):
            for listener in hook._handlers:
                listener(environment=self._environment, **arguments)


class ScriptedTerminal:
    """One Locust user. `action` is the request that it waits to send, if any."""

    def __init__(
        self,
        file: ScenarioFile,
        create_user: Callable[[], Any],
        till: TrafficGenerator,
        seeds: random.Random,
    ) -> None:
        self.action: Action | None = None
        self._file = file
        self._seeds = seeds
        self._sent_keys: deque[str] = deque(maxlen=_REMEMBERED_KEYS)
        self._event_loop = getcurrent()
        self._tasks = greenlet(lambda _: create_user().run_on_schedule(till, self._send))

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
        self._run(self._tasks.throw)

    def _run(self, resume: Callable[[], object]) -> None:
        """Run the user's code with random numbers that do not depend on the other terminals."""
        random.seed(self._seeds.getrandbits(64))
        with _naming_line(self._file):
            signal.alarm(_BLOCKED_S)
            try:
                resume()
            finally:
                signal.alarm(0)

    def _send(self, request: Request) -> ResultRecord:
        """Suspend the task until its request has a result."""
        if getcurrent() is not self._tasks:
            raise RuntimeError("a terminal can send only from its own tasks")
        validate(request)  # keeps card numbers and unreadable values out of the history
        self.action = Action(request, again=request.key in self._sent_keys)
        if request.key:
            self._sent_keys.append(request.key)
        result: ResultRecord = self._event_loop.switch()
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


def _find_classes(module: ModuleType) -> list[Any]:
    """Return the user classes that Locust would run. Raises `ValueError` if one cannot run."""
    from locust.util.load_locustfile import is_shape_class, is_user_class

    if any(map(is_shape_class, vars(module).values())):
        raise ValueError("a LoadTestShape is not supported; use --profile or --rate-table")
    classes = list(dict.fromkeys(filter(is_user_class, vars(module).values())))
    if not classes:
        raise ValueError("expected a subclass of loadtest.load.locustfile.Terminal")
    for each in classes:
        if not hasattr(each, "run_on_schedule"):
            raise ValueError(f"{each.__name__} is not a subclass of Terminal")
        if not each.tasks:
            raise ValueError(f"{each.__name__} has no @task; for a base class, set abstract = True")
    return classes


def _prepare_process(file: ScenarioFile) -> None:
    """Let a scenario find its files, and keep it from blocking the event loop."""
    import gevent

    os.environ["LOCUST_SKIP_MONKEY_PATCH"] = "1"
    with suppress(OSError):  # a remote worker stays in its own directory
        os.chdir(file.directory)
    sys.stdout = sys.stderr  # standard output carries the generator's messages
    os.dup2(2, 1)  # also for the programs that a scenario starts
    time.sleep = _skipped_in_tasks(time.sleep)
    gevent.sleep = _skipped_in_tasks(gevent.sleep)
    signal.signal(signal.SIGALRM, _interrupt_task)


def _skipped_in_tasks(sleep: Callable[..., None]) -> Callable[..., None]:
    """Wrap a sleep function so that it returns at once in a terminal's greenlet."""

    def sleep_outside_tasks(*arguments: object, **keywords: object) -> None:
        """Sleep only in a thread's main greenlet."""
        if getcurrent().parent is None:
            sleep(*arguments, **keywords)

    return sleep_outside_tasks


def _interrupt_task(*_: object) -> NoReturn:
    """Raise `Blocked` at the line that the task has reached."""
    raise Blocked(f"a terminal ran for {_BLOCKED_S} s without sending a request")


@contextmanager
def _naming_line(file: ScenarioFile) -> Iterator[None]:
    """Log any exception of the user's code, even `SystemExit`, and raise `ScenarioError`."""
    try:
        yield
    except BaseException as problem:
        with suppress(OSError):
            traceback.print_exception(problem)
        text = ": ".join(filter(None, (type(problem).__name__, " ".join(str(problem).split()))))
        raise ScenarioError(f"{_locate(problem, file)}: {text}") from problem


def _locate(problem: BaseException, file: ScenarioFile) -> str:
    """Return the innermost line of the scenario, or else of a module that the user wrote."""
    if isinstance(problem, SyntaxError) and problem.filename == file.path:
        return f"{file.path}:{problem.lineno}"
    libraries = (
        sysconfig.get_path("stdlib"),
        sysconfig.get_path("purelib"),
        str(Path(__file__).parent),
    )
    frames = traceback.extract_tb(problem.__traceback__)
    own = [each for each in frames if each.filename == file.path]
    own = own or [each for each in frames if not each.filename.startswith(libraries)]
    return f"{own[-1].filename}:{own[-1].lineno}" if own else file.path
