"""Refuses a table if a column that is not read could change what its rows mean.

Such a column is recognised by its heading, such as `status`, or by a value, such as `declined`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple

from deploy.inputs.tables import vocabulary as words
from deploy.inputs.tables.header import fold
from deploy.inputs.tables.mapping import format_rule, normalise
from deploy.inputs.values import InputError, quote

_MAX_WORD_CHARS: Final = 20
_MAX_VALUES: Final = 100
_SHOWN_VALUES: Final = 5
_ANY_SUFFIX: Final = r"([(\[【].*)?"


class _Kind(NamedTuple):
    """What an unread column may say, and the values with which it changes nothing.

    It matters only to a reader that has the column `concerns`, if that is given.
    """

    meaning: str
    headings: str
    harmless: frozenset[str]
    concerns: str = ""


_RESULT: Final = _Kind("a result or status", words.RESULT_HEADINGS, words.SUCCESS_WORDS)
_TYPE: Final = _Kind(
    "a type", words.TYPE_HEADINGS, words.SALE_WORDS | words.SALE_DETAIL_WORDS | {""}, "type"
)
_UNDONE: Final = _Kind("a cancellation or error", words.UNDONE_HEADINGS, words.NO_WORDS, "type")
_SERVICE: Final = _Kind("a service", "", frozenset(), "service")
_KINDS_BY_HEADING: Final = (
    _Kind("a chargeback or withheld payment", words.DISPUTED_HEADINGS, words.NO_WORDS, "rrn"),
    _Kind(
        "a result", words.VALID_HEADINGS, words.YES_WORDS | (words.SUCCESS_WORDS - words.NO_WORDS)
    ),
    _Kind("a removal", words.REMOVED_HEADINGS, words.NO_WORDS),
    _Kind("a currency", words.CURRENCY_HEADINGS, words.YEN_WORDS | {""}, "amount"),
    _UNDONE,
    _RESULT,
    _TYPE,
)
_UNIT: Final = "a unit"
_UNITS: Final = {
    "amount": ("千円", "万円", "百万円"),
    "rate": ("件/分", "件/時", "req/min", "req/h", "rpm", "tpm"),
    "time": ("utc", "gmt"),
}
_KINDS_BY_VALUE: Final = {
    **{e: _Kind(_UNIT, "", frozenset(), name) for name, units in _UNITS.items() for e in units},
    **dict.fromkeys(words.OTHER_SERVICE_WORDS, _SERVICE),
    **dict.fromkeys(words.OTHER_TYPE_WORDS, _TYPE),
    **dict.fromkeys(words.FAILURE_WORDS, _RESULT),
}


@dataclass(slots=True)
class _Unread:
    """An unread column. `kind` is what its heading suggests, and `counts` has its first values.

    `telling` is the first value that has a meaning under any heading, with its line and kind.
    `varies` is whether it tells apart rows that have the same type.
    """

    position: int
    heading: str
    kind: _Kind | None
    counts: Counter[str] = field(default_factory=Counter)
    first_by_type: dict[str, str] = field(default_factory=dict)
    varies: bool = False
    doubtful_line: int = 0
    telling: tuple[int, str, _Kind] | None = None

    def count(self, line: int, value: str, row_type: str) -> None:
        """Note the value in a row of the given type, for a column with a `kind`."""
        assert self.kind is not None
        if value in self.counts or len(self.counts) < _MAX_VALUES:
            self.counts[value] += 1
        if row_type in self.first_by_type or len(self.first_by_type) < _MAX_VALUES:
            self.varies |= self.first_by_type.setdefault(row_type, value) != value
        if not self.doubtful_line and normalise(value) not in self.kind.harmless:
            self.doubtful_line = line


class UnreadColumns:
    """Watches the unread columns during one pass over a table.

    `unread` has their headings by position. `known` has the names of all the reader's columns, and
    `found` of those that the file has. `filtered` has the positions that a `skip` rule tests.
    """

    def __init__(
        self,
        unread: Mapping[int, str],
        known: Collection[str],
        found: Collection[str],
        filtered: Collection[int],
    ) -> None:
        self._found, self._filtered = found, filtered
        self._concerns = {"", *known} - ({"service"} if "service" in found else set())
        self._columns = [_Unread(at, e, self._classify(e)) for at, e in unread.items()]
        self._pending: tuple[int, Sequence[str], Mapping[str, str]] | None = None

    def add(self, line: int, values: Sequence[str], cells: Mapping[str, str]) -> None:
        """Note a data row: all its `values`, and the `cells` that are read, by column."""
        if self._columns:
            self._count_pending()
            self._pending = line, values, cells

    def discard(self, line: int) -> None:
        """Forget the latest row, because it was not data after all."""
        if self._pending and self._pending[0] == line:
            self._pending = None

    def check(self) -> None:
        """Raise `InputError`, with the rules that settle it, if a column is in doubt."""
        self._count_pending()
        for column in self._columns:
            if column.telling:
                line, value, kind = column.telling
                raise self._build_error(column, line, kind, value)
            if column.kind and column.doubtful_line and not self._is_uniform(column):
                raise self._build_error(column, column.doubtful_line, column.kind, None)

    def _classify(self, heading: str) -> _Kind | None:
        """Return what a heading suggests that its column says, if this reader is concerned."""
        name = fold(heading[: 5 * _MAX_WORD_CHARS])
        for kind in _KINDS_BY_HEADING:
            if kind.concerns in self._concerns and re.fullmatch(
                f"({kind.headings}){_ANY_SUFFIX}", name
            ):
                return kind
        return None

    def _count_pending(self) -> None:
        """Count the unread cells of the latest row."""
        if self._pending is None:
            return
        (line, values, cells), self._pending = self._pending, None
        if cells.get("response_code", "").strip("'0."):
            return  # a column that is read already says that this row failed
        row_type, is_undoing = _describe_type(cells.get("type", ""))
        agreeing = (_TYPE, _UNDONE) if is_undoing else ()
        for column in self._columns:
            value = values[column.position] if column.position < len(values) else ""
            repeats_type = is_undoing and normalise(value) in words.OTHER_TYPE_WORDS
            if column.kind and column.kind not in agreeing and not repeats_type:
                column.count(line, value, row_type if column.kind is _TYPE else "")
            if not column.telling and 0 < len(value) <= _MAX_WORD_CHARS and not value.isdigit():
                kind = _KINDS_BY_VALUE.get(normalise(value))
                if kind and kind.concerns in self._concerns and kind not in agreeing:
                    column.telling = line, value, kind

    def _is_uniform(self, column: _Unread) -> bool:
        """Whether a column tells no rows apart, and its value is unlikely to reject them all."""
        may_be_code = column.kind is _TYPE or column.position in self._filtered
        return not column.varies and (may_be_code or "" in column.counts)

    def _build_error(self, column: _Unread, line: int, kind: _Kind, word: str | None) -> InputError:
        """Build the refusal for a column, or for one `word` in it."""
        heading, counts = column.heading, column.counts.most_common()
        shown = ", ".join(f"{quote(value)} in {n:,}" for value, n in counts[:_SHOWN_VALUES])
        shown += ", ..." if len(counts) > _SHOWN_VALUES else ""
        harmless = [
            value for value, _ in counts if normalise(value) in (column.kind or kind).harmless
        ]
        if kind.meaning == _UNIT:
            rule = format_rule(f"unit.{kind.concerns}", "UNIT")
            remedy = f"apply it with {rule} and ignore the column"
        elif kind in (_TYPE, _SERVICE) and kind.concerns not in self._found:
            remedy = f"read it with {format_rule(f'column.{kind.concerns}', heading)}"
        elif word and not harmless:
            remedy = f"leave such rows out with {format_rule(f'skip.{heading}', word)}"
        else:
            kept = harmless[:_SHOWN_VALUES] or ["VALUE"]
            remedy = f"choose rows with {' '.join(format_rule(f'keep.{heading}', e) for e in kept)}"
        if kind is _RESULT and "response_code" in self._concerns - set(self._found):
            remedy = f"read it with {format_rule('column.response_code', heading)}, or {remedy}"
        return InputError(
            f"line {line}: the column {quote(heading)} is not read, but may give {kind.meaning} "
            f"({shown or quote(word)}); {remedy}, or disregard the column with "
            f"{format_rule('ignore.column', heading)}"
        )


@lru_cache(maxsize=256)
def _describe_type(text: str) -> tuple[str, bool]:
    """Return a type cell's normal form, and whether it is a refund, a void or the like."""
    return words.find_type(text or "sale") or text, normalise(text) in words.OTHER_TYPE_WORDS
