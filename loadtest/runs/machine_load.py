"""Detects other work on the machine, which would distort a measurement (docs/environment.md)."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from statistics import fmean, median
from time import monotonic
from typing import Final

import psutil

MAX_IDLE_SHARE: Final = 0.25
"""A machine counts as idle up to this share of processor time."""

_MAX_BUSY_SHARE: Final = 0.4
_ENOUGH_CORES: Final = 4
_SAMPLE_S: Final = 0.5
_CONFIRMING_SAMPLES: Final = 9


def count_cores() -> int:
    """Count the processor cores that this process may use."""
    return len(os.sched_getaffinity(0))


def is_too_busy(busy_share: float) -> bool:
    """Whether other programs that use this share of the cores leave too few for a measurement."""
    return busy_share > _MAX_BUSY_SHARE and (1 - busy_share) * count_cores() < _ENOUGH_CORES


def sample_busy_share(own_pids: Collection[int] = ()) -> float:
    """Sample the utilisation, from 0 to 1, of the CPUs that this process may use.

    The processes `own_pids` and their children do not count.
    """
    before_s, started = _read_cpu_s(own_pids), monotonic()
    percents = psutil.cpu_percent(_SAMPLE_S, percpu=True)
    own_s = sum(now - before_s.get(pid, 0.0) for pid, now in _read_cpu_s(own_pids).items())
    allowed = os.sched_getaffinity(0)
    # A container may number the processors that it shows differently.
    usable = [each for number, each in enumerate(percents) if number in allowed] or percents
    own_share = own_s / (monotonic() - started) / len(usable)
    return round(max(0.0, fmean(usable) / 100 - own_share), 2)


def measure_busy_share(sample: Callable[[], float] = sample_busy_share) -> float:
    """Return one sample if the machine is idle, and otherwise the median of five seconds.

    A short burst of other work therefore does not count.
    """
    first = sample()
    if first <= MAX_IDLE_SHARE:
        return first
    return round(median([first, *(sample() for _ in range(_CONFIRMING_SAMPLES))]), 2)


def _read_cpu_s(pids: Collection[int]) -> dict[int, float]:
    """Read the CPU seconds of these processes and their descendants, leaving out any that ended."""
    found = {}
    for pid in pids:
        with suppress(psutil.Error):
            parent = psutil.Process(pid)
            for each in (parent, *parent.children(recursive=True)):
                times = each.cpu_times()
                found[each.pid] = times.user + times.system
    return found
