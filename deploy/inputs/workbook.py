"""Streams the sheets of an Excel workbook as records of text. Needs the `xlsx` extra."""

from __future__ import annotations

import itertools
import re
import warnings
import zipfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import IO, Any, Final
from xml.parsers import expat

import openpyxl
from openpyxl.utils.cell import coordinate_to_tuple, range_boundaries
from openpyxl.utils.datetime import from_excel
from openpyxl.utils.escape import unescape

from deploy.inputs.records import (
    HEADER_WITHIN_LINES,
    MAX_COLUMNS,
    BrokenCell,
    MergedCell,
    Record,
)
from deploy.inputs.values import InputError, quote

MAX_ROWS: Final = 1_048_576
MAX_SHEETS: Final = 256

_MIB: Final = 1024 * 1024
_PART_LIMITS: Final = (
    (r"xl/worksheets/[^/]+", 512 * _MIB),  # streamed
    (r"xl/sharedStrings\.xml", 64 * _MIB),  # kept as a list
    (r"xl/(media/.*|pivotCache/pivotCacheRecords.*|calcChain\.xml)", 512 * _MIB),  # not read
    (r".*", 16 * _MIB),  # parsed into a tree
)
_MAX_TOTAL_BYTES: Final = 1024 * _MIB
_JAPANESE_FORMATS: Final = {
    **dict.fromkeys([*range(27, 32), *range(34, 37), *range(50, 59)], "yyyy-mm-dd"),
    32: "h:mm",
    33: "h:mm:ss",
}
"""Built-in date and time formats of Japanese Excel, by id. openpyxl takes them for numbers."""
_EXACT_DIGITS: Final = 15
_UNIT_FORMAT: Final = re.compile(r"[#0,.]*[#0] ?(時間?|分|ミリ秒|ms|min|h|[千百万]+円|\w*/\w+)")
"""A unit that changes a number's meaning. In `#,##0,"千円"`, only the display is scaled."""
_NO_RESULT: Final = BrokenCell("a formula without a saved result; open and save the file in Excel")

# openpyxl warns of the formatting that it would lose if it saved the workbook.
warnings.filterwarnings("ignore", module=r"openpyxl\.")


class Sheet:
    """A worksheet, as a `records.Source`. Each pass opens the workbook again."""

    separator = ""

    def __init__(self, path: Path, worksheet: Any) -> None:
        self._path = path
        self.name: str = worksheet.title
        self.description = f"sheet {quote(self.name)}"
        self._head = list(itertools.islice(_records(worksheet), HEADER_WITHIN_LINES))
        self._layout: _Layout | None = None

    def head(self) -> Iterator[Record]:
        """Return the worksheet's first rows, among which the header row is searched for."""
        return iter(self._head)

    def records(self, start: int) -> Iterator[Record]:
        """The rows from `start` on, including hidden ones, with merged cells filled downwards."""
        with _open_workbook(self._path) as workbook:
            worksheet = workbook[self.name]
            if self._layout is None:
                with worksheet._get_source() as xml:  # openpyxl has no public access to it
                    self._layout = _Layout(xml)
            for record in self._layout.apply(_records(worksheet)):
                if record.line >= start:
                    yield record


def read_sheets(path: Path, name: str = "") -> list[Sheet]:
    """The visible worksheets, or the one with this `name`. Raises `InputError` or `OSError`."""
    with _open_workbook(path) as workbook:
        every = workbook.worksheets
        if len(every) > MAX_SHEETS:
            raise InputError(f"has more than {MAX_SHEETS} sheets")
        chosen = [e for e in every if (e.title == name if name else e.sheet_state == "visible")]
        if name and not chosen:
            names = ", ".join(quote(each.title) for each in every)
            raise InputError(f"has no sheet {quote(name)}; its sheets are {names}")
        return [Sheet(path, each) for each in chosen]


@contextmanager
def _open_workbook(path: Path) -> Iterator[Any]:
    """Opens an Excel file read-only for the block, after checking its decompressed size."""
    with path.open("rb") as file:
        try:
            _check_archive(file)
            book = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
            with closing(book):
                yield book
        except InputError:
            raise
        except Exception as problem:  # openpyxl lets the errors of zipfile, zlib and XML through
            raise InputError(
                f"is damaged, or is not an .xlsx workbook ({type(problem).__name__}); "
                "save it as CSV or .xlsx"
            ) from problem


def _check_archive(file: IO[bytes]) -> None:
    """Rejects an archive that is no workbook, or whose parts decompress to more than the limit.

    `zipfile` never returns more than the size that a part declares.
    """
    with zipfile.ZipFile(file) as archive:
        parts = archive.infolist()
    if not any(part.filename == "[Content_Types].xml" for part in parts):
        raise InputError("is a ZIP archive, but not an .xlsx workbook; extract the CSV file first")
    advice = "bytes when decompressed; save the sheet as CSV, which has no size limit"
    for part in parts:
        limit = next(n for name, n in _PART_LIMITS if re.fullmatch(name, part.filename, re.S))
        if part.file_size > limit:
            raise InputError(f"its part {quote(part.filename)} has more than {limit:,} {advice}")
    if sum(part.file_size for part in parts) > _MAX_TOTAL_BYTES:
        raise InputError(f"has more than {_MAX_TOTAL_BYTES:,} {advice}")


