"""Checks each row against the `expect` and `same` rules of a mapping."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from deploy.inputs.tables.column_batch import ColumnBatch, RowKind, read_number
from deploy.inputs.tables.mapping import Declaration, format_rule, normalise
from deploy.inputs.values import InputError, quote

_SHOWN_VALUES: Final = 5

Source = str | int
"""What a column must equal: a reader's column as it is read, or a position as it is written."""


class Breach(NamedTuple):
    """A row that breaks one or more rules. `cells` has those that are read, by column."""

    line: int
    text: str
    cells: Mapping[str, str]


@dataclass(slots=True)
class _Rules:
    """What one column must hold in one kind of row. Without `values`, any value is allowed."""

    values: dict[str, str] = field(default_factory=dict)
    """The allowed values as they were typed, by their normal form."""
    key: str = ""
    """The key of the rule that allows them."""
    equals: list[Source] = field(default_factory=list)


class DeclaredColumns:
    """The declarations of a table whose header is known. The constructor raises `InputError`.

    `found` has the positions of the columns that are read. `locate` returns the position of a
    heading, or of a reader's name for a column, given the rule to blame for an error.
    """

    def __init__(
        self,
        declared: Mapping[Declaration, Sequence[str]],
        headings: Sequence[str],
        found: Mapping[str, int],
        locate: Callable[[str, str], int],
    ) -> None:
        self._headings = headings
        self._found = found
        self._rules: defaultdict[int, defaultdict[str, _Rules]] = defaultdict(
            lambda: defaultdict(_Rules)
        )
        """The rules of each column, by the kind of row. Those under "" apply to the other kinds."""
        self.positions: set[int] = set()
        """The columns that a rule names, also on the other side of a `same` rule."""
        for key, values in declared.items():
            if key.rule == "expect":
                rules = self._rules[locate(key.rule, key.subject)][key.kind]
                rules.values.update({normalise(value): value for value in values})
                rules.key = str(key)
                continue
            for heading in dict.fromkeys(values):
                position = locate(key.rule, heading)
                rules = self._rules[position][key.kind]
                if key.rule == "same":
                    is_read = key.subject in found
                    other = found[key.subject] if is_read else locate(key.rule, key.subject)
                    if other == position:
                        raise InputError(f"{format_rule(str(key), heading)} names one column twice")
                    rules.equals.append(key.subject if is_read else other)
                    self.positions.add(other)
        self.checked = set(self._rules)
        """The columns whose cells a rule checks."""
        self.positions.update(self.checked)
        for position, by_kind in self._rules.items():
            # Such a column would count as declared, although nothing checks it in any row.
            has_check = any(rules.values or rules.equals for rules in by_kind.values())
            if not has_check:
                raise InputError(
                    f"--map when: {self._name(position)} has no expect or same rule to make an "
                    "exception to; add one, or use ignore.column without when"
                )

    def start_check(self, report: Callable[[Breach], None]) -> Callable[[ColumnBatch], None]:
        """Return the check for one pass over the table, which reports each row at most once."""
        signs: dict[tuple[int, Source, RowKind], int] = {}

        def check(batch: ColumnBatch) -> None:
            texts: defaultdict[int, list[str]] = defaultdict(list)
            for position in self._rules:
                for index, text in self._find_unexpected(batch, position):
                    texts[index].append(text)
                for index, text in self._find_unequal(batch, position, signs):
                    texts[index].append(text)
            for index in sorted(texts):
                cells = {name: column[index] for name, column in batch.cells.items()}
                report(Breach(batch.lines[index], "; ".join(texts[index]), cells))

        return check

    def _select(self, position: int, kind: RowKind) -> _Rules:
        """Return a column's rules for a kind of row. A `when` rule replaces the general ones."""
        by_kind = self._rules[position]
        return by_kind.get(kind.name) or by_kind.get("") or _Rules()

    def _find_unexpected(self, batch: ColumnBatch, position: int) -> Iterator[tuple[int, str]]:
        """Yield the index of each row whose cell is not an allowed value, with a description."""
        if not any(rules.values for rules in self._rules[position].values()):
            return
        cells = list(zip(batch.values[position], batch.kinds, strict=True))
        texts = {}
        for value, kind in set(cells):
            rules = self._select(position, kind)
            if rules.values and normalise(value) not in rules.values:
                texts[value, kind] = self._describe_unexpected(position, value, rules)
        if texts:
            yield from ((index, texts[cell]) for index, cell in enumerate(cells) if cell in texts)

    def _describe_unexpected(self, position: int, value: str, rules: _Rules) -> str:
        allowed = [quote(each) for each in islice(rules.values.values(), _SHOWN_VALUES)]
        if len(rules.values) > _SHOWN_VALUES:
            allowed.append(f"{len(rules.values) - _SHOWN_VALUES:,} more")
        remedy = f"{format_rule(rules.key, value)}, or add the value to the mapping file's list"
        if "=" in rules.key:  # a rule on the command line is split at its first equals sign
            remedy = f"it to {quote(rules.key)} in the mapping file"
        return (
            f"{self._name(position)} is {quote(value)}, not {' or '.join(allowed)} "
            f"(if it means the same, add {remedy})"
        )

    def _find_unequal(
        self, batch: ColumnBatch, position: int, signs: dict[tuple[int, Source, RowKind], int]
    ) -> Iterator[tuple[int, str]]:
        """Yield the index of each row whose cell differs from another column, with a description.

        Files often write a refund as negative in only one of two amounts. So the first row of each
        such kind decides whether the two signs are opposite, which is kept in `signs`.
        """
        if not any(rules.equals for rules in self._rules[position].values()):
            return
        cells = batch.values[position]
        for kind in set(batch.kinds):
            for other in self._select(position, kind).equals:
                wanted = select_cells(batch, other)
                if cells == wanted and not kind.is_credit:
                    continue
                for index in (index for index, each in enumerate(batch.kinds) if each == kind):
                    ratio = _find_ratio(cells[index], wanted[index])
                    right = 1
                    if ratio and kind.is_credit and comparable(cells[index]):
                        right = signs.setdefault((position, other, kind), ratio)
                    if ratio != right:
                        found = f"{self._name(position)} is {quote(cells[index])}"
                        yield index, f"{found}, but {self._name(other)} is {quote(wanted[index])}"

    def _name(self, source: Source) -> str:
        position = self._found[source] if isinstance(source, str) else source
        return quote(self._headings[position] or f"#{position + 1}")


def select_cells(batch: ColumnBatch, source: Source) -> Sequence[str]:
    """Return a column's cells, either as they are read or as they are written."""
    return batch[source] if isinstance(source, str) else batch.values[source]


def name_as_written(heading: str, read: Collection[str]) -> str:
    """Return how a `same` rule names a heading, which may be spelt like a column that is read."""
    return f"{heading}#1" if heading in read else heading


def _find_ratio(cell: str, other: str) -> int:
    """Return 1 for equal cells, -1 for numbers that differ only in sign, and otherwise 0."""
    value, other_value = comparable(cell), comparable(other)
    if value == other_value:
        return 1
    return -1 if isinstance(value, float) and -value == other_value else 0


def comparable(cell: str) -> float | str:
    """Return what a `same` rule compares: a cell's number, or else its normal form."""
    number = read_number(cell)
    # A float cannot tell long ids apart.
    return normalise(cell) if number is None or abs(number) >= 2**53 else number
