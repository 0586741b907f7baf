"""Checks the columns of a table that are not read against the rows that are.

A column *contradicts* a row if both what the column is and what its cell says are recognised, as
with `declined` under `status`. If only one of the two is, it is merely in doubt.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from itertools import filterfalse, zip_longest
from typing import Final, NamedTuple

from deploy.inputs.tables.chunks import Chunk
from deploy.inputs.tables.column_batch import ColumnBatch, RowKind, read_number
from deploy.inputs.tables.header import Match, fold
from deploy.inputs.tables.mapping import format_rule, normalise
from deploy.inputs.tables.meanings import NOTHING, WORDS, Meaning, list_meanings
from deploy.inputs.tables.rival_columns import RivalHeading, SecondAmount
from deploy.inputs.tables.summary import count_of, describe_loss
from deploy.inputs.tables.vocabulary import YEN_WORDS
from deploy.inputs.values import InputError, parse_date, quote
from kessai_wire.values import JST

_BATCH_CELLS: Final = 4096
_MAX_WORD_CHARS: Final = 20
_MAX_HEADING_CHARS: Final = 100
_MAX_VALUES: Final = 200
_MAX_EXPLAINING_COLUMNS: Final = 100
_OTHER_VALUES: Final = "..."
_SHOWN_VALUES: Final = 5
_DIGIT: Final = re.compile("[0-9]")
_NOTE_IN_HEADING: Final = re.compile(r"(?<=.)[(\[【].*")

_Cell = tuple[str, RowKind]
"""A value, in rows of one kind."""


class Doubt(NamedTuple):
    """What may be wrong with leaving a column unread. `text` continues the column's heading."""

    heading: str
    text: str
    is_contradiction: bool

    def __str__(self) -> str:
        return f"{quote(self.heading)} {self.text}"


class _Tally:
    """The values of one unread column: all of them if its heading is known, and else its words."""

    def __init__(self, position: int, heading: str, meanings: Iterable[Meaning]) -> None:
        self.position = position
        name = _NOTE_IN_HEADING.sub("", fold(heading[:_MAX_HEADING_CHARS]))
        self.named = [each for each in meanings if re.fullmatch(each.headings, name)]
        self.counts: Counter[_Cell] = Counter()
        self._rows = 0
        self.first_lines: dict[_Cell, int] = {}
        self._undone = next((each for each in self.named if each.is_explained_by_refund), None)
        self._refunds_due: Counter[str] = Counter()
        """The sales that are marked as undone, less the rows that undo one; by RRN, if any."""

    def add(self, batch: ColumnBatch) -> None:
        """Count the values of some more rows."""
        values = batch.values[self.position]
        self._rows += len(values)
        wanted = set(values)
        if not self.named:
            without_digits = filterfalse(_DIGIT.search, wanted)
            wanted = {e for e in without_digits if len(e) <= _MAX_WORD_CHARS and _is_word(e)}
        if not wanted:
            return
        cells = list(zip(values, batch.kinds, strict=True))
        for (value, kind), count in Counter(cells).items():
            if value in wanted:
                cell = value, kind
                is_surplus = cell not in self.counts and len(self.counts) >= _MAX_VALUES
                if is_surplus and value and not _is_word(value):
                    cell = _OTHER_VALUES, kind
                if cell not in self.counts:
                    self.first_lines[cell] = batch.lines[cells.index((value, kind))]
                self.counts[cell] += count
        if self._undone:
            self._count_refunds(batch, cells, self._undone)

    def _count_refunds(self, batch: ColumnBatch, cells: Sequence[_Cell], undone: Meaning) -> None:
        """Set the sales that this column marks as undone against the rows that undo one."""
        relevant = {
            (value, kind)
            for value, kind in set(cells)
            if kind.is_credit or (kind.is_sale and not _is_harmless(undone, value))
        }
        for cell, rrn, original in zip(cells, batch["rrn"], batch["original_rrn"], strict=True):
            if cell in relevant:
                self._refunds_due[original or rrn] += 1 if cell[1].is_sale else -1

    def judge(self, meaning: Meaning) -> tuple[list[_Cell], bool]:
        """Return the cells that are in doubt under a meaning, and whether they contradict."""
        if meaning.is_explained_by_refund and not +self._refunds_due:
            return [], False
        cells = [e for e in self.counts if e[1].is_approved]
        if meaning.is_about_sales:
            cells = [e for e in cells if e[1].is_sale]
        is_named = meaning in self.named
        if not is_named:
            cells = [e for e in cells if _is_word(e[0])]
        adverse = [e for e in cells if _matches(meaning.adverse, e[0])]
        is_marked = any(_matches(meaning.markers, value) for value, _ in self.counts)
        is_all_units = meaning.is_unit and sum(self.counts[e] for e in adverse) == self._rows
        if not (is_named or is_marked or is_all_units):
            # Values such as `1` and `USD` say nothing without their heading.
            speaks_alone = meaning.is_unit or meaning.markers != NOTHING
            return (adverse if speaks_alone else []), False
        unknown = [e for e in cells if e[0] and not _is_harmless(meaning, e[0])]
        has_unset_rows = any(_is_harmless(meaning, value) for value, _ in self.counts)
        if is_named and meaning.is_flag and has_unset_rows:
            return unknown, True
        if adverse:
            return adverse, True
        if meaning.must_be_uniform:
            values_of_kind = Counter(kind for _, kind in cells)
            if varying := [e for e in unknown if values_of_kind[e[1]] > 1]:
                return varying, True
        return (unknown if is_named else []), False

    def describe(self, cells: Sequence[_Cell]) -> str:
        """List some cells' values, with their numbers of rows and the first line."""
        counts: Counter[str] = Counter()
        for cell in cells:
            counts[cell[0]] += self.counts[cell]
        shown = [
            f"{quote(e)} in {count_of(n, 'row')}" for e, n in counts.most_common(_SHOWN_VALUES)
        ]
        return f"{', '.join(shown)}, first in line {min(self.first_lines[e] for e in cells)}"


