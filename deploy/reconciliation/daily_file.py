"""Reads an acquirer's daily file, also after a spreadsheet has saved it (docs/acquirers.md)."""

import itertools
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from deploy.inputs import values
from deploy.inputs.tables import vocabulary
from deploy.inputs.tables.csv_table import Column, CsvTable, Row
from deploy.inputs.tables.draft_words import FAILURE
from deploy.inputs.tables.mapping import NO_MAPPING, TableMapping
from deploy.inputs.tables.records import ABOVE_HEADER, DateCell
from deploy.inputs.tables.summary import IGNORED_BY_RULE
from deploy.inputs.values import InputError, UnknownValueError, quote
from deploy.reconciliation.model import (
    APPROVED,
    CREDIT_TYPES,
    PAYMENT_TYPES,
    Category,
    FileRow,
    Finding,
    LeftOut,
)
from deploy.reconciliation.references import Reference, parse_reference
from deploy.reconciliation.times import parse_time
from deploy.reconciliation.totals import StatedTotal, find_described_label, read_total
from kessai_wire.values import JST

_UTC_UNITS: Final = ("utc", "gmt", "z")
_CALENDAR_DATES: Final = ("取引日", "売上日")
"""A time of day can go with these, but not with 営業日."""
_CERTAIN_RRN: Final = r"'?(?=\d.*[A-F])[0-9A-F]{12}"
_POSSIBLE_RRN: Final = r"'?(?=.*\d)(?!20\d{10})[0-9A-F]{12}"
"""Twelve digits without a letter may also be a sum or another id."""
_WORD_SEPARATORS: Final = re.compile(r"""[\s,;|#※"=:()、]+""")
_AMOUNT_WORD: Final = re.compile(r"(?!20\d{6})[-▲△¥\\]*\d{1,11}(\.\d+)?円?")

COLUMNS: Final = (
    Column(
        "rrn",
        ("retrieval reference number", "参照番号", "取引参照番号", "照会番号"),
        required=True,
        fallbacks=("reference", "reference number"),
        id_pattern=_CERTAIN_RRN,
    ),
    Column(
        "original_rrn",
        (
            *("original reference", "original reference number"),
            *("元RRN", "元参照番号", "元取引参照番号", "元照会番号"),
        ),
        id_pattern=_CERTAIN_RRN,
    ),
    replace(vocabulary.TYPE, required=True),
    replace(
        vocabulary.AMOUNT,
        aliases=tuple(each for each in vocabulary.AMOUNT.aliases if each != "売上金額"),
        fallbacks=("売上金額", *vocabulary.AMOUNT.fallbacks),
    ),
    Column("response_code", ("resp code", "応答コード", "レスポンスコード", "結果コード")),
    Column("approval_code", fallbacks=("承認番号",)),
    vocabulary.MERCHANT,
    vocabulary.TERMINAL,
    Column("business_date", ("営業日",), fallbacks=_CALENDAR_DATES, has_dates=True),
    Column(
        "processed_at",
        ("処理日時",),
        fallbacks=(
            *("取引日時", "processed_at_utc", "timestamp", "datetime", "日時", "売上日時"),
            *("決済日時", "利用日時", "transaction_time", "date/time", "処理日"),
        ),
        units=(*_UTC_UNITS, "日本時間"),
        has_dates=True,
    ),
    Column("processed_time", fallbacks=vocabulary.TIME_HEADINGS),
)

_OTHER_TYPES: Final = {
    Category.FEE_OR_PAYOUT: re.compile(
        r"(?!.*\b(with(out)?|(in|ex)cl\w*|less|net|and|plus|minus|no|after|before)\b)"
        r"([\w.']+ )*(fees?|commission|payout)|[\w ]*手数料|振込|入金"
    ),
    Category.CHARGEBACK: re.compile(
        r"(charge ?back|dispute|representment)s?( .*)?|チャージバック.*"
    ),
}
_AMOUNT_DIGITS: Final = 12
_SKIPPED_MESSAGE: Final = (
    "has an RRN, but is no row of the table; correct it, or pass --map ignore.line=NUMBER"
)
_SECOND_MS: Final = 1000
_MINUTE_MS: Final = 60_000
_NO_TIME: Final = (None, 1)
_RESULT_WORDS: Final = frozenset({"OK", "NG"})


Message = tuple[Any, ...]
"""A row that is compared, for `Scratch.load_file`.

It has the fields of a `FileRow`, whether its amount is negative, its payment's RRN, and the
`Reference.span` of its own RRN and of that one.
"""
_NO_SPAN: Final = (None, None)


