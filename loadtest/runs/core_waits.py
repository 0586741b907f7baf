"""Measures for how long the processes of a run were ready to run but had no core."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Final

from loadtest.client.history import CoreWait
from loadtest.runs.cpu_quota import Quota

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")

_STEAL_COLUMN: Final = 7
_THREADS_IN_SERIES: Final = 3  # an event loop, its network thread and its storage thread
_SERVERS_IN_SERIES: Final = 2  # a leader and its slowest follower


def read_core_ticks() -> list[list[int]]:
    """Return the first eight columns of /proc/stat for each core that this process may use."""
    lines = Path("/proc/stat").read_text().splitlines()
    rows = (line.split() for line in lines if line.startswith("cpu") and line[3].isdigit())
    cpus = {int(row[0][3:]): list(map(int, row[1:9])) for row in rows}
    allowed = os.sched_getaffinity(0)
    # A container may number the processors that it shows differently.
    return [ticks for number, ticks in cpus.items() if number in allowed] or list(cpus.values())


def _read_thread_ms(file: int) -> tuple[float, float]:
    """Return a thread's time on a core and in a run queue. Raises `OSError` if it has exited."""
    ran_ns, waited_ns, _ = os.pread(file, 128, 0).split()
    return int(ran_ns) / 1e6, int(waited_ns) / 1e6


def _list_threads(pids: Iterable[int]) -> Iterator[tuple[float, str]]:
    """Yield the CPU time and the statistics file of each thread of these processes."""
    for pid in pids:
        with suppress(OSError):  # it has exited, or the kernel keeps no statistics
            for thread in os.listdir(f"/proc/{pid}/task"):
                path = f"/proc/{pid}/task/{thread}/schedstat"
                with suppress(OSError), open(path, "rb", buffering=0) as file:
                    yield _read_thread_ms(file.fileno())[0], path


class CoreWaitMeter:
    """Reads the kernel's counters of run queue delay, stolen time and throttling.

    A stopped, blocked or dead process is in no run queue, so its silence is never counted.
    `throttled_ms` is the total so far.
    """

    def __init__(self, quotas: Collection[Quota]) -> None:
        self.quotas = quotas
        self._servers: list[list[str]] = []
        self._generator: list[str] = []
        self._files: dict[str, int] = {}
        self._ran_ms: dict[str, float] = {}
        self._previous_ms: dict[Hashable, float] = {}
        self._current_ms: dict[Hashable, float] = {}
        self._at_ms = 1000 * time.monotonic()
        self.throttled_ms = 0.0

    def watch(self, servers: Iterable[Iterable[int]], generator: Iterable[int]) -> None:
        """Select the busiest threads of each server and of the generator, by their pids."""
        self.close()
        earlier_ms, self._ran_ms = self._ran_ms, {}
        self._servers = [self._open_busiest(pids, earlier_ms) for pids in servers]
        self._generator = self._open_busiest(generator, earlier_ms)

    def close(self) -> None:
        """Close the selected threads' files."""
        while self._files:
            os.close(self._files.popitem()[1])

    def _open_busiest(self, pids: Iterable[int], earlier_ms: Mapping[str, float]) -> list[str]:
        """Open and return the files of the threads that ran most since `earlier_ms` was read."""
        ran_ms = {path: ms for ms, path in _list_threads(pids)}
        self._ran_ms |= ran_ms
        ranked = sorted(ran_ms, key=lambda e: (ran_ms[e] - earlier_ms.get(e, 0.0), ran_ms[e]))
        for path in ranked[-_THREADS_IN_SERIES:]:
            with suppress(OSError):
                self._files[path] = os.open(path, os.O_RDONLY)
                self._current_ms.setdefault(path, _read_thread_ms(self._files[path])[1])
        return [path for path in ranked if path in self._files]

    def measure(self) -> CoreWait:
        """Return the waits that have ended since the previous call."""
        from_ms, self._at_ms = self._at_ms, 1000 * time.monotonic()
        self._previous_ms, self._current_ms = self._current_ms, {}
        servers = [list(map(self._read_wait_ms, each)) for each in self._servers]
        longest_ms = max((ms for threads in servers for ms in threads), default=0.0)
        total_ms = sum(sorted(map(sum, servers))[-_SERVERS_IN_SERIES:], 0.0)
        total_ms += sum(map(self._read_wait_ms, self._generator))
        throttled_ms = min(self._at_ms - from_ms, self._read_throttled_ms())
        self.throttled_ms += throttled_ms
        if servers:  # this machine does not delay a remote cluster
            stolen_ticks = fmean(core[_STEAL_COLUMN] for core in read_core_ticks())
            stolen_ms = self._growth_ms("steal", 1000 * stolen_ticks / TICKS_PER_S)
            longest_ms += stolen_ms
            # A throttled thread also waits in its run queue, so the two are not added.
            total_ms = max(total_ms, throttled_ms) + stolen_ms
        return CoreWait(*map(round, (self._at_ms, self._at_ms - from_ms, longest_ms, total_ms)))

    def _read_wait_ms(self, thread: str) -> float:
        """Return how long a thread has waited in a run queue since the previous measurement."""
        with suppress(OSError):
            return self._growth_ms(thread, _read_thread_ms(self._files[thread])[1])
        return 0.0

    def _read_throttled_ms(self) -> float:
        """Return the longest time for which a quota has held its group since then."""
        longest_ms = 0.0
        for quota in self.quotas:
            with suppress(OSError):
                longest_ms = max(longest_ms, self._growth_ms(quota, quota.read_throttled_ms()))
        return longest_ms

    def _growth_ms(self, counter: Hashable, value_ms: float) -> float:
        """Remember a counter's value, and return its increase; 0 for a new counter."""
        self._current_ms[counter] = value_ms
        return max(0.0, value_ms - self._previous_ms.get(counter, value_ms))
