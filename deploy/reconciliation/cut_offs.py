"""Decides which of a payment's records must be in a file, and which may be elsewhere. No I/O.

A record at a cut-off may be in the file on either side of it. The previous file settles the
period's start: together, the two files must have each such record once. Any other cut-off is open.
A late record is treated as one at the start, unless its date is one of the `late_dates`.
"""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from deploy.reconciliation.model import (
    APPROVED,
    UNDOING_TYPES,
    Category,
    FileRow,
    Finding,
    LedgerRow,
    Period,
    PreviousRow,
)
from deploy.reconciliation.rules import FileTraits, compare_payment
from deploy.reconciliation.times import DELAY_MAX_MS
from node.ledger.services import NO_RESPONSE, NOT_OFFERED

_CAUSED_BY_CUT_OFF: Final = frozenset(
    {
        Category.ONLY_LEDGER,
        Category.NEVER_SENT,
        Category.UNCLEAR_TIME,
        Category.CHARGED_WITHOUT_SALE,
    }
)


def compare_across_cut_offs(
    rrn: str,
    file: Sequence[FileRow],
    previous: Sequence[PreviousRow],
    ledger: Sequence[LedgerRow],
    traits: FileTraits,
) -> Finding | None:
    """Return the finding for one payment, given also its approved rows in the previous file.

    A difference is `AT_CUT_OFF` if a neighbouring file that was not given could remove it.
    """
    if traits.previous:
        file, ledger = _join_previous(rrn, file, previous, ledger, traits.period)
    late = _find_late_records(file, ledger, traits)
    if late:
        ledger = [each._replace(is_covered=True) if each.key in late else each for each in ledger]
    finding = compare_payment(rrn, file, ledger, traits)
    if finding is None or finding.category not in _CAUSED_BY_CUT_OFF:
        return finding
    if not _awaits_reversal(file, ledger, traits.period):
        present = _pair(file, ledger)
        assumed = [
            each._replace(is_covered=each in present)
            if _is_open(each, traits, is_late=each.key in late)
            else each
            for each in ledger
        ]
        remaining = compare_payment(rrn, file, assumed, traits)
        if remaining and remaining.category.is_difference:
            return remaining
    return replace(finding, category=Category.AT_CUT_OFF)


def _join_previous(
    rrn: str,
    file: Sequence[FileRow],
    previous: Sequence[PreviousRow],
    ledger: Sequence[LedgerRow],
    period: Period,
) -> tuple[list[FileRow], list[LedgerRow]]:
    """Return the rows of both files, and the ledger's rows with those covered that they must have.

    A previous row that concerns neither the ledger nor this file is left to its own day.
    """
    pairs = _pair(previous, ledger)
    messages = {(each.rrn, each.type) for each in (*file, *pairs.values())}
    messages.update((each.rrn, each.type) for each in ledger)
    messages.update((rrn, kind) for kind in UNDOING_TYPES)  # Kessai's own reversal has no record
    rows = [each for each in previous if (each.rrn, each.type) in messages]
    records = [
        each._replace(is_covered=True)
        if each in pairs or _is_at(period.since_ms, each, period)
        else each
        for each in ledger
    ]
    return [*rows, *file], records


def _find_late_records(
    file: Sequence[FileRow], ledger: Sequence[LedgerRow], traits: FileTraits
) -> set[str]:
    """Return the keys of the late records that count as part of the period.

    Without the previous file, one that has a row stays outside, so `rules` checks that row's time.
    """
    late = {each.key for each in ledger if traits.period.is_late(each.business_date, each.at_ms)}
    if late and not traits.previous:
        rows = {(each.rrn, each.type) for each in file}
        late -= {each.key for each in ledger if (each.rrn, each.type) in rows}
    return late


def _pair(rows: Sequence[FileRow], ledger: Sequence[LedgerRow]) -> dict[LedgerRow, FileRow]:
    """Give approved records their rows: by RRN, or else by amount, as `rules` compares them."""
    pairs: dict[LedgerRow, FileRow] = {}
    for key in (attrgetter("type", "rrn"), attrgetter("type", "amount")):
        taken = {(each.rrn, each.type) for each in pairs.values()}
        free = {key(each): each for each in rows if (each.rrn, each.type) not in taken}
        for record in ledger:
            if record.code == APPROVED and record not in pairs and key(record) in free:
                pairs[record] = free.pop(key(record))
    return pairs


def _is_at(cut_off_ms: int | None, record: LedgerRow, period: Period) -> bool:
    """Whether an approval that was sent to the acquirer is within the margin of a cut-off."""
    if cut_off_ms is None or record.code != APPROVED or record.is_unsent:
        return False
    if period.business_dates and record.business_date not in period.business_dates:
        return False
    return -period.margin_ms <= record.at_ms - cut_off_ms < period.margin_ms


def _is_open(record: LedgerRow, traits: FileTraits, *, is_late: bool) -> bool:
    """Whether a record may be in a neighbouring file that was not given."""
    period = traits.period
    if _is_at(period.until_ms, record, period):
        return True
    if traits.previous:
        return False
    if is_late:
        return record.business_date not in traits.late_dates
    return _is_at(period.since_ms, record, period)


def _awaits_reversal(file: Sequence[FileRow], ledger: Sequence[LedgerRow], period: Period) -> bool:
    """Whether the file's only row is a charge that Kessai gave up on at or after the file's end."""
    if period.until_ms is None or len(file) != 1 or any(each.is_dismissed for each in ledger):
        return False
    return any(
        each.code in (NO_RESPONSE, NOT_OFFERED)
        and each.type == file[0].type
        and -period.margin_ms <= each.at_ms - period.until_ms < DELAY_MAX_MS
        for each in ledger
    )
