"""The overload experiment: find peak goodput, offer a multiple of it, then drop the load.

Goodput is the rate of approvals that reach their caller before the call's deadline.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from time import perf_counter
from typing import Final

import grpc.aio
import psutil
import uvloop

from coordinator.tls import Role, dial
from deploy.clusters.interface import Cluster
from deploy.node_client import leader_of
from loadtest.bench.closed_loop import SHED, BenchError, run_unary
from loadtest.bench.cpu_limit import cpu_limit
from loadtest.bench.open_loop import Arrival, OpenLoopClient
from loadtest.evidence.metrics import quantile
from loadtest.evidence.overload import OverloadResult

DEADLINE_S: Final = 2.0
_PEAK_IN_FLIGHT: Final = (64, 256)
_STATUS_TIMEOUT_S: Final = 3.0

_AFTER_SHARE: Final = 0.3
"""The load after the overload, as a share of peak goodput."""

_WINDOW_S: Final = 0.25
_NORMAL_WINDOWS: Final = 8
_NORMAL_LATENCY_S: Final = 0.5
_NORMAL_SHARE: Final = 0.95


@dataclass(frozen=True, slots=True)
class OverloadPlan:
    """Offer `times` the peak for `seconds`. `node_cpu` limits each node, in cores, throughout."""

    seconds: float
    times: float = 2.0
    retries: int = 0
    node_cpu: float | None = None
    peak_s: float = 2.0
    recovery_timeout_s: float = 10.0


def run_overload(
    cluster: Cluster, plan: OverloadPlan, fault: tuple[float, Callable[[], object]] | None = None
) -> OverloadResult:
    """Runs the experiment. `fault` is a delay from the start of the overload, and what to call."""
    leader = leader_of(cluster.statuses(_STATUS_TIMEOUT_S))
    if leader is None:
        raise BenchError("the cluster has no leader to overload")
    pids = {node.name: pid for node in cluster.topology.nodes if (pid := cluster.pid(node.name))}
    if leader.node not in pids:
        raise BenchError("an overload test needs nodes that run as processes on this machine")
    with cpu_limit(pids.values(), plan.node_cpu):
        return uvloop.run(_experiment(cluster, plan, fault, leader.node, leader.epoch, pids))


async def _experiment(
    cluster: Cluster,
    plan: OverloadPlan,
    fault: tuple[float, Callable[[], object]] | None,
    leader: str,
    epoch: int,
    pids: Mapping[str, int],
) -> OverloadResult:
    endpoints, tls = cluster.topology.terminal_endpoints, cluster.topology.credentials(Role.GATEWAY)
    memory_mib = dict.fromkeys(endpoints, 0.0)
    async with AsyncExitStack() as stack:
        channels = [
            await stack.enter_async_context(dial(endpoints[name], tls))
            for name in sorted(endpoints, key=lambda name: name != leader)
        ]
        peak = await _peak_goodput(channels[0], plan.peak_s)
        stack.callback(asyncio.create_task(_track_memory(pids, memory_mib)).cancel)
        try:
            async with asyncio.TaskGroup() as tasks:
                client = OpenLoopClient(channels, tasks, DEADLINE_S, plan.retries)
                if fault is not None:
                    tasks.create_task(_call_later(*fault))
                start_s = perf_counter()
                end_s = start_s + plan.seconds
                arrivals = await client.offer(plan.times * peak, start_s, plan.seconds)
                recovery_s = await _recover(client, peak, end_s, plan.recovery_timeout_s)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
    statuses = cluster.statuses(_STATUS_TIMEOUT_S)
    epochs = [status.epoch for status in statuses.values() if status]
    if not epochs:
        raise BenchError("no node reports its status after the overload")
    last = leader_of(statuses)
    latencies_ms = [each.latency_s * 1000.0 for each in arrivals if each.approved_s <= end_s]
    return OverloadResult(
        peak=peak,
        target=plan.times * peak,
        offered=sum(each.attempts > 0 for each in arrivals) / plan.seconds,
        calls=sum(each.attempts for each in arrivals) / plan.seconds,
        goodput=len(latencies_ms) / plan.seconds,
        p99_ms=quantile(latencies_ms, 0.99) if latencies_ms else None,
        shed=client.errors[SHED],
        timed_out=client.errors[grpc.StatusCode.DEADLINE_EXCEEDED],
        leader_memory_mib=max(memory_mib[leader], memory_mib[last.node] if last else 0.0),
        leader_changes=max(epoch, *epochs) - epoch,
        recovery_s=recovery_s,
    )


async def _peak_goodput(channel: grpc.aio.Channel, seconds: float) -> float:
    await run_unary(channel, 8, seconds / 4)  # connects and warms up
    peak = 0.0
    for in_flight in _PEAK_IN_FLIGHT:
        start_s = perf_counter()
        sample = await run_unary(channel, in_flight, seconds)
        in_time = sum(each <= DEADLINE_S * 1000.0 for each in sample.latencies_ms)
        peak = max(peak, in_time / (perf_counter() - start_s))
    if not peak:
        raise BenchError("no request was approved in time even before the overload")
    return peak


async def _recover(
    client: OpenLoopClient, peak: float, start_s: float, timeout_s: float
) -> float | None:
    windows: list[list[Arrival]] = []
    for number in range(math.ceil((timeout_s + _NORMAL_LATENCY_S) / _WINDOW_S) + _NORMAL_WINDOWS):
        at_s = start_s + number * _WINDOW_S
        windows.append(await client.offer(_AFTER_SHARE * peak, at_s, _WINDOW_S))
        if (recovery_s := recovery_time(windows)) is not None:
            return recovery_s
    return None


def recovery_time(windows: Sequence[Sequence[Arrival]]) -> float | None:
    """Seconds until the first unbroken run of normal windows starts; None if there is none."""
    normal = [
        sum(each.latency_s <= _NORMAL_LATENCY_S for each in window) >= _NORMAL_SHARE * len(window)
        for window in windows
    ]
    for first in range(len(windows) - _NORMAL_WINDOWS + 1):
        run = slice(first, first + _NORMAL_WINDOWS)
        if all(normal[run]) and any(windows[run]):
            return first * _WINDOW_S
    return None


async def _call_later(delay_s: float, function: Callable[[], object]) -> None:
    await asyncio.sleep(delay_s)
    await asyncio.to_thread(function)


async def _track_memory(pids: Mapping[str, int], peak_mib: dict[str, float]) -> None:
    while True:
        for name, pid in pids.items():
            with suppress(psutil.NoSuchProcess):
                peak_mib[name] = max(peak_mib[name], psutil.Process(pid).memory_info().rss / 2**20)
        await asyncio.sleep(_WINDOW_S)
