"""A node of a simulated day: its disks, and its processes one after another, each watched."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from coordinator.configuration import ReplicaId
from coordinator.election_messages import ElectionEvent
from coordinator.records import NodeRecord
from coordinator.session import Session
from loadtest.simulator.context import SimContext
from loadtest.simulator.disk import SimDisk
from loadtest.simulator.events import Glance, Kind, Step, glance
from loadtest.simulator.grpc import Attempt, Front, Status, Unanswered, result, service
from loadtest.simulator.loop import VirtualLoop
from loadtest.simulator.observer import see
from loadtest.simulator.plan import CLUSTER
from loadtest.simulator.store import SimStore
from node.driver import Progress
from node.ledger.commands import newest_format
from node.process import RECORDED
from node.replication import Replica
from node.replication.interface import Event, Input, Output, PeerRefused
from node.replication.messages import Message, Offer
from node.storage import FULL, SnapshotFile, StoreFull, StoreRefused
from node.wiring import hand_over, make_engine, make_replica

T = TypeVar("T")
OnStep = Callable[["Observed", Input, Glance, Glance, Output], None]


@dataclass(slots=True)
class ClusterContext(SimContext):
    """A simulation's shared environment together with its settlement nodes."""

    nodes: dict[str, SimNode] = field(default_factory=dict)


class Observed(Replica):
    """The core's replica, unchanged. `on_step` is called after every step, with a glance at the
    replica before it and one after."""

    def __init__(self, *parts: Any, on_step: OnStep, **more: Any) -> None:
        super().__init__(*parts, **more)
        self._on_step = on_step
        self._seen = glance(self)  # nothing changes between steps

    def step(self, input: Input, now: float) -> Output:
        before = self._seen
        output = super().step(input, now)
        after = self._seen = glance(self)
        self._on_step(self, input, before, after, output)
        return output


class Process:
    """A host with one process after another; `loop` is that of the present one."""

    def __init__(self, name: str, site: str, ground: ClusterContext) -> None:
        self.name = name
        self.site = site
        self.loop: VirtualLoop | None = None
        self.life = 0
        self.clock_error_ms = 0.0
        """By how much its wall clock is wrong."""
        self._ground = ground
        self._dead: list[VirtualLoop] = []  # swept up by nobody before the day is over
        ground.network.attach(self)

    @property
    def up(self) -> bool:
        """Does its process run (or stand still)?"""
        return self.loop is not None

    def pause(self) -> None:
        """The process stands still."""
        if self.loop is not None and not self.loop.paused:
            self.loop.pause()
            self._ground.happened(Kind.PAUSE, self.name)

    def wake(self) -> None:
        """The process goes on where it stopped."""
        if self.loop is not None and self.loop.paused:
            self._ground.happened(Kind.WAKE, self.name)
            self.loop.wake()

    def _live(self, rate: float = 1.0) -> VirtualLoop:
        """Another life begins, on a loop of its own. `rate`: see `VirtualLoop`."""
        self.life += 1
        ground = self._ground
        draw = ground.dice.of(f"loop {self.name}")
        self.loop = VirtualLoop(f"{self.name}.{self.life}", ground.timeline, draw, rate=rate)
        return self.loop

    def crash(self, why: str = "killed") -> None:
        """The process is gone, and with it all that was not synced."""
        if self.loop is not None:
            self.loop.kill()
            self._dead.append(self.loop)
            self.loop = None
            self._ground.happened(Kind.CRASH, self.name, why)

    def wall_ms(self) -> int:
        """Its wall clock, in Unix milliseconds."""
        return self._ground.wall_ms(self.clock_error_ms)


_FETCH_S: Final = 2.0
_TRANSFER_S: Final = (0.005, 0.4)
_GIVEN_UP: Final = "this replica was discarded"
_ON_DISK: Final = ("OSError", FULL)
"""What a reason for silence has in it if the disk brought it about."""


