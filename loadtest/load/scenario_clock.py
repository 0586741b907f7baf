"""Leaves a terminal's wait for its turn out of the times that its task measures.

A task's first reading of a clock is true, and its later ones omit the waits since then. A reading
that a loop repeats is true again, so that a deadline still arrives. Libraries and listeners always
get the true time. The wall clock also gives timestamps, so its readings are all true, and only the
difference of two omits the waits.

Those readings are plain numbers, because encoders such as msgspec reject a subclass. So the user's
files are compiled with `end - start` as `end - _mark_reading(start)`, and the subclass that omits
the waits exists only during that subtraction.
"""

from __future__ import annotations

import ast
import builtins
import sys
import time
from collections.abc import Callable, Mapping
from importlib.machinery import SourceFileLoader
from types import CodeType, FrameType
from typing import Any, Final

from greenlet import getcurrent

from loadtest.load.scenario_failures import is_users_file

_OWN_PACKAGES: Final = ("kessai_client.", "loadtest.client.")
_KESSAI: Final = ("coordinator", "deploy", "kessai_client", "kessai_wire", "loadtest", "node")
_MARK: Final = "__kessai_mark_reading__"


class _Timestamp:
    """A true time. `omitted` has the waits before it and before its task's other readings."""

    omitted: Mapping[float, float]

    def __rsub__(self: Any, other: Any) -> Any:
        if isinstance(other, int | float) and other in self.omitted:
            return other - self.real - (self.omitted[other] - self.omitted[self])
        return other - self.real


class _Seconds(_Timestamp, float):
    pass


class _Nanoseconds(_Timestamp, int):
    pass


class TaskClock:
    """One terminal's view of time. `waited_s` is the sum of all its waits for a turn."""

    def __init__(self) -> None:
        self.waited_s = 0.0
        self._waited_before_s = 0.0
        self._read_at: set[tuple[tuple[CodeType, int], ...]] = set()
        self.stamps: dict[float, float] = {}
        """The waits before each reading of the wall clock."""

    def reset(self) -> None:
        """Make the next reading true."""
        self._read_at.clear()
        self.stamps.clear()

    def omitted_s(self, reader: FrameType) -> float | None:
        """Return how much a reading by the code in this frame omits; None if it is no task's."""
        module = reader.f_globals.get("__name__", "")
        if module == "locust.event":  # `measure`, which takes its duration from `perf_counter`
            return self.waited_s if "start_time" in reader.f_locals else None
        if module.startswith(_OWN_PACKAGES) or not is_users_file(reader.f_code.co_filename):
            return None
        calls = []
        frame: FrameType | None = reader
        while frame:
            if frame.f_code.co_qualname.endswith("Hook.fire"):
                return None
            calls.append((frame.f_code, frame.f_lineno))
            frame = frame.f_back
        place = tuple(calls)
        if not self._read_at or place in self._read_at:
            self.reset()
            self._waited_before_s = self.waited_s
        self._read_at.add(place)
        return self.waited_s - self._waited_before_s


class _Reading:
    """Replaces a function of `time`. Like that, it does not become a method inside a class."""

    def __init__(self, name: str) -> None:
        self.__name__ = name
        self._read: Callable[[], float] = getattr(time, name)

    def __call__(self) -> float:
        clock: TaskClock | None = getattr(getcurrent(), "task_clock", None)
        if clock is None or (omitted_s := clock.omitted_s(sys._getframe(1))) is None:
            return self._read()
        omitted = round(omitted_s * 1e9) if self.__name__.endswith("_ns") else omitted_s
        if self.__name__.startswith("time"):
            now = self._read()
            clock.stamps[now] = omitted
            return now
        return self._read() - omitted


def patch_clocks() -> None:
    """Make the clocks of `time` follow the `task_clock` of a greenlet that has one."""
    for clock in ("time", "monotonic", "perf_counter"):
        for name in (clock, f"{clock}_ns"):
            setattr(time, name, _Reading(name))


def _mark_reading(value: Any) -> Any:
    """Return a `_Timestamp` for a reading of the current task, and any other value as it is."""
    clock: TaskClock | None = getattr(getcurrent(), "task_clock", None)
    if clock is None or type(value) not in (int, float) or value not in clock.stamps:
        return value
    stamp = _Nanoseconds(value) if isinstance(value, int) else _Seconds(value)
    stamp.omitted = clock.stamps
    return stamp


def compile_timed(source: str | bytes, path: str) -> CodeType:
    """Compile a user's file so that the difference of two timestamps omits the waits."""
    setattr(builtins, _MARK, _mark_reading)
    tree = ast.parse(source, path)
    for node in ast.walk(tree):
        if isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Sub):
            field = "right" if isinstance(node, ast.BinOp) else "value"
            operand = getattr(node, field)
            if not isinstance(operand, ast.Constant):
                mark = ast.copy_location(ast.Name(_MARK, ast.Load()), operand)
                setattr(node, field, ast.copy_location(ast.Call(mark, [operand], []), operand))
    return compile(tree, path, "exec", dont_inherit=True)


def patch_imports() -> None:
    """Import the user's modules with `compile_timed`, and keep that code out of `__pycache__`."""
    get_code = SourceFileLoader.get_code

    def get_timed_code(self: SourceFileLoader, fullname: str) -> CodeType | None:
        if self.name.partition(".")[0] in _KESSAI or not is_users_file(str(self.path)):
            return get_code(self, fullname)
        return compile_timed(self.get_data(self.path), self.path)

    SourceFileLoader.get_code = get_timed_code  # type: ignore[method-assign, assignment]
