"""Streams the rows of a table as spreadsheets save it: as CSV or as a workbook (docs/input.md)."""

from __future__ import annotations

import re
import stat
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from coordinator.runtime.installation import install_advice
from deploy.inputs import totals
from deploy.inputs.applied_mapping import AppliedMapping, adapt_columns
from deploy.inputs.files import OLE_SIGNATURE, ZIP_SIGNATURE
from deploy.inputs.header import Column as Column
from deploy.inputs.header import Header, HeaderFinder, fold
from deploy.inputs.mapping import NO_MAPPING, TableMapping, format_rule
from deploy.inputs.records import BrokenCell, MergedCell, Record, csv_sources
from deploy.inputs.summary import Lines, TableSummary, UnreadPart
from deploy.inputs.unread_columns import UnreadColumns
from deploy.inputs.values import InputError, quote, to_ascii

TOTAL: Final = "total"
"""The reason for skipping a total row."""
TRAILER: Final = "trailer"
"""The reason for skipping a record without a label that closes the file, such as `8,6,18300`."""

_T = TypeVar("_T")
_SUFFIXES: Final = (".csv", ".tsv", ".txt", ".xlsx", ".xlsm", ".xls")
_GZIP_SIGNATURE: Final = b"\x1f\x8b"
_SHEET: Final = re.compile(r"(.+\.xls[xm])#(.+)", re.I)
_GROUPED_NUMBER: Final = re.compile(r"(?:^|,)[-(¥￥\\▲△ ]*[1-9]\d{0,2},\d{3}(?!\d)")
_FIRST_GROUP: Final = re.compile(r"[-+(¥￥\\▲△ ]*(?:JPY ?)?[1-9]\d{0,2}")
_LATER_GROUP: Final = re.compile(r"\d{3}(?:\.\d+)? ?[円)]?")
_NUMBER: Final = re.compile(r"[-+¥￥]?\d[\d,.]*円?")
_DITTO_MARKS: Final = frozenset({"〃", "々", "同上"})
_COMMENT: Final = re.compile(r"[#＃※]|```|以\s*上$")


@dataclass(frozen=True, slots=True)
class Row:
    """A data row that starts at `line`, counted from 1. `cells` is keyed by `Column.name`.

    `values` has all cells by position, and `labels` the positions of words such as `Total`.
    `skipped` is `TOTAL` or `TRAILER` for such a row from `CsvTable.rows_and_totals`. Its numbers
    need not be under their headings, so look for them in `values`.
    """

    path: Path
    line: int
    cells: Mapping[str, str]
    values: Sequence[str] = ()
    labels: Sequence[int] = ()
    skipped: str = ""

    def __getitem__(self, column: str) -> str:
        """The cell's text; empty if the file lacks the column."""
        return self.cells.get(column, "")

    def parse(self, column: str, parser: Callable[[str], _T]) -> _T:
        """Parse a cell. A `ValueError` becomes an `InputError` with file, line and column."""
        try:
            return parser(self[column])
        except ValueError as problem:
            raise self.error(f"{column}: {problem}") from problem

    def error(self, reason: str) -> InputError:
        """An error that names this row."""
        return InputError(f"{self.path}: line {self.line}: {reason}")


class _Shape(NamedTuple):
    """What all rows show about the numbers in one column that an unquoted comma may have split."""

    narrowest: int
    """The number of cells in the shortest row."""
    group_is_usual: bool
    """Whether the next column has three digits in a row that cannot have been split."""
    has_whole_row: bool
    """Whether one of the shortest rows does not look split."""
    next_has_numbers: bool
    """Whether the next column has a number in such a row, or one that another column refers to."""


