"""The operators of a simulated cluster: they initialise it, hand over, switch sites, and promote a
site with whatever that loses (X4).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

import msgspec

from coordinator import site_switch
from coordinator.bootstrap import InitialiseError, Plan, initialise
from coordinator.clocks import Stamp
from coordinator.configuration import Configuration, ReplicaId, SwitchRefused, majority
from coordinator.keyvalue import RegistryError
from deploy.operations.forced_promotion import NotFenced, PromotionResult, promote
from kessai_wire.control_pb2 import FenceReply, MoveReply, NodeStatus, WindowsReply
from loadtest.simulator.events import Happened, Kind, Told
from loadtest.simulator.grpc import Unanswered, result
from loadtest.simulator.invariants import Violation
from loadtest.simulator.node import ClusterContext, Life, Outsider, call
from loadtest.simulator.plan import CLUSTER
from node.ledger.commands import Service, decode_batch
from node.ledger.windows import Act, Stop, Window, Windows, decode_windows, encode_windows
from node.replication.log import Entry

T = TypeVar("T")

BY: Final = "desk"
STOPPED: Final = (Service.CREDIT, Service.E_MONEY)
"""What its windows stop."""

_CLUSTER_ID: Final = "sim-cluster"
_NODES_MS: Final = 20_000
_STATUS_S: Final = 1.0
_ASK_S: Final = 5.0
_FENCE_S: Final = 2.0
_LIST_S: Final = 10.0
_PATIENCE_S: Final = 2.0
_LOOK_EVERY_S: Final = 0.05

_AGAIN_S: Final = 0.3
"""How soon an operator tries again what etcd did not answer."""


@dataclass(slots=True)
class Loss:
    """One promotion with loss. `settled`: the keys that were committed and went then. `listed`: the
    keys that the operator's list names; None as long as there is no list."""

    settled: frozenset[str]
    listed: frozenset[str] | None = None


