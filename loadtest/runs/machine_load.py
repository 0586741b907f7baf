"""Detects other work on the machine, which would distort a measurement (docs/environment.md)."""

import math
import os
import time
from collections.abc import Callable
from statistics import median
from typing import Final

from deploy.clusters.interface import Cluster
from loadtest.runs.cpu_quota import find_quotas
from loadtest.runs.machine import find_owners, read_counters, sample_between

MAX_IDLE_SHARE: Final = 0.25
"""A machine counts as idle up to this share of processor time."""

_MAX_BUSY_SHARE: Final = 0.4
_ENOUGH_CORES: Final = 4
_SAMPLE_S: Final = 0.5
_CONFIRMING_SAMPLES: Final = 9


def count_cores() -> int:
    """Count the processor cores that this process may use."""
    return len(os.sched_getaffinity(0))


def find_cpu_limit() -> float:
    """Return the cores' worth of time that this process's affinity and CPU quotas allow."""
    return min([count_cores(), *(quota.cores for quota in find_quotas(os.getpid()))])


def count_workers() -> int:
    """Count the worker processes that it takes to use all of `find_cpu_limit`."""
    return math.ceil(find_cpu_limit())


def is_too_busy(busy_share: float) -> bool:
    """Whether other programs that use this share of the cores leave too few for a measurement."""
    return busy_share > _MAX_BUSY_SHARE and (1 - busy_share) * count_cores() < _ENOUGH_CORES


def sample_busy_share(cluster: Cluster | None = None) -> float:
    """Sample the share of the cores that programs other than this one and `cluster` use."""
    before = read_counters()
    time.sleep(_SAMPLE_S)
    return round(sample_between(before, read_counters(), find_owners(cluster)).others_share, 2)


def measure_busy_share(sample: Callable[[], float] = sample_busy_share) -> float:
    """Return one sample if the machine is idle, and otherwise the median of five seconds.

    A short burst of other work therefore does not count.
    """
    first = sample()
    if first <= MAX_IDLE_SHARE:
        return first
    return round(median([first, *(sample() for _ in range(_CONFIRMING_SAMPLES))]), 2)
