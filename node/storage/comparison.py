"""Finds the payments that one stopped ledger has and another lacks."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Final

from node.ledger.commands import Command
from node.ledger.horizon import Horizon, read_horizon
from node.ledger.tables import Record, Table, decode_outbox, decode_record
from node.replication.log import Entry
from node.storage import ledger_tables, log_table, snapshot
from node.storage.errors import SnapshotFailed, StoreDamaged, as_store_refused

_BATCH_ROWS: Final = 5000


class LedgerFile:
    """A read-only view of a replica's database or a `LedgerImage`. See `open_ledger`."""

    def __init__(self, view: snapshot.ReadView) -> None:
        self._view = view

    def unapplied_entries(self) -> list[Entry]:
        """Return the log entries after the applied index, which may not be committed."""
        last = self._view.last
        return list(
            log_table.verify_chain(log_table.log_after(self._view.connection, last.index), last)
        )

    def log_end(self) -> tuple[int, int]:
        """The epoch and index of the last entry."""
        last = [self._view.last, *self.unapplied_entries()][-1]
        return last.epoch, last.index

    def known_keys(self, keys: Collection[str]) -> Collection[str]:
        """Return the idempotency keys among `keys` that have a record in this ledger."""
        return self._view.rows.get(Table.RECORD, keys).keys()

    @property
    def applied_index(self) -> int:
        """The index of the last entry that the ledger includes."""
        return self._view.last.index

    @property
    def horizon(self) -> Horizon:
        """The business date before which records may have been deleted."""
        return read_horizon(self._view.rows)

    @cached_property
    def pending_payments(self) -> dict[str, Command]:
        """The payments that await an acquirer's decision, by idempotency key."""
        items = (
            item for _, row in self._view.rows.scan(Table.OUTBOX) for item in decode_outbox(row)
        )
        return {item.command.key: item.command for item in items if not item.original_rrn}

    def records_missing_from(self, other: LedgerFile) -> Iterator[Record]:
        """Yield our records that another ledger lacks or holds with a different receipt.

        A record from before the other ledger's horizon is archived there, and not missing.
        """
        connection, horizon = self._view.connection, other.horizon
        for after, last in ledger_tables.rowid_ranges(connection, _BATCH_ROWS):
            rows = ledger_tables.read_range(connection, after, last)
            ours = dict(row for table, row in rows if table is Table.RECORD)
            theirs = other._view.rows.get(Table.RECORD, ours)
            for key, value in ours.items():
                if theirs.get(key) != value:
                    record = decode_record(value)
                    receipt = record.receipt
                    if key in theirs:
                        if decode_record(theirs[key]).receipt != receipt:
                            yield record
                    elif not (horizon.covers(key) and receipt.settled_at_ms < horizon.start_ms):
                        yield record


@contextmanager
def open_ledger(file: Path) -> Iterator[LedgerFile]:
    """Open a stopped ledger read-only. Storage errors in the block become `StoreRefused`."""
    with as_store_refused(file, "cannot be read"):
        try:
            view = snapshot.freeze(file, None)
            try:
                yield LedgerFile(view)
            finally:
                view.close()
        except (SnapshotFailed, ValueError) as problem:
            raise StoreDamaged(str(problem)) from problem
