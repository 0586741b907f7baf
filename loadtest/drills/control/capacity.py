"""Measures what a leader serves with a share of a core, and then holds the planned peak.

A leader forms larger batches as it runs short of CPU time, so its use of a core at a light load
says little about its capacity. It must be saturated. A closed loop does that without a backlog:
each of a number of terminals sends its next request when the last one is answered.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final
lazy from statistics import fmean

from deploy.clusters.clock import Clock
from loadtest.drills.control.load_control import LoadControl
from loadtest.evidence.payments import MAX_ERROR_PERCENT, SLOW_MS
from loadtest.evidence.saturation import USED_SHARE, Bottleneck, HeldPeak, Saturation
from loadtest.load.plan import Progress
from loadtest.load.schedule import MAX_TERMINALS
from loadtest.runs.memory import peak_memory_mib
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.server_size import estimate_cores, round_up
lazy from loadtest.runs.machine_load import find_cpu_limit
lazy from loadtest.stress.cpu_limit import read_cpu_s

MIN_NODE_CPU: Final = 0.01
MAX_NODE_CPU: Final = 1024

_SHARE_OF_MACHINE: Final = 0.15
"""With this much for each node, six nodes, etcd and the generator leave some CPU time unused."""

_MAX_DEFAULT_CORES: Final = 0.5
"""The generator is one process, and needs more CPU time for a request than a saturated leader."""

_MIN_TERMINALS: Final = 600
_FIRST_IN_FLIGHT: Final = 32

_USUAL_IN_FLIGHT: Final = 200
"""So many requests fill the leader's batches. The number is fixed, because it affects the rate."""

_MAX_LATENCY_S: Final = 0.6
"""A very small leader gets fewer requests than that, or they would time out and be repeated."""

_MIN_GROWTH: Final = 1.15
_MAX_WARM_UP_S: Final = 8
_WINDOWS: Final = 3
_WINDOW_S: Final = 4
"""A leader's rate wanders by a tenth over a few seconds, so a shorter window repeats poorly."""

_PEAK_S: Final = 6
_MIN_PEAK: Final = 5.0  # requests/s; at a lower rate, none might be due

_REACH: Final = 2.0
"""A peak this many times what a core is estimated to serve is beyond the estimate's error."""

_REACH_OF_LOWER_BOUND: Final = 4.0
"""A leader that is not saturated forms small batches, so it spends more on each request."""


def choose_node_cpu() -> float:
    """Return a share of a core that this machine can give to every node at once."""
    return round(min(_MAX_DEFAULT_CORES, _SHARE_OF_MACHINE * find_cpu_limit()), 3)


def terminals_for_capacity(peak: float) -> int:
    """Return how many terminals can saturate a leader, and send `peak` requests/s on time."""
    in_flight = peak * SLOW_MS / 1000
    # Arrivals are random, so a terminal must be free most of the time to start its turn on time.
    return min(MAX_TERMINALS, max(_MIN_TERMINALS, math.ceil(4 * in_flight)))


def saturate(
    load: LoadControl, clock: Clock, pids: Mapping[str, int], leader: str, node_cpu: float
) -> Saturation:
    """Keep the leader busy, and return what it served. The caller limits the nodes in `pids`."""
    with load.without_schedule():
        load.next_second()  # the seconds that follow are then whole ones
        read_idle_cores = _watch_cpu(clock, pids.get(leader))
        load.next_second()
        idle_cores = read_idle_cores()
        began_ms = clock.now_ms()
        in_flight = _find_in_flight(load, clock, pids.get(leader), node_cpu)
        from_ms, read_leader_cores = clock.now_ms(), _watch_cpu(clock, pids.get(leader))
        windows = [[load.next_second() for _ in range(_WINDOW_S)] for _ in range(_WINDOWS)]
        to_ms, leader_cores = clock.now_ms(), read_leader_cores()
    return Saturation(
        began_ms=began_ms,
        from_ms=from_ms,
        to_ms=to_ms,
        in_flight=in_flight,
        rates=tuple(round(fmean(second.rate for second in window), 1) for window in windows),
        node_cpu=node_cpu if leader in pids else None,
        leader_cores=leader_cores,
        idle_cores=idle_cores,
        memory_mib=_read_memory_mib(pids),
        bottleneck=_explain_errors(list(chain.from_iterable(windows))),
    )


