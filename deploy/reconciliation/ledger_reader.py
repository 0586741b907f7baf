"""Reads the part of a ledger that a reconciliation needs, as the lines of an export.

It reads whole payments: with any record or message come its payment's record, and all follow-ups
that had an effect. No index leads from a payment to its follow-ups, but its record shows whether
any is missing. They are looked for at its terminal first, and then in the order of time.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import apsw
import msgspec

from deploy.inputs.values import INT64_MAX
from deploy.reconciliation.model import APPROVED, Period
from deploy.reconciliation.rrn_ranges import list_rrn_ranges
from kessai_wire.keys import business_date_of
from kessai_wire.values import State, Type
from node.ledger.horizon import Calendar
from node.storage.selection import CardRecord, Selection, is_in_ranges, merge_ranges

Export = Callable[[Selection], Iterable[str]]

_FIRST_SEARCH_MS: Final = 3_600_000
_ENVELOPE_BYTES: Final = 64
_PAYMENTS: Final = frozenset({Type.AUTHORISE, Type.SALE})
_UNDONE: Final = frozenset({State.VOIDED, State.REVERSED})

# `seen` has the records that were looked up, and those of the period that have a `balance`.
_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA temp_store = FILE;
CREATE TABLE seen (key PRIMARY KEY, payment_key, balance, at_ms) WITHOUT ROWID;
CREATE INDEX seen_by_payment ON seen (payment_key, balance);
CREATE TABLE wanted (key PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE incomplete (key PRIMARY KEY, at_ms) WITHOUT ROWID;
CREATE TABLE rrn_range (first, last, PRIMARY KEY (first, last)) WITHOUT ROWID;
BEGIN;
"""
_WANT_PAYMENTS: Final = """
INSERT OR IGNORE INTO wanted SELECT payment_key FROM seen WHERE balance < 0;
DELETE FROM wanted WHERE key IN (SELECT key FROM seen);
SELECT key FROM wanted ORDER BY key"""
_LIST_INCOMPLETE: Final = """
DELETE FROM wanted;
INSERT OR IGNORE INTO incomplete SELECT key, at_ms FROM seen WHERE key IN (
    SELECT payment_key FROM seen GROUP BY 1 HAVING sum(balance) > 0);
SELECT key FROM incomplete ORDER BY key"""
_OLDEST_INCOMPLETE: Final = """
DELETE FROM incomplete
WHERE (SELECT sum(balance) FROM seen WHERE payment_key = incomplete.key) <= 0;
SELECT min(at_ms) FROM incomplete"""


class _Meta(msgspec.Struct):
    """The first line of an export. A node that ignores selections lacks `is_selection`."""

    index: int
    is_selection: bool = False


_decode_line: Final = msgspec.json.Decoder(CardRecord).decode


