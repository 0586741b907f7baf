"""The ledger's tables: their rows, and how they are stored."""

import enum
from collections.abc import Collection, Iterator, Sequence
from typing import Final, Protocol

import msgspec

from kessai_wire.keys import business_date_of as business_date_of
from kessai_wire.keys import terminal_of as terminal_of
from node.ledger.commands import (
    Command,
    Dcc,
    Outcome,
    Receipt,
    ServiceTotal,
)


class Table(enum.StrEnum):
    """The names of the ledger's tables.

    RECORD: one row an idempotency key. BALANCE: one row an account or coupon. TOTAL: one row a
    terminal, what is open since its last closes. CLOSING: one row a close of a service. WINDOWS:
    one row, the service windows.

    Since log format 4, OWNER: the merchant that last booked at each terminal. CLAIM: the key of the
    EARN that awarded each receipt's points, or "" after it was undone. REGISTRY: the merchant
    registry. HISTORY: every revision of the service windows.

    Since log format 6, OUTBOX: for each terminal, the messages that an acquirer has yet to accept.
    Since log format 7, DECISION: one row for each time that an operator resent or dismissed one.

    Since log format 8, HORIZON: one row, the date before which records may have been deleted.
    FORWARD: the sums of the deleted records.

    Since log format 9, ARCHIVED: one row for each archive object that holds deleted records.

    Storage numbers the tables by position, so add new ones at the end.
    """

    RECORD = "record"
    BALANCE = "balance"
    TOTAL = "total"
    CLOSING = "closing"
    WINDOWS = "windows"
    OWNER = "owner"
    CLAIM = "claim"
    REGISTRY = "registry"
    HISTORY = "history"
    OUTBOX = "outbox"
    DECISION = "decision"
    HORIZON = "horizon"
    FORWARD = "forward"
    ARCHIVED = "archived"


DELETED: Final = b""
"""Putting this value deletes a row. No row is empty."""


class LedgerStorage(Protocol):
    """Key-value access to the ledger's tables. Reads see earlier writes in the transaction."""

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows that exist among `keys`."""
        ...

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Insert, replace or, with the value `DELETED`, delete rows. The keys must be unique."""
        ...

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield every row of a table in ascending key order.

        Keys compare by code point, as SQLite's BINARY orders UTF-8.
        """
        ...


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ledger row for one idempotency key: its receipt and the transaction's current state.

    `receipt` is the original response. `amount_minor` is the amount moved or held. `close_number`
    identifies the one close that includes it, or is 0 if no value moved. For a follow-up, `dcc` is
    computed from the original. A record with `type` 0 and an empty fingerprint is a tombstone, left
    by a reversal that arrived before its original. `acquirer` is empty if the ledger alone decided.
    `sent_at_ms` is the `stamp_ms` of the request that it approved, or 0 before log format 7.
    """

    receipt: Receipt
    merchant: str
    service: int
    type: int
    state: int
    amount_minor: int
    captured_minor: int = 0
    refunded_minor: int = 0
    close_number: int = 0
    card_token: str = ""
    original_key: str = ""
    card_write: int = 0
    dcc: Dcc | None = None
    brand: str = ""
    acquirer: str = ""
    sent_at_ms: int = 0


class OutboxItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message for `command.acquirer`, committed at `stamp_ms` and not yet accepted.

    Without `original_rrn`, it is a pending payment, which has no record until it is resolved. With
    it, it is a capture, refund, void or reversal that the ledger has already applied.

    The other fields exist since log format 7. `original_stamp_ms` is the payment's `stamp_ms`, or 0
    if that is unknown. `was_approved` marks the centre's own reversal of a payment that is known to
    be charged. `held_code` is the code with which the acquirer rejected the message at
    `held_at_ms`. `version` rises whenever earlier responses no longer count.
    """

    rrn: str
    stamp_ms: int
    command: Command
    original_rrn: str = ""
    original_stamp_ms: int = 0
    was_approved: bool = False
    held_code: str = ""
    held_at_ms: int = 0
    version: int = 0

    @property
    def payment_rrn(self) -> str:
        """The reference number of the payment that this message starts or changes."""
        return self.original_rrn or self.rrn

    @property
    def payment_key(self) -> str:
        """The idempotency key of the payment that this message starts or changes."""
        return self.command.original_key if self.original_rrn else self.command.key

    def pending_receipt(self, index: int = 0, *, replayed: bool = False) -> Receipt:
        """Build the provisional receipt of a pending payment."""
        key, fingerprint = self.command.key, self.command.fingerprint
        return Receipt(
            key,
            fingerprint,
            _PENDING,
            "",
            self.rrn,
            "",
            0,
            None,
            self.stamp_ms,
            index,
            "",
            replayed,
        )


Outbox = list[OutboxItem]
"""Table OUTBOX: the open messages about one terminal's payments, oldest first."""


class Decision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Table DECISION: who resent or dismissed a held message, and why. `type` says which."""

    type: int
    decided_at_ms: int
    operator: str
    reason: str
    item: OutboxItem


def find_pending(outbox: Outbox, key: str) -> OutboxItem | None:
    """Return the item of the pending payment with this idempotency key, or None."""
    for item in outbox:
        if item.command.key == key and not item.original_rrn:
            return item
    return None


class Account(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Table BALANCE: stored value of a card token, or, for a coupon, the key that redeemed it."""

    balance_minor: int = 0
    used_by: str = ""