class OtherRow(NamedTuple):
    """A row that is not compared, but that the file's totals may include.

    `type` is a message type or a `Category`, and `amount` has its sign. A row that a rule of
    `--map` leaves out has no `finding`.
    """

    line: int
    type: str
    amount: int
    merchant: str
    terminal: str
    business_date: int
    code: str
    finding: Finding | None


class DailyFile:
    """The rows of a daily file, streamed. The constructor and iteration raise `InputError`."""

    def __init__(self, path: Path, mapping: TableMapping = NO_MAPPING) -> None:
        self.table = CsvTable(path, COLUMNS, mapping, kind="daily")
        self.table.is_described_total = lambda row: (
            not _find_type(row["type"]) and bool(find_described_label(row, self.table))
        )
        has_calendar_date = self.table.heading("business_date") in _CALENDAR_DATES
        is_dated = has_calendar_date and "processed_at" not in self.table.found
        self._date_column = "business_date" if is_dated else "processed_at"
        is_utc = self.table.units.get("processed_at") in _UTC_UNITS
        is_utc |= self.table.heading("processed_at").endswith("utc")
        self._zone = self.table.zone or (UTC if is_utc else JST)
        self._code_source: tuple[str, Callable[[str], str]] = "approval_code", _assume_approval
        if "response_code" in self.table.found:
            self._code_source = "response_code", _parse_code
        self._has_fees = False
        self._first_signs: dict[str, tuple[bool, int]] = {}
        """By type, whether the first approved row is negative, and its line."""
        self._left_out_rows: Counter[str] = Counter()
        """The rows that rules leave out, by response code. "" is for those that move no money."""
        self._left_out_yen: Counter[str] = Counter()

    def __iter__(self) -> Iterator[tuple[FileRow, str]]:
        """Yield each message with its payment's RRN. Raise for a row that cannot be read."""
        width = len(FileRow._fields)
        for message in self.read(self._report):
            _, payment, *_ = message[width:]
            yield FileRow(*message[:width]), payment

    def _report(self, row: OtherRow | StatedTotal) -> None:
        """Point out a row that is not a message to a caller that takes only messages."""
        if isinstance(row, OtherRow) and row.finding:
            if row.type == Category.UNREADABLE_ROW:
                raise InputError(f"{self.table.path}: {row.finding.detail}")
            self.table.warn(row.line, f"is no message, and will be listed as {row.type}")

    def read(self, store: Callable[[OtherRow | StatedTotal], None]) -> Iterator[Message]:
        """Yield each message, and pass every other row and total to `store`."""
        self._left_out_rows.clear()
        self._left_out_yen.clear()
        self.table.on_filtered = lambda row: store(self._leave_out(row))
        self.table.on_note = self._check_note
        for row in itertools.chain(self.table.rows_and_totals(), self.table.titles()):
            if row.skipped:
                if _may_be_message(row):
                    self.table.warn(row.line, _SKIPPED_MESSAGE, may_hide_rows=True)
                elif total := self._read_total(row):
                    store(total)
                continue
            kind = _find_type(row["type"])
            self._has_fees |= kind == Category.FEE_OR_PAYOUT
            try:
                converted = self._convert(row, kind)
            except InputError as problem:
                reason = str(problem).removeprefix(str(row.error("")))
                converted = read_other_row(row, Category.UNREADABLE_ROW, reason)
            if isinstance(converted, OtherRow):
                store(converted)
            else:
                yield converted

    def count_left_out(self, conditional: Collection[str]) -> LeftOut:
        """Count the rows that rules have left out, given the codes of conditional approvals."""
        codes = {APPROVED, *conditional}
        return LeftOut(
            self._left_out_rows.total(),
            sum(self._left_out_rows[each] for each in codes),
            sum(self._left_out_yen[each] for each in codes),
        )

    def _leave_out(self, row: Row) -> OtherRow:
        """Count a row that a rule leaves out. Unless its code is readable, it may be approved."""
        other = read_other_row(row, _find_type(row["type"]) or Category.UNREADABLE_ROW, "")
        code = other.code if _may_move_money(row) else ""
        self._left_out_rows[code] += 1
        self._left_out_yen[code] += abs(other.amount)
        return other

    def _check_note(self, row: Row) -> None:
        """Count an ignored line, or warn of a comment, if it may be a transaction."""
        if row.skipped == IGNORED_BY_RULE:
            if _may_move_money(row):
                self._leave_out(row)
        elif _may_be_message(row):
            self.table.warn(row.line, _SKIPPED_MESSAGE, may_hide_rows=True)

    def _read_total(self, row: Row) -> StatedTotal | None:
        """Read a total, unless it is one of fees or payouts that the file has no rows for."""
        total = read_total(row, self.table)
        if not total or total.meanings or self._has_fees:
            return total
        if _find_type(total.subject) == Category.FEE_OR_PAYOUT:
            self.table.warn(row.line, "a total of fees or payouts has no rows, and is not checked")
            return None
        return total

    def _convert(self, row: Row, kind: str | None) -> Message | OtherRow:
        """Parse a row whose type is a message type or a `Category`. Raises `InputError`."""
        kind = kind or row.parse("type", _refuse_type)
        amount, found = row.parse("amount", _parse_yen), self.table.found
        if isinstance(kind, Category):
            return read_other_row(row, kind, f"{quote(row['type'])} {amount:,}")
        own = payment = row.parse("rrn", parse_reference)
        if kind not in PAYMENT_TYPES and row["original_rrn"]:
            payment = row.parse("original_rrn", parse_reference)
        if amount < 0 and kind not in CREDIT_TYPES:
            advice = "write a refund as a REFUND, or reverse all signs with --map unit.amount=-1"
            raise row.error(f"amount: a {kind} cannot be negative; {advice}")
        code = row.parse(*self._code_source)
        day = row.parse("business_date", parse_business_date) if "business_date" in found else 0
        processed_ms, resolution_ms = self._read_time(row) or _NO_TIME
        message = FileRow(
            line=row.line,
            rrn=own.text,
            type=kind,
            amount=abs(amount),
            code=code,
            merchant=row["merchant"].removeprefix("'"),
            terminal=row["terminal"].removeprefix("'"),
            business_date=day,
            processed_ms=processed_ms,
            resolution_ms=resolution_ms,
        )
        if amount and kind in CREDIT_TYPES and message.code == APPROVED:
            self._require_same_sign(row, kind, is_negative=amount < 0)
        spans = (*(own.span or _NO_SPAN), *(payment.span or _NO_SPAN))
        return (*message, amount < 0, payment.text, *spans)

    def _require_same_sign(self, row: Row, kind: str, *, is_negative: bool) -> None:
        was_negative, line = self._first_signs.setdefault(kind, (is_negative, row.line))
        if was_negative != is_negative:
            raise row.error(
                f"amount: the {kind} in line {line} has the other sign, so one of the two may "
                "move money the other way"
            )

    @cached_property
    def _compact_width(self) -> int:
        """6 if the times of day are HHMMSS, 4 if HHMM, else 0. A spreadsheet drops their zeros."""
        width = 0
        for text in self.table.scan_column("processed_time"):
            if re.fullmatch(r"\d{5,6}", text):
                return 6
            if re.fullmatch(r"\d{3,4}", text):
                width = 4
        return width

    def _read_time(self, row: Row) -> tuple[int, int] | None:
        """Return a row's time and its resolution, and warn if it cannot be read."""
        text = self.table.complete_time("processed_at", row["processed_at"])
        time = self._parse_time_cells(row[self._date_column], row["processed_time"], text)
        if text and not time:
            self.table.warn(row.line, "processed_at is not a date and time, and is ignored")
        return time

    def _parse_time_cells(self, day: str, clock: str, text: str) -> tuple[int, int] | None:
        """Return a time and its resolution, from a date and a time of day, or else from `text`."""
        if day and clock:
            if re.fullmatch(r"\d{1,5}", clock):
                clock = clock.zfill(self._compact_width)
            if time := self._parse_time(f"{day} {clock}", clock):
                return time
        return self._parse_time(text, text) if text else None

    def _parse_time(self, text: str, cell: str) -> tuple[int, int] | None:
        """Parse a time that ends in `cell`. A workbook stores seconds that its format hides."""
        time = parse_time(text, zone=self._zone)
        if time and time[1] == _MINUTE_MS and isinstance(cell, DateCell):
            return time[0], _SECOND_MS
        return time


