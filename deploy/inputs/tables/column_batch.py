"""Some data rows of a table by column, as the checks of its unread columns take them."""

from __future__ import annotations

import re
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from deploy.inputs.tables.chunks import Chunk
from deploy.inputs.tables.vocabulary import find_type
from deploy.inputs.values import clean

_NUMBER: Final = re.compile(r"([-+▲△(¥￥\\ ]{0,4})(\d[\d,]{0,20}(?:\.\d{1,9})?) ?円?\)?")


class RowKind(NamedTuple):
    """What the columns that are read say of a row. `type` is empty for a fee or the like."""

    type: str
    is_approved: bool

    @property
    def is_sale(self) -> bool:
        """Whether the row charges a customer."""
        return self.is_approved and self.type in ("SALE", "AUTHORISE", "CAPTURE")

    @property
    def is_credit(self) -> bool:
        """Whether the row undoes a charge."""
        return self.is_approved and self.type in ("REFUND", "VOID", "REVERSAL")


class ColumnBatch(Chunk):
    """A chunk whose rows are classified once for all checks."""

    @cached_property
    def kinds(self) -> list[RowKind]:
        """The kind of each row."""
        negatives = (not e.isdigit() and (read_number(e) or 0) < 0 for e in self["amount"])
        return list(map(_classify, self["type"], self["response_code"], negatives))

    @cached_property
    def rows(self) -> list[tuple[str, ...]]:
        """The values by row."""
        return list(zip(*self.values, strict=True))


@lru_cache(maxsize=16_384)
def read_number(text: str) -> float | None:
    """Return the number in a cell such as `▲1,200.00`, or None."""
    found = _NUMBER.fullmatch(clean(text))
    if found is None:
        return None
    number = float(found[2].replace(",", ""))
    return -number if found[1].strip("+¥￥\\ ") else number


@lru_cache(maxsize=1024)
def _classify(type_text: str, code: str, is_negative: bool) -> RowKind:
    """Return the kind of a row with this type, response code and sign."""
    name = find_type(type_text or ("refund" if is_negative else "sale"))
    return RowKind(name or "", is_approved=not clean(code).strip("'0."))
