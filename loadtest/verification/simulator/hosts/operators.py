"""Simulated operator actions: initialisation, handover, switchover and promotion (X4)."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from coordinator import site_switch
from coordinator.bootstrap import BootstrapPlan, InitialiseError, initialise
from coordinator.configuration import Configuration, ReplicaId, SwitchRefused, majority
from coordinator.keyvalue import EtcdRequestError
from coordinator.runtime.clocks import EventStamp
from deploy.operations.forced_promotion import NotFenced, PromotionResult, promote
from kessai_wire.control_pb2 import FenceReply, MoveReply, NodeStatus, WindowsReply
from loadtest.verification.simulator.events import EventKind, SimEvent
from loadtest.verification.simulator.hosts.grpc import CallFailed, raise_if_failed
from loadtest.verification.simulator.hosts.node import (
    ClusterContext,
    ExternalHost,
    NodeIncarnation,
    call,
)
from loadtest.verification.simulator.invariants import Violation
from loadtest.verification.simulator.plan import CLUSTER
from node.ledger.commands import WITHOUT_RECORD, Command, Service, Type, decode_batch
from node.ledger.windows import TERMINAL_ACTS, Stop, Window, Windows, decode_windows, encode_windows
from node.replication.log import Entry

BY: Final = "desk"
STOPPED: Final = (Service.CREDIT, Service.E_MONEY)
"""The services that simulated service windows stop."""

_CLUSTER_ID: Final = "sim-cluster"
_NODES_MS: Final = 20_000
_STATUS_S: Final = 1.0
_CALL_TIMEOUT_S: Final = 5.0
_FENCE_S: Final = 2.0
_LIST_S: Final = 10.0
_LEADER_WAIT_S: Final = 2.0
_POLL_S: Final = 0.05

_RETRY_DELAY_S: Final = 0.3
"""Delay before retrying a failed etcd request."""


@dataclass(slots=True)
class PromotionLoss:
    """The payments lost in one promotion, and those reported as lost.

    `settled` holds the committed keys that were discarded. `listed` holds the keys in the
    operator's loss report, or None until there is one.
    """

    settled: frozenset[str]
    listed: frozenset[str] | None = None


class SimOperator(ExternalHost):
    """Runs operator commands against a simulated cluster, one at a time.

    `losses` records each promotion with loss, in order.
    """

    def __init__(self, sim: ClusterContext) -> None:
        super().__init__(BY, sim)
        self.losses: list[PromotionLoss] = []
        self._etcd = sim.etcd_client(BY, self.loop)
        self._command_lock = asyncio.Lock()
        self._work: dict[asyncio.Task[None], None] = {}
        self._stamps = 0
        self._logs: dict[ReplicaId, Sequence[Entry]] = {}  # for the promotion in progress
        sim.event_listeners.append(self._check_promotion)

    # -- commands ----------------------------------------------------------------------------------

    def initialise(self) -> None:
        """Write the cluster's first configuration once every node has registered in etcd (E1)."""
        setup = self._sim.setup
        plan = BootstrapPlan(setup.sites, next(iter(setup.sites)), setup.copies_min, _CLUSTER_ID)

        async def retry_initialise() -> None:
            """Retry the cluster's initialisation until it succeeds."""
            while True:  # retrying with the same cluster ID is idempotent
                with suppress(InitialiseError, EtcdRequestError):
                    await initialise(self._etcd, CLUSTER, plan, _NODES_MS)
                    return
                await asyncio.sleep(_RETRY_DELAY_S)

        self._start_command("the first configuration", retry_initialise)

    def handover(self) -> None:
        """Ask the leader to hand its leadership over to another node (H1)."""
        self._start_command("handover", self._handover)

    def switch(self, to: str) -> None:
        """Queue an operator command that makes a site active without losing data.

        It works through the leader (H2) or without one (E5).
        """
        self._start_command(f"switch to site {to}", partial(self._switch, to))

    def stop_services(self, for_ms: int) -> None:
        """Queue an operator command that suspends payment services for a time, starting now."""
        self._start_command(
            f"a service window of {for_ms} ms", partial(self._stop_services, for_ms)
        )

    def set_copies_min(self, leader: str, copies_min: int) -> None:
        """Queue an operator command that asks `leader` for a new `copies_min` (E7)."""
        what = f"copies_min {copies_min}"

        async def request() -> None:
            """Send the request once. Raises `SwitchRefused`."""
            refused = await self._call_node(
                leader, what, lambda node: node.engine.set_copies_min(copies_min), _STATUS_S
            )
            if refused:
                raise SwitchRefused(refused)

        self._start_command(what, request)

    def correct_time(self, clock_error_ms: float = 0.0) -> None:
        """Queue a correction of the ledger's time, from a machine whose clock has that error."""
        self._start_command("a correction of the time", partial(self._correct_time, clock_error_ms))

    @property
    def is_idle(self) -> bool:
        """Whether no command is running or queued."""
        return not self._work

    def promote(self, to: str) -> None:
        """Queue an operator command that forces a failover to a site, accepting data loss (X4)."""
        self._start_command(f"promotion of site {to}", partial(self._promote, to))

    def _start_command(self, what: str, work: Callable[[], Awaitable[None]]) -> None:
        """Queue an operator command on this host's event loop."""

        def begin() -> None:
            """Emit an event for the operator command and start the command as a task."""
            self._sim.emit(EventKind.ASKED, self.name, what)
            task = self.loop.create_task(self._run_command(what, work))
            self._work[task] = None
            task.add_done_callback(self._work.pop)
            task.add_done_callback(raise_if_failed)

        self.loop.enter(begin)

    async def _run_command(self, what: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run one command at a time, and emit an event if it is refused."""
        async with self._command_lock:
            try:
                await work()
            except (SwitchRefused, InitialiseError, EtcdRequestError, CallFailed) as problem:
                self._sim.emit(EventKind.REFUSED, self.name, f"{what}: {problem}")

    # -- without loss ----------------------------------------------------------------------------

    async def _handover(self) -> None:
        """Ask the current leader to hand over. Raises `SwitchRefused` if there is none."""
        leader = await self._leader()
        if leader is None:
            raise SwitchRefused("there is no leader")
        await self._request_move(leader, lambda process: process.engine.handover(""))

    async def _switch(self, to: str) -> None:
        """Switch the active site through the leader, or directly in etcd if there is none."""
        leader = await self._leader()
        if leader is None:
            why = f"{BY} asked for it, and no leader answered"
            await site_switch.switch_active_site(
                self._etcd, CLUSTER, to, by=BY, why=why, stamp=self._next_event_stamp()
            )
        else:
            await self._request_move(leader, lambda process: process.engine.switch_site(to))

    async def _request_move(
        self, leader: NodeStatus, request: Callable[[NodeIncarnation], Awaitable[MoveReply]]
    ) -> None:
        """Ask the leader for a handover or switchover. Raises `SwitchRefused`."""
        begun = await self._call_node(leader.node, "planned move", request, _CALL_TIMEOUT_S)
        if not begun.started:
            raise SwitchRefused(f"{leader.node} refuses: {begun.reason}")

    async def _stop_services(self, for_ms: int) -> None:
        """Ask the leader to add a service window that starts now.

        The window lasts `for_ms`.
        """
        leader = await self._leader()
        if leader is None:
            raise SwitchRefused("there is no leader")

        async def add_window(process: NodeIncarnation) -> WindowsReply:
            """Add a service window that starts now to the leader's schedule."""
            reply = await process.engine.read_windows()
            now = decode_windows(reply.windows)
            stops = (Stop(reply.now_ms, TERMINAL_ACTS, STOPPED),)
            revision = now.revision + 1
            window = Window(f"w{revision}", reply.now_ms, reply.now_ms + for_ms, stops)
            wanted = Windows(revision, (*now.windows, window))
            return await process.engine.replace_windows(encode_windows(wanted))

        reply = await self._call_node(leader.node, "a service window", add_window, _CALL_TIMEOUT_S)
        if reply.refused:
            raise SwitchRefused(reply.refused)

    async def _correct_time(self, clock_error_ms: float) -> None:
        """Ask the leader to set the ledger's time to its wall clock (C3)."""
        leader = await self._leader()
        if leader is None:
            raise SwitchRefused("there is no leader")
        now_ms = self._sim.wall_ms(clock_error_ms)
        reply = await self._call_node(
            leader.node,
            "a correction",
            lambda process: process.engine.correct_time(now_ms),
            _CALL_TIMEOUT_S,
        )
        if reply.refused:
            raise SwitchRefused(reply.refused)

    async def _leader(self) -> NodeStatus | None:
        """Return the serving leader, waiting briefly in case a handover is in progress."""
        until = self.loop.time() + _LEADER_WAIT_S
        while True:
            found = await self._call_all_nodes("status", _node_status, _STATUS_S)
            leaders = [each for each in found.values() if each.role == "leader" and each.serving]
            if leaders or self.loop.time() > until:
                return max(leaders, key=lambda each: each.epoch, default=None)
            await asyncio.sleep(_POLL_S)

    # -- with loss -------------------------------------------------------------------------------

    async def _promote(self, to: str) -> None:
        """Force a failover to site `to`, then fetch and check the loss report."""
        sim = self._sim

        def try_promote(*, off: bool) -> Awaitable[PromotionResult]:
            """Attempt a forced promotion; `off` states that the old site is powered off."""
            return promote(
                self._etcd,
                partial(self._fence, to, off),
                CLUSTER,
                sim.setup.nodes,
                to,
                by=BY,
                off=off,
                stamp=self._next_event_stamp,
            )

        try:
            promoted = await try_promote(off=False)
        except NotFenced:
            if any(node.up for node in sim.nodes.values() if node.site != to):
                raise
            promoted = await try_promote(off=True)
        await self._check_loss_report(promoted)

    async def _fence(self, to: str, off: bool, epoch: int) -> dict[str, FenceReply]:
        """Tell all nodes to reject leaders older than `epoch`, and return their replies by name.

        Each node's log is recorded at that moment. Later entries cannot be in the loss report. If
        the old site is `off`, its logs are read directly.
        """
        logs: dict[ReplicaId, Sequence[Entry]] = {}
        if off:
            old = [node for node in self._sim.nodes.values() if node.site != to]
            logs = {ReplicaId(n.name, n.disk.disk_id): tuple(n.disk.entries) for n in old}

        async def fence_node(process: NodeIncarnation) -> FenceReply:
            """Fence one node, and record its log if it promised the epoch."""
            response = await process.engine.fence(epoch)
            if response.promised:
                disk = self._sim.nodes[process.me.node].disk
                logs[process.me] = tuple(disk.entries[: response.last_index])
            return response

        self._logs = logs
        return await self._call_all_nodes("fence", fence_node, _FENCE_S)

    def _check_promotion(self, observed: SimEvent) -> None:
        """When etcd applies a forced failover, record the lost payments and check them (X4)."""
        if observed.kind is not EventKind.PROMOTED:
            return
        configuration, revision = self._sim.etcd.configuration, self._sim.etcd.revision
        assert configuration is not None, "a site was promoted"
        kept = self._surviving_log(configuration)
        hashes = {entry.hash for entry in kept}
        gone = [
            entry
            for replica, log in self._logs.items()
            if self._sim.setup.nodes[replica.node] != configuration.active_site
            for entry in log
            if entry.hash not in hashes
        ]
        invariants = self._sim.invariants
        lost = [entry for entry in invariants.committed.values() if entry.hash not in hashes]
        self.losses.append(PromotionLoss(_keys_lost(lost, kept)))
        try:
            invariants.check_promotion(hashes, gone, revision)
        except Violation as violation:
            self._sim.report_violation(violation.invariant, violation.words)

    def _surviving_log(self, configuration: Configuration) -> Sequence[Entry]:
        """Return the most up-to-date log that a majority of the active replicas match or exceed.

        Any new leader is sure to recover it after a forced failover.
        """
        logs = [self._logs.get(each, ()) for each in configuration.active_set]
        logs.sort(key=lambda log: (log[-1].epoch, len(log)) if log else (0, 0), reverse=True)
        return logs[majority(len(logs)) - 1]

    async def _check_loss_report(self, promoted: PromotionResult) -> None:
        """Fetch the list of payments that a forced failover lost, and check it.

        The first reachable donor supplies the list. If that is the best donor and the old site
        was fenced, the list must have every lost payment that the donor has not archived.
        """
        loss, must_be_complete = self.losses[-1], promoted.fenced
        for donor in promoted.donors:
            since = partial(_transactions_since, donor.after_index, donor.disk_id)
            try:
                lines = await self._call_node(donor.node, "list", since, _LIST_S)
            except CallFailed:
                must_be_complete = False
                continue
            loss.listed = frozenset(msgspec.json.decode(line)["key"] for line in lines)
            due = loss.settled - self._sim.archived_keys
            missing = sorted(due - loss.listed) if must_be_complete else []
            if missing:
                words = f"{', '.join(missing)}: committed and lost, but not in the loss report"
                self._sim.report_violation("X4", words)
            return

    # -- nodes -----------------------------------------------------------------------------------

    async def _call_all_nodes[T](
        self, what: str, work: Callable[[NodeIncarnation], Awaitable[T]], within_s: float
    ) -> dict[str, T]:
        """Call every node and return the successful responses by node name."""
        nodes = list(self._sim.setup.nodes)

        async def try_call(node: str) -> T | None:
            """Call one node and return its response, or None if the call fails."""
            with suppress(CallFailed):
                return await self._call_node(node, what, work, within_s)
            return None

        responses = await asyncio.gather(*map(try_call, nodes))
        return {
            node: response
            for node, response in zip(nodes, responses, strict=True)
            if response is not None
        }

    async def _call_node[T](
        self, node: str, what: str, work: Callable[[NodeIncarnation], Awaitable[T]], within_s: float
    ) -> T:
        """Run `work` on `node` through a simulated RPC that times out after `within_s`."""
        return await call(self._sim, self.name, node, what, work, within_s)

    def _next_event_stamp(self) -> EventStamp:
        """Return the simulated wall-clock time and the next value of this operator's counter."""
        self._stamps += 1
        return EventStamp(self._sim.wall_ms(), f"{self._stamps:08d}")


def keys_of(entries: Iterable[Entry]) -> frozenset[str]:
    """Return the idempotency key of every command in the entries, if it can have a record."""
    return frozenset(each.key for each in _commands_of(entries) if each.type not in WITHOUT_RECORD)


def _commands_of(entries: Iterable[Entry]) -> Iterator[Command]:
    """Yield the commands of the given log entries."""
    for entry in entries:
        if entry.payload:
            yield from decode_batch(entry.payload).commands


def _keys_lost(lost: Sequence[Entry], kept: Sequence[Entry]) -> frozenset[str]:
    """Return the keys that only the `lost` entries hold, or that only they resolve."""
    resolved = {each.original_key for each in _commands_of(lost) if each.type == Type.RESOLVE}
    endings = (Type.RESOLVE, Type.REVERSAL)
    resolved -= {each.original_key for each in _commands_of(kept) if each.type in endings}
    return (keys_of(lost) - keys_of(kept)) | (resolved & keys_of(kept))


async def _node_status(process: NodeIncarnation) -> NodeStatus:
    """Return the status of a running node's engine, for use as a simulated RPC."""
    return process.engine.status()


async def _transactions_since(
    after_index: int, disk_id: str, process: NodeIncarnation
) -> list[str]:
    """List a node's transactions after `after_index`, for the loss report."""
    if process.me.disk != disk_id:
        raise CallFailed("its disk was replaced after the fence")
    return [line async for lines in process.engine.export_since(after_index) for line in lines]
