"""Finds the rows that a horizon allows to be deleted, for the archiver. No I/O of its own.

The archiver copies the old rows with `copy_old_rows`, and `plan` then runs the ledger's own rules
on that copy. What is archived is therefore exactly what the ledger will agree to delete.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Final, NamedTuple

from node.ledger.commands import Outcome, Type
from node.ledger.horizon import Calendar, Horizon, add_days
from node.ledger.retention import Group, Removal, is_follow_up, row_digest
from node.ledger.retention_policy import NAMED_TERMINALS, PassReport
from node.ledger.sums import period_of
from node.ledger.tables import (
    LedgerStorage,
    Record,
    Table,
    business_date_of,
    decode_closing,
    decode_record,
    decode_terminal_totals,
    terminal_of,
)

ReadRange = Callable[[Table, str, str], Mapping[str, bytes]]
"""Returns the first rows of a table whose keys lie strictly between two keys; none at the end."""

LAST_KEY: Final = "\U0010ffff"

ORDER_ROWS: Final = 100
"""The rows that one log entry deletes, unless a single group has more."""

GROUP_BYTES_MAX: Final = 40_000
"""A larger group does not fit into a request."""

TOO_LARGE: Final = "too many follow-ups to delete at once"

_DIGEST_BYTES: Final = 24


class Step(NamedTuple):
    """The groups of one order, with the rows that must be archived before it is sent."""

    groups: tuple[Group, ...]
    records: dict[str, bytes]
    closings: dict[str, bytes]


def copy_old_rows(read: ReadRange, date: int, copy: LedgerStorage) -> None:
    """Copy the records before a business date, and the rows that decide whether they may go.

    The reads need not be consistent with each other, because the ledger checks everything again.
    """
    for rows in _old_pages(read, date):
        copy.put(Table.RECORD, rows)
    for table, prefix in ((Table.CLOSING, ""), (Table.OUTBOX, ""), (Table.FORWARD, "period:")):
        for rows in read_pages(read, table, prefix):
            copy.put(table, rows)


def read_pages(
    read: ReadRange, table: Table, prefix: str = ""
) -> Iterator[list[tuple[str, bytes]]]:
    """Yield a table's rows whose keys have a prefix, one reply at a time."""
    after = prefix
    while rows := read(table, after, prefix + LAST_KEY):
        yield list(rows.items())
        after = max(rows)


def _old_pages(read: ReadRange, date: int) -> Iterator[list[tuple[str, bytes]]]:
    """Yield the records before a business date, one reply at a time."""
    after = ""
    while rows := read(Table.RECORD, after, LAST_KEY):
        yield [row for row in rows.items() if Horizon(date).covers(row[0])]
        after = max(rows)
        if after.count(".") == 3 and not Horizon(date).covers(after):
            after = f"{terminal_of(after)}.{LAST_KEY}"  # the terminal's later keys are newer still


def old_records(read: ReadRange, horizon: Horizon) -> Iterator[Record]:
    """Yield the records that are dated and were settled before a horizon."""
    for _, row in chain.from_iterable(_old_pages(read, horizon.date)):
        if (record := decode_record(row)).receipt.settled_at_ms < horizon.start_ms:
            yield record


def limit_to_used_dates(read: ReadRange, wanted: int, calendar: Calendar) -> int:
    """Limit a horizon to the day before the newest date that a terminal has used; 0 if none (A1).

    If the clocks are ahead, terminals still use that date, or the one before it until they close.
    A date that was in the future when it was settled is a terminal's error, and does not count.
    """
    newest = 0
    after = ""
    while newest <= wanted and (rows := read(Table.RECORD, after, LAST_KEY)):
        for key, row in rows.items():
            if key.count(".") == 3 and (date := business_date_of(key)) > newest:
                record = decode_record(row)
                settled = calendar.date_at(record.receipt.settled_at_ms)
                if record.type and date <= add_days(settled, 1):
                    newest = date
        after = max(rows)
        if after.count(".") == 3:
            after = max(after, f"{terminal_of(after)}.{newest + 1:08d}")
    return min(wanted, add_days(newest, -1)) if newest > Calendar().first else 0


