"""Runs every case against every target in interleaved rounds.

A machine's speed drifts, so a ratio compares two measurements of the same round, and each round
starts with a different target.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from time import perf_counter
from typing import Final

import grpc.aio
import psutil
import uvloop

from coordinator.tls.connections import Credentials, dial
from deploy.clusters.cluster_status import ignore_late_completion
from deploy.clusters.interface import Cluster
from loadtest.bench.usage import Parts, cpu_time
from loadtest.evidence.metrics import Spread, quantile
from loadtest.evidence.overload import OverloadResult
from loadtest.runs.memory import peak_memory_mib
from loadtest.stress.closed_loop import (
    DEADLINE_S,
    BenchError,
    Requests,
    Sample,
    requests,
    run_streams,
    run_unary,
    wait_connected,
)
from loadtest.stress.cpu_limit import cpu_limit
from loadtest.stress.open_loop import OpenLoopClient
from loadtest.stress.overload import OverloadPlan, run_overload

ECHO: Final = "echo"
UNARY_ECHO: Final = "unary echo"
"""In a stream comparison: the echo under unary calls, with the same number in flight."""

_LIMITER_START_S: Final = 0.5


def interleave[Subject](
    subjects: Sequence[Subject], rounds: int
) -> Iterator[tuple[int, list[Subject]]]:
    """Yield each benchmark round's number and measurement order, rotating what goes first.

    Rounds are numbered from 1.
    """
    for index in range(rounds):
        first = index % len(subjects)
        yield index + 1, [*subjects[first:], *subjects[:first]]


class Mode(StrEnum):
    """How the benchmark client sends: closed-loop unary calls, a stream, or at a fixed rate."""

    UNARY = "unary"
    STREAM = "stream"
    RATE = "rate"


@dataclass(frozen=True, slots=True)
class Case:
    """A closed loop with `in_flight` requests, or an open loop at `arrival_rate` per second."""

    mode: Mode
    in_flight: int = 0
    arrival_rate: float = 0.0
    streams: int = 0

    def __str__(self) -> str:
        if self.mode is Mode.RATE:
            return f"open loop, {self.arrival_rate:,g} requests/s"
        return f"{self.mode}, {self.in_flight} in flight"


@dataclass(frozen=True, slots=True)
class Server:
    """A target that is ready to be measured. `processes` holds the pids of each of its parts.

    `trees` holds the parts whose children count too. Each address in `also_send_to` receives the
    same load as `address`, and `node_cpu` limits each of the `nodes` to that many cores. `adapt`
    wraps each channel, for a server that does not offer the settlement API.
    """

    address: str
    processes: Mapping[str, Sequence[int]]
    served_after_s: float | None = None
    tls: Credentials | None = None
    cluster: Cluster | None = None
    trees: Parts = field(default_factory=dict)
    nodes: Sequence[int] = ()
    also_send_to: Sequence[str] = ()
    node_cpu: float | None = None
    adapt: Callable[[grpc.aio.Channel], grpc.aio.Channel] | None = None


Ready = Callable[[], Server]
"""Waits until all replicas are in sync and finds the leader, or raises `BenchError`."""


@dataclass(frozen=True, slots=True)
class Target:
    """A server or cluster to benchmark, which runs within the `start` context."""

    name: str
    start: Callable[[], AbstractContextManager[Ready]]


@dataclass(frozen=True, slots=True)
class Measurement:
    """Throughput, latency and CPU time of the approvals in one case, target and round."""

    rate: float
    p50_ms: float
    p99_ms: float
    cpu_us: Mapping[str, float]
    failed: int = 0
    node_memory_mib: float | None = None


@dataclass(frozen=True, slots=True)
class Comparison:
    """The measurements of one case, by target and round."""

    case: Case
    rounds: dict[str, list[Measurement]]

    def spread(self, name: str, metric: str) -> Spread:
        """Return the median, minimum and maximum of one target's metric over all rounds."""
        return Spread.of([getattr(each, metric) for each in self.rounds[name]])

    def ratio(self, name: str, to: str, metric: str) -> Spread:
        """Return the min, median and max per-round ratio of a metric between two targets."""
        pairs = zip(self.rounds[name], self.rounds[to], strict=True)
        return Spread.of([getattr(ours, metric) / getattr(other, metric) for ours, other in pairs])

    def pairs(self) -> list[tuple[str, str]]:
        """Return the pairs of target names to compare: each target with every earlier one."""
        names = list(self.rounds)
        return [(name, to) for number, name in enumerate(names) for to in names[:number]]


