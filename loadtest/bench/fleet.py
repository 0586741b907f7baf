"""Measures how a fleet of terminals, each with its own certificate, returns after a failover.

All terminals dial the new leader as soon as it serves. That is the worst case for the leader, and
leaves out the time in which real terminals search for it.
"""

import asyncio
import itertools
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Final

import msgspec
import uvloop

from coordinator.runtime.garbage import tune_garbage_collector
from coordinator.tls.names import CLUSTER_CA, SHOPS_CA, Role
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import NodeStatus, leader_of
from deploy.tls import authority
from deploy.topology import Topology
from loadtest.bench.light_terminal import Dialling, LightTerminal, RedialPacer
from loadtest.bench.usage import cpu_time
from loadtest.evidence.events import EventLog
from loadtest.runs.watch import ClusterObserver, WaitTimeout
from loadtest.stress.closed_loop import BenchError, requests
from loadtest.stress.cpu_limit import cpu_limit
from loadtest.stress.overload import LeaderMonitor

_PATIENT: Final = Dialling(timeout_s=20.0, interval_s=0.2)
_SET_UP_CONCURRENCY: Final = 16
_SET_UP_TIMEOUT_S: Final = 60.0
_PAYMENT_INTERVAL_S: Final = 0.25
"""Keeps the connected terminal under its rate limit, whose rejections would count as latency."""
_STATUS_INTERVAL_S: Final = 0.5
_MIN_REDIALS_PER_S: Final = 200
_REDIALS_PER_ADMISSION: Final = 2


class FleetPlan(msgspec.Struct, frozen=True):
    """One round's settings. `node_cpu` limits each node that survives, in cores."""

    terminals: int
    dialling: Dialling
    node_cpu: float | None
    timeout_s: float


class FleetRound(msgspec.Struct, frozen=True):
    """One failover. Times count from the kill, and are None if the round ended first."""

    paid: int
    half_paid_s: float | None
    all_paid_s: float | None
    dials_per_terminal: float
    handshakes_per_terminal: float
    connected_p50_ms: float
    """The latency of a terminal that connected to the new leader ahead of the fleet."""
    connected_max_ms: float
    waiting_handshakes: int
    """The largest backlog that a node reported."""
    leader_memory_mib: float
    leader_cpu_s: float
    client_cpu_s: float
    second_failover: bool


def measure(cluster: Cluster, plan: FleetPlan) -> FleetRound:
    """Connect the fleet, kill the leader, and measure until every terminal has paid again.

    The round also ends at a second failover, and at the plan's timeout. Raises `BenchError`.
    """
    old = _await_leader(cluster)
    survivors = {
        node.name: pid
        for node in cluster.topology.nodes
        if node.name != old.node and (pid := cluster.pid(node.name))
    }
    addresses = cluster.topology.terminal_endpoints
    with ExitStack() as stack:
        terminals = _create_terminals(cluster.topology, plan.terminals + 1)
        connected, *fleet = (stack.enter_context(closing(each)) for each in terminals)
        stack.enter_context(cpu_limit(survivors.values(), plan.node_cpu))
        uvloop.run(_connect_gradually(fleet, addresses[old.node]))
        for terminal in fleet:
            terminal.prepare()
            terminal.dials = terminal.handshakes = 0
        # A full collection of so many terminals would stall all of them.
        stack.enter_context(tune_garbage_collector())
        killed_at_s = time.monotonic()
        cluster.kill([old.node])
        for terminal in fleet:
            terminal.close()
        leader = _await_leader(cluster)
        uvloop.run(_connect_gradually([connected], addresses[leader.node]))
        storm = _Storm(cluster, addresses[leader.node], LeaderMonitor(leader, survivors))
        client_cpu_before_s = time.process_time()
        with cpu_time({"leader": [survivors[leader.node]]}, {}) as used_s:
            storm.run(fleet, connected, plan)
    paid_s = [at_s - killed_at_s for at_s in storm.paid_at_s]
    half = (len(fleet) + 1) // 2
    return FleetRound(
        paid=len(paid_s),
        half_paid_s=paid_s[half - 1] if len(paid_s) >= half else None,
        all_paid_s=paid_s[-1] if len(paid_s) == len(fleet) else None,
        dials_per_terminal=sum(terminal.dials for terminal in fleet) / len(fleet),
        handshakes_per_terminal=sum(terminal.handshakes for terminal in fleet) / len(fleet),
        connected_p50_ms=median(storm.latencies_ms),
        connected_max_ms=max(storm.latencies_ms),
        waiting_handshakes=storm.waiting_handshakes,
        leader_memory_mib=storm.monitor.memory_mib,
        leader_cpu_s=used_s["leader"],
        client_cpu_s=time.process_time() - client_cpu_before_s,
        second_failover=storm.monitor.changes > 0,
    )


