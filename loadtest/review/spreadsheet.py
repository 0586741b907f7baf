"""The decision's tables as CSV, with one line for each cell."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from deploy.inputs.spreadsheet import as_text
from loadtest.review.cells import Language, Table

_HEADINGS: Final = (
    *("table", "row", "column", "shown", "value", "low", "high", "unit"),
    *("status", "mark", "remark"),
)


def write(path: Path, tables: Iterable[Table], language: Language) -> None:
    """Write the file. Its byte order mark is for Excel. Raises `OSError`."""
    with path.open("w", encoding="utf-8-sig", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(_HEADINGS)
        for table in tables:
            for line in _list_lines(table, language):
                writer.writerow(as_text(each) if isinstance(each, str) else each for each in line)


def _list_lines(table: Table, language: Language) -> Iterator[tuple[str | float | None, ...]]:
    """Yield the values of `_HEADINGS` for each cell that is not blank."""
    for row in table.rows:
        for head, cell in zip(table.heads, row.cells, strict=True):
            if not cell.value.en:
                continue
            value, unit, low, high = cell.amount or (None, "", None, None)
            yield (
                *(table.key, language(row.title), language(head), language(cell.value)),
                *(value, low, high, unit, cell.status, cell.mark),
                language(row.subtitle) if row.subtitle else "",
            )
