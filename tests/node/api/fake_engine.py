"""A scriptable `Engine` for API server tests, which records the requests that it receives."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

from kessai_wire.control_pb2 import (
    AuditReply,
    CorrectTimeReply,
    CourseReply,
    FenceReply,
    FinishUpgradeReply,
    MoveReply,
    NodeStatus,
    WindowsReply,
)
from node.api.shedding import AdmissionQueue
from node.engine import EngineError, InquiryResult
from node.ledger.admission import Refusal
from node.ledger.apply import Interim
from node.ledger.commands import Command, Outcome, Receipt, ServiceTotal, State
from node.ledger.tables import Record
from node.settings import Limits

Answer = Receipt | Refusal | EngineError


def approved(command: Command, *, index: int = 7) -> Receipt:
    """Build an approval receipt for `command`."""
    return Receipt(
        key=command.key,
        fingerprint=command.fingerprint,
        outcome=Outcome.APPROVED,
        response_code="00",
        rrn="632700000007",
        approval_code="A1B2C3",
        state=State.CAPTURED,
        balance_minor=None,
        settled_at_ms=1_795_400_000_000,
        index=index,
        reason="",
    )


def altered(status: NodeStatus, **fields: Any) -> NodeStatus:
    """Return a copy of `status` with these fields replaced."""
    copy = NodeStatus()
    copy.CopyFrom(status)
    for name, value in fields.items():
        copy.ClearField(name)
        copy.MergeFrom(NodeStatus(**{name: value}))
    return copy


@dataclass
class FakeEngine:
    """`answer` decides each command's result. With `hold` set, results wait for `release`."""

    answer: Callable[[Command], Answer] = approved
    hold: bool = False
    raise_at_once: EngineError | None = None
    inquiry: Record | None = None
    read_error: EngineError | None = None
    totals: tuple[ServiceTotal, ...] = ()
    node_status: NodeStatus = field(default_factory=lambda: NodeStatus(node="n1", serving=True))
    handed_to: list[str] = field(default_factory=list)
    switched_to: list[str] = field(default_factory=list)
    promised: int = 7
    asked: list[Command] = field(default_factory=list)
    reads: list[tuple[str, int] | str] = field(default_factory=list)
    waiting: list[tuple[Command, asyncio.Future[Receipt | Refusal]]] = field(default_factory=list)
    most_waiting: int = 0
    admission: AdmissionQueue = field(default_factory=lambda: AdmissionQueue(Limits()))
    came: asyncio.Event = field(default_factory=asyncio.Event)

    def submit(self, command: Command) -> asyncio.Future[Receipt | Refusal]:
        self.asked.append(command)
        if self.raise_at_once is not None:
            raise self.raise_at_once
        future: asyncio.Future[Receipt | Refusal] = asyncio.get_running_loop().create_future()
        self.waiting.append((command, future))
        self.most_waiting = max(self.most_waiting, len(self.waiting))
        self.came.set()
        if not self.hold:
            asyncio.get_running_loop().call_soon(self.release)
        return future

    async def holds(self, many: int) -> None:
        """Wait until at least `many` submitted commands are pending."""
        while len(self.waiting) < many:
            self.came.clear()
            await self.came.wait()

    def release(self) -> None:
        """Resolve every pending command, in one burst."""
        waiting, self.waiting = self.waiting, []
        for command, future in waiting:
            if future.cancelled():
                continue
            answer = self.answer(command)
            if isinstance(answer, EngineError):
                future.set_exception(answer)
            else:
                future.set_result(answer)

    async def inquire(self, key: str) -> InquiryResult:
        self.reads.append(key)
        if self.read_error is not None:
            raise self.read_error
        return InquiryResult(self.inquiry, 41)

    async def read_interim_totals(self, terminal: str, service: int) -> Interim:
        self.reads.append((terminal, service))
        if self.read_error is not None:
            raise self.read_error
        return Interim(self.totals, 42, 1_795_400_000_123)

    async def recent_batches(self, after_index: int) -> CourseReply:
        return CourseReply(index=[after_index + 1], stamp_ms=[1], settled=[1])

    async def correct_time(self, caller_ms: int) -> CorrectTimeReply:
        return CorrectTimeReply(now_ms=caller_ms)

    async def read_windows(self) -> WindowsReply:
        return WindowsReply(now_ms=1)

    async def replace_windows(self, text: bytes) -> WindowsReply:
        return WindowsReply(windows=text)

    def status(self) -> NodeStatus:
        return self.node_status

    async def handover(self, target: str) -> MoveReply:
        self.handed_to.append(target)
        return MoveReply(started=True, target=target or "n2")

    async def audit(self, at_index: int, incremental: bool = False) -> AuditReply:
        if self.read_error is not None:
            raise self.read_error
        return AuditReply(
            node="n1",
            index=at_index,
            chain_hash=b"\1" * 32,
            ledger_digest=b"\2" * 32,
            totals_json="{}",
            records=3,
            incremental=incremental,
        )

    async def export(self, at_index: int) -> AsyncIterator[list[str]]:
        yield ['{"a":1}', '{"b":2}']
        if self.read_error is not None:
            raise self.read_error
        yield ['{"c":3}']

    async def switch_site(self, site: str) -> MoveReply:
        if self.read_error is not None:
            raise self.read_error
        self.switched_to.append(site)
        return MoveReply(started=True, target=f"{site}1")

    async def set_copies_min(self, copies_min: int) -> str:
        return "a2 is away"

    async def finish_upgrade(self, copies_min: int = 0) -> FinishUpgradeReply:
        return FinishUpgradeReply(log_format=1, refused="a2 is away")

    async def fence(self, epoch: int) -> FenceReply:
        if self.read_error is not None:
            raise self.read_error
        promised = epoch > self.promised
        self.promised = max(epoch, self.promised)
        return FenceReply(
            promised=promised,
            disk_id="d1",
            last_epoch=6,
            last_index=41,
            commit_index=40,
        )

    async def export_since(self, after_index: int) -> AsyncIterator[list[str]]:
        yield [f'{{"index":{after_index + 1}}}', f'{{"index":{after_index + 2}}}']
        if self.read_error is not None:
            raise self.read_error
        yield [f'{{"index":{after_index + 3}}}']
