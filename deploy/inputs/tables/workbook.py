"""Streams the sheets of an Excel workbook as records of text."""

import itertools
import re
from collections.abc import Iterable, Iterator
from datetime import date, datetime, time, timedelta
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from deploy.inputs.tables import xlsx_archive
from deploy.inputs.tables.number_formats import BUILT_IN, MAX_FORMAT_CHARS, NumberFormat
from deploy.inputs.tables.records import (
    HEADER_WITHIN_LINES,
    MAX_COLUMNS,
    MAX_LINE_CHARS,
    BrokenCell,
    MergedCell,
    Record,
)
from deploy.inputs.tables.xlsx_archive import (
    USE_CSV,
    Archive,
    SharedTexts,
    local_name,
    open_archive,
)
from deploy.inputs.values import InputError, quote

MAX_ROWS: Final = 1_048_576
MAX_SHEETS: Final = 256
MAX_CELLS: Final = 32_000_000
"""The limit for a workbook. An empty cell counts if it has a style, or is left of a value."""
MAX_MERGES: Final = 500_000
MAX_STYLES: Final = 100_000
MAX_FORMATS: Final = 5000

_MAX_HEAD_SIZE: Final = 4_000_000
"""The cells and characters in the first rows of all sheets, which stay in memory."""
_MAX_RECENT_CELLS: Final = 30_000
_MAX_RECENT_CHARS: Final = 64
_TRUE: Final = ("1", "true")
_DIGITS: Final = "0123456789"
_PREFIX: Final = re.compile(rb"<([\w.-]+:|)(?:worksheet|sst)\b")
_MERGE: Final = re.compile(
    rb"""mergeCell\s[^<>]{0,200}?ref\s*=\s*["']([A-Z]{1,3})(\d{1,7}):[A-Z]{1,3}(\d{1,7})"""
)
_ROW_NUMBER: Final = re.compile(rb"""[^<>]*?\sr=["'](\d{1,20})""")
_NO_RESULT: Final = BrokenCell("a formula without a saved result; open and save the file in Excel")


class _Merge(NamedTuple):
    """A merged range of several rows. `column` is the position of its first column."""

    first: int
    last: int
    column: int


