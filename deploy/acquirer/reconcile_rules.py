"""Compares what an acquirer's file and the ledger say about one payment. No I/O."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

APPROVED: Final = "00"
PAYMENT_TYPES: Final = frozenset({"AUTHORISE", "SALE"})
UNDOING_TYPES: Final = frozenset({"VOID", "REVERSAL"})
_DETAILED_ROWS: Final = 6


class Category(enum.StrEnum):
    """Why a payment is listed. All but `NOT_DELIVERED` are differences."""

    CHARGED_WITHOUT_SALE = "charged_without_sale"
    ONLY_ACQUIRER = "only_acquirer"
    ONLY_LEDGER = "only_ledger"
    AMOUNT_DIFFERS = "amount_differs"
    DUPLICATE = "duplicate"
    UNCLEAR_RRN = "unclear_rrn"
    HELD = "held"
    NOT_DELIVERED = "not_delivered"


class FileRow(NamedTuple):
    """A row of the acquirer's file. `business_date` is 0 if the file has no such column."""

    line: int
    rrn: str
    type: str
    amount: int
    code: str
    merchant: str
    terminal: str
    business_date: int
    processed_ms: int | None


class LedgerRow(NamedTuple):
    """A ledger record, or with an empty `code` a message that the acquirer has not accepted.

    `is_covered` says that it belongs to the period of the file. `held_code` is the code of a
    message's rejection. `is_expired` marks an authorisation whose hold Kessai may have released.
    """

    rrn: str
    type: str
    amount: int
    code: str
    merchant: str
    terminal: str
    business_date: int
    key: str
    is_covered: bool
    held_code: str = ""
    is_expired: bool = False


class Finding(msgspec.Struct, frozen=True, gc=False):
    """A listed payment. The amounts are what each side's rows charge the customer in all.

    `rrn` is the payment's. Unless `is_rrn_exact`, it is the number that a spreadsheet made of it.
    `line` is the payment's first line in the file, or 0.
    """

    category: Category
    rrn: str
    is_rrn_exact: bool
    acquirer_minor: int
    ledger_minor: int
    merchant: str
    terminal: str
    business_date: int
    key: str
    line: int
    detail: str


_Rows = Sequence[FileRow] | Sequence[LedgerRow]


def compare_payment(
    rrn: str, file: Sequence[FileRow], ledger: Sequence[LedgerRow], *, is_rrn_exact: bool = True
) -> Finding | None:
    """Return the finding for one payment, or None if both sides agree.

    `ledger` has all of the payment's rows, also those of other days.
    """
    booked = [row for row in file if row.code == APPROVED]
    standing = _find_standing_rows(booked)
    in_file = {(row.rrn, row.type) for row in booked}
    waiting = {(row.rrn, row.type) for row in ledger if not row.code} - in_file
    expected = [
        row
        for row in ledger
        if row.code == APPROVED
        and (row.is_covered or (row.rrn, row.type) in in_file)
        and (row.rrn, row.type) not in waiting
    ]
    category = _classify(booked, standing, ledger, expected)
    if category is None and any(not row.code for row in ledger):
        is_held = any(row.held_code for row in ledger)
        category = Category.HELD if is_held else Category.NOT_DELIVERED
    if category is None:
        return None
    charged = sum_charges(standing or booked)
    return _build_finding(category, rrn, is_rrn_exact, file, ledger, charged, sum_charges(expected))


def compare_unknown_number(number: str, file: Sequence[FileRow]) -> list[Finding | None]:
    """Compare the rows whose payment is a spreadsheet's number that no RRN in the ledger gives.

    Several payments may share the number. Their follow-ups then cannot be told apart.
    """
    booked = [row for row in file if row.code == APPROVED]
    payments = sum(row.type in PAYMENT_TYPES for row in booked)
    if payments <= 1:
        return [compare_payment(number, file, [], is_rrn_exact=False)]
    if payments == len(booked):
        return [compare_payment(number, [row], [], is_rrn_exact=False) for row in booked]
    return [report_unclear_row(number, row) for row in booked]


def report_unclear_row(rrn: str, row: FileRow) -> Finding | None:
    """Return the finding for a row whose RRN has several readings, unless it moved no money."""
    if row.code != APPROVED:
        return None
    return _build_finding(Category.UNCLEAR_RRN, rrn, False, [row], [], sum_charges([row]), 0)


def sum_charges(rows: _Rows) -> int:
    """Return what the rows of one payment charge. A capture takes the place of its authorisation.

    The sum is negative if they give back a charge that is not among them.
    """
    sums = _sum_by_type(rows)
    charged = sums["CAPTURE"] or sums["SALE"] + sums["AUTHORISE"]
    if undone := [row.amount for row in rows if row.type in UNDOING_TYPES]:
        return 0 if charged else -max(undone)
    return charged - sums["REFUND"]


def _find_standing_rows(booked: Sequence[FileRow]) -> list[FileRow]:
    """Return the rows that no void or reversal undoes. Only a known later time escapes one."""
    times = [row.processed_ms for row in booked if row.type in UNDOING_TYPES]
    if not times:
        return list(booked)
    if None in times:
        return []
    undone_ms = max(filter(None, times), default=0)
    return [row for row in booked if (row.processed_ms or 0) > undone_ms]


