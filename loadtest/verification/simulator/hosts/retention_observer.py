"""Checks rules A1 to A4 after every committed entry, from the rows that the entry changes.

It applies the committed log to a ledger of its own. The conditions are an independent reading of
docs/protocol.md, and use nothing of `node.ledger.retention`.

- A1: the horizon never falls, and is followed by as many noted dates as the retention.
- A2: no deleted key gets a record again, and no new key gets one below the horizon. No recent key
  is answered with `ARCHIVED`.
- A3: the archive has every deleted row in its last version.
- A4: nothing is deleted that is recent, unclosed, unresolved, in an outbox or linked to a record
  that stays.
"""

from collections.abc import Iterator, Sequence

import msgspec

from loadtest.verification.simulator.events import EventKind, Observation, SimEvent, Step
from loadtest.verification.simulator.hosts.context import SimContext
from loadtest.verification.simulator.invariants import Violation
from loadtest.verification.simulator.plan import Retention
from node.ledger import tables
from node.ledger.apply import apply_payload
from node.ledger.commands import Batch, Outcome, State, Type, decode_batch
from node.ledger.horizon import add_days, read_horizon
from node.ledger.services import AUTHORISATION_LIFE_MS
from node.ledger.tables import DELETED, MemoryStorage, Record, Table, business_date_of
from node.replication.log import Entry