class _Workbook:
    """What the sheets share: their list, the styles, the first day and the state of formulas."""

    def __init__(self, archive: Archive) -> None:
        main = {kind: part for _, kind, part in archive.relations("")}["officeDocument"]
        if main.endswith(".bin"):
            raise InputError("is a binary Excel workbook (.xlsb); save it as CSV or .xlsx")
        related = {key: (kind, part) for key, kind, part in archive.relations(main)}
        parts = {kind: part for kind, part in related.values() if part in archive}
        self.texts_part = parts.get("sharedStrings", "")
        self.epoch, self.is_uncalculated = date(1899, 12, 30), False
        self.sheets: list[tuple[str, str, bool]] = []
        """The name and part of each worksheet, and whether it is hidden."""
        for each in archive.elements(main, depth=1):
            self._read_setting(each, related)
        self.formats = self._read_formats(archive, parts["styles"]) if "styles" in parts else {}
        self._cells = self._merges = 0
        self._check_sizes(archive)

    def find_merges(self, archive: Archive, name: str, part: str) -> list[_Merge]:
        """Search a sheet's bytes for merged ranges, which follow its rows, and check its size.

        This is far quicker than parsing, so a sheet that is too large is refused at once.
        """
        merges: list[_Merge] = []
        rows, prefix = 0, None
        for chunk in archive.tags(part):
            prefix = _find_prefix(chunk) if prefix is None else prefix
            rows += _count_tags(chunk, prefix + b"row")
            self._cells += _count_tags(chunk, prefix + b"c")
            last_row = _ROW_NUMBER.match(chunk, chunk.rfind(prefix + b"row ") + 1)
            if rows > MAX_ROWS or (rows and last_row and int(last_row[1]) > MAX_ROWS):
                raise _too_many(name, MAX_ROWS, "rows")
            if self._cells > MAX_CELLS:
                raise _too_many(name, MAX_CELLS, "cells")
            for column, first, last in _MERGE.findall(chunk):
                if int(last) > int(first):
                    merges.append(_Merge(int(first), int(last), _position(column.decode())))
            if self._merges + len(merges) > MAX_MERGES:
                raise _too_many(name, MAX_MERGES, "merged ranges")
        self._merges += len(merges)
        return sorted(merges)

    def _read_setting(self, element: Element, related: dict[str, tuple[str, str]]) -> None:
        match local_name(element.tag):
            case "workbookPr" if element.get("date1904") in _TRUE:
                self.epoch = date(1904, 1, 1)
            case "calcPr":
                is_manual = element.get("calcMode") == "manual"
                self.is_uncalculated = element.get("fullCalcOnLoad") in _TRUE or (
                    is_manual and element.get("calcOnSave", "1") not in _TRUE
                )
            case "sheets":
                for sheet in element:
                    named = {local_name(key): value for key, value in sheet.items()}
                    kind, part = related[named["id"]]
                    if kind == "worksheet":
                        is_hidden = named.get("state", "visible") != "visible"
                        self.sheets.append((named["name"], part, is_hidden))

    def _read_formats(self, archive: Archive, part: str) -> dict[str, NumberFormat]:
        """Return the number format of each style, by the style's number. Nothing else is read."""
        codes = dict(BUILT_IN)
        ids: list[int] = []
        for parent, each in archive.children(part, depth=2):
            if local_name(parent.tag) == "numFmts":
                codes[int(each.attrib["numFmtId"])] = each.get("formatCode", "")[:MAX_FORMAT_CHARS]
            elif local_name(parent.tag) == "cellXfs":
                ids.append(int(each.get("numFmtId", 0)))
        used = {codes.get(each, "") for each in ids}
        if len(ids) > MAX_STYLES or len(used) > MAX_FORMATS:
            raise InputError(
                f"has more than {MAX_STYLES:,} styles or {MAX_FORMATS:,} number formats; {USE_CSV}"
            )
        formats = {code: NumberFormat(code, self.epoch) for code in used}
        return {str(number): formats[codes.get(each, "")] for number, each in enumerate(ids)}

    def _check_sizes(self, archive: Archive) -> None:
        if len(self.sheets) > MAX_SHEETS:
            raise InputError(f"has more than {MAX_SHEETS} sheets")
        if sum(archive.size(part) for _, part, _ in self.sheets) > xlsx_archive.MAX_SHEET_BYTES:
            raise InputError(
                f"its sheets have more than {xlsx_archive.MAX_SHEET_BYTES:,} bytes when "
                f"decompressed; {USE_CSV}"
            )
        if not self.texts_part:
            return
        archive.check_size(self.texts_part, xlsx_archive.MAX_TEXT_BYTES)
        count, prefix = 0, None
        for chunk in archive.tags(self.texts_part):
            prefix = _find_prefix(chunk) if prefix is None else prefix
            if (count := count + _count_tags(chunk, prefix + b"si")) > xlsx_archive.MAX_TEXTS:
                raise InputError(
                    f"has more than {xlsx_archive.MAX_TEXTS:,} shared texts; {USE_CSV}"
                )