class CsvTable:
    """A CSV file or worksheet that can be iterated any number of times, in bounded memory.

    `found` maps the names of the columns that the file has to their positions, and `units` to the
    unit in or below their heading. `unread` is complete after an iteration. The constructor and
    iteration raise `InputError`.
    """

    def __init__(
        self, path: Path, columns: Sequence[Column], mapping: TableMapping = NO_MAPPING
    ) -> None:
        self.path, self.mapping = path, mapping
        self.on_filtered: Callable[[Row], None] = lambda row: None
        """Called with each row that a filter leaves out, as the file's totals may include it."""
        with _reading(path):
            self._known = columns = adapt_columns(columns, mapping)
            self._header = _find_header(path, HeaderFinder(columns, mapping))
            self._source, self.headings = self._header.source, self._header.record.cells
            self.separator = self._source.separator
            self.found = self._column_positions()
            self._columns = [each for each in columns if each.name in self.found]
            self.units = {name: each[0].unit for name, each in self._header.matches.items()}
            self._rules = AppliedMapping(mapping, columns, self.headings, self.found)
            self._units_line = self._read_units()
            self.units.update(self._rules.units)
        self._unread_columns = self._watch_unread_columns()
        self._most = max(at + 1 for at, heading in enumerate(self.headings) if heading)
        self._least = max((self.found[e.name] + 1 for e in self._columns if e.required), default=0)
        self._shapes: dict[int | None, _Shape] = {}
        self.unread: list[UnreadPart] = []
        self._rows = 0
        self._skipped: defaultdict[str, Lines] = defaultdict(Lines)
        self._warnings: defaultdict[str, Lines] = defaultdict(Lines)

    @property
    def ignored(self) -> list[str]:
        """The file's headings that are not used for any known column, and that no rule names."""
        used = {*self.found.values(), *self._rules.ignored, *self._rules.filtered}
        return [each for at, each in enumerate(self.headings) if each and at not in used]

    def __iter__(self) -> Iterator[Row]:
        """Yield the validated data rows, and count the rows that are skipped."""
        return (row for row in self.rows_and_totals() if not row.skipped)

    def rows_and_totals(self) -> Iterator[Row]:
        """Iterate, and also yield each total row and trailer in its place, with `skipped` set."""
        self._rows = 0
        self._skipped.clear()
        self._warnings.clear()
        self._unread_columns = self._watch_unread_columns()
        for line in range(1, self._header.record.line):
            self._skipped["above the header"].add(line)
        with _reading(self.path):
            for record in self._records_after_header():
                labels = totals.find_labels(record.cells)
                if reason := self._reason_to_skip(record, labels):
                    self._skipped[reason].add(record.line)
                    if reason in (TOTAL, TRAILER):
                        yield self._row(record, labels, reason)
                    continue
                self._check_record(record)
                row = self._row(record, labels)
                if reason := self._rules.reason_to_filter(record):
                    self._skipped[reason].add(record.line)
                    self.on_filtered(row)
                    continue
                self._rows += 1
                self._unread_columns.add(row.line, row.values, row.cells)
                yield row
            self._rules.check_filters(self._rows, self._skipped.keys())
            self._unread_columns.check()

    def scan(self) -> Iterator[Row]:
        """Yield the data rows without validating them or disturbing an iteration in progress."""
        with _reading(self.path):
            yield from self._unchecked_rows()

    def skip(self, row: Row, reason: str) -> None:
        """Count a row as skipped instead of read, because the caller found that it is not data."""
        self._rows -= 1
        self._unread_columns.discard(row.line)
        self._skipped[reason].add(row.line)

    def count_skipped(self, reason: str) -> int:
        """Return how many rows the current iteration has skipped for the given reason."""
        return self._skipped[reason].count if reason in self._skipped else 0

    def warn(self, line: int, warning: str) -> None:
        """Record a warning about a line of the file.

        Equal warnings are reported together, so the number of different ones must be bounded.
        """
        self._warnings[warning].add(line)

    def ignore(self, column: str) -> None:
        """Stop reading a column, and list its heading among the ignored headings."""
        del self.found[column], self.units[column]
        self._columns = [each for each in self._columns if each.name != column]

    def is_fallback(self, column: str) -> bool:
        """Whether a column was matched by a second-choice heading rather than a preferred one."""
        return column in self.found and self._header.matches[column][0].rank > 0

    def heading(self, column: str) -> str:
        """The file's name for a column, normalised; empty if it lacks the column."""
        return fold(self.headings[self.found[column]]) if column in self.found else ""

    def summary(self) -> TableSummary:
        """Summarise the rows that the latest iteration over the table read and skipped."""
        return TableSummary(
            format=self._source.description,
            columns={name: self.headings[at] for name, at in self.found.items()},
            ignored_columns=self.ignored,
            rows=self._rows,
            skipped=dict(self._skipped),
            warnings=[
                *(f"{lines}: {warning}" for warning, lines in self._warnings.items()),
                *map(str, self.unread),
                *self._rules.describe_unmatched(),
            ],
            unread=list(self.unread),
        )

    def _watch_unread_columns(self) -> UnreadColumns:
        """Start the check of the columns that are neither read nor settled by a rule."""
        used = {*self.found.values(), *self._rules.settled}
        unread = {at: each for at, each in enumerate(self.headings) if each and at not in used}
        return UnreadColumns(unread, [each.name for each in self._known], self._rules.filtered)

    def _column_positions(self) -> dict[str, int]:
        """Maps each matched column to its position. Raises if two headings name the same column."""
        for name, (best, *others) in self._header.matches.items():
            if others and others[0].rank == best.rank <= 1:
                first, second = self.headings[best.position], self.headings[others[0].position]
                raise InputError(
                    f"line {self._header.record.line}: {first!r} and {second!r} "
                    f"both name the column {name!r}; choose one, as in "
                    + format_rule(f"column.{name}", f"{first}#2" if first == second else first)
                )
        return {name: each[0].position for name, each in self._header.matches.items()}

    def _read_units(self) -> int:
        """Parse the row under the header if it gives column units; return its line number or 0."""
        for record in self._source.head():
            if record.line > self._header.record.line and any(record.cells):
                cells = self._row(record, ()).cells
                named = {name: fold(text.strip("()[]（）")) for name, text in cells.items()}
                units = {name: unit for name, unit in named.items() if unit}
                known = {each.name: each.units for each in self._columns}
                if any(cells.values()) and all(unit in known[name] for name, unit in units.items()):
                    self.units.update(units)
                    return record.line
                unknown = [e.name for e in self._columns if e.numeric and units.get(e.name)]
                if unknown and not re.search(r"\d", "".join(record.cells)) and len(units) == 1:
                    raise InputError(
                        f"line {record.line}: {unknown[0]}: {quote(cells[unknown[0]])} is not a "
                        "number or a known unit; if this is a row of units, remove it"
                    )
                break
        return 0

    def _records_after_header(self) -> Iterator[Record]:
        """Returns an iterator over the file's records below the header row."""
        records = self._source.records(self._header.record.line)
        next(records, None)
        return records

    def _unchecked_rows(self) -> Iterator[Row]:
        """Yields the data rows, without validating them."""
        for record in self._records_after_header():
            labels = totals.find_labels(record.cells)
            if not (self._reason_to_skip(record, labels) or self._rules.reason_to_filter(record)):
                yield self._row(record, labels)

    def _row(self, record: Record, labels: Sequence[int], skipped: str = "") -> Row:
        """Builds a `Row` whose cells are keyed by column name."""
        cells = record.cells
        named = {name: cells[at] for name, at in self.found.items() if at < len(cells)}
        return Row(self.path, record.line, self._rules.translate(named), cells, labels, skipped)

    def _reason_to_skip(self, record: Record, labels: list[int]) -> str:
        """Returns why a record is not a data row, such as "comment"; empty if it is one."""
        cells = record.cells
        filled = [each for each in cells if each and not isinstance(each, MergedCell)]
        if not filled:
            return "empty"
        if record.line in self.mapping.ignored_lines:
            return "ignored by --map"
        if record.line == self._units_line:
            return "units"
        if all(cells[at : at + 1] == [self.headings[at]] for at in self.found.values()):
            return "repeated header"
        if len(filled) == 1 and not isinstance(filled[0], BrokenCell) and _COMMENT.match(filled[0]):
            return "comment"
        return TOTAL if labels and self._cannot_be_data(cells, labels) else ""

    def _cannot_be_data(self, cells: list[str], labels: list[int]) -> bool:
        """Whether a row is not a valid record: it has "Total" as a value, or a value is missing."""
        for column in self._columns:
            at = self.found[column.name]
            if at in labels and not column.free_text:
                return True
            if column.expected and not any(cells[at : at + 1]):
                return True
            if column.numeric and at >= len(cells):
                return True
        return False

    def _check_record(self, record: Record) -> None:
        """Warns of or rejects suspicious cells, such as ditto marks and lost characters."""
        line, cells, warning = record
        if warning:
            self.warn(line, warning)
        if "\ufffd" in "".join(cells):
            self.warn(line, "U+FFFD stands for text that an earlier conversion has lost")
        if not _DITTO_MARKS.isdisjoint(cells):
            for name, text in self._row(record, ()).cells.items():
                if text in _DITTO_MARKS:
                    self.warn(line, f"{name}: a ditto mark is read as text; write the value")
        if not self.separator:
            self._check_worksheet_cells(record)
        elif len(cells) < self._least or any(cells[self._most :]):
            hint = f"; put quotes around a value that contains {self.separator!r}"
            raise InputError(
                f"line {line}: expected {self._most} cells, not {len(cells)}"
                + (hint if len(cells) > self._most else "")
            )
        elif self.separator == ",":
            self._check_split_numbers(record)

    def _check_worksheet_cells(self, record: Record) -> None:
        """Raises `InputError` if an Excel row has an error value or a number in a merged cell.

        Warns of cells that have no heading.
        """
        if any(record.cells[self._most :]):
            self.warn(record.line, "a cell without a heading is ignored")
        named = self._row(record, ()).cells
        for column in self._columns:
            cell, where = named.get(column.name), f"line {record.line}: {column.name}"
            if isinstance(cell, BrokenCell):
                raise InputError(f"{where}: the cell holds {cell}")
            if isinstance(cell, MergedCell) and column.numeric:
                raise InputError(f"{where}: a merged number may count once or twice; unmerge it")

    def _check_split_numbers(self, record: Record) -> None:
        """Raise `InputError` if a number like `12,800` seems to be split across two CSV cells.

        Other rows may show that it really is two cells.
        """
        line, cells, _ = record
        is_wide = len(cells) > len(self.headings)
        problem = f"expected {self._most} cells, not {len(cells)}; " if is_wide else ""
        for at in (self.found[each.name] for each in self._columns if each.numeric):
            if not _looks_split(cells, at):
                continue
            shape = self._shape(at)
            advice = "give every row as many cells as the header"
            if len(cells) > shape.narrowest:
                is_doubtful = is_wide or not shape.group_is_usual
            elif shape.has_whole_row:
                is_doubtful = not (shape.group_is_usual or shape.next_has_numbers)
                advice = "separate the cells with tabs"
            else:
                is_doubtful = is_wide
            if is_doubtful:
                raise InputError(
                    f"line {line}: {problem}{quote(','.join(cells[at : at + 2]))} may be one "
                    f"number or two cells; put quotes around a number with a comma, or {advice}"
                )
            if not shape.group_is_usual:
                self.warn(line, "read as two cells what may be one number with an unquoted comma")
        has_group = is_wide and _GROUPED_NUMBER.search(to_ascii(",".join(cells)))
        if has_group and len(cells) > self._shape(None).narrowest:
            raise InputError(f"line {line}: {problem}put quotes around a value that contains ','")

    def _shape(self, at: int | None) -> _Shape:
        """Scans all rows for their widths and for how often column `at` looks like a split number.

        This helps to detect a number like 12,800 that was split at its comma.
        """
        if at not in self._shapes:
            usual, whole, widths = set(), set(), set()
            ids = [self.found[each.name] for each in self._columns if each.free_text]
            groups: set[str] = set()  # these two hold only texts of three digits
            references: set[str] = set()
            has_numbers = False
            for row in self._unchecked_rows():
                cells = row.values
                widths.add(len(cells))
                if at is None:
                    continue
                is_split, following = _looks_split(cells, at), "".join(cells[at + 1 : at + 2])
                if not is_split:
                    whole.add(len(cells))
                    has_numbers = has_numbers or bool(_NUMBER.fullmatch(to_ascii(following)))
                elif len(following) == 3:
                    groups.add(following)
                if _has_later_group(cells, at):
                    usual.add(len(cells) if is_split else 0)
                others = (cells[each] for each in ids if each != at + 1 and each < len(cells))
                references.update(each for each in others if len(each) == 3 and each.isdigit())
            least = min(widths)
            is_usual = 0 in usual or (least in usual and len(widths) > 1)
            has_numbers = has_numbers or not groups.isdisjoint(references)
            self._shapes[at] = _Shape(least, is_usual, least in whole, has_numbers)
        return self._shapes[at]


