"""Measures how much CPU time this process uses, and how much it could get."""

import asyncio
import hashlib
import time
from typing import Final, Protocol

PROBE_S: Final = 0.2
"""Two periods of a default cgroup quota, so that a throttled process cannot pass on its burst."""

_BLOCK: Final = bytes(1_048_576)


class Processor(Protocol):
    """The CPU of a real or a simulated machine."""

    def used_s(self) -> float:
        """The CPU time of this process since it started."""
        ...

    async def probe(self) -> float:
        """Keep one core busy for `PROBE_S`, and return the fraction of CPU time obtained."""
        ...


class HostProcessor:
    """The CPU of this machine."""

    def used_s(self) -> float:
        """Return the CPU seconds that this process has used."""
        return time.process_time()

    async def probe(self) -> float:
        """Keep one core busy in a thread, and return the fraction of CPU time obtained."""
        return await asyncio.to_thread(_measure_cpu_share)


def _measure_cpu_share() -> float:
    """Hash for `PROBE_S` without the GIL, and return CPU time divided by elapsed time."""
    started_s, used_s = time.monotonic(), time.thread_time()
    while time.monotonic() - started_s < PROBE_S:
        hashlib.sha512(_BLOCK)
    return min(1.0, (time.thread_time() - used_s) / (time.monotonic() - started_s))