class Sheet:
    """A worksheet, as a `records.Source`. Each pass opens the workbook again.

    `sample` has its first rows that are not empty, however far down they are.
    """

    separator = ""

    def __init__(self, path: Path, book: _Workbook, archive: Archive, number: int) -> None:
        self._path, self._book = path, book
        self.name, self._part, self.is_hidden = book.sheets[number]
        self.description = f"sheet {quote(self.name)}"
        self._merges = book.find_merges(archive, self.name, self._part)
        self.sample: list[Record] = []

    def head(self) -> Iterator[Record]:
        """Return the worksheet's first rows, among which the header row is searched for."""
        return (each for each in self.sample if each.line <= HEADER_WITHIN_LINES)

    def records(self, start: int) -> Iterator[Record]:
        """Yield the rows from `start` to the last value, with merged cells filled downwards."""
        with open_archive(self._path) as archive:
            line = start
            for record in self.read(archive, SharedTexts(archive, self._book.texts_part)):
                if record.line >= start:
                    yield from (Record(each, []) for each in range(line, record.line))
                    yield record
                    line = record.line + 1

    def read(self, archive: Archive, texts: SharedTexts) -> Iterator[Record]:
        """Yield the rows that are not empty, including hidden ones."""
        records = self._parse_rows(archive, _CellReader(self._book, texts))
        return _fill_merged(records, self._merges) if self._merges else records

    def _parse_rows(self, archive: Archive, reader: _CellReader) -> Iterator[Record]:
        """Yield the rows that have a value, and check the limits that need parsing."""
        line = width = 0
        for row in archive.elements(self._part, 2, xlsx_archive.MAX_SHEET_BYTES):
            if not row.tag.endswith("}row") and row.tag != "row":
                continue
            previous, line = line, int(float(row.get("r", line + 1)))
            if line > MAX_ROWS:
                raise _too_many(self.name, MAX_ROWS, "rows")
            if line <= previous:
                raise InputError(f"is damaged: {self.description} has row {line} after {previous}")
            if cells := reader.read_row(row, line):
                if (width := width + len(cells)) > MAX_CELLS:
                    raise _too_many(self.name, MAX_CELLS, "cells")
                yield Record(line, cells, reader.warning)


class _CellReader:
    """Converts the cells of one sheet to text that the value parsers read unambiguously."""

    def __init__(self, book: _Workbook, texts: SharedTexts) -> None:
        self._book, self._texts = book, texts
        self._shared_chars = 0
        self.warning = ""
        """A doubt about the latest row."""
        self._general = NumberFormat("", book.epoch)
        self._recent: dict[tuple[str | None, ...], str] = {}
        """The texts of recent short cells, by their stored value, type and style."""

    def read_row(self, row: Element, line: int) -> list[str]:
        """Return a row's cells, up to its last value."""
        self.warning = "a hidden row is read like any other" if row.get("hidden") in _TRUE else ""
        cells: list[str] = []
        at, chars_before, recent = -1, self._shared_chars, self._recent
        for cell in row:
            reference = cell.get("r")
            at = _position(reference.rstrip(_DIGITS)) if reference else at + 1
            if at >= MAX_COLUMNS:
                raise InputError(f"line {line}: has more than {MAX_COLUMNS:,} columns")
            if not len(cell):
                continue
            first = cell[0]
            if first.tag[-1] == "v":  # a formula would come before the value
                key = first.text, cell.get("t"), cell.get("s")
                if (text := recent.get(key)) is None:
                    text = self._read_cell(cell)
                    if len(text) + len(key[0] or "") <= _MAX_RECENT_CHARS and len(cell) == 1:
                        recent[key] = text
            else:
                text = self._read_cell(cell)
            if text:
                if at < len(cells):
                    raise InputError(f"is damaged: the cells of row {line} are out of order")
                if at > len(cells):
                    cells += [""] * (at - len(cells))
                cells.append(text)
                if self._shared_chars - chars_before > MAX_LINE_CHARS:
                    raise InputError(f"line {line}: is longer than {MAX_LINE_CHARS:,} characters")
        if len(recent) > _MAX_RECENT_CELLS:
            recent.clear()
        if self._shared_chars > xlsx_archive.MAX_SHEET_BYTES:
            raise InputError(
                f"has more than {xlsx_archive.MAX_SHEET_BYTES:,} characters; {USE_CSV}"
            )
        return cells

    def _read_cell(self, cell: Element) -> str:
        """Return a cell's text, or the saved result of its formula."""
        form = self._book.formats.get(cell.get("s", "0"), self._general)
        raw, kind, has_formula = "", cell.get("t"), False
        for child in cell:
            ending = child.tag[-1]
            if ending == "v":
                raw = child.text or ""
            elif ending == "s":  # <is>, an inline text
                raw, kind = xlsx_archive.read_text(child), "inlineStr"
            elif ending == "f":
                has_formula = True
        if not has_formula:
            return self._convert(raw, kind, form) if raw else ""
        if self._book.is_uncalculated:  # libraries store 0 or nothing, and leave the rest to Excel
            if raw.strip() in ("", "0", "0.0"):
                return _NO_RESULT
            self.warning = "a formula's result may be out of date; open and save the file in Excel"
        if not raw:
            return "" if kind in ("str", "inlineStr") else _NO_RESULT
        return self._convert(raw, kind, form)

    def _convert(self, raw: str, kind: str | None, form: NumberFormat) -> str:
        """Convert a stored value of one of the cell types of the file format."""
        match kind:
            case None | "n":
                return form.show_number(raw)
            case "s":
                text = self._texts.get(int(raw))
                self._shared_chars += len(text)
                return form.show_text(text)
            case "inlineStr":
                return form.show_text(raw)
            case "e":
                return BrokenCell(f"the error {raw}")
            case "b":
                return str(raw in _TRUE)
            case "d":
                return self._convert_iso_date(raw, form)
        return form.show_text(xlsx_archive.unescape(raw))

    def _convert_iso_date(self, raw: str, form: NumberFormat) -> str:
        start = datetime.combine(self._book.epoch, time())
        try:
            moment = datetime.fromisoformat(raw if "-" in raw[:5] else f"{start.date()}T{raw}")
        except ValueError:
            return raw
        if moment.utcoffset():
            return raw
        # Libraries add a Z to the time that the sheet shows, whatever its zone.
        days = repr((moment.replace(tzinfo=None) - start) / timedelta(days=1))
        shown = form.show_number(days)
        return shown if getattr(shown, "conversion", "") else raw