class UnreadColumns:
    """Watches the `unread` positions during one pass over a table, a batch of rows at a time.

    `known` has the names of the reader's columns, and `matches` the candidates for those that it
    reads, best first. The positions in `second_amounts` are compared with the amount. Another
    column may explain their differences, unless they are `ruled`: the user then wants the check.
    `scan` yields each data row's cells and amount again, to tell what a suggested filter would
    leave out. Without it, no filter is suggested.
    """

    def __init__(
        self,
        *,
        headings: Sequence[str],
        unread: Collection[int],
        known: Collection[str],
        matches: Mapping[str, Sequence[Match]],
        with_unit: Collection[str],
        second_amounts: Iterable[int],
        ruled: Collection[int],
        scan: Callable[[], Iterable[tuple[Sequence[str], str]]] | None,
    ) -> None:
        self._headings, self._matches, self._scan = headings, matches, scan
        self._absent = set(known) - matches.keys()
        is_in_yen = "amount" in matches and _states_yen(headings[matches["amount"][0].position])
        self._meanings = list_meanings(known, matches, with_unit, is_in_yen=is_in_yen)
        self._tallies = [_Tally(at, headings[at], self._meanings) for at in unread]
        self._rivals = [
            (name, RivalHeading(best.position, other.position))
            for name, (best, *others) in matches.items()
            for other in others
            if other.position in unread
        ]
        recognised = {each.position for each in self._tallies if each.named}
        others = list(unread)[:_MAX_EXPLAINING_COLUMNS]
        self._amounts = [
            SecondAmount(matches["amount"][0].position, at, () if at in ruled else others)
            for at in second_amounts
            if at not in recognised
        ]
        self._pending: list[tuple[int, Sequence[str], Mapping[str, str]]] = []

    def add(self, line: int, values: Sequence[str], cells: Mapping[str, str]) -> None:
        """Note a data row: all its `values`, and the `cells` that are read, by column."""
        if self._tallies:
            if len(self._pending) * len(self._headings) >= _BATCH_CELLS:
                self._flush()
            self._pending.append((line, values, cells))

    def add_chunk(self, chunk: Chunk) -> None:
        """Note the next data rows."""
        self._flush()
        absent = [("",) * len(chunk.lines)] * (len(self._headings) - len(chunk.values))
        batch = ColumnBatch(chunk.lines, [*chunk.values, *absent], chunk.cells)
        for tally in self._tallies:
            tally.add(batch)
        for _, rival in self._rivals:
            rival.add(batch)
        for amount in self._amounts:
            amount.add(batch)

    def discard(self, line: int) -> None:
        """Forget the latest row, because it was not data after all."""
        if self._pending and self._pending[-1][0] == line:
            self._pending.pop()

    def list_doubts(self) -> list[Doubt]:
        """After the last row, return the gravest doubt about each column, contradictions first."""
        self._flush()
        doubts = [*self._compare_amounts(), *self._judge_values(), *self._compare_rivals()]
        gravest: dict[str, Doubt] = {}
        for doubt in sorted(doubts, key=lambda each: not each.is_contradiction):
            gravest.setdefault(doubt.heading, doubt)
        return list(gravest.values())

    def _flush(self) -> None:
        """Check the rows that were added one by one."""
        if self._pending:
            lines, values, cells = zip(*self._pending, strict=True)
            self._pending = []
            named = {name: [e.get(name, "") for e in cells] for name in set().union(*cells)}
            self.add_chunk(Chunk(lines, list(zip_longest(*values, fillvalue="")), named))

    def _compare_amounts(self) -> Iterator[Doubt]:
        """Yield a doubt for each second amount that differs; a contradiction if unexplained."""
        for each in self._amounts:
            if lines := each.describe_differences():
                heading = self._headings[each.position]
                remedy = _advise(heading, [f"read it with {format_rule('column.amount', heading)}"])
                text = f"repeats the amount, except in {lines}"
                explanation = each.find_explanation()
                if explanation is not None:
                    text += f", where {quote(self._headings[explanation])} differs too"
                yield Doubt(heading, f"{text}; {remedy}", is_contradiction=explanation is None)

    def _compare_rivals(self) -> Iterator[Doubt]:
        """Yield a doubt for each second candidate that disagrees with the column that is read."""
        for name, rival in self._rivals:
            if rival.example:
                line, ours, theirs = rival.example
                heading, read = self._headings[rival.position], self._headings[rival.read]
                rules = " or ".join(format_rule(f"column.{name}", e) for e in (read, heading))
                text = (
                    f"may be the {name}, which is read from {quote(read)} (line {line} has "
                    f"{quote(theirs)} beside {quote(ours)}); choose with {rules}"
                )
                is_guessed_time = name == "time" and self._matches[name][0].rank > 1
                yield Doubt(heading, text, is_guessed_time and rival.only_rival_varies)

    def _judge_values(self) -> Iterator[Doubt]:
        """Yield the doubts about each column's values, up to its first contradiction."""
        for tally in self._tallies:
            heading = self._headings[tally.position]
            for meaning in self._meanings:
                cells, is_contradiction = tally.judge(meaning)
                if not cells:
                    continue
                text = f"{meaning.name} ({tally.describe(cells)})"
                if is_contradiction:
                    remedy = _advise(heading, self._list_remedies(tally, meaning, cells))
                    yield Doubt(heading, f"gives {text}; {remedy}", is_contradiction=True)
                    break
                yield Doubt(heading, f"may give {text}", is_contradiction=False)

    def _list_remedies(self, tally: _Tally, meaning: Meaning, cells: list[_Cell]) -> Iterator[str]:
        """Yield the rules that take account of a column whose `cells` contradict their rows."""
        heading = self._headings[tally.position]
        if meaning.is_unit:
            example = "ZONE" if meaning.column == "time" else cells[0][0]
            yield f"apply it with {format_rule(f'unit.{meaning.column}', example)}"
        elif meaning.column in self._absent:
            yield f"read it with {format_rule(f'column.{meaning.column}', heading)}"
        elif self._scan:
            values = {value for value, _ in cells}
            keeps = len(values) > _SHOWN_VALUES
            if keeps:
                values = {value for value, _ in tally.counts if _is_harmless(meaning, value)}
            key, at = f"{'keep' if keeps else 'skip'}.{heading}", tally.position
            listed = set(map(normalise, values))
            loss = describe_loss(
                read_number(amount)
                for row, amount in self._scan()
                if (normalise("".join(row[at : at + 1])) in listed) != keeps
            )
            if rules := " ".join(format_rule(key, each) for each in sorted(values)):
                yield f"leave out {loss} with {rules}"