class _Storm:
    """The fleet's return to one leader.

    The connected terminal and the status polls have threads of their own, so that they do not wait
    in the fleet's event loop.
    """

    def __init__(self, cluster: Cluster, address: str, monitor: LeaderMonitor) -> None:
        self.monitor = monitor
        self.paid_at_s: list[float] = []
        self.latencies_ms: list[float] = []
        self.waiting_handshakes = 0
        self._cluster = cluster
        self._address = address
        self._ended = threading.Event()

    def run(
        self, fleet: Sequence[LightTerminal], connected: LightTerminal, plan: FleetPlan
    ) -> None:
        """Run the round to its end. Raises `BenchError`."""
        with ThreadPoolExecutor(2) as threads:
            try:
                observers = (
                    threads.submit(self._watch_leader),
                    threads.submit(lambda: uvloop.run(self._time_payments(connected))),
                )
                uvloop.run(self._pay_all(fleet, plan))
            finally:
                self._ended.set()
        for observer in observers:
            observer.result()
        self.monitor.sample(self._cluster.statuses())

    async def _pay_all(self, fleet: Sequence[LightTerminal], plan: FleetPlan) -> None:
        """Let every terminal pay once, and hold its connection until the round ends."""

        async def pay(terminal: LightTerminal) -> None:
            """Pay, and end the round if this terminal is the last."""
            await terminal.pay(self._address, plan.dialling)
            self.paid_at_s.append(time.monotonic())
            if len(self.paid_at_s) == len(fleet):
                self._ended.set()
            await terminal.stay_connected()

        payments = asyncio.gather(*map(pay, fleet))
        await self._wait_for_end(payments, time.monotonic() + plan.timeout_s)

    async def _time_payments(self, terminal: LightTerminal) -> None:
        """Time one payment after another. One that is unanswered at the end counts until then."""
        while True:
            began_s = time.monotonic()
            await self._wait_for_end(asyncio.create_task(terminal.pay(self._address, _PATIENT)))
            self.latencies_ms.append((time.monotonic() - began_s) * 1000)
            if self._ended.is_set():
                return
            await asyncio.sleep(_PAYMENT_INTERVAL_S)

    async def _wait_for_end(
        self, work: asyncio.Future[None] | asyncio.Future[list[None]], until_s: float = float("inf")
    ) -> None:
        """Wait for `work` and raise its error, or cancel it when the round ends."""
        try:
            while not self._ended.is_set() and time.monotonic() < until_s:
                await asyncio.wait([work], timeout=_PAYMENT_INTERVAL_S)
                if work.done():
                    work.result()
                    return
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    def _watch_leader(self) -> None:
        """Sample the leader's memory, backlog and epoch, and end the round at a second failover."""
        while not self._ended.wait(_STATUS_INTERVAL_S):
            statuses = self._cluster.statuses()
            self.monitor.sample(statuses)
            for status in filter(None, statuses.values()):
                self.waiting_handshakes = max(self.waiting_handshakes, status.waiting_handshakes)
            if leader_of(statuses) and self.monitor.changes:
                self._ended.set()


def _await_leader(cluster: Cluster) -> NodeStatus:
    """Return the status of the serving leader, once there is one. Raises `BenchError`."""
    try:
        return ClusterObserver(cluster, EventLog()).await_leader(_SET_UP_TIMEOUT_S, lambda _: "")
    except WaitTimeout as problem:
        raise BenchError(str(problem)) from problem


def _create_terminals(topology: Topology, count: int) -> Iterator[LightTerminal]:
    """Yield terminals, each with a new certificate from the temporary cluster's merchant CA."""
    folder = Path(topology.tls)
    ca = authority.load_ca(folder / SHOPS_CA)
    admitted_per_s = topology.firewall.new_connections_per_s if topology.firewall else 0
    pacer = RedialPacer(max(_MIN_REDIALS_PER_S, _REDIALS_PER_ADMISSION * admitted_per_s))
    for sale in itertools.islice(requests(count), count):
        name = f"{sale.merchant_id}/{sale.terminal_id}"
        pair = authority.sign(ca, topology.cluster, Role.TERMINAL, name, hosts=(), days=1)
        file = folder / "bench-terminal.pem"  # `ssl` loads keys only from files
        file.write_bytes(pair.certificate_pem + pair.key_pem)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        context.load_verify_locations(folder / CLUSTER_CA)
        context.load_cert_chain(file)
        file.unlink()
        yield LightTerminal(context, sale, pacer)


async def _connect_gradually(terminals: Sequence[LightTerminal], address: str) -> None:
    """Let each terminal pay once, a few at a time. Raises `BenchError`."""
    remaining = iter(terminals)

    async def pay_in_turn() -> None:
        """Take terminals until none is left."""
        for terminal in remaining:
            await asyncio.wait_for(terminal.pay(address, _PATIENT), _SET_UP_TIMEOUT_S)

    try:
        await asyncio.gather(*(pay_in_turn() for _ in range(_SET_UP_CONCURRENCY)))
    except TimeoutError as problem:
        raise BenchError(f"{address} approved no sale in {_SET_UP_TIMEOUT_S:.0f} s") from problem