def is_table(path: Path) -> bool:
    """Whether a file is CSV or a workbook rather than TOML, by its name or its first bytes."""
    with suppress(OSError, InputError):
        if _signature(_split_sheet(path)[0]) in (ZIP_SIGNATURE, OLE_SIGNATURE):
            return True
    return path.suffix.lower() in _SUFFIXES


def _find_header(path: Path, finder: HeaderFinder) -> Header:
    """Finds the header row of a CSV file or an Excel workbook. Raises `InputError`."""
    file, sheet = _split_sheet(path)
    signature = _signature(file)
    if signature == OLE_SIGNATURE:
        raise InputError(
            "is an Excel workbook in the old .xls format or with a password; "
            "save it as CSV, or as .xlsx without a password"
        )
    if signature.startswith(_GZIP_SIGNATURE):
        raise InputError("is compressed with gzip; decompress it first")
    if signature != ZIP_SIGNATURE:
        return finder.find(csv_sources(file))[0]
    if not (find_spec("openpyxl") and find_spec("defusedxml")):
        raise InputError(
            "is an Excel workbook; save it as CSV, or install openpyxl and defusedxml: "
            f"{install_advice('xlsx')}"
        )
    from deploy.inputs.workbook import read_sheets

    sheets = read_sheets(file, sheet)
    headers = finder.find(sheets)
    if len(headers) > 1:
        names = [each.name for each in sheets if any(h.source is each for h in headers)]
        raise InputError(
            f"the sheets {', '.join(map(quote, names))} all have such a table; "
            f"choose one, as in '{file.name}#{names[0]}'"
        )
    return headers[0]


