"""The CPU of a simulated node. Code takes no virtual time, so only pauses starve a process."""

import asyncio
from typing import Final

from node.health.processor import PROBE_S

_SLICES: Final = 20


class SimProcessor:
    """Implements `node.health.processor.Processor` in virtual time."""

    def used_s(self) -> float:
        """Return the CPU seconds used: always 0, because simulated code takes no time."""
        return 0.0

    async def probe(self) -> float:
        """Measure the fraction of a short interval in which the process was not paused."""
        clock = asyncio.get_running_loop().time
        started_s = clock()
        for _ in range(_SLICES):
            await asyncio.sleep(PROBE_S / _SLICES)
        return min(1.0, PROBE_S / (clock() - started_s))
