"""A row of a table, which names its file and line in errors."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from deploy.inputs.tables.mapping import advise_on_value
from deploy.inputs.values import (
    AmbiguousDateError,
    DecimalMarkError,
    InputError,
    UnknownValueError,
    UnknownZoneError,
)


@dataclass(slots=True)  # a frozen one takes several times as long to build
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
    origin: str = ""

    def __getitem__(self, column: str) -> str:
        """The cell's text; empty if the file lacks the column."""
        return self.cells.get(column, "")

    def parse[T](self, column: str, parser: Callable[[str], T]) -> T:
        """Parse a cell. A `ValueError` becomes an `InputError` with file, line and column."""
        try:
            return parser(self.cells.get(column, ""))
        except ValueError as problem:
            hint = ""
            if isinstance(problem, UnknownValueError):
                hint = f"; {advise_on_value(column, problem.text, self.values)}"
            elif isinstance(problem, AmbiguousDateError):
                hint = ", or pass --map dates=month-first or --map dates=day-first"
            elif isinstance(problem, DecimalMarkError):
                hint = "; pass --map decimal=point or --map decimal=comma"
            elif isinstance(problem, UnknownZoneError):
                hint = f"; name its zone, as in --map unit.{column}=America/Los_Angeles"
            raise self.error(f"{column}: {problem}{hint}") from problem

    def error(self, reason: str) -> InputError:
        """An error that names this row."""
        return InputError(f"{self.path}: line {self.line}{self.origin}: {reason}")