def _split_sheet(path: Path) -> tuple[Path, str]:
    """Splits a path such as `sales.xlsx#December` into the file path and the sheet name."""
    found = _SHEET.fullmatch(path.name)
    return (path.with_name(found[1]), found[2]) if found and not path.exists() else (path, "")


def _signature(path: Path) -> bytes:
    """Read the first bytes of a regular file, to tell an Excel workbook from CSV text."""
    if not stat.S_ISREG(path.stat().st_mode):
        raise InputError("is not a regular file")
    with path.open("rb") as file:
        return file.read(len(ZIP_SIGNATURE))


def _looks_split(cells: Sequence[str], at: int) -> bool:
    """Whether two adjacent cells look like one number split at a thousands comma."""
    return _has_later_group(cells, at) and bool(_FIRST_GROUP.fullmatch(to_ascii(cells[at])))


def _has_later_group(cells: Sequence[str], at: int) -> bool:
    """Whether the next CSV cell looks like the digits after a thousands comma in a number."""
    return at + 1 < len(cells) and bool(_LATER_GROUP.fullmatch(to_ascii(cells[at + 1])))


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    """Converts read and parse errors within the block to an `InputError` with the path."""
    try:
        yield
    except OSError as problem:
        raise InputError(f"{path}: cannot be read: {problem.strerror}") from problem
    except ValueError as problem:
        if isinstance(problem, InputError):  # keeps its subclass
            problem.args = (f"{path}: {problem}",)
            raise
        raise InputError(f"{path}: {problem}") from problem
