"""Measures for how long a scenario holds up every terminal by waiting, as for a network call."""

import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from loadtest.evidence.usage import SCENARIO

_LEAST_WAIT_S: Final = 0.002
"""A shorter wait may have been for the interpreter's lock, which gRPC's thread takes too."""


class ScenarioBlocking:
    """Adds up the time in which the thread slept inside the scenario at `path`."""

    def __init__(self, path: str) -> None:
        self._name = SCENARIO + Path(path).name
        self._waited_s = 0.0

    def run(self, step: Callable[[], None]) -> None:
        """Run a step of the scenario, and count its time if the thread slept in it.

        A wait for a core is not sleep. One for the interpreter's lock is, so a step that only
        computes may be counted while another thread runs.
        """
        before = resource.getrusage(resource.RUSAGE_THREAD)
        began_s = time.monotonic()
        step()
        if (took_s := time.monotonic() - began_s) < _LEAST_WAIT_S:
            return
        after = resource.getrusage(resource.RUSAGE_THREAD)
        cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        has_slept = after.ru_nvcsw > before.ru_nvcsw
        if has_slept and took_s - cpu_s >= _LEAST_WAIT_S:
            self._waited_s += took_s

    def take_ms(self) -> dict[str, float]:
        """Return the time since the previous call, as a sample's `blocked_ms`."""
        waited_s, self._waited_s = self._waited_s, 0.0
        return {self._name: round(1000 * waited_s, 1)} if waited_s else {}
