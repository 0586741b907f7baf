"""Reads the export of a ledger (docs/load-tools.md#export-the-charges)."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from deploy.inputs.tables.csv_table import Column, CsvTable
from deploy.inputs.tables.mapping import TableMapping
from deploy.inputs.tables.vocabulary import AMOUNT, TYPE
from loadtest.tool_logs import cells

_COLUMNS: Final = (cells.ID, AMOUNT, TYPE, Column("exported_at", units=("utc",), has_dates=True))
_REVERSALS: Final = ("REVERSAL", "VOID")


class Charge(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One row. A reversal has a negative `amount`. `is_other` marks a refund or the like."""

    id: str
    amount: int | None
    """None for a row that a rule leaves out."""
    is_other: bool
    line: int


class Export:
    """Streams an export's rows, once. The constructor and iteration raise `InputError`.

    Afterwards, `taken_ms` is the earliest `exported_at`, if the file has that column.
    """

    def __init__(self, path: Path, mapping: TableMapping) -> None:
        sources = cells.list_whole_sources(path, "export the file again")
        self.table = CsvTable(path, _COLUMNS, mapping, sources=sources)
        self.times = cells.TimeColumn(self.table, "exported_at")
        self.taken_ms: float | None = None

    def __iter__(self) -> Iterator[Charge]:
        taken = ""
        left_out: list[Charge] = []
        self.table.on_filtered = lambda e: left_out.append(Charge(e["id"], None, False, e.line))
        for row in self.table:
            yield from left_out
            left_out.clear()
            if row["exported_at"] != taken:
                taken, at_ms = row["exported_at"], row.parse("exported_at", self.times.parse_ms)
                self.taken_ms = min(at_ms, self.taken_ms or at_ms)
            amount = row.parse("amount", cells.parse_amount)
            kind = row.parse("type", cells.parse_type) if row["type"] else "SALE"
            is_other = kind not in _REVERSALS and (kind != "SALE" or amount < 0)
            amount = -abs(amount) if kind in _REVERSALS else amount
            yield Charge(row.parse("id", cells.parse_id), amount, is_other, row.line)
        yield from left_out
