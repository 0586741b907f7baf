"""Estimates how large a server must be for the planned peak."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from loadtest.evidence.events import CapacityMeasured
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.saturation import Saturation

PEAK_SHARE: Final = 0.7
"""A server is sized so that the peak needs this share of its CPU time. Above that, queues build."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSize:
    """The `cores` of this processor that each server needs for the peak, in the worst state.

    It is scaled from a leader that had `measured_cores`, and whose capacity was `headroom` times
    the peak. If `is_upper_bound`, something else limited that leader. It then spent more CPU time
    on a request than a saturated one would. `memory_mib` is the largest peak of a node.
    """

    cores: float
    measured_cores: float
    headroom: float
    is_upper_bound: bool
    memory_mib: float | None


def estimate_size(carried: Sequence[CapacityMeasured]) -> ServerSize | None:
    """Return the size for these states; None if one has no rate, or no leader on this machine.

    With a limit on latency, it is never below the size at which that limit was checked, and there
    is none if a state missed it.
    """
    saturations = [measured.saturation for measured in carried if measured.saturation]
    if not saturations or not all(each.leader_cores and each.rate for each in saturations):
        return None
    checked = [(e.held.latency_cores, e.ruling) for e in carried if e.held and e.held.latency_cores]
    if any(ruling is not Ruling.PASS for _, ruling in checked):
        return None
    peak = carried[0].peak
    worst = max(saturations, key=lambda saturation: estimate_cores(saturation, peak))
    alike = [each for each in saturations if each.node_cpu == worst.node_cpu]
    memories_mib = [each.memory_mib for each in saturations if each.memory_mib]
    return ServerSize(
        cores=max([round_up(estimate_cores(worst, peak)), *(cores for cores, _ in checked)]),
        measured_cores=worst.node_cpu or 0.0,
        headroom=round(min(each.rate for each in alike) / peak, 4),
        is_upper_bound=not worst.is_conclusive,
        memory_mib=max(memories_mib, default=None),
    )


def estimate_cores(saturation: Saturation, peak: float) -> float:
    """Return the size that the throughput of the peak needs, given one saturation."""
    used_cores, idle_cores = saturation.leader_cores or 0.0, saturation.idle_cores or 0.0
    return scale_cores(used_cores, idle_cores, peak / saturation.rate)


def scale_cores(used_cores: float, idle_cores: float, factor: float) -> float:
    """Return the size for `factor` times the requests. The CPU time of timers stays fixed."""
    # In a leader that is barely above idle, the difference of the two figures is mostly noise.
    idle_cores = min(idle_cores, used_cores / 2)
    return (idle_cores + (used_cores - idle_cores) * factor) / PEAK_SHARE


def round_up(cores: float) -> float:
    """Round up to hundredths of a core, or to tenths from one core on."""
    steps = 100 if cores < 1 else 10
    return math.ceil(cores * steps) / steps
