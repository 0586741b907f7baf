"""Reads RRNs, and restores those that a spreadsheet has turned into numbers."""

import math
import re
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from deploy.inputs import values
from deploy.inputs.values import InputError, quote
from deploy.reconciliation.model import PAYMENT_TYPES, UNDOING_TYPES, FileRow

Query = Callable[..., Iterator[Any]]
"""Runs a statement with positional values on the tables of `deploy.reconciliation.scratch`."""

# A declined record does not keep its amount, so its terminal must match instead.
_HAS_AMOUNT: Final = "iif(code IN ('', '00'), amount = ?, terminal = ?)"
_RRN_DIGITS: Final = 12
_HEXADECIMAL: Final = re.compile(r"[0-9A-F]{1,12}")
_READS_AS_NUMBER: Final = re.compile(r"\d+(E\d+)?", re.ASCII)
_INTEGER: Final = re.compile(r"(\d{1,308}|\d{1,3}(?:,\d{3}){1,100})(?:\.0+)?", re.ASCII)
_SCIENTIFIC: Final = re.compile(r"\d(?:[.,]\d{1,20})?E\+\d{1,3}", re.ASCII)


class Reference(NamedTuple):
    """An RRN cell. If a spreadsheet made it a number, `span` has the values that it may stand for.

    `text` is then that number, and otherwise the RRN.
    """

    text: str
    span: tuple[float, float] | None = None


def parse_reference(cell: str) -> Reference:
    """Parse an RRN, or the number that a spreadsheet has made of one. Raises `InputError`."""
    text = values.clean(cell).upper().removeprefix("'")
    if integer := _INTEGER.fullmatch(text):
        digits = integer[1].replace(",", "")
        # Twelve digits that end in zero may also be an expanded RRN such as 000000012E10.
        if len(digits) == _RRN_DIGITS and (digits[0] == "0" or digits[-1] != "0"):
            return Reference(digits)
        number = float(digits)
        shown = str(int(digits)) if len(digits) <= _RRN_DIGITS else f"{number:.8E}"
        return Reference(shown, (number, number))
    if _SCIENTIFIC.fullmatch(text):
        rounded = Decimal(text.replace(",", "."))
        margin = Decimal(5).scaleb(int(rounded.as_tuple().exponent) - 1)
        return Reference(f"{rounded:E}", (float(rounded - margin), float(rounded + margin)))
    if _HEXADECIMAL.fullmatch(text):
        return Reference(text.zfill(_RRN_DIGITS))
    raise InputError(f"expected 12 hexadecimal digits, such as 00000004A001, not {quote(cell)}")


def read_as_number(rrn: str) -> float | None:
    """Return the number that a spreadsheet makes of an RRN, or None if it stays text."""
    return float(rrn) if _READS_AS_NUMBER.fullmatch(rrn) and math.isfinite(float(rrn)) else None


class ReferenceRestorer:
    """Completes the RRNs in the table of a file, where the ledger leaves no doubt.

    A follow-up that does not name its payment has its own RRN in that place.
    """

    def __init__(self, query: Query, table: str = "file") -> None:
        self._query = query
        self._table = table

    def restore(self) -> int:
        """Restore all rows, mark those with several readings, and return how many were numbers."""
        # Twelve digits that spell an RRN of the ledger are that RRN, and no number.
        for text, low in (("rrn", "low"), ("payment", "payment_low")):
            self._query(f"""UPDATE {self._table} AS f SET {low} = NULL WHERE {low} IS NOT NULL
                AND length({text}) = {_RRN_DIGITS}
                AND EXISTS (SELECT 1 FROM ledger WHERE number = f.{low} AND rrn = f.{text})""")
        self._query(f"""UPDATE {self._table} AS f SET payment = coalesce(
            (SELECT payment FROM ledger WHERE rrn = f.rrn AND payment != rrn), payment)
            WHERE type NOT IN ('AUTHORISE', 'SALE') AND payment = rrn""")
        return self._restore_numbers()

    def _restore_numbers(self) -> int:
        """Replace each number that has one reading, and return how many rows had such numbers."""
        restored = 0
        update = f"UPDATE {self._table} SET rrn = ?, payment = ?, payment_low = NULL WHERE line = ?"
        query = f"""SELECT {", ".join(FileRow._fields)}, payment, low, high, payment_low,
            payment_high FROM {self._table} WHERE low IS NOT NULL OR payment_low IS NOT NULL"""
        for *cells, payment, low, high, payment_low, payment_high in self._query(query):
            row = FileRow(*cells)
            found = self._find_messages(row, low, high)
            names_payment = row.rrn != payment
            if len(found) == 1:
                row = row._replace(rrn=found[0][0])
            if payment_low is None:
                payments = [payment]
            elif found and not names_payment:
                payments = [each for _, each in found]
            else:
                payments = self._find_payments(row, found, payment_low, payment_high)
            if len(payments) == 1:
                restored += 1
                # Kessai's own reversal has no record, and the RRN of its payment.
                is_own = not found and row.type in UNDOING_TYPES and row.rrn == payment
                self._query(update, payments[0] if is_own else row.rrn, payments[0], row.line)
            elif any(self._find_by_number(payment_low, payment_high, "payment = rrn")):
                self._query(f"UPDATE {self._table} SET is_unclear = 1 WHERE line = ?", row.line)
        return restored

    def _find_by_number(
        self, low: float, high: float, condition: str, *values: Any
    ) -> list[tuple[str, str]]:
        """Return the RRN and payment of up to two ledger rows whose RRN reads as such a number."""
        query = f"""SELECT DISTINCT rrn, payment FROM ledger INDEXED BY ledger_by_number
            WHERE number BETWEEN ? AND ? AND {condition} LIMIT 2"""
        return list(self._query(query, low, high, *values))

    def _find_messages(
        self, row: FileRow, low: float | None, high: float | None
    ) -> list[tuple[str, str]]:
        """Return the RRN and payment of the ledger rows that a file row may stand for."""
        if low is None or high is None:
            query = """SELECT DISTINCT rrn, payment FROM ledger
                WHERE rrn = ? AND payment != rrn AND type = ?"""
            return list(self._query(query, row.rrn, row.type))
        condition = f"type = ? AND ? IN (0, business_date) AND {_HAS_AMOUNT}"
        values = (row.type, row.business_date, row.amount, row.terminal)
        found = self._find_by_number(low, high, condition, *values)
        if len(found) > 1:
            condition += " AND terminal = ?"
            return self._find_by_number(low, high, condition, *values, row.terminal) or found
        return found

    def _find_payments(
        self, row: FileRow, messages: Sequence[tuple[str, str]], low: float, high: float
    ) -> list[str]:
        """Return the payments that a row may belong to, given the ledger rows that it may be."""
        numbers = ((payment, read_as_number(payment)) for _, payment in messages)
        payments = [
            each for each, number in numbers if number is not None and low <= number <= high
        ]
        if payments or row.type in PAYMENT_TYPES:
            return payments
        condition = f"payment = rrn AND ? IN ('', terminal) AND (NOT ? OR {_HAS_AMOUNT})"
        values = (row.terminal, row.type in UNDOING_TYPES, row.amount, row.terminal)
        return [payment for _, payment in self._find_by_number(low, high, condition, *values)]
