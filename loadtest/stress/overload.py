"""The overload experiment: find peak goodput, offer a multiple of it, then drop the load.

Goodput is the rate of approvals that reach their caller before the call's deadline.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from time import perf_counter
from typing import Final

import grpc.aio
import psutil
import uvloop

from coordinator.tls.connections import dial
from coordinator.tls.names import Role
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import NodeStatus, StatusPoll, leader_of
from loadtest.evidence.metrics import quantile
from loadtest.evidence.overload import OverloadResult
from loadtest.stress.closed_loop import SHED, BenchError, run_unary, wait_connected
from loadtest.stress.cpu_limit import cpu_limit
from loadtest.stress.open_loop import Arrival, OpenLoopClient

DEADLINE_S: Final = 2.0
_PEAK_IN_FLIGHT: Final = (64, 256)
_STATUS_TIMEOUT_S: Final = 3.0
_SAMPLE_INTERVAL_S: Final = 0.5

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
    connections: int = 1
    peak_s: float = 2.0
    recovery_timeout_s: float = 10.0


class LeaderMonitor:
    """Tracks leader changes and the peak memory of every node that has led."""

    def __init__(self, leader: NodeStatus, pids: Mapping[str, int]) -> None:
        self.memory_mib = 0.0
        self._pids = pids
        self._leaders = {leader.epoch: leader.node}
        self._highest_epoch = leader.epoch
        self._has_status = False

    @property
    def changes(self) -> int:
        """The number of leader changes, including an unfinished takeover.

        Epochs are not consecutive, so this counts the ones that were seen.
        """
        if not self._has_status:
            raise BenchError("no node reported its status, so leader changes are unknown")
        return len({*self._leaders, self._highest_epoch}) - 1

    def sample(self, statuses: Mapping[str, NodeStatus | None]) -> None:
        """Record the leader, epoch and leader memory from one poll of the nodes."""
        for status in filter(None, statuses.values()):
            self._has_status = True
            self._highest_epoch = max(self._highest_epoch, status.epoch)
            if status.role == "leader":
                self._leaders[status.epoch] = status.node
        for name in self._pids.keys() & self._leaders.values():
            with suppress(psutil.NoSuchProcess):
                resident = psutil.Process(self._pids[name]).memory_info().rss
                self.memory_mib = max(self.memory_mib, resident / 2**20)


def run_overload(
    cluster: Cluster, plan: OverloadPlan, fault: tuple[float, Callable[[], object]] | None = None
) -> OverloadResult:
    """Overload the cluster as planned, and measure its goodput and recovery time.

    `fault` is a delay from the start of the overload, and the function to call then.
    """
    leader = leader_of(cluster.statuses(_STATUS_TIMEOUT_S))
    if leader is None:
        raise BenchError("the cluster has no leader to overload")
    pids = {node.name: pid for node in cluster.topology.nodes if (pid := cluster.pid(node.name))}
    if leader.node not in pids:
        raise BenchError("an overload test needs nodes that run as processes on this machine")
    with cpu_limit(pids.values(), plan.node_cpu):
        return uvloop.run(_measure_overload(cluster, plan, fault, leader, pids))


async def _measure_overload(
    cluster: Cluster,
    plan: OverloadPlan,
    fault: tuple[float, Callable[[], object]] | None,
    leader: NodeStatus,
    pids: Mapping[str, int],
) -> OverloadResult:
    """Measure peak goodput, goodput under overload, and the time to recover."""
    endpoints, tls = cluster.topology.terminal_endpoints, cluster.topology.credentials(Role.GATEWAY)
    async with AsyncExitStack() as stack:
        poll = stack.enter_context(closing(StatusPoll(cluster.topology.control_endpoints)))
        monitor = LeaderMonitor(leader, pids)
        stack.enter_context(_repeating(lambda: monitor.sample(poll.ask(_STATUS_TIMEOUT_S))))

        async def connect(node: str) -> grpc.aio.Channel:
            """Open a channel to a node, and wait for the connection if it is the leader."""
            channel = await stack.enter_async_context(dial(endpoints[node], tls))
            if node == leader.node:  # the others connect after a failover
                await wait_connected(channel, endpoints[node])
            return channel

        channels = [
            [await connect(name) for _ in range(plan.connections)]
            for name in sorted(endpoints, key=lambda name: name != leader.node)
        ]
        peak = await _peak_goodput(channels[0], plan.peak_s)
        try:
            async with asyncio.TaskGroup() as tasks:
                client = OpenLoopClient(channels, tasks, DEADLINE_S, plan.retries)
                if fault is not None:
                    tasks.create_task(_call_later(*fault))
                start_s = perf_counter()
                end_s = start_s + plan.seconds
                arrivals = await client.offer(plan.times * peak, start_s, plan.seconds)
                recovery_s = await _measure_recovery(client, peak, end_s, plan.recovery_timeout_s)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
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
        leader_memory_mib=monitor.memory_mib,
        leader_changes=monitor.changes,
        recovery_s=recovery_s,
    )


async def _peak_goodput(channels: Sequence[grpc.aio.Channel], seconds: float) -> float:
    """Measure the highest approval rate before the overload.

    It uses the same connections as the overload, since their number affects the cost of a call.
    """
    await run_unary(channels[0], 8, seconds / 4)  # warms up
    peak = 0.0
    for in_flight in _PEAK_IN_FLIGHT:
        start_s, share = perf_counter(), math.ceil(in_flight / len(channels))
        samples = await asyncio.gather(*(run_unary(each, share, seconds) for each in channels))
        in_time = sum(ms <= DEADLINE_S * 1000.0 for each in samples for ms in each.latencies_ms)
        peak = max(peak, in_time / (perf_counter() - start_s))
    if not peak:
        raise BenchError("no request was approved in time even before the overload")
    return peak


async def _measure_recovery(
    client: OpenLoopClient, peak: float, start_s: float, timeout_s: float
) -> float | None:
    """Offer a reduced load, and return the seconds until latency is normal, or None."""
    windows: list[list[Arrival]] = []
    for number in range(math.ceil((timeout_s + _NORMAL_LATENCY_S) / _WINDOW_S) + _NORMAL_WINDOWS):
        at_s = start_s + number * _WINDOW_S
        windows.append(await client.offer(_AFTER_SHARE * peak, at_s, _WINDOW_S))
        if (recovery_s := recovery_time(windows)) is not None:
            return recovery_s
    return None


def recovery_time(windows: Sequence[Sequence[Arrival]]) -> float | None:
    """Return the seconds until latency is normal for several windows in a row, or None."""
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
    """Call a blocking function in a thread after a delay."""
    await asyncio.sleep(delay_s)
    await asyncio.to_thread(function)


@contextmanager
def _repeating(function: Callable[[], None]) -> Iterator[None]:
    """Calls `function` periodically in a thread, and once more after the block."""
    stop = threading.Event()

    def repeat() -> None:
        """Call the function at the sampling interval until the block ends."""
        while not stop.wait(_SAMPLE_INTERVAL_S):
            function()

    with ThreadPoolExecutor(1) as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            stop.set()
    repeated.result()
    function()
