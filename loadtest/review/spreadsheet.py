"""The decision's tables as CSV, with one line for each cell."""

import csv
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from deploy.bilingual import BilingualText
from deploy.inputs.spreadsheet import as_text
from loadtest.review.cells import Language, Table

_HEADINGS: Final = (
    *("table", "row", "column", "shown", "value", "low", "high", "unit"),
    *("status", "mark", "remark"),
)


def write(
    path: Path, tables: Iterable[Table], language: Language, notes: Iterable[BilingualText] = ()
) -> None:
    """Write the tables, then the `notes`. The byte order mark is for Excel. Raises `OSError`."""
    with path.open("w", encoding="utf-8-sig", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(_HEADINGS)
        for table in tables:
            writer.writerows(_list_lines(table, language))
        writer.writerows(("notes", "", "", _as_figure(language(each))) for each in notes)


def _as_figure(text: str) -> str:
    """Guard a generated text. It may begin with a user's currency or name, but not usually."""
    return text if text[:1].isdigit() or text[:1] in "\u2212¥%–" else as_text(text)


def _list_lines(table: Table, language: Language) -> Iterator[tuple[str | float | None, ...]]:
    """Yield the values of `_HEADINGS` for each cell that is not blank."""
    for row in table.rows:
        for head, cell in zip(table.heads, row.cells, strict=True):
            if not cell.value.en:
                continue
            value, unit, low, high = cell.amount or (None, "", None, None)
            yield (
                *(table.key, as_text(language(row.title)), as_text(language(head))),
                *(_as_figure(language(cell.value)), value, low, high, _as_figure(unit)),
                *(cell.status, cell.mark),
                _as_figure(language(row.subtitle)) if row.subtitle else "",
            )