@dataclass(frozen=True, slots=True)
class Results:
    """All results of a benchmark. Idle CPU use and start-up time have one value per start."""

    comparisons: list[Comparison]
    overload: dict[str, list[OverloadResult]] = field(default_factory=dict)
    idle_cores: dict[str, list[float]] = field(default_factory=dict)
    served_after_s: dict[str, list[float]] = field(default_factory=dict)
    terminals: int = 1
    rtt_ms: float = 0.0
    added_fsync_ms: int | None = None


@dataclass(frozen=True, slots=True)
class Schedule:
    """The number and duration of a benchmark's rounds.

    With `isolate`, only the measured target runs, at the cost of a restart in every round.
    """

    rounds: int
    seconds: float
    warm_up_s: float
    isolate: bool = False
    idle_s: float = 1.0


class Benchmark:
    """Measures every case on every target, starting targets on demand and stopping them after."""

    def __init__(
        self,
        targets: Sequence[Target],
        cases: Sequence[Case],
        overload: OverloadPlan | None,
        schedule: Schedule,
        log: Callable[[str], None],
        terminals: int = 1,
    ) -> None:
        """Prepare a benchmark that measures every case on every target.

        Each loaded node has its own `terminals`, which stay the same from the warm-up on.
        """
        self._source = cache(lambda node: requests(terminals))
        self._targets = targets
        self._overload = overload
        self._schedule = schedule
        self._log = log
        self._stacks = {target.name: ExitStack() for target in targets}
        self._running: dict[str, Ready] = {}
        self._results = Results([], terminals=terminals)
        for case in cases:
            names = [UNARY_ECHO, *self._stacks] if case.mode is Mode.STREAM else list(self._stacks)
            self._results.comparisons.append(Comparison(case, {name: [] for name in names}))

    def run(self) -> Results:
        """Run all benchmark rounds on every target. Raises `BenchError`."""
        with ExitStack() as cleanup:
            for stack in self._stacks.values():
                cleanup.push(stack)
            if not self._schedule.isolate:  # the first measurement has the same idle neighbours
                for target in self._targets:
                    self._start(target)
            if self._results.comparisons:
                for label, target in self._rounds(self._targets):
                    self._measure_cases(label, target)
            if self._overload is not None:
                for label, target in self._rounds([t for t in self._targets if t.name != ECHO]):
                    self._measure_overload(label, target, self._overload)
        return self._results

    def _rounds(self, targets: Sequence[Target]) -> Iterator[tuple[str, Target]]:
        """Yield a label and a target for every round, in interleaved order."""
        for number, order in interleave(targets, self._schedule.rounds):
            for target in order:
                yield f"round {number}/{self._schedule.rounds}, {target.name}", target
                if self._schedule.isolate:
                    self._stop(target)

    def _measure_cases(self, label: str, target: Target) -> None:
        """Measure every case on one target, and add the results to their comparisons."""
        ready, done = self._start(target), dict[Case, Measurement]()

        def measure_once(case: Case) -> Measurement:
            """Measure a benchmark case, reusing the result if this round already measured it."""
            if case not in done:
                found = done[case] = self._measure(ready(), case, self._schedule.seconds)
                self._log(f"{label}, {case}: {found.rate:,.0f}/s, p50 {found.p50_ms:.1f} ms")
            return done[case]

        for each in self._results.comparisons:
            each.rounds[target.name].append(measure_once(each.case))
            if target.name == ECHO and UNARY_ECHO in each.rounds:
                each.rounds[UNARY_ECHO].append(measure_once(Case(Mode.UNARY, each.case.in_flight)))

    def _measure(self, server: Server, case: Case, seconds: float) -> Measurement:
        """Run one benchmark measurement on a new event loop."""
        return uvloop.run(measure(server, case, seconds, self._source))

    def _measure_overload(self, label: str, target: Target, plan: OverloadPlan) -> None:
        """Run the overload experiment on a target, and stop it if it does not recover."""
        cluster = self._start(target)().cluster
        assert cluster is not None
        result = run_overload(cluster, plan)
        self._results.overload.setdefault(target.name, []).append(result)
        self._log(f"{label}, overload: {result}")
        if result.recovery_s is None:  # its backlog would distort the next measurement
            cluster.kill([node.name for node in cluster.topology.nodes])
            self._stop(target)

    def _start(self, target: Target) -> Ready:
        """Start and warm up a benchmark target if needed; return a function giving its server."""
        name, schedule = target.name, self._schedule
        if name not in self._running:
            self._running[name] = self._stacks[name].enter_context(target.start())
            server = self._running[name]()
            if server.served_after_s is not None:
                self._results.served_after_s.setdefault(name, []).append(server.served_after_s)
            with cpu_time(server.processes, server.trees) as used_s:
                time.sleep(schedule.idle_s)
            cores = sum(used_s.values()) / schedule.idle_s
            self._results.idle_cores.setdefault(name, []).append(cores)
            if schedule.warm_up_s:
                self._measure(server, Case(Mode.UNARY, 64), schedule.warm_up_s)
        return self._running[name]

    def _stop(self, target: Target) -> None:
        """Stop a benchmark target's processes if they are running."""
        self._running.pop(target.name, None)
        self._stacks[target.name].close()