class Life:
    """Made inside its own loop (`VirtualLoop.enter`); it ends when that is killed."""

    def __init__(
        self, node: SimNode, ground: ClusterContext, loop: VirtualLoop, store: SimStore
    ) -> None:
        self._node = node
        self._ground = ground
        self._loop = loop
        self._draw = ground.dice.of(f"replica {node.name}")
        self.store = store
        disk = store.recovered
        self.me = ReplicaId(node.name, disk.meta.disk_id)
        settings = ground.settings(node.name)
        self.replica = make_replica(
            settings,
            disk,
            loop.time() * 1000,
            life=f"{node.name}.{node.life}",
            random=self._draw.random,
            build=partial(Observed, on_step=self._on_step),
        )
        self.engine = make_engine(
            settings,
            self.replica,
            store,
            disk,
            readers=loop.threads,
            send=self._send,
            journal=self._on_event,
            say=lambda kind, words: None,
            fetch_file=self._fetch_file,
            connected=self._connected,
            clock_ms=node.wall_ms,
            steady_ms=lambda: loop.time() * 1000,
        )
        self.service = service(self.engine)
        self.driver = self.engine.driver
        self.session = Session(
            ground.registry(node.name, loop),
            CLUSTER,
            NodeRecord(
                node.name,
                self.me.disk,
                node.site,
                settings.terminals,
                settings.peers,
                disk.end.index,
                "ready",
                newest_format(),
            ),
            settings.timings.lease_ms,
            settings.timings.etcd_deadline_ms,
            self._on_election,
            life=f"{node.name}.{node.life}",
            clock_ms=node.wall_ms,
        )
        self.session.on_clock = self.engine.batcher.stamps.told
        self.driver.session = self.session
        store.start(self.driver)
        self.driver.start()
        loop.create_task(self._stand()).add_done_callback(result)

    async def _stand(self) -> None:
        """Until it leaves; raises what its session, or the driver below it, died of."""
        await self.session.start()
        await self.session.wait()

    # -- peers -----------------------------------------------------------------------------------

    def _send(self, target: str, message: Message) -> None:
        node, me = self._ground.nodes[target], self.me

        def receive() -> None:
            if node.running is not None:
                node.running.driver.hear(me, (message,))

        self._ground.network.send(
            self._node.name,
            target,
            receive,
            type(message).__name__,
            refused=lambda: self.driver.feed(PeerRefused(target)),
        )

    async def _fetch_file(self, source: str, offer: Offer, part: Path, progress: Progress) -> None:
        """As node/transport/snapshot_transfer does: ask for the file, have it cut short by
        whatever happens."""
        network, me = self._ground.network, self._node.name
        wanted: asyncio.Future[SnapshotFile | None] = self._loop.create_future()

        def give() -> None:
            there = self._ground.nodes[source].running
            file = there.store.snapshot_file(offer.index, offer.hash) if there else None
            network.send(source, me, lambda: take(file), "snapshot", stream=True)

        def take(file: SnapshotFile | None) -> None:
            if not wanted.done():
                wanted.set_result(file)

        network.send(me, source, give, "snapshot wanted", stream=True)
        try:
            async with asyncio.timeout(_FETCH_S):
                file = await wanted
                await asyncio.sleep(self._draw.uniform(*_TRANSFER_S))
        except TimeoutError:
            raise ConnectionError("the peer does not answer") from None
        there = self._ground.nodes[source].running
        if file is None or there is None or (source, me) in network.cut:
            raise ConnectionError("cut short")
        self.store.keep_part(part, file)
        progress(1, 1)

    def _connected(self) -> dict[str, bool]:
        """To whom a connection stands now: for people alone."""
        ground, me = self._ground, self._node.name
        return {
            name: peer.running is not None and not {(me, name), (name, me)} & ground.network.cut
            for name, peer in ground.nodes.items()
            if name != me
        }

    # -- etcd ------------------------------------------------------------------------------------

    def _on_election(self, event: ElectionEvent) -> None:
        try:
            self.engine.on_election(event)
        except StoreRefused as problem:
            self._ground.broken("E1", f"{self.me}: {problem}")

    # -- whoever watches -------------------------------------------------------------------------

    def _on_event(self, event: Event) -> None:
        self._node.log.append((self._node.wall_ms(), event))
        if event.kind in RECORDED:
            state = self.replica.state
            self.session.record(event.kind, event.detail, state.promised, state.commit)
        if event.kind == "halted":
            if not self._is_foreseen(event.detail):
                self._ground.broken("M2" if "violation" in event.detail else "defect", event.detail)
            self._ground.happened(Kind.HALTED, self._node.name, event.detail)
            if FULL in event.detail:
                self._node.wait_for_room()
        elif event.kind == "breach" and not self._is_foreseen(event.detail):
            self._ground.broken("M2", event.detail)
        elif event.kind == "rolled-back":
            accused = ReplicaId.parse(event.detail.partition(" ")[0])
            if not self._ground.nodes[accused.node].has_lied(accused.disk):
                self._ground.broken("D5", f"{self._node.name} of a good disk: {event.detail}")

    def _is_foreseen(self, why: str) -> bool:
        """Has a replica halted for what befell its disk? Else it is a breach, or a fault in the
        program; but one that a promotion with loss has given up without having heard of it may
        meet a leader that has other entries than it has (X4)."""
        if why.startswith("storage failed"):
            return any(words in why for words in _ON_DISK)
        configuration = self._ground.etcd.configuration
        if why.startswith(_GIVEN_UP):
            return configuration is not None and self.me in configuration.given_up
        counts = configuration is not None and self.me in configuration.members
        return self._node.disk.began_ms < self._ground.promoted_ms and not counts

    def _on_step(
        self, replica: Observed, input: Input, before: Glance, after: Glance, output: Output
    ) -> None:
        ground, node = self._ground, self._node
        if node.loop is not self._loop:
            ground.broken("fault in the simulator", f"{self.me} goes on after its end")
        see(ground, self.me, node.life, replica, input, output)
        ground.timeline.note(
            f"{after.role} {after.promised} {after.commit} {after.applied} {after.last} "
            f"{len(output.send)} {len(output.persist)} {replica.state.log.last.hash.hex()}"
        )
        step = Step(ground.timeline.now, node.name, node.life, input, before, after, output)
        for listener in ground.listeners:
            listener(step)

    # -- leaving ---------------------------------------------------------------------------------

    async def leave(self) -> None:
        """A planned stop: hand over first, as node/process.py does (H1)."""
        await hand_over(self.driver)
        self.driver.stop()
        await self.session.stop()
        self.store.close()


