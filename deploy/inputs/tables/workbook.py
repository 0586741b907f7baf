"""Reads the sheets of an Excel workbook as records of text, with python-calamine.

A cell means its stored value, whatever its number format shows. The library neither bounds its
memory nor tells a formula without a result from an empty cell, so `_check_archive` does both.
"""

import itertools
import re
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Final

lazy import python_calamine as calamine

from deploy.inputs.tables.records import (
    HEADER_WITHIN_LINES,
    BrokenCell,
    DateCell,
    MergedCell,
    MergedDateCell,
    NumberCell,
    Record,
)
from deploy.inputs.values import InputError, quote

MAX_BYTES: Final = 512 * 1024 * 1024
"""The limit for a decompressed workbook: its XML, and the grids in which its sheets are held."""

_GRID_BYTES_PER_CELL: Final = 32
"""The library keeps this much for each cell up to a sheet's last value, even for an empty one."""
_EXACT_DIGITS: Final = 15
"""Excel replaces any further digit of a number with 0."""
_DAY_ZERO: Final = {1900: datetime(1899, 12, 31), 1904: datetime(1904, 1, 1)}
"""A time such as 25:00 can arrive as a date in the first year of one of Excel's two calendars."""
_FILLED_CELL: Final = re.compile(
    rb"""[<:]c\s(?:[^<>]*?\s)??r=["']([A-Z]+)(\d+)[^<>]*+(?<!/)>(?!\s*+</)"""
)
_FORMULA_CELL: Final = re.compile(
    rb"[<:]c\b(?P<attributes>[^<>]*+)>\s*+<(?:\w+:)?f\b[^<>]*+(?:(?<=/)>|>[^<]*+</[^<>]*+>)"
    rb"\s*+(?:<(?:\w+:)?(?:v>(?P<result>[^<]*+)|(?P<inline>is>)))?"
)
_TEXT_RESULT: Final = re.compile(rb"""\st=["']str""")
_NOT_CALCULATED: Final = re.compile(
    rb"""calcPr\s(?:[^<>]*fullCalcOnLoad=["'][1t]|(?=[^<>]*manual)[^<>]*calcOnSave=["'][0f])"""
)
_DAMAGE: Final = (
    *(zipfile.BadZipFile, zlib.error, EOFError),
    *(RuntimeError, OverflowError, ValueError),
)
"""What an unreadable archive or an impossible value raises, besides the library's own errors."""


class Sheet:
    """A worksheet, as a `records.Source`.

    `sample` has its first rows that are not empty, however far down they are.
    """

    separator = ""

    def __init__(self, sheet: calamine.CalamineSheet, *, is_hidden: bool) -> None:
        self._sheet, self.name, self.is_hidden = sheet, sheet.name, is_hidden
        self.description = f"sheet {quote(self.name)}"
        filled = (record for record in self.records(1) if record.cells)
        self.sample = list(itertools.islice(filled, HEADER_WITHIN_LINES))

    def head(self) -> Iterator[Record]:
        """Return the worksheet's first rows, among which the header row is searched for."""
        return (each for each in self.sample if each.line <= HEADER_WITHIN_LINES)

    def records(self, start: int) -> Iterator[Record]:
        """Yield the rows from `start` to the last value, including hidden ones."""
        line = start
        with _reporting_damage():
            for record in self._fill_merged(self._read_filled_rows()):
                if record.line >= start:
                    yield from (Record(each, []) for each in range(line, record.line))
                    yield record
                    line = record.line + 1

    def _read_filled_rows(self) -> Iterator[Record]:
        """Yield each row that has a value, from column A to its last value."""
        if self._sheet.start is None:
            return
        margin = [""] * self._sheet.start[1]  # the library leaves out the empty columns at the left
        rows: Iterator[Sequence[object]] = self._sheet.iter_rows(preserve_errors=True)
        for line, row in enumerate(rows, 1):
            cells = [*margin, *map(_to_text, row)]
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield Record(line, cells)

    def _fill_merged(self, records: Iterator[Record]) -> Iterator[Record]:
        """Repeat the value of each merged range in its later rows."""
        ranges: dict[int, list[tuple[int, int]]] = {}  # the column and last line, by first line
        for (first, at), (last, _) in self._sheet.merged_cell_ranges:
            ranges.setdefault(first + 1, []).append((at, last + 1))
        filling: list[tuple[int, int, str]] = []
        for record in records:
            cells = record.cells
            filling = [(at, last, text) for at, last, text in filling if last >= record.line]
            for at, _, text in filling:
                cells += [""] * (at + 1 - len(cells))
                cells[at] = text
            for at, last in ranges.get(record.line, ()):
                if at < len(cells) and (text := cells[at]):
                    is_error = isinstance(text, BrokenCell)
                    merged = MergedDateCell if isinstance(text, DateCell) else MergedCell
                    filling.append((at, last, text if is_error else merged(text)))
            yield record


