"""The routine audit of one replica: reads what changed since the last one that passed.

An update keeps a row's rowid, so the new rows are a range of rowids however much of the log was
pruned. Replicas are compared by the tallies that every flush maintains. The write path therefore
does no work for this audit. After a deletion, the audit starts from nothing and reads every row.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import apsw
import msgspec

from node.ledger.audit import compare_with_entries
from node.ledger.horizon import read_horizon
from node.ledger.incremental_audit import IncrementalAudit, ServiceSums
from node.ledger.tables import Table
from node.storage import ledger_tables, log_table
from node.storage.audit import AuditReport, Progress, compare_with_log, summarise
from node.storage.audit_checkpoint import Checkpoint, CheckpointDamaged, open_checkpoint
from node.storage.errors import IndexPassed
from node.storage.ledger_tables import ReadRows
from node.storage.schema import TABLE_NUMBER, Tally, connect, read_meta
from node.storage.snapshot import ReadView

CHECKPOINT_FORMAT: Final = 1
"""Raise it when the running sums change shape or meaning: checkpoints are then rebuilt."""

_BATCH_ROWS: Final = 50_000
_BLOCK_ROWS: Final = 64
"""The checkpoint keeps one checksum sum per block of rowids; an update rereads one block."""

_RECORDS: Final = TABLE_NUMBER[Table.RECORD]
_ROWID: Final = f"SELECT rowid FROM ledger WHERE tab = {_RECORDS} AND key = ?"
_CRC_SUM: Final = (
    "SELECT coalesce(sum(crc), 0) FROM ledger NOT INDEXED "
    f"WHERE rowid >= ? AND rowid < ? AND tab = {_RECORDS}"
)
_BLOCKS: Final = "SELECT DISTINCT rowid / ? FROM ledger NOT INDEXED WHERE rowid > ? AND rowid <= ?"
_POSITION: Final = "position"


class _Position(msgspec.Struct):
    """Where the last audit ended, with the row counts and the records' checksum sum read so far.

    `removed` is the horizon's count of deleted records.
    """

    identity: str = ""
    index: int = 0
    rowid: int = 0
    rows: dict[str, int] = {}
    crc_sum: int = 0
    removed: int = 0
    sums: ServiceSums = msgspec.field(default_factory=ServiceSums)


def audit_changes(view: ReadView, progress: Progress) -> AuditReport:
    """Audit only what changed in the ledger since the last good audit, and return the report.

    If the audit passes, the next one starts from here.

    Raises `AuditFailed` or `IndexPassed`; for a damaged ledger `StoreDamaged` or `apsw.Error`.
    """
    opened = partial(open_checkpoint, Path(view.connection.filename).parent, progress.advance)
    with suppress(CheckpointDamaged), opened() as checkpoint:
        return _RoutineAudit(view, checkpoint, progress).run()
    with opened() as checkpoint:  # the damaged one was deleted
        return _RoutineAudit(view, checkpoint, progress).run()


class _RoutineAudit:
    """One run of the routine audit, from the checkpoint to the read view's index."""

    def __init__(self, view: ReadView, checkpoint: Checkpoint, progress: Progress) -> None:
        self._view = view
        self._connection = view.connection
        self._checkpoint = checkpoint
        self._progress = progress
        self._position = self._load_position()

    def run(self) -> AuditReport:
        """Audit the rows and entries since the checkpoint, and advance it if they pass."""
        view, position = self._view, self._position
        since, last_rowid = position.index, ledger_tables.last_rowid(self._connection)
        base = log_table.entry_at(self._connection, view.meta, max(since, view.meta.prune_index))
        entry_count = view.last.index - base.index
        self._progress.total = view.meta.row_count - sum(position.rows.values()) + entry_count
        audit = IncrementalAudit(view.rows, self._checkpoint, position.sums)
        logged_after = last_rowid  # the records of the entries after `base` follow this rowid
        for after, last in ledger_tables.rowid_ranges(
            self._connection, _BATCH_ROWS, position.rowid
        ):
            if audit.add(self._read(after, last)) > base.index:
                logged_after = min(logged_after, after)
        for keys in audit.originals_to_recheck():
            found = self._connection.executemany(_ROWID, [(key,) for key in keys])
            self._sum_blocks({rowid // _BLOCK_ROWS for (rowid,) in found})
        entries = log_table.log_after(self._connection, base.index, entry_count)
        compare = partial(
            compare_with_entries, _NewRows(self._connection, logged_after), base.index
        )
        problems = [
            *audit.check(),
            *compare_with_log(base, self._progress.track(entries), compare),
            *self._check_tallies(),
        ]
        if not problems:
            position.index, position.rowid = view.last.index, last_rowid
            position.identity = self._identify(last_rowid)
            self._checkpoint.put(_POSITION, {_POSITION: msgspec.json.encode(position)})
            self._checkpoint.commit()
        tallies = {table: tally for table, tally in view.meta.tallies.items() if tally.rows}
        return AuditReport(
            index=view.last.index,
            chain_hash=view.last.hash,
            ledger_digest=hashlib.sha256(msgspec.json.encode(tallies, order="sorted")).digest(),
            totals_json=msgspec.json.encode(position.sums.totals, order="sorted").decode(),
            records=position.rows.get(Table.RECORD, 0),
            problem=summarise(problems),
            incremental=True,
            since_index=since,
        )

    def _load_position(self) -> _Position:
        """Return where the previous audit stopped, or the beginning if its saved state is stale."""
        position, removed = _Position(), read_horizon(self._view.rows).removed
        with suppress(KeyError, msgspec.MsgspecError):
            stored = self._checkpoint.get(_POSITION, [_POSITION])[_POSITION]
            position = msgspec.json.decode(stored, type=_Position)
        if position.index > self._view.last.index:
            with closing(connect(Path(self._connection.filename), None, 64, readonly=True)) as live:
                if position.index <= read_meta(live).applied_index:  # another audit overtook us
                    raise IndexPassed(self._view.last.index, position.index)
        elif (position.identity, position.removed) == (self._identify(position.rowid), removed):
            return position
        self._checkpoint.clear()
        return _Position(removed=removed)

    def _identify(self, rowid: int) -> str:
        """Return a string that identifies this database and the row that now has `rowid`."""
        row = ledger_tables.identify_rowid(self._connection, rowid)
        return f"{CHECKPOINT_FORMAT} {self._view.meta.disk_id} {row}"

    def _read(self, after: int, last: int) -> dict[Table, list[tuple[str, bytes]]]:
        """Verify the ledger rows in a rowid range, count them, and return them grouped by table."""
        inserted = defaultdict(list)
        for table, row in ledger_tables.read_range(self._connection, after, last):
            inserted[table].append(row)
        ledger_tables.check_index(self._connection, after, last)
        for table, rows in inserted.items():
            self._position.rows[table] = self._position.rows.get(table, 0) + len(rows)
        blocks = self._connection.execute(_BLOCKS, (_BLOCK_ROWS, after, last))
        self._sum_blocks([block for (block,) in blocks])
        self._progress.advance(sum(map(len, inserted.values())))
        return inserted

    def _sum_blocks(self, blocks: Collection[int]) -> None:
        """Add up the row checksums in each given block of rows, and update the grand total."""
        ranges = [(block * _BLOCK_ROWS, (block + 1) * _BLOCK_ROWS) for block in blocks]
        sums = [b"%d" % total for (total,) in self._connection.executemany(_CRC_SUM, ranges)]
        keys = [f"{block:010x}" for block in blocks]
        before = self._checkpoint.get("block", keys).values()
        self._position.crc_sum += sum(map(int, sums)) - sum(map(int, before))
        self._checkpoint.put("block", dict(zip(keys, sums, strict=True)))

    def _check_tallies(self) -> Iterator[str]:
        """Yield a message for each table whose row count or checksum sum is not as recorded."""
        for table in Table:
            written = self._view.meta.tallies.get(table, Tally())
            if (found := self._position.rows.get(table, 0)) != written.rows:
                yield f"ledger {table}: found {found} rows, but {written.rows} were written"
            elif table is Table.RECORD and self._position.crc_sum % 2**64 != written.crc_sum:
                yield f"ledger {table}: a row differs from the version that was written"


class _NewRows(ReadRows):
    """Looks up any row, but scans only those after a rowid, in insertion order."""

    def __init__(self, connection: apsw.Connection, after: int) -> None:
        super().__init__(connection)
        self._after = after

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield the key and value of each row of `table` that is newer than the starting rowid."""
        rows = ledger_tables.read_range(self._connection, self._after)
        return (row for each, row in rows if each is table)
