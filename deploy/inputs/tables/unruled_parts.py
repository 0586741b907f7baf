"""Refuses a table with a column or sheet that holds data, and is neither read nor has a rule.

Any such column may say that a row is a refund, was declined or is in another currency.
"""

import itertools
import os
import shlex
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from deploy.inputs.tables.column_batch import ColumnBatch
from deploy.inputs.tables.mapping import TableMapping
from deploy.inputs.tables.records import MergedCell
from deploy.inputs.tables.sources import split_sheet
from deploy.inputs.values import InputError
from deploy.state import COMMAND


class UnruledPartsError(InputError):
    """`parts` names the columns and sheets that need a rule, and `read` the columns in use."""

    def __init__(self, parts: str, read: Collection[str], advice: str) -> None:
        super().__init__(f"needs a rule for {parts}, which could change the result. {advice}")
        self.parts, self.read = parts, read


class FilledColumns:
    """Finds which of the columns at `positions` hold data, during one pass over a table.

    A first column without a heading holds none if it only numbers the rows.
    """

    def __init__(self, positions: Iterable[int], headings: Sequence[str]) -> None:
        self.filled: set[int] = set()
        self._positions = set(positions)
        self._row_number: int | None = None if headings[0] else -1

    def add(self, batch: ColumnBatch) -> None:
        """Note the next data rows."""
        for at in self._positions - self.filled:
            cells = [each for each in batch.values[at] if each and not isinstance(each, MergedCell)]
            if cells and not (at == 0 and self._continue_numbering(batch.values[0])):
                self.filled.add(at)

    def _continue_numbering(self, cells: Sequence[str]) -> bool:
        """Take the next cells as row numbers, and return whether they can be."""
        for cell in cells:
            is_number = cell.isascii() and cell.isdigit() and len(cell) < 10
            if self._row_number is None or not is_number or int(cell) <= self._row_number:
                return False
            self._row_number = int(cell)
        return True


def advise_on_draft(path: Path, kind: str, mapping: TableMapping) -> str:
    """Give the command that drafts a table's rules. It keeps the given ones and every file."""
    stem = split_sheet(path)[0].stem.lstrip("-")
    names = (f"{stem}-map{number if number > 1 else ''}.toml" for number in itertools.count(1))
    target = next(name for name in names if not os.path.lexists(name))
    words = [COMMAND, "validate", f"./{path}" if str(path).startswith("-") else str(path)]
    if kind:
        words += ["--kind", kind]
    for argument in mapping.arguments:
        words += ["--map", argument]
    return (
        f"Draft the rules with `{shlex.join([*words, '--write-map', target])}`, and then add "
        f"`--map {shlex.quote(target)}`. To decide one column yourself, pass --map with "
        "column.COLUMN=HEADING, keep.HEADING=TEXT or ignore.column=HEADING"
    )