def read_sheets(path: Path) -> list[Sheet]:
    """Return every worksheet. Raises `InputError` or `OSError`."""
    with path.open("rb") as file, _reporting_damage():
        with zipfile.ZipFile(file) as archive:
            _check_archive(archive)
        file.seek(0)
        book = calamine.CalamineWorkbook.from_filelike(file)
        return [
            Sheet(
                book.get_sheet_by_name(entry.name, load_merged_cells=True),
                is_hidden=entry.visible != calamine.SheetVisibleEnum.Visible,
            )
            for entry in book.sheets_metadata
            if entry.typ == calamine.SheetTypeEnum.WorkSheet
        ]


@contextmanager
def _reporting_damage() -> Iterator[None]:
    try:
        yield
    except InputError:
        raise
    except (calamine.CalamineError, *_DAMAGE) as problem:
        raise InputError(
            f"is damaged, or is not an .xlsx workbook ({quote(problem)}); save it as CSV or .xlsx"
        ) from problem


def _check_archive(archive: zipfile.ZipFile) -> None:
    """Raise `InputError` for another format, too large a size, or a formula without a result."""
    parts = {each.filename.replace("\\", "/").lower(): each for each in archive.infolist()}
    if "[content_types].xml" not in parts:
        raise InputError(
            "is a ZIP archive, but not an .xlsx workbook; extract the CSV file first, or save "
            "an .ods file as .xlsx"
        )
    if "xl/workbook.bin" in parts:
        raise InputError("is a binary Excel workbook (.xlsb); save it as CSV or .xlsx")
    size = sum(each.file_size for each in archive.infolist())
    _check_size(size)
    settings = archive.read(parts["xl/workbook.xml"]) if "xl/workbook.xml" in parts else b""
    is_calculated = not _NOT_CALCULATED.search(settings)
    for part in archive.infolist():
        if b"sheetData" in (xml := archive.read(part)):
            _check_formulas(xml, is_calculated=is_calculated)
            letters, rows = _find_last_cell(xml)
            size += _GRID_BYTES_PER_CELL * _count_columns(letters) * rows
            _check_size(size, f"delete any stray value as far out as {letters}{rows}, or ")


def _check_size(size: int, advice: str = "") -> None:
    if size > MAX_BYTES:
        raise InputError(
            f"has more than {MAX_BYTES:,} bytes when decompressed; {advice}save the sheet as CSV"
        )


def _check_formulas(xml: bytes, *, is_calculated: bool) -> None:
    """Raise `InputError` for a formula that would be read as empty or as 0, but has no result.

    Libraries that write workbooks store nothing or 0, and ask Excel to calculate on opening.
    """
    for found in _FORMULA_CELL.finditer(xml):
        result = (found["result"] or found["inline"] or b"").strip()
        if is_calculated:
            is_missing = not result and not _TEXT_RESULT.search(found["attributes"])
        else:
            is_missing = result in (b"", b"0", b"0.0")
        if is_missing:
            cell = _FILLED_CELL.match(found[0])
            where = f" in cell {(cell[1] + cell[2]).decode()} of a sheet" if cell else ""
            raise InputError(
                f"has a formula without a saved result{where}; "
                "open the file in Excel, and save it with automatic calculation"
            )


def _find_last_cell(xml: bytes) -> tuple[str, int]:
    """Return the letters of a sheet's last column with a value, and the last such row's number."""
    columns, rows = {b""}, 0
    for found in _FILLED_CELL.finditer(xml):
        columns.add(found[1])
        rows = max(rows, int(found[2]))
    return max(columns, key=lambda letters: (len(letters), letters)).decode(), rows


def _count_columns(letters: str) -> int:
    """Return the number of a column, such as 27 for AA."""
    number = 0
    for each in letters:
        number = 26 * number + ord(each) - ord("A") + 1
    return number


def _to_text(value: object) -> str:
    """Write a stored value as text that the parsers of values read unambiguously."""
    match value:
        case str():
            return value.strip()
        case bool():
            return str(value)
        case float() | int():
            return NumberCell(_format_number(value))
        case calamine.CellError():
            return BrokenCell(f"the error {value.value}")
        case date() | time() | timedelta():
            return DateCell(_format_moment(value))
    return str(value)


def _format_number(number: float) -> str:
    """Write a number with the digits that Excel keeps."""
    if abs(number) >= 10**_EXACT_DIGITS:
        return f"{number:.5E}"  # the parsers of ids and amounts refuse this spelling as rounded
    text = f"{number + 0.0:.{_EXACT_DIGITS}g}"  # the sum turns -0 into 0
    return f"{Decimal(text):f}" if "e" in text else text


def _format_moment(value: date | time | timedelta) -> str:
    """Write a date, a time or both. Seconds of 0 are left out, as is a date's midnight."""
    match value:
        case date(year=year) if year in _DAY_ZERO:
            clock = value.time() if isinstance(value, datetime) else time()
            return _format_moment(datetime.combine(value, clock) - _DAY_ZERO[year])
        case datetime():
            return f"{value.date()} {_format_moment(value.time())}"
        case time():
            text = value.isoformat("milliseconds")
        case timedelta():
            minutes, ms = divmod(round(value / timedelta(milliseconds=1)), 60_000)
            text = f"{minutes // 60:02}:{minutes % 60:02}:{ms / 1000:06.3f}"
        case _:
            return value.isoformat()
    return text.removesuffix(".000").removesuffix(":00")