class _Layout:
    """What openpyxl's read-only mode omits: hidden rows, merged cells and unsaved results."""

    def __init__(self, xml: IO[bytes]) -> None:
        self._hidden: set[int] = set()
        self._merged: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        """The column index and last row of each merged range, by its first row."""
        self._unsaved: defaultdict[int, list[int]] = defaultdict(list)
        self._row = self._column = 0
        self._cell: dict[str, str] = {}
        self._awaits_result = self._in_value = False
        parser = expat.ParserCreate(namespace_separator=" ")
        parser.StartElementHandler = self._start
        parser.EndElementHandler = self._end
        parser.CharacterDataHandler = self._text
        parser.StartDoctypeDeclHandler = self._refuse_doctype
        parser.ParseFile(xml)

    def apply(self, records: Iterator[Record]) -> Iterator[Record]:
        """Yield Excel rows with merged cells filled, and hidden rows and empty formulas marked."""
        filling: dict[int, tuple[int, str]] = {}
        for line, cells, _ in records:
            filling = {at: each for at, each in filling.items() if each[0] >= line}
            added = {at: text for at, (_, text) in filling.items()}
            added.update(dict.fromkeys(self._unsaved.get(line, ()), _NO_RESULT))
            for at, text in added.items():
                cells += [""] * (at + 1 - len(cells))
                cells[at] = text
            for at, last in self._merged.get(line, ()):
                if at < len(cells) and (text := cells[at]):
                    filling[at] = last, text if isinstance(text, BrokenCell) else MergedCell(text)
            is_hidden = line in self._hidden
            yield Record(line, cells, "a hidden row is read like any other" if is_hidden else "")

    def _start(self, tag: str, attributes: dict[str, str]) -> None:
        """Handles an opening XML tag of the worksheet."""
        match tag.rpartition("/main ")[2]:
            case "row":
                self._row, self._column = int(float(attributes.get("r", self._row + 1))), 0
                if attributes.get("hidden") in ("1", "true"):
                    self._hidden.add(self._row)
            case "c":
                self._cell, self._column = attributes, self._column + 1
                if self._column > MAX_COLUMNS:
                    raise InputError(f"line {self._row}: has more than {MAX_COLUMNS:,} columns")
            case "f":
                self._awaits_result = self._cell.get("t") not in ("str", "inlineStr")
            case "v":
                self._in_value = True
            case "mergeCell":
                column, first, _, last = range_boundaries(attributes["ref"])
                if last > first:
                    self._merged[first].append((column - 1, last))

    def _text(self, _: str) -> None:
        """XML text callback: marks the current Excel formula cell as having a computed value."""
        self._awaits_result &= not self._in_value

    def _end(self, tag: str) -> None:
        """Handles a closing XML tag, and notes a formula without a saved result."""
        self._in_value = False
        if self._awaits_result and tag.endswith(" c"):
            column = coordinate_to_tuple(self._cell["r"])[1] if "r" in self._cell else self._column
            self._unsaved[self._row].append(column - 1)
            self._awaits_result = False

    def _refuse_doctype(self, *_: object) -> None:
        """Raises `InputError` because the worksheet's XML declares a document type."""
        raise InputError("is not an .xlsx workbook: a sheet declares a document type")


def _records(worksheet: Any) -> Iterator[Record]:
    """Yields a worksheet's rows as text records, up to the row limit."""
    worksheet.reset_dimensions()  # some programs declare too few rows
    for line, row in enumerate(worksheet.iter_rows(), 1):
        if line > MAX_ROWS:
            raise InputError(f"has more than {MAX_ROWS:,} rows")
        yield Record(line, [_text(each) for each in row])


def _text(cell: Any) -> str:
    """Converts a worksheet cell's whole value to text that the value parsers read unambiguously."""
    value = cell.value
    if value is None:
        return ""
    if cell.data_type == "e":
        return BrokenCell(f"the error {value}")
    if isinstance(value, str | bool):
        return str(unescape(str(value))).strip()
    form = cell.number_format
    if isinstance(value, int | float):
        if cell.style_array.numFmtId not in _JAPANESE_FORMATS:
            return _number_text(value, form)
        form = _JAPANESE_FORMATS[cell.style_array.numFmtId]
        value = from_excel(value, cell.parent.parent.epoch)
    return _time_text(value, re.sub(r'"[^"]*"|\[\$[^]]*]', "", form).lower())


def _number_text(value: float, form: str) -> str:
    """Formats a numeric cell as text, keeping the zero padding of its format."""
    if abs(value) >= 10**_EXACT_DIGITS:  # the id parsers refuse this spelling as rounded
        return f"{value:.5E}"
    text = f"{Decimal(f'{value:.{_EXACT_DIGITS}g}'):f}"
    mask = re.sub(r'[\\"]|_.', "", form)
    padded = re.fullmatch(r"([A-Za-z]+-?)?(0(?:[-0:]*0)?)", mask)  # 000-0000 or T000
    if padded and text.isdigit():
        digits = list(text.zfill(mask.count("0")))
        tail = [digits.pop() if each == "0" else each for each in reversed(padded[2])]
        return "".join([padded[1] or "", *digits, *reversed(tail)])
    unit = _UNIT_FORMAT.fullmatch(mask.partition(";")[0])
    return text + unit[1] if unit and '"' in form else text


def _time_text(value: date | time | timedelta, form: str) -> str:
    """Formats a date, time or duration cell as text."""
    day = ""
    if isinstance(value, time):
        value = datetime.combine(date.min, value) - datetime.min
    elif isinstance(value, datetime) and value.year in (1900, 1904):  # a time from 24:00 on
        value -= datetime(1899, 12, 31) if value.year == 1900 else datetime(1904, 1, 1)
    elif isinstance(value, datetime):
        day, value = f"{value.date()} ", value - datetime.combine(value, time())
    if not isinstance(value, timedelta):
        return value.isoformat()
    if day and not value and "h" not in form:
        return day.strip()
    minutes, ms = divmod(round(value.total_seconds() * 1000), 60_000)
    seconds = f":{ms / 1000:06.3f}".removesuffix(".000") if ms or "s" in form else ""
    return f"{day}{minutes // 60:02}:{minutes % 60:02}{seconds}"