def _find_in_flight(
    load: LoadControl, clock: Clock, leader_pid: int | None, node_cpu: float
) -> int:
    """Add busy terminals each second until they saturate the leader, and return their number."""
    in_flight = min(_FIRST_IN_FLIGHT, load.terminals)
    for _ in range(_MAX_WARM_UP_S):
        load.generator.keep_busy(in_flight)
        read_leader_cores = _watch_cpu(clock, leader_pid)
        second = load.next_second()
        wanted = min(_USUAL_IN_FLIGHT, second.rate * _MAX_LATENCY_S)
        has_spare_cpu = (read_leader_cores() or 0.0) < USED_SHARE * node_cpu
        if has_spare_cpu and second.p99_ms < SLOW_MS:
            # A long round trip or an acquirer keeps each terminal waiting, and the leader idle.
            wanted = max(wanted, 2 * in_flight)
        wanted = min(wanted, load.terminals)
        is_settled = wanted < _MIN_GROWTH * in_flight
        in_flight = max(in_flight, round(wanted))
        if is_settled:
            break
    load.generator.keep_busy(in_flight)
    return in_flight


def _explain_errors(seconds: Sequence[Progress]) -> Bottleneck | None:
    """Name the source of the errors, if they were too many for the rate to be the leader's."""
    refused = sum(second.refused for second in seconds)
    undecided = sum(second.undecided for second in seconds)
    requests = refused + undecided + sum(second.rate for second in seconds)
    if 100 * (refused + undecided) <= MAX_ERROR_PERCENT * requests:
        return None
    return Bottleneck.ACQUIRER if undecided > refused else Bottleneck.REFUSALS


def _watch_cpu(clock: Clock, pid: int | None) -> Callable[[], float | None]:
    """Return a function that gives the cores that a process has used since now, if it runs here."""
    from_ms, from_s = clock.now_ms(), _read_cpu_s(pid)

    def read_cores() -> float | None:
        to_s = _read_cpu_s(pid)
        if from_s is None or to_s is None:
            return None
        return round(1000 * (to_s - from_s) / (clock.now_ms() - from_ms), 4)

    return read_cores


def _read_cpu_s(pid: int | None) -> float | None:
    if pid is None:
        return None
    with suppress(OSError):  # it has exited
        return read_cpu_s(pid)
    return None


def _read_memory_mib(pids: Mapping[str, int]) -> float | None:
    with suppress(OSError):  # a node has exited, which the verdict reports
        peak_mib = peak_memory_mib(pids.values())
        return peak_mib and round(peak_mib, 1)
    return None


def is_within_reach(peak: float, saturation: Saturation, given_cpu: float | None) -> bool:
    """Whether a peak is worth offering to nodes with `given_cpu` cores, or with a whole core."""
    if given_cpu is not None and saturation.is_conclusive:
        return peak <= saturation.rate
    if not saturation.leader_cores:
        return saturation.rate > 0
    rate_per_core = saturation.rate / saturation.leader_cores
    reach = _REACH if saturation.is_conclusive else _REACH_OF_LOWER_BOUND
    return peak <= reach * rate_per_core * min(1.0, given_cpu or 1.0)


def list_sizes(peak: float, saturation: Saturation) -> list[float]:
    """Return the sizes to try for a limit on latency: the estimate, doubled up to a whole core."""
    sizes = [max(MIN_NODE_CPU, round_up(estimate_cores(saturation, peak)))]
    while sizes[-1] < 1:
        sizes.append(min(1.0, 2 * sizes[-1]))
    return sizes


def hold_peak(
    load: LoadControl, clock: Clock, on_second: Callable[[Progress], None] = lambda second: None
) -> HeldPeak:
    """Offer the drill's requested rate for a few seconds, and return when that was.

    It ends early if the load stays behind, so that the backlog is short.
    """
    load.next_second()  # by which the requests of a saturation have ended
    with load.at_rate(max(load.requested_rate, _MIN_PEAK)):
        was_behind = _is_behind(load.next_second(), load.terminals)  # this second is a warm-up
        from_ms = clock.now_ms()
        for elapsed_s in range(1, _PEAK_S + 1):
            on_second(second := load.next_second())
            is_behind = _is_behind(second, load.terminals)
            if was_behind and is_behind and elapsed_s > 1:
                break
            was_behind = is_behind
        percent = round(100 * elapsed_s / _PEAK_S)
        return HeldPeak(from_ms=from_ms, to_ms=clock.now_ms(), elapsed_percent=percent)


def meets_limits(seconds: Sequence[Progress], limits_ms: Mapping[Metric, float]) -> bool:
    """Whether each second was within these limits. Its p99 stands in for all but the median."""
    return all(
        (second.p50_ms if metric is Metric.P50 else second.p99_ms) <= limit_ms
        for second in seconds
        for metric, limit_ms in limits_ms.items()
    )


def _is_behind(second: Progress, terminals: int) -> bool:
    return second.overdue > second.rate / 2 or second.waiting > terminals / 2