def survey_staying(read: ReadRange, horizon: Horizon) -> tuple[set[int], PassReport]:
    """Return the dates before the horizon that still have records, and count the unclosed ones."""
    open_periods = {
        (terminal, service, total.close_number)
        for terminal, row in chain.from_iterable(read_pages(read, Table.TOTAL))
        for service, total in decode_terminal_totals(row).items()
    }
    dates = set()
    unclosed: Counter[str] = Counter()
    for key, row in chain.from_iterable(_old_pages(read, horizon.date)):
        dates.add(business_date_of(key))
        record = decode_record(row)
        period = period_of(record)
        if period in open_periods and record.receipt.settled_at_ms < horizon.start_ms:
            unclosed[f"{record.merchant}/{period[0]}"] += 1
    terminals = tuple(name for name, _ in unclosed.most_common(NAMED_TERMINALS))
    return dates, PassReport(unclosed_records=unclosed.total(), unclosed_terminals=terminals)


def plan(
    copy: LedgerStorage, horizon: Horizon, stamp_ms: int, kept: Counter[str]
) -> Iterator[Step]:
    """Delete from `copy` what `horizon` allows, and yield it in the order of deletion.

    `kept` counts the old records that stay, by reason. `copy` must allow writes during a scan.
    """
    for find_groups in (_payments, _declined_follow_ups, _closes):
        for groups in _in_orders(find_groups(copy), kept):
            removal = Removal(copy, groups, horizon, stamp_ms)
            removed = tuple(removal.run())
            kept.update(removal.kept)
            if removed:
                records = {key: removal.rows[key] for each in removed for key in each.records}
                closings = {k: removal.closing_rows[k] for each in removed for k in each.closings}
                yield Step(removed, records, closings)


def _payments(copy: LedgerStorage) -> Iterator[Group]:
    """Yield each payment with its approved follow-ups, then those whose payment is not here."""
    follow_ups: dict[str, dict[str, str]] = defaultdict(dict)
    for key, row in copy.scan(Table.RECORD):
        record = decode_record(row)
        if is_follow_up(record) and record.receipt.outcome == Outcome.APPROVED:
            follow_ups[record.original_key][key] = row_digest(row)
    for key, row in copy.scan(Table.RECORD):
        record = decode_record(row)
        if not is_follow_up(record) and record.type != Type.CLOSE:
            yield Group({key: row_digest(row)} | follow_ups.pop(key, {}))
    yield from map(Group, follow_ups.values())


def _declined_follow_ups(copy: LedgerStorage) -> Iterator[Group]:
    """Yield each declined follow-up alone, since a payment can have any number of them."""
    for key, row in copy.scan(Table.RECORD):
        record = decode_record(row)
        if is_follow_up(record) and record.receipt.outcome != Outcome.APPROVED:
            yield Group({key: row_digest(row)})


def _closes(copy: LedgerStorage) -> Iterator[Group]:
    """Yield each daily close with its closings."""
    closes = {
        key: Group({key: row_digest(row)})
        for key, row in copy.scan(Table.RECORD)
        if decode_record(row).type == Type.CLOSE
    }
    for key, row in copy.scan(Table.CLOSING):
        if (group := closes.get(decode_closing(row).key)) is not None:
            group.closings[key] = row_digest(row)
    yield from closes.values()


def _in_orders(groups: Iterable[Group], kept: Counter[str]) -> Iterator[list[Group]]:
    """Collect groups into orders of about `ORDER_ROWS` rows, leaving out any that is too large."""
    order: list[Group] = []
    rows = 0
    for group in groups:
        keys = [*group.records, *group.closings]
        if sum(len(key) + _DIGEST_BYTES for key in keys) > GROUP_BYTES_MAX:
            kept[TOO_LARGE] += len(group.records)
            continue
        if order and rows + len(keys) > ORDER_ROWS:
            yield order
            order, rows = [], 0
        order.append(group)
        rows += len(keys)
    if order:
        yield order
