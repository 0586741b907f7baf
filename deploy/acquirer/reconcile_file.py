"""Reads an acquirer's daily file, also after a spreadsheet has saved it (docs/acquirers.md)."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from deploy.acquirer.reconcile_rules import APPROVED, PAYMENT_TYPES, FileRow
from deploy.inputs import values
from deploy.inputs.csv_table import Column, CsvTable, Row
from deploy.inputs.values import InputError, quote
from kessai_wire.values import JST
from node.host_profile import DEFAULT_CODES

COLUMNS: Final = (
    Column(
        "rrn",
        ("retrieval reference number", "参照番号", "取引参照番号", "照会番号"),
        required=True,
        fallbacks=("reference", "reference number"),
    ),
    Column(
        "original_rrn",
        (
            *("original reference", "original reference number"),
            *("元RRN", "元参照番号", "元取引参照番号", "元照会番号"),
        ),
    ),
    Column("type", ("transaction type", "取引区分", "取引種別", "種別", "区分"), required=True),
    Column("amount", ("amount_minor", "金額", "取引金額"), required=True, numeric=True),
    Column("response_code", ("resp code", "応答コード", "レスポンスコード", "結果コード")),
    Column("merchant", ("merchant_id", "加盟店", "加盟店番号", "加盟店ID"), free_text=True),
    Column("terminal", ("terminal_id", "端末", "端末番号", "端末ID"), free_text=True),
    Column("business_date", ("営業日",), fallbacks=("取引日", "売上日")),
    Column("processed_at", ("処理日時",), fallbacks=("取引日時",)),
)

_TYPE_NAMES: Final = {
    "AUTHORISE": ("authorize", "authorisation", "authorization", "オーソリ", "与信"),
    "SALE": ("purchase", "売上"),
    "CAPTURE": ("売上確定", "承認後売上"),
    "REFUND": ("返品", "返金"),
    "VOID": ("取消", "売上取消"),
    "REVERSAL": ("障害取消", "自動取消"),
}
_TYPES: Final = {alias: name for name, aliases in _TYPE_NAMES.items() for alias in aliases}
_CREDIT_TYPES: Final = frozenset({"REFUND", "VOID", "REVERSAL"})
_RRN_DIGITS: Final = 12
_SHOWN_HEADINGS: Final = 12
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


class DailyFile:
    """The rows of a daily file, streamed. The constructor and iteration raise `InputError`."""

    def __init__(self, path: Path) -> None:
        self.table = CsvTable(path, COLUMNS)

    def __iter__(self) -> Iterator[tuple[FileRow, Reference, Reference]]:
        """Yield each row with its own RRN and that of its payment."""
        for row in self.table:
            kind = row.parse("type", _parse_type)
            own = payment = row.parse("rrn", parse_reference)
            if kind not in PAYMENT_TYPES:
                if "original_rrn" not in self.table.found:
                    cause = f"a {kind} must name its payment, but there is no original_rrn column"
                    raise row.error(cause + self.describe_ignored_columns())
                if not row["original_rrn"]:
                    raise row.error(f"original_rrn: a {kind} must name its payment")
                payment = row.parse("original_rrn", parse_reference)
            yield self._convert(row, own.text, kind), own, payment

    def describe_ignored_columns(self) -> str:
        """Return a suffix for a message about a missing column, with the unrecognised headings."""
        headings = ", ".join(map(quote, self.table.ignored[:_SHOWN_HEADINGS]))
        more = ", ..." if len(self.table.ignored) > _SHOWN_HEADINGS else ""
        return f". If it is one of {headings}{more}, rename it" if headings else ""

    def _convert(self, row: Row, rrn: str, kind: str) -> FileRow:
        """Parse the cells of a row other than its RRNs and its type."""
        amount, found = row.parse("amount", _parse_yen), self.table.found
        if amount < 0 and kind not in _CREDIT_TYPES:
            raise row.error(f"amount: a {kind} cannot be negative; write a refund as a REFUND")
        processed_ms = _parse_time_ms(row["processed_at"])
        if processed_ms is None and row["processed_at"]:
            self.table.warn(row.line, "processed_at is not a date and time, and is ignored")
        code = row.parse("response_code", _parse_code) if "response_code" in found else APPROVED
        if kind in PAYMENT_TYPES and code in DEFAULT_CODES.conditional:
            code = APPROVED  # the ledger has declined it, but the acquirer has charged it
        return FileRow(
            row.line,
            rrn,
            kind,
            abs(amount),
            code,
            row["merchant"].removeprefix("'"),
            row["terminal"].removeprefix("'"),
            row.parse("business_date", parse_business_date) if "business_date" in found else 0,
            processed_ms,
        )


@lru_cache(maxsize=256)
def parse_business_date(text: str) -> int:
    """Parse a date into the number YYYYMMDD. Raises `InputError`."""
    if number := re.fullmatch(r"(\d\d),?(\d{3}),?(\d{3})(?:\.0+)?", text):  # formatted as one
        text = "".join(number.groups())
    return int(f"{values.parse_date(text):%Y%m%d}")


@lru_cache(maxsize=256)
def _parse_type(text: str) -> str:
    """Parse a transaction type, in English or Japanese."""
    name = unicodedata.normalize("NFKC", text).casefold()
    return _TYPES.get(name) or values.parse_choice(text, _TYPE_NAMES)


def _parse_yen(text: str) -> int:
    """Parse an amount, which must be small enough for the sum of a whole file to fit in 64 bits."""
    is_plain = text.isascii() and text.isdigit() and len(text) <= _RRN_DIGITS
    amount = int(text) if is_plain else values.parse_signed_amount(text)
    if abs(amount) >= 10**_RRN_DIGITS:
        raise InputError(f"expected at most {_RRN_DIGITS} digits, not {quote(text)}")
    return amount


@lru_cache(maxsize=256)
def _parse_code(text: str) -> str:
    """Parse a response code, restoring a leading zero that a spreadsheet has dropped."""
    code = re.sub(r"^'|\.0+$", "", values.clean(text).upper())
    if not re.fullmatch(r"[0-9A-Z]{1,3}", code) or code.isalpha():
        raise InputError(f"expected a response code, such as 00 or 51, not {quote(text)}")
    return code.lstrip("0").zfill(2)


def _parse_time_ms(text: str) -> int | None:
    """Parse a date and time into Unix milliseconds; None if the text is not one."""
    for parse in (datetime.fromisoformat, values.parse_datetime):  # the first is much faster
        with suppress(ValueError, OverflowError):
            moment = parse(text)
            return round(1000 * moment.replace(tzinfo=moment.tzinfo or JST).timestamp())
    return None
