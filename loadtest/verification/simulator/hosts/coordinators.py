"""Runs the real coordinator code on the simulated network, one per failure domain (X5)."""

import asyncio
from collections.abc import Mapping
from functools import lru_cache, partial

from coordinator.event_log import EventRecorder
from coordinator.monitor.monitor import Monitor
from coordinator.monitor.probe import UNREACHABLE, classify_failure
from coordinator.monitor.settings import CoordinatorSettings, MonitoredNode
from coordinator.monitor.site_health import ProbeResult
from coordinator.records import Keys, Reach
from coordinator.runtime.clocks import EventStamp
from coordinator.runtime.structured_log import NO_FACTS
from kessai_client.wire import METHODS
from kessai_wire import settlement_pb2
from loadtest.client.request import Call
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.grpc import (
    NO_LISTENER,
    Answer,
    Attempt,
    Status,
    raise_if_failed,
    settlement,
)
from loadtest.verification.simulator.hosts.host import RestartableHost
from loadtest.verification.simulator.hosts.node import ClusterContext, NodeIncarnation
from loadtest.verification.simulator.loop import VirtualLoop
from loadtest.verification.simulator.plan import CLUSTER, ETCD


class SimCoordinator(RestartableHost):
    """A simulated host that runs the coordinator of one failure domain.

    It probes the nodes through the payment API, as a terminal would.
    """

    def __init__(self, place: str, sim: ClusterContext) -> None:
        super().__init__(f"watch-{place}", place, sim)
        self._sim: ClusterContext = sim
        self._stamps = 0

    def start(self) -> None:
        """Start a fresh process, unless one is running."""
        if self.up:
            return
        loop = self._new_incarnation_loop()
        self._sim.emit(EventKind.RESTART, self.name, f"incarnation {self.incarnation}")
        loop.enter(partial(self._start_tasks, loop))

    def _start_tasks(self, loop: VirtualLoop) -> None:
        """Start the coordinator's monitor and event recorder on `loop`."""
        sim, setup = self._sim, self._sim.setup
        settings = CoordinatorSettings(
            cluster=CLUSTER,
            name=self.name,
            place=self.site,
            etcd=(ETCD,),
            nodes=tuple(MonitoredNode(node, site, node) for node, site in setup.nodes.items()),
            switching=setup.switching,
            etcd_deadline_ms=setup.timings.etcd_deadline_ms,
        )
        etcd = sim.etcd_client(self.name, loop)
        recorder = EventRecorder(etcd, Keys(CLUSTER), self.name, self.site, self.wall_ms)
        dial = partial(SimProbeChannel, sim, self.name)
        monitor = Monitor(settings, etcd, recorder, self.log, dial, self._next_event_stamp)
        for work in (recorder.run(), monitor.run()):
            loop.create_task(work).add_done_callback(raise_if_failed)

    def log(self, kind: str, detail: str, facts: Mapping[str, int | str] = NO_FACTS) -> None:
        """Emit one of the coordinator's log lines as an event."""
        self._sim.emit(EventKind.SAID, self.name, f"{kind}: {detail}")

    def _next_event_stamp(self) -> EventStamp:
        """Return the wall-clock time and a new sequence number for a recorded event."""
        self._stamps += 1
        return EventStamp(self.wall_ms(), f"{self._stamps:08d}")


class SimProbeChannel:
    """A simulated connection over which a coordinator probes one node."""

    def __init__(self, sim: ClusterContext, caller: str, node: str) -> None:
        self._sim = sim
        self._caller = caller
        self._node = node
        self._waiting: dict[asyncio.Future[ProbeResult], None] = {}

    async def inquire(self, key: str, within_s: float) -> ProbeResult:
        """Send an inquiry to the node's real API handler."""
        loop = asyncio.get_running_loop()
        response: asyncio.Future[ProbeResult] = loop.create_future()
        self._waiting[response] = None

        def on_response(result: Answer) -> None:
            """Complete the pending probe with the node's response, unless it has already ended."""
            if not response.done():
                response.set_result(_to_probe_result(result))

        request = settlement_pb2.InquireRequest(idempotency_key=key).SerializeToString()
        path = METHODS[Call.INQUIRE].path
        attempt: Attempt[NodeIncarnation] = Attempt(
            self._caller, settlement(path, request), within_s * 1000, on_response
        )
        self._sim.nodes[self._node].rpc_server.call(attempt, "probe")
        timer = loop.call_later(within_s, on_response, NO_LISTENER)
        try:
            return await response
        finally:
            timer.cancel()
            del self._waiting[response]

    async def accepts_connections(self, within_s: float) -> bool:
        """Whether a TCP connect would succeed, as it does even for a paused process."""
        both = {(self._caller, self._node), (self._node, self._caller)}
        if both & self._sim.network.cut:
            await asyncio.sleep(within_s)
            return False
        return self._sim.nodes[self._node].loop is not None

    async def resolves_quickly(self, connect_timeout_s: float) -> bool:
        """Return True, because the simulated network has no DNS."""
        return True

    async def reconnect(self) -> None:
        """End every pending probe as unreachable, as dropping the connection would."""
        for response in list(self._waiting):
            if not response.done():
                response.set_result(UNREACHABLE)

    async def close(self) -> None:
        """End every pending health probe as unreachable."""
        await self.reconnect()


@lru_cache(maxsize=64)  # most probes get the same few answers
def _to_probe_result(result: Answer) -> ProbeResult:
    """Convert an inquiry's response or gRPC error status to a coordinator's probe result."""
    if isinstance(result, Status):
        return classify_failure(result.code, result.details)
    return ProbeResult(Reach.SERVES)
