"""Some data rows of a table by column, as the checks of whole columns take them."""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import zip_longest
from typing import Final, NamedTuple

from deploy.inputs.tables.vocabulary import find_type
from deploy.inputs.values import InputError, clean, parse_signed_amount

_BATCH_CELLS: Final = 4096
_NUMBER: Final = re.compile(r"([-+▲△(¥￥\\ ]{0,4})(\d[\d,]{0,20}(?:\.\d{1,9})?) ?円?\)?")
_DECIMAL_COMMA: Final = re.compile(r"(\D*(?:\d{1,3}(?:[. ]\d{3})+|\d+)),(\d\d?\D*)")
_LONG_FORM: Final = re.compile(r"\d[eE]\+\d|[.,]0{4}")
"""An exponent or many zero decimals, which the parser of amounts knows."""


class RowKind(NamedTuple):
    """What the columns that are read say of a row. `type` is empty for a fee or the like."""

    type: str
    is_approved: bool

    @property
    def name(self) -> str:
        """The entry of `ROW_KINDS` by which a `when` rule selects the row."""
        return (self.type.lower() or "other") if self.is_approved else "declined"

    @property
    def is_sale(self) -> bool:
        """Whether the row charges a customer."""
        return self.is_approved and self.type in ("SALE", "AUTHORISE", "CAPTURE")

    @property
    def is_credit(self) -> bool:
        """Whether the row undoes a charge."""
        return self.is_approved and self.type in ("REFUND", "VOID", "REVERSAL")


@dataclass(frozen=True)
class ColumnBatch:
    """Data rows in the order of the file. `values` and `cells` are those of `Row`, by column."""

    lines: Sequence[int]
    values: Sequence[Sequence[str]]
    cells: Mapping[str, Sequence[str]]

    def __getitem__(self, column: str) -> Sequence[str]:
        """A column's texts; empty ones if the file lacks the column."""
        return self.cells.get(column) or [""] * len(self.lines)

    @cached_property
    def kinds(self) -> list[RowKind]:
        """The kind of each row."""
        negatives = (not e.isdigit() and (read_number(e) or 0) < 0 for e in self["amount"])
        return list(map(_classify, self["type"], self["response_code"], negatives, strict=True))


class Batcher:
    """Passes the data rows of a table with `width` columns to some checks, a batch at a time."""

    def __init__(self, width: int, checks: Sequence[Callable[[ColumnBatch], None]]) -> None:
        self._width, self._checks = width, checks
        self._pending: list[tuple[int, Sequence[str], Mapping[str, str]]] = []

    def add(self, line: int, values: Sequence[str], cells: Mapping[str, str]) -> None:
        """Note a data row: all its `values`, and the `cells` that are read, by column."""
        if self._checks:
            if len(self._pending) * self._width >= _BATCH_CELLS:
                self.flush()
            self._pending.append((line, values, cells))

    def discard(self, line: int) -> None:
        """Forget the latest row, because it was not data after all."""
        if self._pending and self._pending[-1][0] == line:
            self._pending.pop()

    def flush(self) -> None:
        """Check the rows that were added since the last batch."""
        if self._pending:
            lines, values, cells = zip(*self._pending, strict=True)
            self._pending = []
            named = {name: [e.get(name, "") for e in cells] for name in set().union(*cells)}
            columns = list(zip_longest(*values, fillvalue=""))
            absent = [("",) * len(lines)] * (self._width - len(columns))
            batch = ColumnBatch(lines, [*columns, *absent], named)
            for check in self._checks:
                check(batch)


@lru_cache(maxsize=16_384)
def read_number(text: str) -> float | None:
    """Return the number in a cell such as `▲1,200.00` or `1.200,00`, or None."""
    text = clean(text)
    if parts := _DECIMAL_COMMA.fullmatch(text):
        text = f"{re.sub('[. ]', '', parts[1])}.{parts[2]}"
    elif _LONG_FORM.search(text):
        with suppress(InputError):
            return float(parse_signed_amount(text))
    found = _NUMBER.fullmatch(text)
    if found is None:
        return None
    number = float(found[2].replace(",", ""))
    return -number if found[1].strip("+¥￥\\ ") else number


@lru_cache(maxsize=1024)
def _classify(type_text: str, code: str, is_negative: bool) -> RowKind:
    name = find_type(type_text or ("refund" if is_negative else "sale"))
    return RowKind(name or "", is_approved=not clean(code).strip("'0."))
