"""Holds the cells that move no money to the ledger's records, where `compare` rules ask for it.

Many acquirers write their own terminal numbers, dates or times. A draft cannot see that, as it has
no ledger, so such a column is compared only if most of its cells are the ledger's.
"""

from collections.abc import Collection, Iterator
from typing import Any, Final

from deploy.inputs.values import quote
from deploy.japan_time import format_jst
from deploy.reconciliation.model import Category, Finding
from deploy.reconciliation.references import Query
from deploy.reconciliation.times import DELAY_MAX_MS

_DATE_IN_JAPAN: Final = "CAST(strftime('%Y%m%d', {} / 1000, 'unixepoch', '+9 hours') AS INTEGER)"
_IS_RIGHT: Final = {
    # `rules` compares an id that is present.
    "merchant": "f.merchant != ''",
    "terminal": "ltrim(f.terminal, '0') = ltrim(l.terminal, '0')",
    # A file may give a message the date on which it was settled or delivered.
    "business_date": f"""f.business_date = l.business_date OR f.business_date IN (
        {_DATE_IN_JAPAN.format("l.at_ms")},
        {_DATE_IN_JAPAN.format("coalesce(f.processed_ms, 0)")})""",
    # Only a follow-up can wait in a queue.
    "processed_at": f"""f.processed_ms + f.resolution_ms >= l.at_ms - {DELAY_MAX_MS}
        AND (f.type NOT IN ('AUTHORISE', 'SALE') OR f.processed_ms <= l.at_ms + {DELAY_MAX_MS})""",
}
_ROW: Final = "f.line, f.payment, f.amount, f.merchant, f.terminal, f.business_date"
_PAIRS: Final = """FROM file AS f CROSS JOIN ledger AS l ON l.payment = f.payment
    WHERE (+l.rrn, l.type, l.code, l.acquirer) = (f.rrn, f.type, '00', ?) AND f.code = '00'"""
# Kessai's own reversal has no record, and carries its payment's RRN, as do some files' voids.
_UNKNOWN_RRNS: Final = f"""SELECT {_ROW}, f.rrn FROM unmatched_file AS f
    WHERE f.code = '00' AND f.rrn != f.payment AND f.low IS NULL
    AND EXISTS (SELECT 1 FROM ledger WHERE payment = f.payment AND type = f.type AND acquirer = ?)
    AND NOT EXISTS (SELECT 1 FROM ledger WHERE payment = f.payment AND +rrn = f.rrn)"""


def compare_cells(query: Query, columns: Collection[str], acquirer: str) -> Iterator[Finding | str]:
    """Yield a finding for each wrong cell, or a column's name if it cannot be compared."""
    if "rrn" in columns:
        for *row, rrn in query(_UNKNOWN_RRNS, acquirer):
            yield _build_finding(row, f"the ledger has this follow-up under another RRN than {rrn}")
    tests = {name: f"coalesce({test}, 0)" for name, test in _IS_RIGHT.items() if name in columns}
    if not tests:
        return
    sums = ", ".join(f"total(NOT {test})" for test in tests.values())
    [(rows, *wrong_rows)] = query(f"SELECT count(*), {sums} {_PAIRS}", acquirer)
    for (name, test), wrong in zip(tests.items(), wrong_rows, strict=True):
        # One row cannot show that the acquirer writes its own values.
        if rows > 1 and 2 * wrong > rows:
            yield name
        elif wrong:
            cells = "f.processed_ms, l.at_ms" if name == "processed_at" else f"f.{name}, l.{name}"
            select = f"SELECT {_ROW}, {cells} {_PAIRS} AND NOT {test} ORDER BY f.line"
            for *row, theirs, ours in query(select, acquirer):
                show = _format_time if name == "processed_at" else quote
                text = f"{name} is {show(theirs)}, but the ledger has {show(ours)}"
                if rows == 1:
                    text += f" (if the acquirer writes its own, remove the rule compare={name})"
                yield _build_finding(row, text)


def _format_time(at_ms: int | None) -> str:
    """Format a time that a file may lack, or may give as a date that Python does not have."""
    if at_ms is None:
        return "missing"
    try:
        return f"{format_jst(at_ms)} JST"
    except OverflowError, ValueError:
        return "out of range"


def _build_finding(row: list[Any], text: str) -> Finding:
    """Describe a row that has the columns of `_ROW`."""
    line, payment, amount, merchant, terminal, business_date = row
    return Finding(
        category=Category.CELL_DIFFERS,
        rrn=payment,
        acquirer_minor=amount,
        merchant=merchant,
        terminal=terminal,
        business_date=business_date,
        line=line,
        detail=f"line {line}: {text}",
    )
