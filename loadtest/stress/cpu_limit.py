"""Limits the CPU time of processes without privileges, by pausing those that are over budget.

The limiter is a separate process, so a busy load generator cannot delay it. It resumes everything
and exits when its standard input closes, which includes the death of its parent.
"""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import psutil

_TICK_S: Final = 0.005
_BURST_S: Final = 0.05
"""Unused budget accumulates for at most this long, like the period of a cgroup quota."""


@contextmanager
def cpu_limit(pids: Iterable[int], cores: float | None) -> Iterator[Callable[[], bool]]:
    """Limits each process to `cores` within the block; None means no limit.

    Yields a function that tells whether any of them has been paused so far.
    """
    if cores is None:
        yield lambda: False
        return
    command = [sys.executable, "-P", __file__, str(cores), *map(str, pids)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True) as limiter:
        output = limiter.stdout
        assert output is not None
        yield lambda: bool(select.select([output], [], [], 0)[0]) and limiter.poll() is None


def read_cpu_s(pid: int) -> float:
    """Return the exact CPU time of a process. Raises `OSError` if it has exited."""
    return time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid(3) returns on Linux


class _Budget:
    """A token bucket of CPU seconds for one process."""

    def __init__(self, pid: int, cores: float) -> None:
        self._process = psutil.Process(pid)
        self._cores = cores
        self.is_paused = False
        self._balance_s = 0.0
        self._at_s, self._used_s = time.monotonic(), read_cpu_s(self._process.pid)

    def enforce(self) -> None:
        """Update the CPU budget, and pause the process while it is overdrawn."""
        at_s, used_s = time.monotonic(), read_cpu_s(self._process.pid)
        change_s = (at_s - self._at_s) * self._cores - (used_s - self._used_s)
        self._balance_s = min(self._balance_s + change_s, _BURST_S * self._cores)
        if self.is_paused and used_s > self._used_s:  # another limiter may have resumed it
            self._process.send_signal(signal.SIGSTOP)
        self._at_s, self._used_s = at_s, used_s
        self.set_paused(self._balance_s < 0)

    def set_paused(self, paused: bool) -> None:
        """Send SIGSTOP or SIGCONT if the process is not already in that state."""
        if paused != self.is_paused:
            self.is_paused = paused
            self._process.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)


def _main(cores: float, pids: Iterable[int]) -> None:
    """Enforce the CPU limit until standard input closes, then resume all processes.

    The first pause is reported by a byte on standard output.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    budgets = []
    for pid in pids:
        with suppress(OSError, psutil.NoSuchProcess):  # the others must still be limited
            budgets.append(_Budget(pid, cores))
    has_reported = False
    try:
        while not select.select([sys.stdin], [], [], _TICK_S)[0]:
            for budget in budgets:
                with suppress(OSError, psutil.NoSuchProcess):  # the process has exited
                    budget.enforce()
            if not has_reported and any(budget.is_paused for budget in budgets):
                has_reported = True
                with suppress(BrokenPipeError):  # the parent is ending the limit
                    os.write(sys.stdout.fileno(), b"1")
    finally:
        for budget in budgets:
            with suppress(psutil.NoSuchProcess):
                budget.set_paused(False)


if __name__ == "__main__":
    _main(float(sys.argv[1]), map(int, sys.argv[2:]))
