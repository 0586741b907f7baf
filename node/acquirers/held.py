"""An operator's calls on the messages that acquirers have rejected (Q8)."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from node.command_queue import Answer
from node.engine import Engine, StorageDown, Unsupported
from node.ledger.commands import AcquirerResult, Receipt, Type, result_command
from node.ledger.services import APPROVED
from node.ledger.tables import (
    OutboxItem,
    Table,
    decode_decision,
    decode_outbox,
    terminal_of,
)

DECISIONS_PER_CALL: Final = 200
REASON_LENGTH_MAX: Final = 200

_ROWS_PER_READ: Final = 64


class HeldMessage(msgspec.Struct, frozen=True):
    """A message that its acquirer rejected with `code`. It has no card data.

    `version` tells it from the same message after a resend. `waiting` counts the later messages of
    its payment, which are not sent before it. It can be dismissed in `dismissal_wait_ms`.
    """

    acquirer: str
    rrn: str
    type: str
    amount_minor: int
    code: str
    merchant: str
    terminal: str
    payment_key: str
    payment_rrn: str
    queued_at_ms: int
    held_at_ms: int
    version: int
    waiting: int = 0
    dismissal_wait_ms: int = 0


class PastDecision(msgspec.Struct, frozen=True):
    """The record that an operator has chosen `action`, "resend" or "dismiss", for a message."""

    action: str
    decided_at_ms: int
    operator: str
    reason: str
    message: HeldMessage


def reason_error(reason: str) -> str:
    """Return why a text cannot be recorded as the reason for a decision, or else ""."""
    # Japanese text may have the ideographic space, which does not count as printable.
    is_one_line = reason.replace("\u3000", " ").isprintable()
    if reason.strip() and len(reason) <= REASON_LENGTH_MAX and is_one_line:
        return ""
    return f"the reason must be one line of 1 to {REASON_LENGTH_MAX} characters"


def dismissal_error(message: HeldMessage) -> str:
    """Return why a message with a `dismissal_wait_ms` must not be dismissed yet."""
    return (
        f"the payment of reversal {message.rrn} may still reach {message.acquirer}, and would stay "
        f"charged. Wait {math.ceil(message.dismissal_wait_ms / 1000)} s, then ask the acquirer "
        "about the payment before you dismiss its reversal"
    )


class HeldMessages:
    """Lists, resends and dismisses held messages. Every call raises `EngineError`.

    `on_change` gets the key of a payment whose outbox may have changed. `dismissal_wait_ms`
    returns how long a held item must still stay.
    """

    def __init__(
        self,
        engine: Engine,
        on_change: Callable[[str], None],
        dismissal_wait_ms: Callable[[OutboxItem], int],
    ) -> None:
        self._engine = engine
        self._on_change = on_change
        self._dismissal_wait_ms = dismissal_wait_ms

    async def read(self) -> AsyncIterator[list[HeldMessage]]:
        """Yield all held messages, in batches."""
        await self._engine.require_current()  # a stale replica must not report that none is held
        terminals = await self._engine.find_open_outboxes()
        async for rows in self._read_rows(Table.OUTBOX, terminals):
            yield [each for row in rows for each in self._list_held(row)]

    async def read_decisions(self) -> AsyncIterator[list[PastDecision]]:
        """Yield all decisions of operators, in batches."""
        await self._engine.require_current()
        async for rows in self._read_rows(Table.DECISION, await self._engine.list_decisions()):
            yield [
                PastDecision(
                    Type(each.type).name.lower(),
                    each.decided_at_ms,
                    each.operator,
                    each.reason,
                    _describe(each.item),
                )
                for each in map(decode_decision, rows)
            ]

    async def _read_rows(self, table: Table, keys: Sequence[str]) -> AsyncIterator[list[bytes]]:
        """Yield a table's rows a few at a time, because the node also serves payments."""
        for start in range(0, len(keys), _ROWS_PER_READ):
            rows = await self._engine.read_rows(table, keys[start : start + _ROWS_PER_READ])
            yield [rows[key] for key in sorted(rows)]

    async def decide(
        self, kind: Type, payment_key: str, rrn: str, version: int, *, operator: str, reason: str
    ) -> bool:
        """RESEND or DISMISS a message, and return whether that version of it was still held."""
        if kind == Type.DISMISS:
            await self._check_dismissal(payment_key, rrn, version)
        result = AcquirerResult(rrn, "", reason=reason)
        answer = self._engine.submit(result_command(kind, payment_key, result, version, operator))
        answer.add_done_callback(partial(self._on_decided, payment_key))
        receipt = await asyncio.shield(answer)  # the sender must learn of it without its caller too
        if not isinstance(receipt, Receipt):
            raise Unsupported(receipt.message)
        return receipt.response_code == APPROVED

    async def _check_dismissal(self, payment_key: str, rrn: str, version: int) -> None:
        """Raise `Unsupported` if it is too early to dismiss a message."""
        rows = await self._engine.read_rows(Table.OUTBOX, (terminal_of(payment_key),))
        for message in (each for row in rows.values() for each in self._list_held(row)):
            if (message.rrn, message.version) == (rrn, version) and message.dismissal_wait_ms:
                raise Unsupported(dismissal_error(message))

    def _on_decided(self, payment_key: str, answer: asyncio.Future[Answer]) -> None:
        """Report a possible change, also after an error, which the caller may not wait for."""
        if not answer.cancelled():
            answer.exception()  # or asyncio logs that it was never retrieved
        self._on_change(payment_key)

    def _list_held(self, row: bytes) -> list[HeldMessage]:
        """Describe the held messages of an encoded outbox."""
        try:
            outbox = decode_outbox(row)
        except msgspec.MsgspecError as problem:
            raise StorageDown("an outbox cannot be read: run `kessai audit`") from problem
        messages = Counter(item.payment_rrn for item in outbox)
        return [
            replace(
                _describe(item),
                waiting=messages[item.payment_rrn] - 1,
                dismissal_wait_ms=self._dismissal_wait_ms(item),
            )
            for item in outbox
            if item.held_code
        ]


def _describe(item: OutboxItem) -> HeldMessage:
    """Describe a held item."""
    command = item.command
    return HeldMessage(
        acquirer=command.acquirer,
        rrn=item.rrn,
        type=Type(command.type).name,
        amount_minor=command.amount_minor,
        code=item.held_code,
        merchant=command.merchant,
        terminal=command.terminal,
        payment_key=item.payment_key,
        payment_rrn=item.payment_rrn,
        queued_at_ms=item.stamp_ms,
        held_at_ms=item.held_at_ms,
        version=item.version,
    )