def _may_be_message(row: Row) -> bool:
    """Whether a title, comment or total has an RRN."""
    is_comment = next(filter(None, row.values), "").startswith(("#", "＃", "※"))
    if is_comment and _has_reference_and_amount(row):
        return True
    is_title = row.skipped == ABOVE_HEADER
    has_type = is_title and any(map(vocabulary.find_type, row.values))
    pattern = _POSSIBLE_RRN if has_type else _CERTAIN_RRN
    return any(re.fullmatch(pattern, each) for each in (row.values if is_title else [row["rrn"]]))


def _has_reference_and_amount(row: Row) -> bool:
    words = _WORD_SEPARATORS.split(unicodedata.normalize("NFKC", " ".join(row.values)).upper())
    has_reference = any(re.fullmatch(_POSSIBLE_RRN, each) for each in words)
    return has_reference and any(map(_AMOUNT_WORD.fullmatch, words))


def _may_move_money(row: Row) -> bool:
    """Whether a row that is left out may be a message or a chargeback, whatever its code."""
    if kind := _find_type(row["type"]):
        return kind != Category.FEE_OR_PAYOUT
    return _has_reference_and_amount(row)


def _refuse_type(text: str) -> NoReturn:
    expected = ", ".join((*vocabulary.TYPE_WORDS, "FEE", "PAYOUT", "CHARGEBACK"))
    raise UnknownValueError(f"expected one of {expected}, not {quote(text)}", text)


