"""The full audit of one replica, and what the routine audit shares with it."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import msgspec

from node.ledger import audit as ledger_audit
from node.ledger.commands import PayloadError
from node.ledger.tables import LedgerStorage, Table
from node.replication.log import Entry, chain_hash
from node.storage import ledger_tables
from node.storage.schema import check_pages
from node.storage.snapshot import FrozenLedger, ReadView

_PROBLEMS_SHOWN: Final = 5
_INDEX_BATCH_ROWS: Final = 10_000
_REPORT_EVERY: Final = 256
_PASSES: Final = 5
"""How often a full audit reads each record: sums (twice), log, digest and index."""


class AuditReport(msgspec.Struct, frozen=True):
    """The result of auditing one replica at `index`; `problem` is empty if it is consistent.

    `chain_hash`, `totals_json` and `records` are equal on all healthy replicas, and so is
    `ledger_digest` among audits of one kind. A full audit hashes every row. A routine one
    (`incremental`) hashes the tables' tallies, and has read the changes after `since_index`.
    """

    index: int
    chain_hash: bytes
    ledger_digest: bytes
    totals_json: str
    records: int
    problem: str
    incremental: bool = False
    since_index: int = 0


class Progress:
    """Counts rows and entries read. `report` gets an estimated percentage; it raises to cancel."""

    def __init__(self, report: Callable[[int], None] = lambda percent: None) -> None:
        self.total = 0
        self.done = 0
        self._report = report

    def advance(self, count: int = 0) -> None:
        """Add `count` to the audit's completed work, and report the percentage done."""
        self.done += count
        self._report(min(99, 100 * self.done // max(1, self.total)))

    def track[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items, counting each one as audit progress."""
        for item in items:
            self.done += 1
            if not self.done % _REPORT_EVERY:
                self.advance()
            yield item


class _CountedRows:
    """A ledger whose scans advance `progress` and record each table's size."""

    def __init__(self, rows: LedgerStorage, progress: Progress) -> None:
        self.get, self.put = rows.get, rows.put
        self.sizes: dict[Table, int] = {}
        self._rows, self._progress = rows, progress

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Scan a table, counting its rows as progress."""
        before = self._progress.done
        yield from self._progress.track(self._rows.scan(table))
        self.sizes[table] = self._progress.done - before


def audit_everything(view: ReadView, progress: Progress) -> AuditReport:
    """Audit all ledger totals, the log, indexes, row counts and pages. Raises `StoreDamaged`.

    It can also raise `apsw.Error`.
    """
    progress.total = _PASSES * view.meta.row_count + view.last.index - view.meta.prune_index
    report = audit_ledger(view, progress)
    for after, last in ledger_tables.rowid_ranges(view.connection, _INDEX_BATCH_ROWS):
        ledger_tables.check_index(view.connection, after, last)
        progress.advance(_INDEX_BATCH_ROWS)
    ledger_tables.check_tallies(view.connection, view.meta.tallies)
    check_pages(view.connection)
    return report


def audit_ledger(frozen: FrozenLedger, progress: Progress | None = None) -> AuditReport:
    """Check totals, closings and balances against the records, and the records against the log.

    A complete log is replayed and the result compared row by row. With a pruned log, each record
    after the prune point is compared with its entry.
    """
    progress = progress or Progress()
    rows, base = _CountedRows(frozen.rows, progress), frozen.meta.base
    compare = (
        partial(ledger_audit.compare_with_entries, rows, base.index)
        if base.index
        else partial(ledger_audit.replay_and_compare, rows)
    )
    problems = ledger_audit.verify(rows)
    problems += compare_with_log(base, progress.track(frozen.entries()), compare)
    return AuditReport(
        index=frozen.last.index,
        chain_hash=frozen.last.hash,
        ledger_digest=ledger_audit.digest(rows),
        totals_json=msgspec.json.encode(ledger_audit.sum_totals(rows), order="sorted").decode(),
        records=rows.sizes[Table.RECORD],
        problem=summarise(problems),
    )


def summarise(problems: Sequence[str]) -> str:
    """Join the first few problems into one line."""
    return "; ".join(problems[:_PROBLEMS_SHOWN])


def compare_with_log(
    base: Entry,
    entries: Iterable[Entry],
    compare: Callable[[Iterable[tuple[int, bytes]]], list[str]],
) -> list[str]:
    """Verify the log's hash chain, compare its payloads by a callback, and list the problems.

    The chain is verified from the entry after `base`.
    """
    broken: list[str] = []

    def verified_payloads() -> Iterator[tuple[int, bytes]]:
        """Yield each log entry's index and payload, and record any chain hash mismatch."""
        chain = base.hash
        for entry in entries:
            chain = chain_hash(chain, entry.index, entry.epoch, entry.payload)
            if entry.hash != chain:
                broken.append(f"log: entry {entry.index} has a chain hash mismatch")
                chain = entry.hash
            yield entry.index, entry.payload

    try:
        differences = compare(verified_payloads())
    except (msgspec.MsgspecError, PayloadError) as problem:
        differences = [f"the log cannot be replayed: {problem}"]
    return [*broken, *differences]