class LedgerReader:
    """Yields each line once, and no record that is newer than the first line's index.

    `export` must read the same node each time. No request to it exceeds `message_bytes`.
    """

    def __init__(self, export: Export, message_bytes: int) -> None:
        self._export = export
        self._request_bytes = message_bytes - _ENVELOPE_BYTES
        self._period = Selection()
        self._meta = _Meta(0)
        self._database = apsw.Connection("")
        self._database.execute(_SCHEMA).fetchall()

    def close(self) -> None:
        """Delete the temporary database."""
        self._database.close()

    def read_period(self, period: Period) -> Iterator[str]:
        """Yield the payments of a period and of all messages, and one of each of its merchants."""
        self._period = _select_period(period)
        lines = iter(self._export(self._period))
        yield (first := next(lines))
        self._meta = msgspec.json.decode(first, type=_Meta)
        if not self._meta.is_selection:
            yield from lines
            return
        merchants = set(period.merchants)
        for text in lines:
            line = _decode_line(text)
            if line.index > self._meta.index:
                continue
            if line.kind == "record":
                merchants.discard(line.merchant)
                if _balance_of(line):
                    self._remember(line)
            elif line.key:
                insert = "INSERT OR IGNORE INTO wanted VALUES (?), (?)"
                self._database.execute(insert, (line.key, line.original_key or line.key))
            yield text
        yield from self._request_all("merchants", sorted(merchants))
        yield from self._complete_payments()

    def look_up(self, rrns: Iterable[str], spans: Iterable[tuple[float, float]]) -> Iterator[str]:
        """Yield the payments of sorted `rrns`, and of all RRNs that read as a number in `spans`.

        Call it after `read_period` has ended.
        """
        if not self._meta.is_selection:
            return
        changes = self._database.total_changes()
        yield from self._request_all("rrns", rrns)
        ranges = (each for span in spans for each in list_rrn_ranges(*span))
        self._database.executemany("INSERT OR IGNORE INTO rrn_range VALUES (?, ?)", ranges)
        ordered = self._query("SELECT first, last FROM rrn_range ORDER BY first")
        yield from self._request_all("numeric_rrns", merge_ranges(ordered))
        if self._database.total_changes() != changes:
            yield from self._complete_payments()

    def _complete_payments(self) -> Iterator[str]:
        """Yield the records that are missing from the payments seen so far."""
        yield from self._request_all("keys", (key for (key,) in self._query(_WANT_PAYMENTS)))
        incomplete = (key for (key,) in self._query(_LIST_INCOMPLETE))
        yield from self._request_all("local_follow_ups", incomplete)
        searched_ms = 0
        while (oldest_ms := self._database.execute(_OLDEST_INCOMPLETE).get) is not None:
            if searched_ms > 2 * oldest_ms:  # decades later, so the clock has been set back
                yield from self._request(Selection(other_follow_ups=[(0, INT64_MAX)]))
                return
            start_ms = max(searched_ms, oldest_ms)
            searched_ms = start_ms + max(_FIRST_SEARCH_MS, start_ms - oldest_ms)
            yield from self._request(Selection(other_follow_ups=[(start_ms, searched_ms)]))

    def _request_all(self, field: str, values: Iterable[object]) -> Iterator[str]:
        """Select by one field of `Selection`, in as many requests as its values need."""
        for batch in _split_by_size(values, self._request_bytes):
            yield from self._request(msgspec.convert({field: batch}, Selection))

    def _request(self, selection: Selection) -> Iterator[str]:
        """Yield a selection's horizon, and those of its records that were not yielded before."""
        is_awaited = "SELECT 1 FROM incomplete WHERE key = ?"
        for text in self._export(selection):
            line = _decode_line(text)
            if line.kind == "horizon":
                yield text
            if line.kind != "record":
                continue
            if selection.other_follow_ups and not list(self._query(is_awaited, line.original_key)):
                continue
            is_new = self._remember(line) and not self._is_of_period(line)
            if is_new and line.index <= self._meta.index:
                yield text

    def _is_of_period(self, record: CardRecord) -> bool:
        """Whether the first export has selected a record."""
        has_date = business_date_of(record.key) in self._period.dates
        return has_date or is_in_ranges(record.settled_at_ms, self._period.times)

    def _remember(self, record: CardRecord) -> bool:
        """Add a record to the table `seen`, and return whether that lacked it."""
        payment_key = record.key if record.type in _PAYMENTS else record.original_key
        values = (record.key, payment_key, _balance_of(record), record.settled_at_ms)
        self._database.execute("INSERT OR IGNORE INTO seen VALUES (?, ?, ?, ?)", values)
        return bool(self._database.changes())

    def _query(self, query: str, *values: str) -> Iterator[Any]:
        return self._database.execute(query, values)


def _select_period(period: Period) -> Selection:
    """Select a period's business dates and their calendar days, or else the time that it spans."""
    if dates := period.business_dates:
        calendar = Calendar()
        times = [(start, start + calendar.day_ms) for start in map(calendar.start_of, dates)]
    else:
        last_ms = INT64_MAX if period.until_ms is None else period.until_ms + period.margin_ms
        times = [((period.since_ms or 0) - period.margin_ms, last_ms)]
    return Selection(has_messages=True, dates=dates, times=list(merge_ranges(sorted(times))))


def _balance_of(record: CardRecord) -> int:
    """Return a number that sums to zero over a payment's record and all of its follow-ups.

    A refund counts as its amount, and a capture, void or reversal as one.
    """
    if record.type in _PAYMENTS:
        has_capture = record.type == Type.AUTHORISE and record.captured_minor > 0
        return record.refunded_minor + int(has_capture) + int(record.state in _UNDONE)
    if record.response_code != APPROVED or not record.amount_minor:
        return 0
    return -record.amount_minor if record.type == Type.REFUND else -1


def _split_by_size(values: Iterable[object], max_bytes: int) -> Iterator[list[object]]:
    batch: list[object] = []
    size = 0
    for value in values:
        added = len(msgspec.json.encode(value)) + 1
        if batch and size + added > max_bytes:
            yield batch
            batch = []
            size = 0
        batch.append(value)
        size += added
    if batch:
        yield batch
