"""Streams the rows of a CSV file as spreadsheets save it (docs/input.md)."""

from __future__ import annotations

import csv
import itertools
import re
import stat
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TextIO, TypeVar

from deploy.inputs.files import detect_encoding, naming
from deploy.inputs.values import InputError

HEADER_WITHIN_LINES: Final = 50
MAX_LINE_CHARS: Final = 1024 * 1024

_T = TypeVar("_T")
_SEPARATORS: Final = ",\t;|"
_WORKBOOK_SIGNATURES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_TOTAL_LABELS: Final = frozenset({"total", "subtotal", "grand total", "合計", "小計", "総計"})
_TOTAL_VALUE: Final = re.compile(r"[-\d,. ¥￥\\円件]+")
_GROUPED_NUMBER: Final = re.compile(r"(?:^|,)[-¥￥\\▲△]*[1-9]\d{0,2},\d{3}(?!\d)")
_DECORATION: Final = re.compile(r"[(\[](?:円|¥|jpy|yen|税込|jst|必須|任意)[)\]]|[-_*#\s\ufeff]")


@dataclass(frozen=True, slots=True)
class Column:
    """A column to look for in the header, under its `name` or one of its `aliases`."""

    name: str
    aliases: tuple[str, ...] = ()
    required: bool = False


@dataclass(frozen=True, slots=True)
class Row:
    """A data row that starts at `line`, counted from 1. `cells` is keyed by `Column.name`."""

    path: Path
    line: int
    cells: Mapping[str, str]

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


class CsvTable:
    """A CSV file that can be iterated any number of times, in constant memory.

    `found` maps the names of the columns that the file has to their positions, and `ignored` has
    its other headings. The constructor and iteration raise `InputError`.
    """

    def __init__(self, path: Path, columns: Sequence[Column]) -> None:
        self.path = path
        self._required = [each for each in columns if each.required]
        self._names = {
            _fold(spelling): each.name
            for each in columns
            for spelling in (each.name, *each.aliases)
        }
        with _reading(path):
            self._encoding = _encoding_of(path)
            with path.open(encoding=self._encoding) as file:
                head = list(itertools.islice(_lines(file), HEADER_WITHIN_LINES))
            self._title_lines, self._separator, self._header = self._find_header(head)
            self.found = self._positions()
        self.ignored = [each for each in self._header if each and _fold(each) not in self._names]

    def __iter__(self) -> Iterator[Row]:
        most = max(index + 1 for index, heading in enumerate(self._header) if heading)
        least = max((self.found[each.name] + 1 for each in self._required), default=0)
        with _reading(self.path), self.path.open(encoding=self._encoding) as file:
            for line, cells in _records(_lines(file), self._separator, self._title_lines):
                if cells == self._header or _is_filler(cells):
                    continue
                if len(cells) < least or any(cells[most:]) or self._splits_number(cells):
                    hint = f"; put quotes around a value that contains {self._separator!r}"
                    raise InputError(
                        f"line {line}: expected {most} cells, not {len(cells)}"
                        + (hint if len(cells) > most else "")
                    )
                named = {name: cells[at] for name, at in self.found.items() if at < len(cells)}
                yield Row(self.path, line, named)

    def heading(self, column: str) -> str:
        """The file's name for a column, normalised; empty if it lacks the column."""
        return _fold(self._header[self.found[column]]) if column in self.found else ""

    def _splits_number(self, cells: list[str]) -> bool:
        """Whether an extra empty cell comes from an unquoted `1,080`, not a trailing separator."""
        wider = len(cells) > len(self._header)
        return wider and bool(_GROUPED_NUMBER.search(self._separator.join(cells)))

    def _find_header(self, head: list[str]) -> tuple[int, str, list[str]]:
        """The number of lines above the header, the separator and the headings."""
        missing = self._required
        for skip in range(len(head)):
            splits = {each: _first_record(head[skip:], each) for each in _SEPARATORS}
            separator, cells = max(splits.items(), key=lambda each: len(self._known(each[1])))
            known = self._known(cells)
            absent = [each for each in self._required if each.name not in known]
            if known and not absent:
                return skip, separator, cells
            missing = min(missing, absent, key=len)
        wanted = "; ".join(" or ".join((each.name, *each.aliases)) for each in missing)
        raise InputError(f"has no header row with the columns: {wanted or ', '.join(self._names)}")

    def _known(self, headings: list[str]) -> set[str]:
        return {self._names[each] for each in map(_fold, headings) if each in self._names}

    def _positions(self) -> dict[str, int]:
        found: dict[str, int] = {}
        for index, heading in enumerate(self._header):
            name = self._names.get(_fold(heading))
            if name and found.setdefault(name, index) != index:
                raise InputError(
                    f"line {self._title_lines + 1}: {self._header[found[name]]!r} and {heading!r} "
                    f"both name the column {name!r}; rename or remove one"
                )
        return found


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    with naming(path):
        try:
            yield
        except OSError as problem:
            raise InputError(f"cannot be read: {problem.strerror}") from problem


def _encoding_of(path: Path) -> str:
    if not stat.S_ISREG(path.stat().st_mode):
        raise InputError("is not a regular file")
    with path.open("rb") as file:
        if file.peek().startswith(_WORKBOOK_SIGNATURES):
            raise InputError("is an Excel workbook or a ZIP archive; save it as CSV")
        return detect_encoding(file)


def _lines(file: TextIO) -> Iterator[str]:
    for number, line in enumerate(iter(lambda: file.readline(MAX_LINE_CHARS + 1), ""), 1):
        if len(line) > MAX_LINE_CHARS:
            raise InputError(f"line {number}: is longer than {MAX_LINE_CHARS:,} characters")
        # Concatenated exports keep their BOMs, and DOS programs end a file with Ctrl-Z.
        yield line.strip("\ufeff\x1a").rstrip(" \n") + "\n"


def _records(lines: Iterable[str], separator: str, skip: int) -> Iterator[tuple[int, list[str]]]:
    rest = itertools.islice(lines, skip, None)
    reader = csv.reader(rest, delimiter=separator, skipinitialspace=True, strict=True)
    line = skip + 1
    try:
        for cells in reader:
            yield line, [_unwrap(each.strip()) for each in cells]
            line = skip + reader.line_num + 1
    except csv.Error as problem:
        raise InputError(f"line {line}: {problem}; check the row's quotes") from problem


def _first_record(lines: list[str], separator: str) -> list[str]:
    with suppress(InputError):  # a title need not be valid CSV
        return next(_records(lines, separator, 0))[1]
    return []


def _unwrap(cell: str) -> str:
    """Exports write `="0012"` so that Excel keeps the leading zeros."""
    return cell[2:-1] if cell.startswith('="') and cell.find('"', 2) == len(cell) - 1 else cell


def _is_filler(cells: list[str]) -> bool:
    first, *rest = [each for each in cells if each] or [""]
    if first.lower() in _TOTAL_LABELS:
        return all(map(_TOTAL_VALUE.fullmatch, rest))
    return not first or (first.startswith(("#", "```")) and not rest)


def _fold(heading: str) -> str:
    return _DECORATION.sub("", unicodedata.normalize("NFKC", heading).casefold())
