"""Adapts a built-in drill's time limits to the topology that it runs on (docs/drill-files.md).

A failover's limits are multiplied by the largest ratio of a timeout to its default, and then gain
a number of round trips. With a site of two nodes, the downtime limit also allows for an eviction.
"""

from typing import Final

from msgspec.structs import asdict, replace

from deploy.topology import Topology
from loadtest.drills.definition.built_in_topologies import is_unchanged_built_in
from loadtest.drills.definition.drill import Drill, Thresholds
from loadtest.verdicts.metrics import Trait, metrics_with

_NOT_WAITS: Final = ("mode", "fresh_ms", "slow_node_ms", "slow_site_ms")

# Each is about three times what a failover or a payment needs.
_FAILOVER_ROUND_TRIPS: Final = 20
_PAYMENT_ROUND_TRIPS: Final = 3
_EVICTIONS_IN_A_PAIR: Final = 5


def scale_thresholds(drill: Drill, topology: Topology) -> Drill:
    """Return the drill with only the limits that apply on `topology`, to judge and to seal.

    The limits in a user's file are never lengthened, even if it is a copy of a built-in drill.
    A user's topology gets the general limit. Of a pair of limits only the tighter one is scaled,
    because the general one already has a margin. It applies there too once it is the longer one.
    """
    declared = drill.thresholds
    tight = replace(
        declared,
        longest_gap_ms=_tightest(declared.longest_gap_ms, declared.built_in_gap_ms),
        steady_p50_ms=_tightest(declared.steady_p50_ms, declared.built_in_p50_ms),
        built_in_gap_ms=None,
        built_in_p50_ms=None,
    )
    applied = _scale(tight, topology) if drill.is_built_in and not topology.postgres else tight
    if topology.hosts or not is_unchanged_built_in(drill.topology):
        applied = replace(
            applied,
            longest_gap_ms=_loosest(declared.longest_gap_ms, applied.longest_gap_ms),
            steady_p50_ms=_loosest(declared.steady_p50_ms, applied.steady_p50_ms),
        )
    return replace(drill, thresholds=applied)


def _tightest(*limits: float | None) -> float | None:
    """Return the lowest limit, where None means no limit."""
    return min((each for each in limits if each is not None), default=None)


def _loosest(first: float | None, second: float | None) -> float | None:
    """Return the higher limit, where None means no limit."""
    return None if first is None or second is None else max(first, second)


def _scale(thresholds: Thresholds, topology: Topology) -> Thresholds:
    """Lengthen the time limits for a topology that is slower by design."""
    factor = _slowdown(topology)
    keys = [metric.definition.field for metric in metrics_with(Trait.SCALED)]
    limits = {
        key: float(round(factor * limit_ms + _FAILOVER_ROUND_TRIPS * topology.rtt_ms))
        for key in keys
        if (limit_ms := getattr(thresholds, key)) is not None
    }
    if "longest_gap_ms" in limits and any(len(site.nodes) == 2 for site in topology.sites):
        # One node of two is no majority, so it must first evict the other.
        least_ms = _EVICTIONS_IN_A_PAIR * topology.timings.eviction_ms
        limits["longest_gap_ms"] = max(limits["longest_gap_ms"], least_ms)
    if thresholds.steady_p50_ms is not None:
        limits["steady_p50_ms"] = thresholds.steady_p50_ms + _PAYMENT_ROUND_TRIPS * topology.rtt_ms
    return replace(thresholds, **limits)


def _slowdown(topology: Topology) -> float:
    """Return the largest ratio of one of the topology's timeouts to its default, or 1."""
    ratios = [
        value / getattr(type(table)(), key)
        for table in (topology.timings, topology.switching)
        for key, value in asdict(table).items()
        if key not in _NOT_WAITS
    ]
    return float(max(1, *ratios))