_ROOM_MS: Final = 500.0
"""How often a node that ran out of room looks whether there is some."""


class SimNode(Process):
    """A host with one disk at a time; `running` is its present life.

    `disks` are all that it ever had, the present one last; `clock_rate`: seconds of the monotonic
    clock of its *next* life a true second.
    """

    def __init__(self, name: str, ground: ClusterContext) -> None:
        super().__init__(name, ground.setup.nodes[name], ground)
        self.clock_rate = 1.0
        self.returns = False
        """Does it begin again when a planned stop has ended? In the calm it does."""
        self.running: Life | None = None
        self.log: list[tuple[int, Event]] = []
        """What its processes told, each with its wall clock."""
        self.front: Front[Life] = Front(self, ground.network)
        self.disks = ground.disks.setdefault(name, [])
        self.disk = self._new_disk()

    def _new_disk(self) -> SimDisk:
        ground = self._ground
        disk = SimDisk(
            self.name,
            f"disk{len(self.disks) + 1}",
            ground.timeline,
            ground.dice.of(f"disk {self.name}"),
            ground.happened,
        )
        self.disks.append(disk)
        return disk

    def start(self) -> None:
        """A new life from what is on the disk. A disk that is refused is put aside (D6)."""
        if self.up:
            return
        loop = self._live(self.clock_rate)
        on = f"life {self.life} on {self.disk.meta.disk_id}"
        self._ground.happened(Kind.RESTART, self.name, on)
        loop.enter(self._begin)

    def _begin(self) -> None:
        assert self.loop is not None
        try:
            store = self._open()
        except StoreFull:
            self.wait_for_room()
            return
        except StoreRefused as problem:
            self._ground.happened(Kind.DISK_REFUSED, self.name, str(problem))
            if not self.disk.lied:
                self._ground.broken("D5", f"a good disk was refused: {problem}")
            self.disk = self._new_disk()
            store = self._open()
        self.running = Life(self, self._ground, self.loop, store)

    def _open(self) -> SimStore:
        assert self.loop is not None
        setup, draw = self._ground.setup, self._ground.dice.of(f"store {self.name}")
        return SimStore(self.disk, self.loop, draw, setup.disk, setup.limits.entries_in_memory)

    def crash(self, why: str = "killed") -> None:
        if self.loop is None:
            return
        self.running = None
        super().crash(why)
        self.disk.crash()
        self.front.reset()

    def stop(self) -> None:
        """A planned stop: it takes its leave, then its process ends."""
        life, loop = self.running, self.loop
        if life is None or loop is None:
            return

        async def leave() -> None:
            await life.leave()
            # Not from inside: a process that is gone runs nothing, not even the end of this.
            self._ground.timeline.after(0.0, ended)

        def ended() -> None:
            if self.running is life:
                self.crash("stopped")
                if self.returns:
                    self.start()

        loop.enter(lambda: loop.create_task(leave()))

    def lose_disk(self) -> None:
        """Everything on its disk is gone; it comes back as another replica (D6)."""
        self.crash("its disk is lost")
        self._ground.happened(Kind.DISK_LOST, self.name, self.disk.meta.disk_id)
        self.disk = self._new_disk()

    # -- what befalls its disk -------------------------------------------------------------------

    def wait_for_room(self) -> None:
        """Its disk is full: the process ends, and begins again once there is room."""
        timeline, life = self._ground.timeline, self.life

        def look() -> None:
            if self.disk.is_full:
                timeline.after(_ROOM_MS, look)
            else:
                self.start()

        def end() -> None:
            if self.life == life:
                self.crash("no room on its disk")
                look()

        timeline.after(50.0, end)

    def has_lied(self, disk_id: str) -> bool:
        """Did one of its disks forget what it had synced? Only such a one may be called rolled
        back by its peers (D5)."""
        return any(disk.lied for disk in self.disks if disk.meta.disk_id == disk_id)


async def call(
    ground: ClusterContext,
    caller: str,
    node: str,
    what: str,
    work: Callable[[Life], Awaitable[T]],
    within_s: float,
) -> T:
    """Have `work` done by the process of `node`, and hear what came of it.

    To be called as the process of host `caller`. Raises `Unanswered`.
    """
    heard: asyncio.Future[T | Status] = asyncio.get_running_loop().create_future()

    def hear(answer: T | Status) -> None:
        if not heard.done():
            heard.set_result(answer)

    attempt: Attempt[Life] = Attempt(
        caller, lambda life, context: work(life), within_s * 1000, hear
    )
    ground.nodes[node].front.call(attempt, what)
    try:
        async with asyncio.timeout(within_s):
            answer = await heard
    except TimeoutError:
        raise Unanswered(f"{node}: no answer in time") from None
    if isinstance(answer, Status):
        raise Unanswered(f"{node}: {answer.message}")
    return answer


class Outsider:
    """A host that stands in no site, and whose process always runs."""

    def __init__(self, name: str, ground: ClusterContext) -> None:
        self.name = name
        self.loop = VirtualLoop(name, ground.timeline, ground.dice.of(f"loop {name}"))
        self._ground = ground
        ground.network.attach(self)