class OpenTotal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A terminal's running totals for one service, to be included in close `close_number`."""

    service: int
    close_number: int = 1
    count: int = 0
    captured_minor: int = 0
    voided_minor: int = 0
    refunded_minor: int = 0

    def total(self) -> ServiceTotal:
        """Return the count and amounts since the last daily close as a `ServiceTotal`."""
        return ServiceTotal(
            self.service, self.count, self.captured_minor, self.voided_minor, self.refunded_minor
        )


TerminalTotals = dict[int, OpenTotal]
"""Table TOTAL: a terminal's open totals, by service."""


class Closing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ledger row with one service's final totals at a terminal's daily close."""

    terminal: str
    close_number: int
    total: ServiceTotal
    key: str
    settled_at_ms: int


WINDOWS_KEY: Final = "now"
"""Of the only row in table WINDOWS."""

_encoder: Final = msgspec.msgpack.Encoder()
encode = _encoder.encode
"""The bytes of any row above, except a record or an outbox."""

decode_record = msgspec.msgpack.Decoder(Record).decode
decode_account = msgspec.msgpack.Decoder(Account).decode
decode_terminal_totals = msgspec.msgpack.Decoder(TerminalTotals).decode
decode_closing = msgspec.msgpack.Decoder(Closing).decode
decode_outbox = msgspec.msgpack.Decoder(Outbox).decode
decode_decision = msgspec.msgpack.Decoder(Decision).decode
decode_text = msgspec.msgpack.Decoder(str).decode

EMPTY_OUTBOX: Final = encode([])
"""An outbox is never deleted, so this is what remains once every message has its response."""


def encode_record(record: Record) -> bytes:
    """Encode a record. Empty last fields are left out, as in the formats before they existed."""
    if record.sent_at_ms:
        return encode(record)
    return encode(msgspec.structs.astuple(record)[: -1 if record.acquirer else -2])


def encode_outbox(outbox: Outbox) -> bytes:
    """Encode an outbox. The fields of log format 7 are left out of an item that uses none."""
    items = map(msgspec.structs.astuple, outbox)
    return encode([fields if any(fields[4:]) else fields[:4] for fields in items])


def account_key(service: int, card_token: str) -> str:
    """Build the BALANCE table key of a stored-value account or coupon."""
    return f"{service}:{card_token}"


def mask_key(table: Table, key: str) -> str:
    """Return a row's key for logs and alarms, hiding the card token in an account's key."""
    has_token = table is Table.BALANCE or (table is Table.FORWARD and key.startswith("account:"))
    return f"...{key[-4:]}" if has_token else key


def closing_key(terminal: str, service: int, close_number: int) -> str:
    """Build the CLOSING table key of one close of one service."""
    return f"{terminal}.{service}.{close_number:08d}"


def claim_key(merchant: str, receipt_key: str) -> str:
    """Build the CLAIM table key of a merchant's receipt."""
    return f"{merchant}/{receipt_key}"


class MemoryStorage:
    """In-memory ledger storage, with one dictionary per table."""

    def __init__(self, rows: LedgerStorage | None = None) -> None:
        """Create an in-memory ledger that is empty, or a copy of the ledger `rows`."""
        self._tables: dict[Table, dict[str, bytes]] = {
            table: dict(rows.scan(table)) if rows is not None else {} for table in Table
        }

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the in-memory rows of a ledger table that exist for the given keys."""
        rows = self._tables[table]
        return {key: rows[key] for key in keys if key in rows}

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Insert, replace or delete rows of a ledger table in memory."""
        stored = self._tables[table]
        stored.update(rows)
        for key, row in rows:
            if row == DELETED:
                del stored[key]

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Iterate over all in-memory rows of a ledger table in key order."""
        return iter(sorted(self._tables[table].items()))


_PENDING: Final = int(Outcome.PENDING)


def read_texts(storage: LedgerStorage, table: Table, keys: Collection[str]) -> dict[str, str]:
    """Read and decode the text rows of table OWNER or CLAIM that exist among `keys`."""
    rows = storage.get(table, keys) if keys else {}
    return {key: decode_text(row) for key, row in rows.items()}


def read_outboxes(storage: LedgerStorage, terminals: Collection[str]) -> dict[str, Outbox]:
    """Read and decode the rows of table OUTBOX that exist for these terminals."""
    rows = storage.get(Table.OUTBOX, terminals) if terminals else {}
    return {terminal: decode_outbox(row) for terminal, row in rows.items()}


def find_open_outboxes(storage: LedgerStorage) -> list[str]:
    """List the terminals that have a pending payment or an undelivered message."""
    return [terminal for terminal, row in storage.scan(Table.OUTBOX) if row != EMPTY_OUTBOX]


def list_decisions(storage: LedgerStorage) -> list[str]:
    """List the keys of table DECISION."""
    return [key for key, _ in storage.scan(Table.DECISION)]
