"""Checks the columns of a table that are watched, or have no rule, against the rows.

A column *contradicts* a row if both what the column is and what its cell says are recognised, as
with `declined` under `status`. If only one of the two is, it is merely in doubt.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from deploy.inputs.tables.column_batch import ColumnBatch, read_number
from deploy.inputs.tables.declared_columns import DeclaredColumns, name_as_written
from deploy.inputs.tables.header import Match, fold
from deploy.inputs.tables.mapping import format_rule, normalise
from deploy.inputs.tables.meanings import CHARGED_AMOUNT, SETTLED_AMOUNT, Meaning, list_meanings
from deploy.inputs.tables.rival_columns import RivalHeading, SecondAmount
from deploy.inputs.tables.summary import describe_loss
from deploy.inputs.tables.value_tally import (
    NOTE_IN_BRACKETS,
    SHOWN_VALUES,
    Cell,
    ValueTally,
    is_harmless,
)
from deploy.inputs.tables.vocabulary import YEN_WORDS
from deploy.inputs.values import quote

_CURRENCY_HEADING: Final = re.compile("(currency|ccy|通貨)(code|コード)?$")


class Doubt(NamedTuple):
    """What may be wrong with leaving a column unread. `text` continues the column's heading."""

    position: int
    heading: str
    text: str
    is_contradiction: bool
    is_about_amount: bool = False

    def __str__(self) -> str:
        return f"{quote(self.heading)} {self.text}"


class UnreadColumns:
    """Watches the `unread` positions during one pass over a table, a batch of rows at a time.

    `known` has the names of the reader's columns, and `matches` the candidates for those that it
    reads, best first. The positions in `second_amounts` are compared with the amount, and those in
    `binding_amounts` must not differ from it. With `is_strict`, all sales must have one result.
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
        binding_amounts: Collection[int],
        declared: DeclaredColumns,
        is_strict: bool,
        scan: Callable[[], Iterable[tuple[Sequence[str], str]]] | None,
    ) -> None:
        self._headings, self._matches, self._scan = headings, matches, scan
        self._declared = declared
        self._absent = set(known) - matches.keys()
        is_in_yen = "amount" in matches and _states_yen(headings[matches["amount"][0].position])
        self._meanings = list_meanings(known, matches, with_unit, is_in_yen=is_in_yen)
        self.tallies = [
            ValueTally(at, headings[at], self._meanings, is_strict=is_strict) for at in unread
        ]
        self._rivals = [
            (name, RivalHeading(best.position, other.position))
            for name, (best, *others) in matches.items()
            for other in others
            if other.position in unread
        ]
        self._binding_amounts = binding_amounts
        compared = {each.position: each for each in self.tallies if not each.named}
        names = {fold(heading): at for at, heading in enumerate(headings)}
        tip = next((at for e, at in names.items() if re.match("tip|gratuity|チップ", e)), None)
        currencies = [at for name, at in names.items() if _CURRENCY_HEADING.search(name)]
        self._amounts = [
            SecondAmount(
                matches["amount"][0].position,
                at,
                currencies,
                tip,
                is_settled=bool(re.fullmatch(SETTLED_AMOUNT, compared[at].name)),
            )
            for at in second_amounts
            if at in compared
        ]

    def add(self, batch: ColumnBatch) -> None:
        """Note the next data rows."""
        for tally in self.tallies:
            tally.add(batch)
        for _, rival in self._rivals:
            rival.add(batch)
        for amount in self._amounts:
            amount.add(batch)

    def list_doubts(self) -> list[Doubt]:
        """After the last row, return the gravest doubt about each column, contradictions first."""
        doubts = [*self._compare_amounts(), *self._judge_values(), *self._compare_rivals()]
        gravest: dict[int, Doubt] = {}
        for doubt in sorted(doubts, key=lambda each: not each.is_contradiction):
            if doubt.is_contradiction or doubt.position not in self._declared.checked:
                gravest.setdefault(doubt.position, doubt)
        return list(gravest.values())

    def _compare_amounts(self) -> Iterator[Doubt]:
        """Yield a doubt for each second amount that differs.

        Many such columns may differ on a clean day, as an original amount does beside a partial
        refund. So it contradicts the rows only if its heading or a rule says that it must not.
        """
        for each in self._amounts:
            if text := each.describe_differences():
                heading = self._headings[each.position]
                is_contradiction = each.is_settled or each.position in self._binding_amounts
                is_charged = bool(re.fullmatch(CHARGED_AMOUNT, fold(heading)))
                is_contradiction |= is_charged and each.exceeds_amount
                subject = "amount"
                if each.is_unconverted:
                    written = self._headings[self._matches["amount"][0].position]
                    subject = name_as_written(written, self._matches)
                remedy = f"require that it is equal with {format_rule(f'same.{subject}', heading)}"
                if is_contradiction:
                    rule = format_rule("column.amount", heading)
                    remedy = f"ask the file's sender which is right; read it with {rule}"
                text = f"{text}; {_advise(heading, [remedy])}"
                yield Doubt(each.position, heading, text, is_contradiction, is_about_amount=True)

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
                is_contradiction = is_guessed_time and rival.only_rival_varies
                yield Doubt(rival.position, heading, text, is_contradiction)

    def _judge_values(self) -> Iterator[Doubt]:
        for tally in self.tallies:
            heading = self._headings[tally.position]
            for meaning in self._meanings:
                cells, is_contradiction = tally.judge(meaning)
                # An allowed value such as `refunded` still needs its row in each file.
                if not meaning.is_explained_by_refund:
                    cells = [e for e in cells if not self._declared.expects(tally.position, *e)]
                if not cells:
                    continue
                text = f"{meaning.name} ({tally.describe(cells)})"
                if is_contradiction:
                    text += f"; {_advise(heading, self._list_remedies(tally, meaning, cells))}"
                verb = "gives" if is_contradiction else "may give"
                yield Doubt(tally.position, heading, f"{verb} {text}", is_contradiction)

    def _list_remedies(
        self, tally: ValueTally, meaning: Meaning, cells: list[Cell]
    ) -> Iterator[str]:
        """Yield the rules that take account of a column whose `cells` contradict their rows."""
        heading = self._headings[tally.position]
        if meaning.is_unit:
            example = "ZONE" if meaning.column == "time" else cells[0][0]
            yield f"apply it with {format_rule(f'unit.{meaning.column}', example)}"
        elif meaning.column in self._absent:
            yield f"read it with {format_rule(f'column.{meaning.column}', heading)}"
        elif self._scan:
            values = {value for value, _ in cells}
            keeps = len(values) > SHOWN_VALUES
            if keeps:
                values = {value for value, _ in tally.counts if is_harmless(meaning, value)}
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
    note = NOTE_IN_BRACKETS.search(normalise(heading))
    return note is not None and note[0][1:-1] in YEN_WORDS