def read_sheets(path: Path) -> list[Sheet]:
    """Return every worksheet, with its first rows. Raises `InputError` or `OSError`."""
    with open_archive(path) as archive:
        book = _Workbook(archive)
        sheets = [Sheet(path, book, archive, number) for number in range(len(book.sheets))]
        texts, size = SharedTexts(archive, book.texts_part), 0
        for sheet in sheets:
            for record in itertools.islice(sheet.read(archive, texts), HEADER_WITHIN_LINES):
                sheet.sample.append(record)
                if (
                    size := size + len(record.cells) + sum(map(len, record.cells))
                ) > _MAX_HEAD_SIZE:
                    raise _too_many(sheet.name, _MAX_HEAD_SIZE, "cells and characters at the top")
        return sheets


def _fill_merged(records: Iterable[Record], merges: list[_Merge]) -> Iterator[Record]:
    """Repeat the value of each merged range in its later rows. `merges` is sorted."""
    filling: dict[int, tuple[int, str]] = {}
    waiting, filled = merges[::-1], 0
    for record in records:
        line, cells = record.line, record.cells
        filling = {at: each for at, each in filling.items() if each[0] >= line}
        for at, (_, text) in filling.items():
            filled += 1 + max(0, at - len(cells))
            cells += [""] * (at + 1 - len(cells))
            cells[at] = text
        if filled > MAX_CELLS:
            raise InputError(f"has more than {MAX_CELLS:,} merged cells; {USE_CSV}")
        while waiting and waiting[-1].first <= line:
            first, last, at = waiting.pop()
            if first == line and at < len(cells) and (text := cells[at]):
                filling[at] = last, text if isinstance(text, BrokenCell) else MergedCell(text)
        yield record


@lru_cache(maxsize=MAX_COLUMNS)
def _position(letters: str) -> int:
    """Convert a column's letters to its position, from 0. Raises `ValueError`."""
    if not re.fullmatch("[A-Za-z]{1,7}", letters):
        raise ValueError(letters)
    number = 0
    for each in letters.upper():
        number = 26 * number + ord(each) - ord("A") + 1
    return number - 1


def _find_prefix(chunk: bytes) -> bytes:
    """Return how the tags of a part start: `<`, or with a namespace prefix, such as `<x:`."""
    found = _PREFIX.search(chunk)
    return b"<" + (found[1] if found else b"")


def _count_tags(chunk: bytes, start: bytes) -> int:
    return sum(chunk.count(start + ending) for ending in (b" ", b">", b"/"))


def _too_many(sheet: str, limit: int, what: str) -> InputError:
    return InputError(f"has more than {limit:,} {what} (sheet {quote(sheet)}); {USE_CSV}")