def read_other_row(row: Row, kind: str, detail: str) -> OtherRow:
    """Take the cells that can be read from a row that is not compared. With `detail`, list it."""
    reference, amount, day, code = Reference(""), 0, 0, APPROVED
    with suppress(InputError):
        code = _parse_code(row["response_code"])
    with suppress(InputError):
        reference = parse_reference(row["original_rrn"] or row["rrn"])
    with suppress(InputError):
        amount = _parse_yen(row["amount"])
    with suppress(InputError):
        day = parse_business_date(row["business_date"])
    merchant = row["merchant"].removeprefix("'")
    terminal = row["terminal"].removeprefix("'")
    finding = None
    if detail:
        finding = Finding(
            category=Category(kind),
            rrn=reference.text,
            is_rrn_exact=reference.span is None,
            acquirer_minor=amount,
            ledger_minor=0,
            merchant=merchant,
            terminal=terminal,
            business_date=day,
            key="",
            line=row.line,
            detail=f"line {row.line}: {detail}",
        )
    return OtherRow(
        line=row.line,
        type=str(kind),
        amount=amount,
        merchant=merchant,
        terminal=terminal,
        business_date=day,
        code=code,
        finding=finding,
    )


@lru_cache(maxsize=256)
def parse_business_date(text: str) -> int:
    """Parse a date into the number YYYYMMDD. Raises `InputError`."""
    if number := re.fullmatch(r"(\d\d),?(\d{3}),?(\d{3})(?:\.0+)?", text):  # formatted as one
        text = "".join(number.groups())
    return int(f"{values.parse_date(text):%Y%m%d}")


@lru_cache(maxsize=256)
def _find_type(text: str) -> str | None:
    """Return a message type, the `Category` of a row that is no message, or None."""
    words = re.sub(r"[-_\s]+", " ", unicodedata.normalize("NFKC", text).casefold())
    others = (category for category, pattern in _OTHER_TYPES.items() if pattern.fullmatch(words))
    return vocabulary.find_type(text) or next(others, None)


def _parse_yen(text: str) -> int:
    """Parse an amount, which must be small enough for the sum of a whole file to fit in 64 bits."""
    is_plain = text.isascii() and text.isdigit() and len(text) <= _AMOUNT_DIGITS
    amount = int(text) if is_plain else values.parse_signed_amount(text)
    if abs(amount) >= 10**_AMOUNT_DIGITS:
        raise InputError(f"expected at most {_AMOUNT_DIGITS} digits, not {quote(text)}")
    return amount


@lru_cache(maxsize=256)
def _assume_approval(approval_code: str) -> str:
    """Return the response code of a row in a file without them. Raises `InputError`."""
    if approval_code and FAILURE.search(approval_code.casefold()):
        raise InputError(
            f"{quote(approval_code)} is no approval; read the column with the row's result as "
            "response_code, or leave out such rows with a skip rule"
        )
    return APPROVED


@lru_cache(maxsize=256)
def _parse_code(text: str) -> str:
    """Parse a response code, restoring a leading zero that a spreadsheet has dropped."""
    code = re.sub(r"^'|\.0+$", "", values.clean(text).upper())
    is_word = code in _RESULT_WORDS or (code.isalpha() and len(code) != len(APPROVED))
    if is_word or not re.fullmatch(r"[0-9A-Z]{1,3}", code):
        message = f"expected a response code, such as 00 or 51, not {quote(text)}"
        raise UnknownValueError(message, text)
    if len(code) > len(APPROVED) and code.startswith("0") and code.strip("0"):
        message = f"{quote(text)} may be an approval (00) or the code {code[1:]}"
        raise UnknownValueError(message, text)
    return code.lstrip("0").zfill(2)