class _WatchedRows(MemoryStorage):
    """A ledger that lists the rows that were put, each with its former and its new value."""

    def __init__(self) -> None:
        super().__init__()
        self.changes: list[tuple[Table, str, bytes | None, bytes]] = []

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Change rows, and add them to `changes`."""
        before = self.get(table, [key for key, _ in rows])
        self.changes += [(table, key, before.get(key), row) for key, row in rows]
        super().put(table, rows)


class RetentionObserver:
    """Follows the committed log, and starts again if a forced failover discards a part of it.

    `archive` has every row that the archiver has stored. `deleted` has the rows that have left the
    ledger, each of which is in `archive`. `highest` is the highest horizon of any committed entry.
    """

    def __init__(self, sim: SimContext, retention: Retention) -> None:
        self.archive: set[bytes] = set()
        self.highest = 0
        self._sim = sim
        self._retention = retention
        self._calendar = retention.calendar
        self._counted: set[bytes] = set()  # the hashes of the entries whose deletions were reported
        self._start_again()

    def _start_again(self) -> None:
        """Forget the log that was applied."""
        self.deleted = MemoryStorage()
        self._rows = _WatchedRows()
        self._last: Entry | None = None
        self._horizon = 0
        self._noted: set[int] = set()
        self._logged_in_time: set[str] = set()  # an acquirer may decide these below the horizon

    def on_observation(self, observed: Observation) -> None:
        """Check newly committed entries, and each response with the reason ARCHIVED."""
        try:
            if isinstance(observed, Step) and observed.output.apply:
                self._apply_committed()
            elif isinstance(observed, SimEvent) and observed.kind is EventKind.ARCHIVED:
                oldest = min(map(business_date_of, observed.detail.split()))
                if oldest >= self.highest:
                    raise Violation("A2", f"{observed.detail} is recent, but is called archived")
        except Violation as violation:
            self._sim.report_violation(violation.invariant, violation.words)

    def _apply_committed(self) -> None:
        """Apply and check the committed entries that are new."""
        committed = self._sim.invariants.committed
        if self._last is not None and committed.get(self._last.index) != self._last:
            self._start_again()
        while entry := committed.get(self._last.index + 1 if self._last else 1):
            self._last = entry
            if entry.payload:
                self._rows.changes.clear()
                receipts = apply_payload(self._rows, entry.index, entry.payload)
                self._sim.archived_keys |= {
                    r.key for r in receipts if r.outcome == Outcome.ARCHIVED
                }
                batch = decode_batch(entry.payload)
                self._check_new_records(batch)
                self._check_horizon(batch)
                self._check_deletions(entry, batch.stamp_ms)

    def _check_new_records(self, batch: Batch) -> None:
        """Check that no deleted key, and none below the horizon, gets a record (A2).

        A reversal may get one below the horizon while its original is in the ledger.
        """
        self._logged_in_time.update(
            each.key
            for each in batch.commands
            if business_date_of(each.key) >= self._horizon
            or (each.type == Type.REVERSAL and self._rows.get(Table.RECORD, (each.original_key,)))
        )
        for table, key, before, _ in self._rows.changes:
            if table is not Table.RECORD or before is not None or not _is_dated(key):
                continue
            if self.deleted.get(table, (key,)):
                raise Violation("A2", f"{key} was archived, and has a record again")
            if business_date_of(key) < self._horizon and key not in self._logged_in_time:
                raise Violation("A2", f"{key} gets a record below the horizon {self._horizon}")

    def _check_horizon(self, batch: Batch) -> None:
        """Check that the horizon never falls, and is followed by enough noted dates (A1)."""
        if any(each.type == Type.ARCHIVE and _notes_date(each.memo) for each in batch.commands):
            self._noted.add(self._calendar.date_at(batch.stamp_ms))
        date = read_horizon(self._rows).date
        if date < self._horizon:
            raise Violation("A1", f"the horizon falls from {self._horizon} to {date}")
        if date > self._horizon:
            missing = self._retention.days - sum(each > date for each in self._noted)
            if missing > 0 and add_days(date, missing) >= min(self._noted, default=0):
                raise Violation("A1", f"the horizon {date} keeps too few of {sorted(self._noted)}")
        self._horizon, self.highest = date, max(date, self.highest)

    def _check_deletions(self, entry: Entry, stamp_ms: int) -> None:
        """Check that each deleted row is archived in its last version (A3), and may go (A4)."""
        records = []
        for table, key, before, row in self._rows.changes:
            if row != DELETED or before is None or table in (Table.CLAIM, Table.FORWARD):
                continue
            if table not in (Table.RECORD, Table.CLOSING):
                raise Violation("A4", f"{key} is deleted from table {table}")
            if before not in self.archive:
                raise Violation("A3", f"{key} is deleted, and this version is not in the archive")
            self.deleted.put(table, [(key, before)])
            if table is Table.RECORD:
                records.append(tables.decode_record(before))
                self._sim.archived_keys.add(key)
        if records:
            for problem in self._find_premature(records, stamp_ms):
                raise Violation("A4", f"{problem}, but is deleted at the horizon {self._horizon}")
        if records and entry.hash not in self._counted:
            self._counted.add(entry.hash)
            for record in records:
                self._sim.emit(EventKind.DELETED, "ledger", record.receipt.key)

    def _find_premature(self, records: Sequence[Record], stamp_ms: int) -> Iterator[str]:
        """Describe each record that an entry has deleted although it must stay."""
        rows, start_ms = self._rows, self._calendar.start_of(self._horizon or self._calendar.first)
        outboxes = [tables.decode_outbox(row) for _, row in rows.scan(Table.OUTBOX)]
        awaited = {
            key for box in outboxes for it in box for key in (it.payment_key, it.command.key)
        }
        remaining = [tables.decode_record(row) for _, row in rows.scan(Table.RECORD)]
        needed = {
            _original_of(each)
            for each in remaining
            if each.receipt.outcome == Outcome.APPROVED and each.amount_minor
        }
        needed |= {_close_of(rows, self.deleted, each)[0] for each in remaining}
        for record in records:
            key, settled_ms = record.receipt.key, record.receipt.settled_at_ms
            is_held = stamp_ms - settled_ms < AUTHORISATION_LIFE_MS
            if (
                not _is_dated(key)
                or business_date_of(key) >= self._horizon
                or settled_ms >= start_ms
            ):
                yield f"{key} is recent"
            if record.state == State.UNKNOWN or (record.state == State.AUTHORISED and is_held):
                yield f"{key} is unresolved"
            if key in awaited:
                yield f"{key} has a message in an outbox"
            if key in needed or rows.get(Table.RECORD, (_original_of(record),)):
                yield f"{key} belongs with a record that stays"
            if record.close_number and _close_of(rows, self.deleted, record)[1] >= start_ms:
                yield f"{key} was not closed before the horizon"


def _is_dated(key: str) -> bool:
    """Whether a key is a terminal's, and not that of a control command."""
    return key.count(".") == 3


def _notes_date(order: str) -> bool:
    """Whether an order asks the ledger to note the date."""
    return "days" in msgspec.json.decode(order)


def _original_of(record: Record) -> str:
    """Return the key of the payment that a record acts on, or "". Points only name a receipt."""
    return "" if record.type == Type.EARN else record.original_key


def _close_of(rows: MemoryStorage, deleted: MemoryStorage, record: Record) -> tuple[str, float]:
    """Return the key and the time of the close that includes a record; ("", inf) if none does."""
    booked = record.original_key if record.type == Type.ADVICE else record.receipt.key
    key = tables.closing_key(tables.terminal_of(booked), record.service, record.close_number)
    row = (rows.get(Table.CLOSING, (key,)) or deleted.get(Table.CLOSING, (key,))).get(key)
    if row is None:
        return "", float("inf")
    closing = tables.decode_closing(row)
    return closing.key, closing.settled_at_ms