def _advise(heading: str, remedies: Iterable[str]) -> str:
    """Join the remedies for a contradiction, and end with the one that changes no row."""
    last = f"disregard the column with {format_rule('ignore.column', heading)}"
    return ", or ".join([*remedies, last])


def _states_yen(heading: str) -> bool:
    """Whether a heading ends in a note such as `(JPY)`."""
    note = _NOTE_IN_HEADING.search(normalise(heading))
    return note is not None and note[0][1:-1] in YEN_WORDS


def _matches(pattern: str, value: str) -> bool:
    """Whether a cell is one of a `Meaning`'s values."""
    return bool(re.fullmatch(pattern, normalise(value)))


def _is_harmless(meaning: Meaning, value: str) -> bool:
    """Whether a value certainly changes nothing."""
    if meaning.may_be_scheduled and _is_future_date(value):
        return True
    return _matches(meaning.harmless, value) and not _matches(meaning.adverse, value)


def _is_future_date(value: str) -> bool:
    """Whether a cell is a date after today."""
    try:
        # The year 9999, which stands for never, is beyond the parser's range.
        return parse_date(value.replace("9999", "9998")) > datetime.now(JST).date()
    except InputError:
        return False


@lru_cache(maxsize=4096)
def _is_word(value: str) -> bool:
    """Whether a value is worth counting under any heading."""
    return bool(WORDS.fullmatch(normalise(value)))