async def measure(
    server: Server,
    case: Case,
    seconds: float,
    source: Callable[[int], Requests] = lambda node: requests(),
) -> Measurement:
    """Measure one case's throughput, latency and CPU use on new channels to the server.

    `source(n)` supplies the requests for the nth node. Raises `BenchError`.
    """
    asyncio.get_running_loop().set_exception_handler(ignore_late_completion)
    async with AsyncExitStack() as stack:
        channels = []
        for address in (server.address, *server.also_send_to):
            channel = await stack.enter_async_context(dial(address, server.tls))
            await wait_connected(channel, address)
            channels.append(server.adapt(channel) if server.adapt else channel)
        if server.node_cpu:
            stack.enter_context(cpu_limit(server.nodes, server.node_cpu))
            await asyncio.sleep(_LIMITER_START_S)
        processes = {**server.processes, "client": (psutil.Process().pid,)}
        with cpu_time(processes, server.trees) as used_s:
            start_s = perf_counter()
            samples = await asyncio.gather(
                *(_send(each, case, seconds, source(node)) for node, each in enumerate(channels))
            )
            elapsed_s = perf_counter() - start_s
    latencies_ms = [latency for each in samples for latency in each.latencies_ms]
    approved = len(latencies_ms)
    if not approved:
        raise BenchError(f"{server.address} approved no request in {seconds:g} s ({case})")
    return Measurement(
        rate=approved / elapsed_s,
        p50_ms=quantile(latencies_ms, 0.50),
        p99_ms=quantile(latencies_ms, 0.99),
        cpu_us={part: 1e6 * each / approved for part, each in used_s.items()},
        failed=sum(each.failed for each in samples),
        node_memory_mib=peak_memory_mib(server.nodes),
    )


async def _send(channel: grpc.aio.Channel, case: Case, seconds: float, source: Requests) -> Sample:
    """Generate the case's load on a channel, and return the latencies and failures."""
    if case.mode is Mode.UNARY:
        return await run_unary(channel, case.in_flight, seconds, source)
    if case.mode is Mode.STREAM:
        return await run_streams(channel, case.in_flight, seconds, case.streams, source)
    async with asyncio.TaskGroup() as tasks:
        client = OpenLoopClient([[channel]], tasks, DEADLINE_S, source=source)
        arrivals = await client.offer(case.arrival_rate, perf_counter(), seconds)
    latencies_ms = [each.latency_s * 1000.0 for each in arrivals if each.latency_s < math.inf]
    return Sample(latencies_ms, failed=len(arrivals) - len(latencies_ms))
