"""Collects the failures of a scenario, and finds the line of the user's code that caused each."""

import site
import sysconfig
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final

from loadtest.load.scenario.secret_options import hide_values

BLOCKED_S: Final = 10

_LIBRARIES: Final = (
    sysconfig.get_path("stdlib"),
    sysconfig.get_path("purelib"),
    site.getusersitepackages(),
    f"{Path(__file__).parents[1]}/",
)


class ScenarioError(Exception):
    """A scenario is invalid or has failed. The message names the file and line."""


class Blocked(BaseException):
    """Interrupts code that holds up all terminals. It passes a task's `except Exception`."""


class Failures:
    """Keeps the `first` failure of the scenario in the file `path`.

    Locust and gevent catch some exceptions, and threads have their own. Those are added here, and
    the next `guard` raises them. The text of a failure never has one of the `secrets`.
    """

    def __init__(self, path: str) -> None:
        self.first = ""
        self.secrets: set[str] = set()
        self._path = path
        self._logged: BaseException | None = None

    def add(self, text: str) -> None:
        """Record a failure whose text starts with its location."""
        path = self._path if text.startswith(self._path) else ""
        self.first = self.first or path + hide_values(text.removeprefix(path), self.secrets)

    def add_exception(self, problem: BaseException) -> None:
        """Log and record an exception of the user's code."""
        if isinstance(problem, ScenarioError):
            self.add(str(problem))
            return
        if problem is not self._logged:  # each enclosing task set reports it again
            self._logged = problem
            with suppress(OSError):
                traceback.print_exception(problem)
        if isinstance(problem, SyntaxError) and problem.filename == self._path:
            location = f"{self._path}:{problem.lineno}"
        else:
            location = self.locate(traceback.extract_tb(problem.__traceback__))
        self.add(f"{location}: {describe(problem)}")

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Run the user's code. Raises `ScenarioError` if it has failed, even by `SystemExit`."""
        try:
            yield
        except BaseException as problem:
            self.add_exception(problem)
        if self.first:
            raise ScenarioError(self.first)

    def locate(self, frames: Sequence[traceback.FrameSummary] = ()) -> str:
        """Return the innermost line of the scenario, or else of a module that the user wrote.

        Without `frames`, search the current stack.
        """
        frames = frames or traceback.extract_stack()
        own = [frame for frame in frames if frame.filename == self._path]
        own = own or [frame for frame in frames if is_users_file(frame.filename)]
        return f"{own[-1].filename}:{own[-1].lineno}" if own else self._path


@cache
def is_users_file(path: str) -> bool:
    """Whether a file is outside Python, the installed libraries and the load generator."""
    is_library = path.startswith(_LIBRARIES) or "/site-packages/" in path
    # gevent's compiled modules have relative paths, such as src/gevent/greenlet.py.
    return Path(path).is_absolute() and not is_library


def describe(problem: object) -> str:
    """Return an exception's type and text on one line."""
    return ": ".join(filter(None, (type(problem).__name__, " ".join(str(problem).split()))))