class Desk(Outsider):
    """Where the operators sit.

    `losses` are those of the promotions that were made, in order.
    """

    def __init__(self, ground: ClusterContext) -> None:
        super().__init__(BY, ground)
        self.losses: list[Loss] = []
        self._registry = ground.registry(BY, self.loop)
        self._turn = asyncio.Lock()
        self._work: dict[asyncio.Task[None], None] = {}
        self._stamps = 0
        self._logs: dict[ReplicaId, Sequence[Entry]] = {}  # of the promotion under way
        ground.listeners = (*ground.listeners, self._hear)

    # -- what operators are asked for ------------------------------------------------------------

    def initialise(self) -> None:
        """Make the first configuration, as soon as every node has published itself (E1)."""
        setup = self._ground.setup
        plan = Plan(setup.sites, next(iter(setup.sites)), setup.copies_min, _CLUSTER_ID)

        async def work() -> None:
            while True:  # asking again with the same cluster id is harmless
                with suppress(InitialiseError, RegistryError):
                    await initialise(self._registry, CLUSTER, plan, _NODES_MS)
                    return
                await asyncio.sleep(_AGAIN_S)

        self._begin("the first configuration", work)

    def handover(self) -> None:
        """Ask the leader to hand over (H1)."""
        self._begin("handover", self._handover)

    def switch(self, to: str) -> None:
        """Make `to` the active site without loss: through the leader (H2), or past one that is
        gone (E5)."""
        self._begin(f"switch to site {to}", partial(self._switch, to))

    def stop_services(self, for_ms: int) -> None:
        """Order a service window that begins now."""
        self._begin(f"a service window of {for_ms} ms", partial(self._stop_services, for_ms))

    def promote(self, to: str) -> None:
        """Make `to` the active site with whatever that loses (X4)."""
        self._begin(f"promotion of site {to}", partial(self._promote, to))

    def _begin(self, what: str, work: Callable[[], Awaitable[None]]) -> None:
        def begin() -> None:
            self._ground.happened(Kind.ASKED, self.name, what)
            task = self.loop.create_task(self._do(what, work))
            self._work[task] = None
            task.add_done_callback(self._work.pop)
            task.add_done_callback(result)

        self.loop.enter(begin)

    async def _do(self, what: str, work: Callable[[], Awaitable[None]]) -> None:
        async with self._turn:
            try:
                await work()
            except (SwitchRefused, InitialiseError, RegistryError, Unanswered) as problem:
                self._ground.happened(Kind.REFUSED, self.name, f"{what}: {problem}")

    # -- without loss ----------------------------------------------------------------------------

    async def _handover(self) -> None:
        leader = await self._leader()
        if leader is None:
            raise SwitchRefused("nobody leads")
        await self._move(leader, lambda life: life.engine.handover(""))

    async def _switch(self, to: str) -> None:
        leader = await self._leader()
        if leader is None:
            why = f"{BY} asked for it, and no leader answered"
            await site_switch.switch(
                self._registry, CLUSTER, to, by=BY, why=why, stamp=self._stamp()
            )
        else:
            await self._move(leader, lambda life: life.engine.switch_site(to))

    async def _move(self, leader: NodeStatus, ask: Callable[[Life], Awaitable[MoveReply]]) -> None:
        begun = await self._call(leader.node, "planned move", ask, _ASK_S)
        if not begun.started:
            raise SwitchRefused(f"{leader.node} refuses: {begun.reason}")

    async def _stop_services(self, for_ms: int) -> None:
        leader = await self._leader()
        if leader is None:
            raise SwitchRefused("nobody leads")

        async def ask(life: Life) -> WindowsReply:
            reply = await life.engine.read_windows()
            now = decode_windows(reply.windows)
            stops = (Stop(reply.now_ms, tuple(Act), STOPPED),)
            revision = now.revision + 1
            window = Window(f"w{revision}", reply.now_ms, reply.now_ms + for_ms, stops)
            wanted = Windows(revision, (*now.windows, window))
            return await life.engine.order_windows(encode_windows(wanted))

        reply = await self._call(leader.node, "a service window", ask, _ASK_S)
        if reply.refused:
            raise SwitchRefused(reply.refused)

    async def _leader(self) -> NodeStatus | None:
        """Who leads and serves; a moment without anybody may be a handover."""
        until = self.loop.time() + _PATIENCE_S
        while True:
            found = await self._everywhere("status", _status, _STATUS_S)
            leaders = [each for each in found.values() if each.role == "leader" and each.serving]
            if leaders or self.loop.time() > until:
                return max(leaders, key=lambda each: each.epoch, default=None)
            await asyncio.sleep(_LOOK_EVERY_S)

    # -- with loss -------------------------------------------------------------------------------

    async def _promote(self, to: str) -> None:
        ground = self._ground

        def make(*, off: bool) -> Awaitable[PromotionResult]:
            return promote(
                self._registry,
                partial(self._fence, to, off),
                CLUSTER,
                ground.setup.nodes,
                to,
                by=BY,
                off=off,
                stamp=self._stamp,
            )

        try:
            promoted = await make(off=False)
        except NotFenced:
            if any(node.up for node in ground.nodes.values() if node.site != to):
                raise
            promoted = await make(off=True)
        await self._list(promoted)

    async def _fence(self, to: str, off: bool, epoch: int) -> dict[str, FenceReply]:
        """A replica's log counts as it was when it vowed: whatever is settled later is on no list.
        That of a site that is off counts as it is."""
        logs: dict[ReplicaId, Sequence[Entry]] = {}
        if off:
            old = [node for node in self._ground.nodes.values() if node.site != to]
            logs = {ReplicaId(n.name, n.disk.disk_id): tuple(n.disk.entries) for n in old}

        async def vow(life: Life) -> FenceReply:
            answer = await life.engine.fence(epoch)
            if answer.promised:
                disk = self._ground.nodes[life.me.node].disk
                logs[life.me] = tuple(disk.entries[: answer.last_index])
            return answer

        self._logs = logs
        return await self._everywhere("fence", vow, _FENCE_S)

    def _hear(self, told: Told) -> None:
        """Judge a promotion when it takes effect, which may be before its answer comes, or without
        one."""
        if not isinstance(told, Happened) or told.kind is not Kind.PROMOTED:
            return
        configuration, revision = self._ground.etcd.configuration, self._ground.etcd.revision
        assert configuration is not None, "a site was promoted"
        kept = self._kept(configuration)
        hashes = {entry.hash for entry in kept}
        gone = [
            entry
            for replica, log in self._logs.items()
            if self._ground.setup.nodes[replica.node] != configuration.active_site
            for entry in log
            if entry.hash not in hashes
        ]
        witness = self._ground.witness
        lost = [entry for entry in witness.committed.values() if entry.hash not in hashes]
        self.losses.append(Loss(keys_of(lost) - keys_of(kept)))
        try:
            witness.promoted(hashes, gone, revision)
        except Violation as violation:
            self._ground.broken(violation.invariant, violation.words)

    def _kept(self, configuration: Configuration) -> Sequence[Entry]:
        """The least that any takeover quorum of those that go on finds."""
        logs = [self._logs.get(each, ()) for each in configuration.active_set]
        logs.sort(key=lambda log: (log[-1].epoch, len(log)) if log else (0, 0), reverse=True)
        return logs[majority(len(logs)) - 1]

    async def _list(self, promoted: PromotionResult) -> None:
        """The list comes from the first that can be asked. If that is the best of all, and the old
        site was fenced, it must name everything that was settled and went."""
        loss, whole = self.losses[-1], promoted.fenced
        for donor in promoted.donors:
            since = partial(_since, donor.after_index, donor.disk_id)
            try:
                lines = await self._call(donor.node, "list", since, _LIST_S)
            except Unanswered:
                whole = False
                continue
            loss.listed = frozenset(msgspec.json.decode(line)["key"] for line in lines)
            missing = sorted(loss.settled - loss.listed) if whole else []
            if missing:
                words = f"{', '.join(missing)}: settled, given up, and not listed"
                self._ground.broken("X4", words)
            return

    # -- nodes -----------------------------------------------------------------------------------

    async def _everywhere(
        self, what: str, work: Callable[[Life], Awaitable[T]], within_s: float
    ) -> dict[str, T]:
        """The answers of all nodes that answer, by name."""
        nodes = list(self._ground.setup.nodes)

        async def ask(node: str) -> T | None:
            with suppress(Unanswered):
                return await self._call(node, what, work, within_s)
            return None

        answers = await asyncio.gather(*map(ask, nodes))
        return {
            node: answer for node, answer in zip(nodes, answers, strict=True) if answer is not None
        }

    async def _call(
        self, node: str, what: str, work: Callable[[Life], Awaitable[T]], within_s: float
    ) -> T:
        return await call(self._ground, self.name, node, what, work, within_s)

    def _stamp(self) -> Stamp:
        self._stamps += 1
        return Stamp(self._ground.wall_ms(), f"{self._stamps:08d}")


def keys_of(entries: Iterable[Entry]) -> frozenset[str]:
    """The keys of every command in these entries."""
    return frozenset(
        command.key
        for entry in entries
        if entry.payload
        for command in decode_batch(entry.payload).commands
    )


async def _status(life: Life) -> NodeStatus:
    return life.engine.status()


async def _since(after_index: int, disk_id: str, life: Life) -> list[str]:
    if life.me.disk != disk_id:
        raise Unanswered("it is on another disk than it vowed on")
    return [line async for lines in life.engine.since(after_index) for line in lines]
