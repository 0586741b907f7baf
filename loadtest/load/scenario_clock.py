"""Leaves a terminal's wait for its turn out of the times that its task measures.

A task's first reading of a clock is true, and its later ones omit the waits since then. A reading
that a loop repeats is true again, so that a deadline still arrives. Libraries and listeners always
get the true time.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Final

from greenlet import getcurrent

from loadtest.load.scenario_failures import is_users_file

_OWN_PACKAGES: Final = ("kessai_client.", "loadtest.client.")


class TaskClock:
    """One terminal's view of time. `waited_s` is the sum of all its waits for a turn."""

    def __init__(self) -> None:
        self.waited_s = 0.0
        self._waited_before_s = 0.0
        self._read_at: set[tuple[tuple[CodeType, int], ...]] = set()

    def reset(self) -> None:
        """Make the next reading true."""
        self._read_at.clear()

    def omitted_s(self, reader: FrameType) -> float:
        """Return how much to subtract from a reading by the code in this frame."""
        module = reader.f_globals.get("__name__", "")
        if module == "locust.event":  # `measure`, which takes its duration from `perf_counter`
            return self.waited_s if "start_time" in reader.f_locals else 0.0
        if module.startswith(_OWN_PACKAGES) or not is_users_file(reader.f_code.co_filename):
            return 0.0
        calls = []
        frame: FrameType | None = reader
        while frame:
            if frame.f_code.co_qualname.endswith("Hook.fire"):
                return 0.0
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

    def __init__(self, read: Callable[[], float], convert: Callable[[float], float]) -> None:
        self.__name__ = read.__name__
        self._read = read
        self._convert = convert

    def __call__(self) -> float:
        clock = getattr(getcurrent(), "task_clock", None)
        if clock is None:
            return self._read()
        return self._read() - self._convert(clock.omitted_s(sys._getframe(1)))


def patch_clocks() -> None:
    """Make the clocks of `time` follow the `task_clock` of a greenlet that has one."""
    clocks = vars(time)
    for name in ("time", "monotonic", "perf_counter"):
        clocks[name] = _Reading(clocks[name], float)
        clocks[f"{name}_ns"] = _Reading(clocks[f"{name}_ns"], lambda seconds: round(seconds * 1e9))
