"""Exports a selection of the card records, at a cost that does not follow the ledger's size.

The lines are those of `node.storage.export`, with these differences. `meta` has only `node`,
`index` and `is_selection`. Records have the fields of `CardRecord`, and come in no order. A
`progress` line shows that a search is still running.

Only the messages are read from a view, as of `index`. Records are read a page at a time, so that
nothing is held meanwhile. None up to `index` is missed, but there may be newer ones, and newer
states. The last `horizon` line covers whatever was deleted during the export.

A follow-up outside the period is searched for among its terminal's records since the payment. If
another terminal sent it, all records between the two are read. For an RRN that a spreadsheet has
turned into a number, the records around each RRN that it may stand for are read.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from functools import cache
from itertools import groupby, islice
from operator import itemgetter
from typing import Annotated, Final, Protocol

import msgspec

from kessai_wire.services import ACQUIRED_SERVICES
from node.ledger.clock import CORRECTION_PREFIX, corrected_time
from node.ledger.commands import Type
from node.ledger.tables import (
    LedgerStorage,
    MemoryStorage,
    Record,
    Table,
    business_date_of,
    terminal_of,
)
from node.storage.export import message_objects

PAGE_ROWS: Final = 500

PENDING_ROWS_MAX: Final = 100_000
"""A payment gets its RRN when it is sent to the acquirer, and its record with the response. A
search allows for this many other records in between: over five minutes at 300 payments/s."""

CARD_TYPES: Final = frozenset(
    {Type.AUTHORISE, Type.SALE, Type.CAPTURE, Type.REFUND, Type.VOID, Type.REVERSAL}
)

_FIRST: Final = itemgetter(0)
_NUMBER: Final = re.compile(r"\d+(E\d+)?")
_PROGRESS: Final = '{"kind":"progress"}'

Rrn = Annotated[str, msgspec.Meta(pattern=r"^[0-9A-F]{12}\Z")]
Pages = Iterator[list[Record]]
Rank = tuple[int, ...]
"""A value that rises with the order in which records were added."""
RankOf = Callable[[Record], Rank]


class Selection(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """What to export: the card records that any field selects. Ranges include both ends."""

    has_messages: bool = False
    """Also export the `outbox` and `decision` lines."""
    dates: Sequence[int] = ()
    times: Sequence[tuple[int, int]] = ()
    """Ranges of `settled_at_ms`."""
    keys: Sequence[str] = ()
    rrns: Sequence[Rrn] = ()
    numeric_rrns: Sequence[tuple[Rrn, Rrn]] = ()
    """Ranges, of which only the RRNs that look like a decimal number are selected."""
    local_follow_ups: Sequence[str] = ()
    """Keys of payments. Selects their follow-ups with the same terminal and no earlier date."""
    other_follow_ups: Sequence[tuple[int, int]] = ()
    """Ranges of `settled_at_ms`, of which only the follow-ups that are not local are selected."""
    merchants: Sequence[str] = ()
    """Selects at least one record of each, if it has any."""


class CardRecord(msgspec.Struct, gc=False):
    """The line of a selected record. The defaults let it decode the other kinds of line too."""

    kind: str
    key: str = ""
    terminal: str = ""
    merchant: str = ""
    service: int = 0
    brand: str = ""
    type: int = 0
    state: int = 0
    response_code: str = ""
    rrn: str = ""
    amount_minor: int = 0
    captured_minor: int = 0
    refunded_minor: int = 0
    original_key: str = ""
    acquirer: str = ""
    index: int = 0
    settled_at_ms: int = 0
    sent_at_ms: int = 0


class RecordSource(Protocol):
    """An engine's short reads. A scan may also yield other records, and empty pages."""

    def copy_tables(self, tables: Collection[Table]) -> tuple[int, LedgerStorage]:
        """Return an index, and these tables as of that index. Later reads see all its records."""
        ...

    def get(self, keys: Collection[str]) -> list[Record]:
        """Return the records that exist among `keys`."""
        ...

    def read_range(self, after: str, end: str) -> list[Record]:
        """Return the first `PAGE_ROWS` records with `after` < key < `end`, in key order."""
        ...

    def list_terminals(self, after: str, date: str) -> list[tuple[str, bool]]:
        """List the first terminals of the keys above `after`, and whether each has used `date`."""
        ...

    def scan_ranks(self, rank_of: RankOf, ranges: Sequence[tuple[Rank, Rank]]) -> Pages:
        """Yield the records in these ascending ranges, each once."""
        ...

    def scan_rrns(self, ranges: Sequence[tuple[str, str]]) -> Pages:
        """Yield the records in these ascending ranges of RRNs."""
        ...

    def scan_merchant(self, merchant: str) -> Pages:
        """Yield records, among which is a card record of this merchant if there is one."""
        ...


