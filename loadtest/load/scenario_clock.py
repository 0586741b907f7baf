"""Leaves a terminal's wait for its turn out of the times that its task measures.

A task's first reading of a clock is true, and its later ones omit the waits since then. A reading
that a loop repeats is true again, so that a deadline still arrives. Libraries and listeners always
get the true time. The wall clock also gives timestamps, so its readings are all true, and only the
difference of two omits the waits.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from types import CodeType, FrameType
from typing import Any, Final

from greenlet import getcurrent

from loadtest.load.scenario_failures import is_users_file

_OWN_PACKAGES: Final = ("kessai_client.", "loadtest.client.")


class _Timestamp:
    """A true time. `omitted` has the waits before it and before its task's other readings."""

    omitted: Mapping[float, float] = {}  # `statistics` builds its results in its input's type

    def __sub__(self: Any, other: Any) -> Any:
        if isinstance(other, int | float) and other in self.omitted:
            return self.real - other - (self.omitted[self] - self.omitted[other])
        return self.real - other

    def __reduce__(self: Any) -> tuple[Any, ...]:
        return type(self.real), (self.real,)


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
        self._stamps: dict[float, float] = {}

    def reset(self) -> None:
        """Make the next reading true."""
        self._read_at.clear()
        self._stamps = {}

    def stamp(self, now: float, omitted: float) -> float:
        """Return a reading of the wall clock, from which an earlier one can be subtracted."""
        self._stamps[now] = omitted
        if not omitted:
            return now
        stamp = _Nanoseconds(now) if isinstance(now, int) else _Seconds(now)
        stamp.omitted = self._stamps
        return stamp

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
            return clock.stamp(self._read(), omitted)
        return self._read() - omitted


def patch_clocks() -> None:
    """Make the clocks of `time` follow the `task_clock` of a greenlet that has one."""
    for clock in ("time", "monotonic", "perf_counter"):
        for name in (clock, f"{clock}_ns"):
            setattr(time, name, _Reading(name))
