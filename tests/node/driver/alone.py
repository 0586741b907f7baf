"""Runs a leader from a node's real parts: store, replica, driver, batcher and engine.

One process, no sockets; whoever campaigns wins.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import (
    Campaign,
    ChangeConfiguration,
    ConfigurationSeen,
    ElectionEvent,
    ElectionRequest,
    GuardPassed,
    LeaderSeen,
    Resign,
    Won,
)
from coordinator.records import NodeRecord
from coordinator.runtime.clocks import wall_ms
from node.embedded.replicated_ledger import ReplicatedLedger
from node.embedded.snapshots import Progress
from node.embedded.wiring import Environment, Wiring
from node.group_commit import FixedPacer
from node.health.processor import HostProcessor
from node.ledger.commands import newest_format
from node.replication import Replica
from node.replication.interface import Event
from node.replication.messages import Ack, Append, Fence, Message, Offer, Promise
from node.settings import Peer, Settings, Timings
from node.storage import Store

CLUSTER = "tokyo"


def _resigned(epoch: int) -> None:
    """Fail the test, because the leader is not expected to resign."""
    raise AssertionError("it leads to the end")


class _Elections:
    """Replaces the etcd session. Every campaign wins."""

    def __init__(
        self,
        me: ReplicaId,
        peers: Collection[ReplicaId],
        deliver: Callable[[ElectionEvent], None],
        promised: int,
        resign: Callable[[int], None],
        log_format: int,
    ) -> None:
        members = {"a": frozenset({me, *peers})}
        self.configuration = Configuration(CLUSTER, "a", members, 1, log_format=log_format)
        self._resign = resign
        self._me = me
        self._deliver = deliver
        self._epoch = promised + 10
        self.nodes: dict[str, NodeRecord] = {}

    def submit(self, request: ElectionRequest) -> None:
        if isinstance(request, Resign):
            self._resign(request.epoch)
            return
        if isinstance(request, ChangeConfiguration):
            self._deliver(GuardPassed(request.change, request.revision + 1))
            return
        assert isinstance(request, Campaign), "there is no other site"
        self._epoch += 1
        for event in (
            LeaderSeen(self._epoch, self._me.node, self._me.disk, self._epoch),
            Won(request.attempt, self._epoch, self.configuration, 5),
        ):
            asyncio.get_running_loop().call_soon(self._deliver, event)

    def set_leading(self, is_leading: bool) -> None:
        """Ignore the role, because no other node waits for this one."""

    def set_health_checks(self, enabled: bool) -> None:
        """Ignore the health checks, because this fake has no etcd session."""

    def record(self, kind: str, why: str, epoch: int, index: int, facts: object = None) -> None:
        """Ignore an event for the cluster's event log."""

    async def promotion_epoch(self) -> int:
        return 0


async def no_snapshot(source: str, offer: Offer, part: Path, progress: Progress) -> None:
    """Stand in for the snapshot download of a node that has no peers."""
    raise AssertionError("there is nobody to fetch from")


def _answer(message: Message) -> Message | None:
    """Return the response of a healthy peer that has persisted everything sent to it."""
    match message:
        case Append(epoch, round_, previous, _, _, entries):
            return Ack(epoch, round_, previous + len(entries))
        case Fence(epoch):
            return Promise(epoch, 0, 0, 0, wall_ms=wall_ms())
    return None


@asynccontextmanager
async def leading(
    folder: Path,
    clock_ms: Callable[[], int] = wall_ms,
    on_event: Callable[[Event], None] = lambda event: None,
    *,
    peers: Sequence[str] = (),
    eviction_ms: int = 1500,
    fault_file: Path | None = None,
    resign: Callable[[int], None] = _resigned,
    log_format: int = newest_format(),
) -> AsyncIterator[ReplicatedLedger]:
    """Yield the engine of a serving leader whose store is in `folder`.

    `peers` count, too, are well, and answer at once; without any it leads alone. `resign` is told
    the epoch that it gives back.
    """
    others = tuple(Peer(name, "a", "h:4", "h:5") for name in peers or ("a2",))
    timings = Timings(eviction_ms=eviction_ms)
    addresses = "h:1", "h:2", "h:3", "h:6"
    settings = Settings("c", "a1", "a", str(folder), *addresses, (), others, timings)
    store, recovered = Store.open(folder, node="a1", fault_file=fault_file)
    store.bind_cluster(CLUSTER)
    loop, readers = asyncio.get_running_loop(), ThreadPoolExecutor(4)
    serves = asyncio.Event()

    def send(node: str, message: Message) -> None:
        if node in peers and (answer := _answer(message)):
            loop.call_soon(engine.driver.receive, ReplicaId(node, f"d{node}"), (answer,))

    def observe(event: Event) -> None:
        on_event(event)
        if event.kind == "serving":
            serves.set()

    environment = Environment(
        store=store,
        recovered=recovered,
        readers=readers,
        etcd=None,
        send=send,
        connected=dict,
        fetch_file=no_snapshot,
        connect_to_acquirer=None,
        clock_ms=clock_ms,
        steady_ms=lambda: loop.time() * 1000,
        random=lambda: 0.5,
        random_id=lambda size: "one",
        pacer=FixedPacer(0.0),
        processor=HostProcessor(),
        build_replica=Replica,
        log=lambda kind, detail: None,
        log_acquirer=lambda kind, detail: None,
        on_event=observe,
        on_etcd_change=lambda change: None,
        on_refused=pytest.fail,
        extend_status=lambda status: None,
    )
    members = [ReplicaId(name, f"d{name}") for name in peers]
    me = ReplicaId("a1", recovered.meta.disk_id)
    elections = _Elections(
        me,
        members,
        lambda event: engine.driver.process(event),
        recovered.meta.promised,
        resign,
        log_format,
    )
    with mock.patch("node.embedded.wiring.Session", return_value=elections):
        engine = Wiring(settings, environment).engine
    store.start(engine.driver)
    engine.driver.start()
    engine.driver.process(ConfigurationSeen(elections.configuration, 5))
    engine.driver.process(LeaderSeen(0, "", "", 6))
    try:
        async with asyncio.timeout(30):
            await serves.wait()
        yield engine
    finally:
        engine.driver.stop()
        store.close()
        readers.shutdown(wait=False)
