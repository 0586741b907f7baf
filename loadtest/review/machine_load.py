"""Detects other work on the machine, which would distort a comparison."""

from __future__ import annotations

import os
from statistics import fmean
from typing import Final

import psutil

MAX_IDLE_SHARE: Final = 0.25
"""A machine counts as idle up to this share of processor time."""

_SAMPLE_S: Final = 0.5


def sample_busy_share() -> float:
    """Sample the utilisation, from 0 to 1, of the CPUs that this process may use.

    Call it while no cluster runs.
    """
    percents = psutil.cpu_percent(_SAMPLE_S, percpu=True)
    allowed = os.sched_getaffinity(0)
    # A container may number the processors that it shows differently.
    own = [each for number, each in enumerate(percents) if number in allowed] or percents
    return round(fmean(own) / 100, 2)
