"""Measures for how long the processes of a run were ready to run but had no core."""

import os
import time
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Final, NamedTuple

from loadtest.client.history import CoreWait
from loadtest.evidence.response_floors import LOOP_TURNS
from loadtest.runs.cpu_quota import Quota

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")

WAIT_INTERVAL_MS: Final = 50.0
"""How often the waits are measured."""

_STEAL_COLUMN: Final = 7
_THREADS_IN_SERIES: Final = 3  # an event loop, its network thread and its storage thread
_SERVERS_IN_SERIES: Final = 2  # a leader and its slowest follower


class ThreadTime(NamedTuple):
    """A thread's time on a core and in a run queue, and how often it was given a core."""

    ran_ms: float = 0.0
    waited_ms: float = 0.0
    turns: int = 0


def read_core_ticks() -> list[list[int]]:
    """Return the first eight columns of /proc/stat for each core that this process may use."""
    lines = Path("/proc/stat").read_text().splitlines()
    rows = (line.split() for line in lines if line.startswith("cpu") and line[3].isdigit())
    cpus = {int(row[0][3:]): list(map(int, row[1:9])) for row in rows}
    allowed = os.sched_getaffinity(0)
    # A container may number the processors that it shows differently.
    return [ticks for number, ticks in cpus.items() if number in allowed] or list(cpus.values())


def _read_thread(file: int) -> ThreadTime:
    """Return a thread's counters. Raises `OSError` if it has exited."""
    ran_ns, waited_ns, turns = os.pread(file, 128, 0).split()
    return ThreadTime(int(ran_ns) / 1e6, int(waited_ns) / 1e6, int(turns))


def estimate_in_path_ms(threads: Collection[ThreadTime], span_ms: float) -> float:
    """Return what a request lost in an interval in which it passed through these threads.

    It is in one thread at a time. If they waited for 3 of every 4 ms in which they were ready to
    run, it lost three quarters of the interval, however many of them waited side by side. It also
    lost no more than they all waited, which is the bound when they are mostly idle.
    """
    waited_ms = sum(thread.waited_ms for thread in threads)
    if not waited_ms:
        return 0.0
    ready_ms = waited_ms + sum(thread.ran_ms for thread in threads)
    longest_ms = max(thread.waited_ms for thread in threads)  # it may have begun before
    return min(waited_ms, max(span_ms, longest_ms) * waited_ms / ready_ms)


def estimate_in_silence_ms(thread: ThreadTime) -> float:
    """Return by how much a thread's waits in one interval can have put off a failover.

    A thread that gets a core hundreds of times is refusing retries while a timer runs. A step of
    the failover waits for only a few of those turns. Waits beyond the interval's length are a
    stall, which holds up everything.
    """
    turns_ms = LOOP_TURNS * thread.waited_ms / max(1, thread.turns)
    stall_ms = max(0.0, thread.waited_ms - WAIT_INTERVAL_MS)
    return min(thread.waited_ms, turns_ms + stall_ms)


def _list_threads(pids: Iterable[int]) -> Iterator[tuple[float, str]]:
    """Yield the CPU time and the statistics file of each thread of these processes."""
    for pid in pids:
        with suppress(OSError):  # it has exited, or the kernel keeps no statistics
            for thread in os.listdir(f"/proc/{pid}/task"):
                path = f"/proc/{pid}/task/{thread}/schedstat"
                with suppress(OSError), open(path, "rb", buffering=0) as file:
                    yield _read_thread(file.fileno()).ran_ms, path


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
        self._times: dict[str, ThreadTime] = {}  # of the watched threads, when last read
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
        self._times = {path: times for path, times in self._times.items() if path in self._files}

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
                self._times.setdefault(path, _read_thread(self._files[path]))
        return [path for path in ranked if path in self._files]

    def measure(self) -> CoreWait:
        """Return the waits that have ended since the previous call."""
        from_ms, self._at_ms = self._at_ms, 1000 * time.monotonic()
        self._previous_ms, self._current_ms = self._current_ms, {}
        span_ms = self._at_ms - from_ms
        servers = [list(map(self._read_growth, threads)) for threads in self._servers]
        servers.sort(key=lambda threads: sum(thread.waited_ms for thread in threads))
        in_path = [
            *chain.from_iterable(servers[-_SERVERS_IN_SERIES:]),
            *map(self._read_growth, self._generator),
        ]
        total_ms = sum(thread.waited_ms for thread in in_path)
        in_path_ms = estimate_in_path_ms(in_path, span_ms)
        throttled_ms = min(span_ms, self._read_throttled_ms())
        self.throttled_ms += throttled_ms
        if not servers:  # this machine does not delay a remote cluster
            return CoreWait(*map(round, (self._at_ms, span_ms, 0, total_ms, in_path_ms, 0)))
        serving = list(chain.from_iterable(servers))
        longest_ms = max((thread.waited_ms for thread in serving), default=0.0)
        in_silence_ms = max(map(estimate_in_silence_ms, serving), default=0.0)
        stolen_ticks = fmean(core[_STEAL_COLUMN] for core in read_core_ticks())
        stolen_ms = self._growth_ms("steal", 1000 * stolen_ticks / TICKS_PER_S)
        # A throttled thread also waits in its run queue, so the two are not added.
        return CoreWait(
            at_ms=round(self._at_ms),
            span_ms=round(span_ms),
            longest_ms=round(longest_ms + stolen_ms),
            total_ms=round(max(total_ms, throttled_ms) + stolen_ms),
            in_path_ms=round(max(in_path_ms, throttled_ms) + stolen_ms),
            in_silence_ms=round(max(in_silence_ms, min(longest_ms, throttled_ms)) + stolen_ms),
        )

    def _read_growth(self, thread: str) -> ThreadTime:
        """Read a thread's counters, and return their growth since the previous measurement."""
        with suppress(OSError):
            now = _read_thread(self._files[thread])
            before, self._times[thread] = self._times.get(thread, now), now
            ran_ms, waited_ms = now.ran_ms - before.ran_ms, now.waited_ms - before.waited_ms
            return ThreadTime(ran_ms, waited_ms, now.turns - before.turns)
        return ThreadTime()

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