_encode = msgspec.json.Encoder().encode


def export_selection(source: RecordSource, selection: Selection, node: str) -> Generator[list[str]]:
    """Yield the export in chunks, each of which takes only a short time to read."""
    count = 0
    for chunk in _read_chunks(source, selection, node):
        count += len(chunk)
        yield chunk
    yield [_encode({"kind": "end", "lines": count}).decode()]


def _read_chunks(source: RecordSource, selection: Selection, node: str) -> Iterator[list[str]]:
    """Yield all lines but the last."""
    tables = (Table.OUTBOX, Table.DECISION, Table.HORIZON) if selection.has_messages else ()
    index, rows = source.copy_tables(tables)
    yield [_encode({"kind": "meta", "node": node, "index": index, "is_selection": True}).decode()]
    yield from _encode_tables(rows)
    chunk: list[str] = []
    for page in _select_records(source, selection):
        chunk += [_encode_record(record) for record in page if _is_card(record)] or [_PROGRESS]
        if len(chunk) >= PAGE_ROWS:
            yield chunk
            chunk = []
    yield chunk
    yield from _encode_tables(source.copy_tables([Table.HORIZON])[1])


def _encode_tables(rows: LedgerStorage) -> Iterator[list[str]]:
    """Yield the lines of the messages and the horizon, in chunks."""
    objects = message_objects(rows)
    while chunk := [_encode(each).decode() for each in islice(objects, PAGE_ROWS)]:
        yield chunk


def _select_records(source: RecordSource, selection: Selection) -> Pages:
    """Yield the selected records. One that both its date and its time select comes only once."""
    dates = set(selection.dates)
    for date in sorted(dates):
        yield from _scan_date(source, f"{date:08d}")
    for page in _scan_times(source, selection.times):
        yield [each for each in page if business_date_of(each.receipt.key) not in dates]
    for at in range(0, len(selection.keys), PAGE_ROWS):
        yield source.get(selection.keys[at : at + PAGE_ROWS])
    yield from _scan_rrns(source, ((rrn, rrn) for rrn in selection.rrns))
    for page in _scan_rrns(source, selection.numeric_rrns):
        yield [each for each in page if _NUMBER.fullmatch(each.receipt.rrn)]
    for terminal, group in groupby(sorted(selection.local_follow_ups), terminal_of):
        payments = set(group)
        for page in _scan_keys(source, _date_prefix(min(payments)), f"{terminal}/"):
            yield [each for each in page if each.original_key in payments]
    for page in _scan_times(source, selection.other_follow_ups):
        yield [each for each in page if each.original_key and not _is_local(each)]
    for merchant in selection.merchants:
        for page in source.scan_merchant(merchant):
            found = [each for each in page if each.merchant == merchant and _is_card(each)]
            yield found[:1]
            if found:
                break


def _scan_keys(source: RecordSource, after: str, end: str) -> Pages:
    """Yield the records with `after` < key < `end`."""
    while len(page := source.read_range(after, end)) == PAGE_ROWS:
        yield page
        after = page[-1].receipt.key
    yield page


def _scan_date(source: RecordSource, date: str) -> Pages:
    """Yield a business date's records. Keys start with terminal and date, and "/" follows "."."""
    after = ""
    while terminals := source.list_terminals(after, date):
        yield []
        for terminal, has_date in terminals:
            if has_date:
                yield from _scan_keys(source, f"{terminal}.{date}.", f"{terminal}.{date}/")
            after = max(after, f"{terminal}/")


