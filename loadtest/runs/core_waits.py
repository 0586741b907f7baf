"""Measures for how long the processes of a run were ready to run but had no core."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Hashable, Mapping
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Final

from loadtest.client.history import CoreWait
from loadtest.runs.cpu_quota import Quota

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")

_STEAL_COLUMN: Final = 7
_SERVERS_IN_SERIES: Final = 2  # a leader and its slowest follower


def read_core_ticks() -> list[list[int]]:
    """Return the first eight columns of /proc/stat for each core that this process may use."""
    lines = Path("/proc/stat").read_text().splitlines()
    rows = (line.split() for line in lines if line.startswith("cpu") and line[3].isdigit())
    cpus = {int(row[0][3:]): list(map(int, row[1:9])) for row in rows}
    allowed = os.sched_getaffinity(0)
    # A container may number the processors that it shows differently.
    return [ticks for number, ticks in cpus.items() if number in allowed] or list(cpus.values())


def list_threads(pid: int) -> list[str]:
    """Return the path of the scheduler's statistics for each thread of a process."""
    try:
        return [f"/proc/{pid}/task/{each}/schedstat" for each in os.listdir(f"/proc/{pid}/task")]
    except OSError:  # it has exited
        return []


class CoreWaitMeter:
    """Reads the kernel's counters of run queue delay, stolen time and throttling.

    A stopped, blocked or dead process is in no run queue, so its silence is never counted.
    `throttled_ms` is the total so far.
    """

    def __init__(self, quotas: Collection[Quota]) -> None:
        self._quotas = quotas
        self._servers: Mapping[str, Collection[str]] = {}
        self._generator: Collection[str] = ()
        self._previous_ms: dict[Hashable, float] = {}
        self._current_ms: dict[Hashable, float] = {}
        self._at_ms = 1000 * time.monotonic()
        self.throttled_ms = 0.0

    def watch(self, servers: Mapping[str, Collection[str]], generator: Collection[str]) -> None:
        """Select the threads of each server and of the generator, as `list_threads` names them."""
        self._servers = servers
        self._generator = generator

    def measure(self) -> CoreWait:
        """Return the waits that have ended since the previous call."""
        from_ms, self._at_ms = self._at_ms, 1000 * time.monotonic()
        self._previous_ms, self._current_ms = self._current_ms, {}
        servers = [list(map(self._read_wait_ms, each)) for each in self._servers.values()]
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
        with suppress(OSError, IndexError):  # it has exited, or the kernel keeps no statistics
            file = os.open(thread, os.O_RDONLY)
            try:
                return self._growth_ms(thread, int(os.read(file, 128).split()[1]) / 1e6)
            finally:
                os.close(file)
        return 0.0

    def _read_throttled_ms(self) -> float:
        """Return the longest time for which a quota has held its group since then."""
        longest_ms = 0.0
        for quota in self._quotas:
            with suppress(OSError):
                longest_ms = max(longest_ms, self._growth_ms(quota, quota.read_throttled_ms()))
        return longest_ms

    def _growth_ms(self, counter: Hashable, value_ms: float) -> float:
        """Remember a counter's value, and return its increase; 0 for a new counter."""
        self._current_ms[counter] = value_ms
        return max(0.0, value_ms - self._previous_ms.get(counter, value_ms))
