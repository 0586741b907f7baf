"""Splits a CSV file into records. `workbook` does the same for a worksheet."""

import csv
import itertools
from _csv import Reader
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol, TextIO

from deploy.inputs.files import decode
from deploy.inputs.values import InputError

HEADER_WITHIN_LINES: Final = 50
MAX_LINE_CHARS: Final = 1024 * 1024
MAX_COLUMNS: Final = 16_384
"""As many as a worksheet has."""

ABOVE_HEADER: Final = "above the header"
REPEATED_HEADER: Final = "repeated header"
_ROW_IN_CELL: Final = (
    "a quoted cell contains what looks like another row, which is not read as one; "
    'if " is a ditto mark, replace it with the value'
)
DITTO_MARKS: Final = frozenset({"〃", "々", "同上"})
LOST_CHARACTER: Final = "\ufffd"

_TRIMMED: Final = "\ufeff\x1a"
"""Concatenated exports keep their BOMs, and DOS programs end a file with Ctrl-Z."""
_BLOCK_BYTES: Final = 1024 * 1024
_SEPARATORS: Final = {",": "commas", "\t": "tabs", ";": "semicolons", "|": "bars"}


@dataclass(slots=True)
class Record:
    """The cells that start at `line`, counted from 1. `warning` is a doubt about them.

    `origin` follows the line in a message, if the file numbers it differently. `skipped` is the
    reason if the record is known not to be data. With `may_hide_rows`, the warning is about text
    that may be rows which were not read.
    """

    line: int
    cells: list[str]
    warning: str = ""
    origin: str = ""
    skipped: str = ""
    may_hide_rows: bool = False


class MergedCell(str):
    """The text of a merged cell, repeated in one of its later rows."""


class BrokenCell(str):
    """A cell without a value. Its text is the reason."""


class NumberCell(str):
    """A number in a workbook. If it was typed as an id, it has lost any leading zeros."""


class DateCell(str):
    """A date, a time or both in a workbook, which does not store how exactly it was typed."""


class MergedDateCell(MergedCell, DateCell):
    """A merged date or time, repeated in one of its later rows."""


class Source(Protocol):
    """One way to read a file as a table: a separator, or a sheet."""

    separator: str

    @property
    def description(self) -> str:
        """The encoding and separator, or the sheet."""

    def head(self) -> Iterator[Record]:
        """Yields the table's first records, among which the header row is searched for."""

    def records(self, start: int) -> Iterator[Record]:
        """The records from line `start` on. Raises `InputError` or `OSError`."""


class CsvSource:
    """A text file, split at one separator."""

    def __init__(self, path: Path, encoding: str, separator: str, head: list[str]) -> None:
        self._path, self._encoding, self._head = path, encoding, head
        self.separator = separator
        self.description = f"{encoding} with {_SEPARATORS[separator]}"

    def head(self) -> Iterator[Record]:
        """Yields the file's first lines as records, which are candidates for the header row.

        Each is parsed afresh, because a title need not be valid CSV.
        """
        for skip in range(len(self._head)):
            cells: list[str] = []
            with suppress(csv.Error):
                cells = next(self._reader(self._head[skip:]))
            yield self._record(skip + 1, cells)

    def records(
        self, start: int, is_wanted: Callable[[Sequence[str]], bool] | None = None
    ) -> Iterator[Record]:
        """The records from line `start` on, or those whose untrimmed cells are wanted."""
        with self._path.open(encoding=self._encoding) as file:
            reader = self._reader(itertools.islice(_read_lines(file), start - 1, None))
            line = start
            try:
                for cells in reader:
                    following = start + reader.line_num
                    if is_wanted is None or is_wanted(cells):
                        yield self._record(line, cells, spans_lines=following > line + 1)
                    line = following
            except csv.Error as problem:
                raise InputError(f"line {line}: {problem}; check the row's quotes") from problem

    def find_unended_line(self) -> int | None:
        """Return the number of the last line if it has text but no line end."""
        with self._path.open(encoding=self._encoding) as file:
            number, line = deque(enumerate(file, start=1), maxlen=1)[0] if self._head else (0, "")
        return number if line.strip(_TRIMMED + " \t") and not line.endswith("\n") else None

    def _reader(self, lines: Iterable[str]) -> Reader:
        return csv.reader(lines, delimiter=self.separator, skipinitialspace=True, strict=True)

    def _record(self, line: int, cells: list[str], *, spans_lines: bool = False) -> Record:
        """Builds a CSV record, with a warning if a quoted cell seems to contain another row."""
        if len(cells) > MAX_COLUMNS:
            raise InputError(f"line {line}: has more than {MAX_COLUMNS:,} columns")
        holds_row = spans_lines and any(self._holds_row(each, len(cells)) for each in cells)
        cells = list(map(str.strip, cells))
        if '="' in "".join(cells):
            cells = list(map(_unwrap, cells))
        if holds_row:
            return Record(line, cells, _ROW_IN_CELL, may_hide_rows=True)
        return Record(line, cells)

    def _holds_row(self, cell: str, width: int) -> bool:
        """Whether a multi-line CSV cell looks like it swallowed the next row (unclosed quote)."""
        opened_by_lone_quote = cell.startswith(("\n", self.separator))
        needed = 1 if opened_by_lone_quote else max(1, width - 1)
        return "\n" in cell and cell.count(self.separator) >= needed


def csv_sources(path: Path) -> list[Source]:
    """Returns a CSV source for the file for each possible separator.

    Raises `InputError` or `OSError`.
    """
    with path.open("rb") as raw:
        # Lines of plain ASCII say nothing about the encoding, and a log may have gigabytes of them.
        blocks = map(b"".join, iter(lambda: raw.readlines(_BLOCK_BYTES), []))
        encoding = decode(b"".join(e for e in blocks if not e.isascii() or b"\0" in e))[1]
    with path.open(encoding=encoding) as file:
        head = list(itertools.islice(_read_lines(file), HEADER_WITHIN_LINES))
    return [CsvSource(path, encoding, each, head) for each in _SEPARATORS]


def _read_lines(file: TextIO) -> Iterator[str]:
    """Yield a file's lines without byte order marks. Raises `InputError` at an overlong one."""
    for number in itertools.count(1):
        line = file.readline(MAX_LINE_CHARS + 1)
        if not line:
            return
        if len(line) > MAX_LINE_CHARS:
            raise InputError(f"line {number}: is longer than {MAX_LINE_CHARS:,} characters")
        yield line.strip(_TRIMMED).rstrip(" \n") + "\n"


def _unwrap(cell: str) -> str:
    """Strips the `="..."` wrapper with which Excel keeps a CSV cell as text.

    Exports write `="0012"` so that Excel keeps the leading zeros.
    """
    return cell[2:-1] if cell.startswith('="') and cell.find('"', 2) == len(cell) - 1 else cell
