"""The interface between the gRPC front and what settles: one verb, a few reads, what may go wrong.

The front knows nothing of logs, quorums or files. It checks a request, hands a `Command` to an
`Engine` and waits; the engine answers many waiting requests in one burst. What operators ask for is
answered in the messages of proto/control.proto, whose fields are explained there.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Protocol

import msgspec

from kessai_wire.control_pb2 import (
    AuditReply,
    CourseReply,
    FenceReply,
    FinishUpgradeReply,
    MoveReply,
    NodeStatus,
    WindowsReply,
)
from node.ledger.admission import Refusal
from node.ledger.apply import Interim
from node.ledger.commands import Command, Receipt
from node.ledger.tables import Record


class EngineError(Exception):
    """The engine has no answer of its own: nothing here is a fact about the payment itself."""

    leader_endpoint = ""  # where the leader is; "" where that is not known, or does not help
    retry_after_ms = 0


class LeaderElsewhere(EngineError):
    """This node does not lead, or leads no more."""

    def __init__(self, leader_endpoint: str = "") -> None:
        super().__init__(leader_endpoint)
        self.leader_endpoint = leader_endpoint


class NotLeader(LeaderElsewhere):
    """This node does not lead; the command never reached a log."""


class NotProposed(LeaderElsewhere):
    """The leadership ended while the command still waited: it never reached a log (T9)."""


class OutcomeUnknown(LeaderElsewhere):
    """The command was proposed and its leader lost the lead: it may or may not be settled (T9)."""


class NoQuorum(EngineError):
    """No write quorum, so nothing can be settled or read as current; nothing was proposed."""

    retry_after_ms = 200


class Overloaded(EngineError):
    """The bounded queue is full; the command never entered it."""

    retry_after_ms = 50


class StorageDown(EngineError):
    """This node's disk can vouch for nothing; another node may."""

    def __init__(self, reason: str, leader_endpoint: str = "") -> None:
        super().__init__(reason)
        self.leader_endpoint = leader_endpoint


class EtcdUnavailable(EngineError):
    """What is asked for needs a word from etcd, which does not answer; nothing was done."""

    retry_after_ms = 1000


class AuditUnavailable(EngineError):
    """The audit asked for cannot be made: its index is not reached in time, or already passed."""


class InquiryResult(msgspec.Struct, frozen=True):
    """A read that was current when it was answered (R1): `record` is None for an unknown key."""

    record: Record | None
    commit_index: int


class Engine(Protocol):
    """What the front asks of the thing that settles. All of it is called on the event loop."""

    def submit(self, command: Command) -> asyncio.Future[Receipt | Refusal]:
        """Ask for one settlement; never blocks.

        The future holds a `Receipt` (approved, declined, replayed), a `Refusal` (nothing went into
        the log), or one of the `EngineError`s above. `NotLeader`, `NoQuorum`, `Overloaded` and
        `StorageDown` may also be raised at once, which costs less than a future. Cancelling the
        future says that nobody waits any more (the caller's deadline has passed, or its connection
        is gone): the engine drops such a command unless it is already proposed, and must expect to
        find the future cancelled when it has the answer.
        """
        ...

    async def inquire(self, key: str) -> InquiryResult:
        """What became of `key`, never older than any answer already given (R1).

        Raises `NotLeader`, `NoQuorum`, `OutcomeUnknown` (the lead was lost while reading),
        `Overloaded`, `StorageDown`.
        """
        ...

    async def interim(self, terminal: str, service: int) -> Interim | Refusal:
        """Totals of a terminal, `service` 0 for all; may be read on any replica (R2). A service
        window may refuse them.

        Raises `StorageDown`.
        """
        ...

    def status(self) -> NodeStatus:
        """What this node says of itself now."""
        ...

    async def handover(self, target: str) -> MoveReply:
        """Begin a planned change of leader; an empty target lets the leader choose (H1)."""
        ...

    async def audit(self, at_index: int, incremental: bool = False) -> AuditReply:
        """A full or routine audit at exactly `at_index` (0: now). Cancelling the call stops it.

        Raises `AuditUnavailable`, `StorageDown`.
        """
        ...

    def export(self, at_index: int) -> AsyncIterator[list[str]]:
        """The ledger at `at_index` (0: now) as JSON lines, some at a time.

        Raises `AuditUnavailable`, `StorageDown`, at the first step.
        """
        ...

    async def switch_site(self, site: str) -> MoveReply:
        """Begin a planned switch of the active site (H2)."""
        ...

    async def finish_upgrade(self, copies_min: int = 0) -> FinishUpgradeReply:
        """Have the cluster write the newest format of log entries, if every node reads it, and hold
        so many copies at least (E6)."""
        ...

    async def course(self, after_index: int) -> CourseReply:
        """The newest entries above this one, and how long requests have waited here."""
        ...

    async def read_windows(self) -> WindowsReply:
        """The service windows in force, as this replica has them. Raises `StorageDown`."""
        ...

    async def order_windows(self, text: bytes) -> WindowsReply:
        """Put these into force (node/ledger/windows.py); says why not, where they are not."""
        ...

    async def fence(self, epoch: int) -> FenceReply:
        """Vow, durably, to obey nobody below `epoch`, if a promotion holds that in etcd (X4).

        Raises `StorageDown`, `EtcdUnavailable`.
        """
        ...

    def since(self, after_index: int) -> AsyncIterator[list[str]]:
        """What was settled above `after_index`: records as `export` has them, some at a time.

        Then, of kind "possible", the commands that are in the log here and not in the ledger: this
        replica cannot know whether they were settled. Raises `StorageDown`, at the first step.
        """
        ...
