"""Reads the peak memory of a run's processes."""

import re
from collections.abc import Iterable
from pathlib import Path


def peak_memory_mib(pids: Iterable[int]) -> float | None:
    """The largest peak resident set size among the processes; None if there are none."""
    status = "".join(Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return max((int(kib) / 1024 for kib in re.findall(r"VmHWM:\s*(\d+)", status)), default=None)