def _classify(
    booked: Sequence[FileRow],
    standing: Sequence[FileRow],
    ledger: Sequence[LedgerRow],
    expected: Sequence[LedgerRow],
) -> Category | None:
    """Return the difference between the two sides of a payment, or None."""
    approved = {row.type for row in ledger if row.code == APPROVED}
    is_undone = not approved.isdisjoint(UNDOING_TYPES) or any(row.is_expired for row in ledger)
    amounts = {(row.rrn, row.type): row.amount for row in ledger if row.code in ("", APPROVED)}
    if any(amounts.get((row.rrn, row.type), row.amount) != row.amount for row in booked):
        return Category.AMOUNT_DIFFERS
    if booked and not standing:
        return _classify_undone(booked, is_sold=bool(approved) and not is_undone)
    if not approved or (is_undone and len(standing) < len(booked)):
        return _classify_unsold(standing, ledger)
    if _has_duplicates(standing):
        return Category.DUPLICATE
    # By type and not by RRN: a terminal may have repeated a lost follow-up under a new RRN.
    theirs, ours = _sum_by_type(standing), _sum_by_type(expected)
    if theirs == ours:
        return None
    if theirs > ours:
        return Category.ONLY_ACQUIRER
    return Category.ONLY_LEDGER if theirs < ours else Category.AMOUNT_DIFFERS


def _classify_undone(booked: Sequence[FileRow], *, is_sold: bool) -> Category | None:
    """Classify a payment that the file voids or reverses. `is_sold`: it stands in the ledger."""
    if is_sold:
        return Category.ONLY_ACQUIRER
    distinct = {(row.rrn, row.type): row for row in booked if row.type not in UNDOING_TYPES}
    returned = max(row.amount for row in booked if row.type in UNDOING_TYPES)
    return Category.AMOUNT_DIFFERS if returned < sum_charges(list(distinct.values())) else None


def _classify_unsold(standing: Sequence[FileRow], ledger: Sequence[LedgerRow]) -> Category | None:
    """Classify a payment for which the ledger has no sale."""
    unanswered = {row.type for row in ledger if not row.code}
    if not standing or not unanswered.isdisjoint(UNDOING_TYPES):
        return None
    if unanswered:  # it is pending
        return Category.DUPLICATE if _has_duplicates(standing) else None
    is_charged = sum_charges(standing) > 0
    return Category.CHARGED_WITHOUT_SALE if is_charged else Category.ONLY_ACQUIRER


def _has_duplicates(rows: Sequence[FileRow]) -> bool:
    """Whether one message took effect more than once."""
    return len({(row.rrn, row.type) for row in rows}) < len(rows)


def _sum_by_type(rows: _Rows) -> Counter[str]:
    """Add up the amounts of each transaction type."""
    sums: Counter[str] = Counter()
    for row in rows:
        sums[row.type] += row.amount
    return sums


def _build_finding(
    category: Category,
    rrn: str,
    is_rrn_exact: bool,
    file: Sequence[FileRow],
    ledger: Sequence[LedgerRow],
    acquirer_minor: int,
    ledger_minor: int,
) -> Finding:
    """Describe a listed payment, with the rows that each side has."""
    first = ledger[0] if ledger else file[0]
    queued = {(row.rrn, row.type) for row in ledger if not row.code}
    ours = [row for row in ledger if not row.code or (row.rrn, row.type) not in queued]
    sides = {
        "acquirer": [f"{_describe_row(row)} (line {row.line})" for row in file],
        "ledger": [_describe_row(row) + ("" if row.is_covered else " (other day)") for row in ours],
    }
    if category is Category.UNCLEAR_RRN:
        del sides["ledger"]
    return Finding(
        category,
        rrn,
        is_rrn_exact,
        acquirer_minor,
        ledger_minor,
        first.merchant,
        first.terminal,
        first.business_date,
        ledger[0].key if ledger else "",
        file[0].line if file else 0,
        "; ".join(f"{side}: {_join_rows(rows)}" for side, rows in sides.items()),
    )


def _describe_row(row: FileRow | LedgerRow) -> str:
    """Describe a row by its type and amount, and its result unless that is an approval."""
    if row.code:
        result = "" if row.code == APPROVED else f" declined with {row.code}"
    elif isinstance(row, LedgerRow) and row.held_code:
        result = f" held after code {row.held_code}"
    else:
        result = " pending" if row.type in PAYMENT_TYPES else " queued"
    amount = f" {row.amount:,}" if row.amount or not result else ""  # the ledger's declines have 0
    return f"{row.type}{amount}{result}"


def _join_rows(rows: Sequence[str]) -> str:
    """Join the descriptions of a payment's first few rows."""
    more = [f"{len(rows) - _DETAILED_ROWS:,} more"] if len(rows) > _DETAILED_ROWS else []
    return " + ".join([*rows[:_DETAILED_ROWS], *more]) or "nothing"