def _scan_times(source: RecordSource, times: Sequence[tuple[int, int]]) -> Pages:
    """Yield the records that were settled at these times.

    The ledger's time goes back only at a correction (C3), so each part between two is searched.
    """
    if not times:
        return
    pages = _scan_keys(source, CORRECTION_PREFIX, f"{CORRECTION_PREFIX}\U0010ffff")
    receipts = (record.receipt for page in pages for record in page)
    corrections = sorted(each.index for each in receipts if corrected_time([each]) is not None)

    def rank_of(record: Record) -> Rank:
        """Return the number of corrections before a record, and its time."""
        return bisect_right(corrections, record.receipt.index), record.receipt.settled_at_ms

    spans = list(merge_ranges(sorted(times)))
    parts = range(len(corrections) + 1)
    ranges = [((part, first), (part, last)) for part in parts for first, last in spans]
    for page in source.scan_ranks(rank_of, ranges):
        yield [each for each in page if is_in_ranges(each.receipt.settled_at_ms, spans)]


def _scan_rrns(source: RecordSource, ranges: Iterable[tuple[str, str]]) -> Pages:
    """Yield the records in these ranges of RRNs."""
    if spans := list(merge_ranges(sorted(ranges))):
        for page in source.scan_rrns(spans):
            yield [each for each in page if is_in_ranges(each.receipt.rrn, spans)]


def _is_card(record: Record) -> bool:
    """Whether a record is of a kind that acquirers' files have."""
    is_card_service = bool(record.acquirer) or record.service in ACQUIRED_SERVICES
    return is_card_service and record.type in CARD_TYPES


def _is_local(follow_up: Record) -> bool:
    """Whether a follow-up has its payment's terminal, and no earlier business date."""
    payment = follow_up.original_key
    return _date_prefix(payment) < follow_up.receipt.key < f"{terminal_of(payment)}/"


def _date_prefix(key: str) -> str:
    """Return a key's terminal and business date."""
    return key.rsplit(".", 2)[0]


def _encode_record(record: Record) -> str:
    """Return a record's line."""
    receipt = record.receipt
    line = CardRecord(
        kind="record",
        key=receipt.key,
        terminal=terminal_of(receipt.key),
        merchant=record.merchant,
        service=record.service,
        brand=record.brand,
        type=record.type,
        state=record.state,
        response_code=receipt.response_code,
        rrn=receipt.rrn,
        amount_minor=record.amount_minor,
        captured_minor=record.captured_minor,
        refunded_minor=record.refunded_minor,
        original_key=record.original_key,
        acquirer=record.acquirer,
        index=receipt.index,
        settled_at_ms=receipt.settled_at_ms,
        sent_at_ms=record.sent_at_ms,
    )
    return _encode(line).decode()


def copy_to_memory(rows: LedgerStorage, tables: Collection[Table]) -> LedgerStorage:
    """Return a ledger that has only these tables of `rows`."""
    copy = MemoryStorage()
    for table in tables:
        copy.put(table, list(rows.scan(table)))
    return copy


def locate_ranks(
    rank_after: Callable[[int], Rank | None], end: int, ranges: Iterable[tuple[Rank, Rank]]
) -> Iterator[tuple[int, int]]:
    """Bisect the positions up to `end`, and yield a pair of them for each range of ranks.

    `rank_after` gives the rank of the first record after a position, if there is one. After the
    pair's first position, unless it is 0, that is below the range. After its second it is above.
    """
    positions = range(0, end, PAGE_ROWS)
    probe = cache(lambda position: rank_after(position) or (2**63,))
    for low, high in ranges:
        first = max(bisect_left(positions, low, key=probe) - 1, 0)
        yield first * PAGE_ROWS, bisect_right(positions, high, key=probe) * PAGE_ROWS


def merge_ranges[Bound: (int, str)](
    ranges: Iterable[tuple[Bound, Bound]],
) -> Iterator[tuple[Bound, Bound]]:
    """Join those of some sorted ranges that overlap."""
    joined: tuple[Bound, Bound] | None = None
    for first, last in ranges:
        if joined and first <= joined[1]:
            joined = joined[0], max(joined[1], last)
            continue
        if joined:
            yield joined
        joined = first, last
    if joined:
        yield joined


def is_in_ranges[Bound: (int, str)](value: Bound, ranges: Sequence[tuple[Bound, Bound]]) -> bool:
    """Whether one of the ranges from `merge_ranges` has this value."""
    at = bisect_right(ranges, value, key=_FIRST)
    return at > 0 and value <= ranges[at - 1][1]
