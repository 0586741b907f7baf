"""The coordinators, one in each place (X5): the real monitor and recorder, on simulated wires."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial

from coordinator.clocks import Stamp
from coordinator.event_log import Recorder
from coordinator.journal import NO_FACTS
from coordinator.monitor.monitor import Monitor
from coordinator.monitor.probe import NOBODY_THERE, meaning
from coordinator.monitor.settings import CoordinatorSettings, Watched
from coordinator.monitor.site_health import Answer
from coordinator.records import Keys, Reach
from kessai_client.wire import METHODS
from kessai_wire import settlement_pb2
from loadtest.client.request import Call
from loadtest.simulator.events import Kind
from loadtest.simulator.grpc import NO_LISTENER, Attempt, Status, result, settlement
from loadtest.simulator.grpc import Answer as Told
from loadtest.simulator.loop import VirtualLoop
from loadtest.simulator.node import ClusterContext, Life, Process
from loadtest.simulator.plan import CLUSTER, ETCD


class SimWatch(Process):
    """The coordinator of one place: a host, with one process after another.

    It looks at the nodes as terminals do, over the links from its own name.
    """

    def __init__(self, place: str, ground: ClusterContext) -> None:
        super().__init__(f"watch-{place}", place, ground)
        self._stamps = 0

    def start(self) -> None:
        """A new life, which knows nothing of the one before."""
        if self.up:
            return
        loop = self._live()
        self._ground.happened(Kind.RESTART, self.name, f"life {self.life}")
        loop.enter(partial(self._begin, loop))

    def _begin(self, loop: VirtualLoop) -> None:
        ground, setup = self._ground, self._ground.setup
        settings = CoordinatorSettings(
            cluster=CLUSTER,
            name=self.name,
            place=self.site,
            etcd=(ETCD,),
            nodes=tuple(Watched(node, site, node) for node, site in setup.nodes.items()),
            switching=setup.switching,
            etcd_deadline_ms=setup.timings.etcd_deadline_ms,
        )
        registry = ground.registry(self.name, loop)
        recorder = Recorder(registry, Keys(CLUSTER), self.name, self.site, self.wall_ms)
        dial = partial(SimLine, ground, self.name)
        monitor = Monitor(settings, registry, recorder, self.say, dial, self._stamp)
        for work in (recorder.run(), monitor.run()):
            loop.create_task(work).add_done_callback(result)

    def say(self, kind: str, detail: str, facts: Mapping[str, int | str] = NO_FACTS) -> None:
        """What its process writes into its log."""
        self._ground.happened(Kind.SAID, self.name, f"{kind}: {detail}")

    def _stamp(self) -> Stamp:
        self._stamps += 1
        return Stamp(self.wall_ms(), f"{self._stamps:08d}")


class SimLine:
    """The probe's `Line` from address `caller` to `node`."""

    def __init__(self, ground: ClusterContext, caller: str, node: str) -> None:
        self._ground = ground
        self._caller = caller
        self._node = node
        self._waiting: dict[asyncio.Future[Answer], None] = {}

    async def inquire(self, key: str, within_s: float) -> Answer:
        """The node's real front answers."""
        loop = asyncio.get_running_loop()
        heard: asyncio.Future[Answer] = loop.create_future()
        self._waiting[heard] = None

        def hear(told: Told) -> None:
            if not heard.done():
                heard.set_result(_meaning(told))

        question = settlement_pb2.InquireRequest(idempotency_key=key).SerializeToString()
        path = METHODS[Call.INQUIRE].path
        attempt: Attempt[Life] = Attempt(
            self._caller, settlement(path, question), within_s * 1000, hear
        )
        self._ground.nodes[self._node].front.call(attempt, "probe")
        timer = loop.call_later(within_s, hear, NO_LISTENER)
        try:
            return await heard
        finally:
            timer.cancel()
            del self._waiting[heard]

    async def is_there(self, within_s: float) -> bool:
        """A host's kernel answers also for a process that stands still."""
        both = {(self._caller, self._node), (self._node, self._caller)}
        if both & self._ground.network.cut:
            await asyncio.sleep(within_s)
            return False
        return self._ground.nodes[self._node].loop is not None

    async def anew(self) -> None:
        for heard in list(self._waiting):
            if not heard.done():
                heard.set_result(NOBODY_THERE)

    async def close(self) -> None:
        await self.anew()


def _meaning(told: Told) -> Answer:
    if isinstance(told, Status):
        return meaning(told.code, told.details)
    return Answer(Reach.SERVES)
