"""Proposes a rule for each unread column of a table, unless the column may change the result.

Values cannot tell a decline from a brand: both may be `A`, `B`, `A`. So a column gets a rule only
for a reason: it is constant, repeats another column, holds ids or times, or has a heading that
merely describes a row. Any other column is left for the user to decide.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from deploy.inputs.tables import draft_words as words
from deploy.inputs.tables.cell_kinds import kind_of
from deploy.inputs.tables.column_batch import ColumnBatch, RowKind, read_number
from deploy.inputs.tables.declared_columns import Source, comparable, name_as_written, select_cells
from deploy.inputs.tables.header import fold
from deploy.inputs.tables.mapping import Declaration, normalise
from deploy.inputs.tables.vocabulary import JAPAN_TIME, YEN_WORDS, find_type
from deploy.inputs.values import InputError, parse_service, quote

_MAX_VALUES: Final = 12
_SHOWN_VALUES: Final = 5
_MAX_CODE_CHARS: Final = 4
_ID: Final = re.compile(r"(?=.*\d)(\d{6,}|(?=.*[A-Za-z])[-\w*./:#]{5,})", re.ASCII)
_OTHER_DATE: Final = re.compile(
    r"20\d\d[01]\d[0-3]\d|\d\d?[- ][A-Z][a-z]{2}[- ]\d{2,4}|[A-Z][a-z]{2} \d\d?, \d{2,4}"
)
_RESPONSE_CODE: Final = re.compile(r"\d[\dA-Z]|[A-Z]\d")
_WITH_DATE: Final = frozenset({"date", "date_and_time"})
_WITH_CLOCK: Final = frozenset({"time", "date_and_time"})

Rules = dict[Declaration, list[str]]
"""The rules for one column, as in `TableMapping.declared`. With none, the column is ignored."""


@dataclass(slots=True)
class _Profile:
    """What one column holds in one kind of row."""

    counts: Counter[str] = field(default_factory=Counter)
    """The rows with each value. Counting stops once there are too many values."""
    forms: set[str] = field(default_factory=set)
    digest: int = 0
    """A hash of all cells in order, so that equal columns are found without comparing each pair."""
    sign: float = 0.0
    """The sign of the first credit. As for a `same` rule, the others count relative to it."""

    def add(self, cells: list[str], *, is_credit: bool) -> None:
        """Note some more cells."""
        if len(self.counts) <= _MAX_VALUES:
            self.counts.update(cells)
        self.forms.update(map(_find_form, set(cells)))
        values = map(comparable, cells)
        if is_credit:
            values = map(self._orient, values)
        self.digest = hash((self.digest, *map(str, values)))

    def _orient(self, value: float | str) -> float | str:
        """Return a number as if the column's first were positive, or a text as it is."""
        if isinstance(value, str):
            return value
        if not value:
            return 0.0
        self.sign = self.sign or math.copysign(1, value)
        return value * self.sign

    @property
    def is_constant(self) -> bool:
        """Whether all cells are one value to an `expect` rule."""
        return len(set(map(normalise, self.counts))) == 1

    @property
    def is_blank(self) -> bool:
        """Whether no cell has anything but 0 or a dash."""
        return len(self.counts) <= _MAX_VALUES and all(
            each in ("", "-") or read_number(each) == 0 for each in self.counts
        )

    @property
    def has_ids(self) -> bool:
        """Whether each cell is a long code, and the codes do not recur like those of a status."""
        recur = len(self.counts) <= _MAX_VALUES and max(self.counts.values()) > 1
        return self.forms == {"id"} and not recur


class Proposer:
    """Collects the values of a table's columns.

    `labels` has the name by which a rule selects each column, `found` the positions of those that
    are read, and `known` the names of all the reader's columns.
    """

    def __init__(
        self, labels: Mapping[int, str], found: Mapping[str, int], known: Collection[str]
    ) -> None:
        self._labels, self._found, self._known = labels, found, known
        self._unchecked = ["declined", "other"] if "rrn" in known else []
        """The kinds of row that move no customer's money. Only a daily file has any."""
        self._unread = [at for at in labels if at not in found.values()]
        self._read: list[Source] = [*found, *found.values()]
        """What a column may repeat, in the order in which a rule prefers to name it."""
        self._profiles: defaultdict[Source, defaultdict[str, _Profile]] = defaultdict(
            lambda: defaultdict(_Profile)
        )
        self._rows: Counter[RowKind] = Counter()
        self._equal_amounts: Counter[int] = Counter()
        self._adverse: dict[int, str] = {}
        """A word in each column that speaks against an approved row, such as `declined`."""

    def add(self, batch: ColumnBatch) -> None:
        """Note some more rows."""
        self._rows.update(batch.kinds)
        indexes: defaultdict[RowKind, list[int]] = defaultdict(list)
        for index, kind in enumerate(batch.kinds):
            indexes[kind].append(index)
        for kind, rows in indexes.items():
            amounts = [comparable(batch["amount"][row]) for row in rows]
            for source in (*self._read, *self._unread):
                column = select_cells(batch, source)
                cells = [column[row] for row in rows]
                self._profiles[source][kind.name].add(cells, is_credit=kind.is_credit)
                if isinstance(source, int) and source in self._unread:
                    self._note_cells(source, kind, cells, amounts)

    def _note_cells(
        self, at: int, kind: RowKind, cells: Sequence[str], amounts: Sequence[float | str]
    ) -> None:
        if kind.is_sale and "amount" in self._found:
            pairs = zip(map(comparable, cells), amounts, strict=True)
            self._equal_amounts[at] += sum(number == amount for number, amount in pairs)
        patterns = [words.FAILURE]
        if kind.is_sale:
            patterns.append(words.UNDONE)
        if self._lacks("service"):
            patterns.append(words.OTHER_SERVICE)
        # A note such as `closed` beside a rate undoes nothing.
        if kind.name not in self._unchecked and "rate" not in self._known:
            for cell in dict.fromkeys(cells):
                if any(pattern.fullmatch(normalise(cell)) for pattern in patterns):
                    self._adverse.setdefault(at, cell)

    def find_column(self, at: int) -> str:
        """Return the name of a column that the table lacks and a position may hold, or ""."""
        heading, counts = fold(self._labels[at]), self._count_values(at)
        if not counts or words.DIRECTION.search(heading) or words.SIDE_EFFECT.search(heading):
            return ""
        has_codes = all(map(_RESPONSE_CODE.fullmatch, counts))
        if self._lacks("response_code") and has_codes and words.RESULT_CODE.search(heading):
            return "response_code"
        for name, is_value in (("type", find_type), ("service", _is_service)):
            rows = sum(count for value, count in counts.items() if is_value(value))
            if self._lacks(name) and "" not in counts and 2 * rows >= counts.total():
                return name
        return ""

    def is_empty(self, at: int) -> bool:
        """Whether a column has no value, and so needs no rule."""
        return not any(self._count_values(at))

    def describe(self, at: int) -> str:
        """List a column's commonest values, with any card number masked."""
        counts = self._count_values(at)
        shown = [value for value, _ in counts.most_common(_SHOWN_VALUES)]
        if at in self._adverse and self._adverse[at] not in shown:
            shown.append(self._adverse[at])
        return ", ".join(map(quote, shown)) + (", ..." if len(counts) > len(shown) else "")

    def propose(self, at: int) -> Rules | None:
        """Return the rules for an unread column, or None if only the user can decide."""
        heading, profiles = fold(self._labels[at]), self._select_approved(at)
        if not profiles:
            return None
        approved = (kind for kind in self._rows if kind.name not in self._unchecked)
        usual = max(approved, key=lambda kind: (kind.is_sale, self._rows[kind])).name
        if all(each.is_blank for each in profiles):
            return self._propose_values(at, usual)
        if at in self._adverse and not words.SIDE_EFFECT.search(heading):
            return None
        if self._may_be_thousands(at):
            return None
        if words.UNDOING.search(heading):
            return self._propose_flag(at, usual)
        is_detail = "contracts" in self._known and words.MERCHANT_DETAIL.search(heading)
        if words.is_descriptive(self._labels[at]) and not is_detail:
            return {}
        if (other := self._find_original(at, usual)) is not None:
            return self._propose_same(at, other)
        forms = set().union(*(each.forms for each in profiles if not each.is_blank))
        if forms <= _WITH_DATE | _WITH_CLOCK:
            return None if self._may_complete_time(at, forms) else {}
        if is_detail or (words.MONEY.search(heading) and forms & {"number", "id"}):
            return None
        if all(each.has_ids or each.is_blank for each in profiles):
            return {}
        if all(each.is_constant for each in profiles) and self._are_constants_harmless(at):
            return self._propose_values(at, usual)
        return None

    def _lacks(self, name: str) -> bool:
        return name in self._known and name not in self._found

    def _count_values(self, source: Source) -> Counter[str]:
        return sum((each.counts for each in self._profiles[source].values()), Counter())

    def _select_approved(self, source: Source) -> list[_Profile]:
        profiles = self._profiles[source].items()
        return [each for kind, each in profiles if kind not in self._unchecked]

    def _propose_flag(self, at: int, usual: str) -> Rules | None:
        """Return the rules for a column such as `Voided`, if it is set for no sale."""
        sales = (self._profiles[at][kind.name] for kind in self._rows if kind.is_sale)
        values = {normalise(value) for each in sales for value in each.counts}
        is_unset = values <= {"", "-", "0", "0.00", "n", "no", "false", "なし", "無"}
        return self._propose_values(at, usual) if is_unset else None

    def _find_original(self, at: int, usual: str) -> Source | None:
        """Return the read column that a column repeats. For an amount, half the sales suffice."""
        profile = self._profiles[at][usual]
        if not profile.is_constant:  # constant columns are often equal by chance
            for source in self._read:
                if self._profiles[source][usual].digest == profile.digest:
                    return source
        sales = sum(rows for kind, rows in self._rows.items() if kind.is_sale)
        return "amount" if 2 * self._equal_amounts[at] >= max(1, sales) else None

    def _may_be_thousands(self, at: int) -> bool:
        """Whether a column may hold the end of amounts such as `12,800` that lack their quotes."""
        if self._found.get("amount") != at - 1:
            return False
        is_group = all(re.fullmatch(r"\d{3}", each) for each in self._count_values(at))
        return is_group and all(len(each) <= 3 for each in self._count_values(at - 1))

    def _may_complete_time(self, at: int, forms: Collection[str]) -> bool:
        """Whether a column of dates or times may have what the times of a traffic file lack."""
        if "time" not in self._known or len(self._count_values(at)) == 1:
            return False
        read = [name for name in ("date", "time") if name in self._found]
        own = {form for name in read for e in self._profiles[name].values() for form in e.forms}
        if all(len(self._count_values(name)) == 1 for name in read):
            return True
        lacks_date = own == {"time"} and not _WITH_DATE.isdisjoint(forms)
        return lacks_date or ("time" not in read and own == {"date"})

    def _are_constants_harmless(self, at: int) -> bool:
        """Whether a column with one value in each kind of row leaves the rows as they are read."""
        heading = fold(self._labels[at])
        values = {normalise(value) for each in self._select_approved(at) for value in each.counts}
        values.discard("")
        if words.CURRENCY.search(heading):
            return values <= YEN_WORDS
        if words.ZONE.search(heading):
            return all(re.fullmatch(JAPAN_TIME, each) for each in values)
        if words.OUTCOME.search(heading) and "rate" not in self._known:
            # `_note_cells` has ruled out an undone sale.
            return all(words.SUCCESS.fullmatch(e) or words.UNDONE.fullmatch(e) for e in values)
        if words.COUNT.search(heading):
            return values <= {"1"}
        if any(quote(each) != repr(each) for each in values):  # such as a card number
            return False
        if any(words.OTHER_UNIT.fullmatch(e) or words.FAILURE.search(e) for e in values):
            return False
        # If no result is read, the code of the only refund may be its decline.
        has_codes = len(values) > 1 and max(map(len, values)) <= _MAX_CODE_CHARS
        may_be_result = has_codes and all(map(str.isascii, values)) and self._lacks("response_code")
        return not may_be_result or bool(words.DIRECTION.search(heading))

    def _propose_same(self, at: int, other: Source) -> Rules:
        """Return the rules for a column that repeats another, or is blank in refunds."""
        subject = other
        if isinstance(subject, int):
            subject = name_as_written(self._labels[subject], self._found)
        rules = {Declaration("", "same", subject): [self._labels[at]]}
        for kind in self._rows:
            profile = self._profiles[at][kind.name]
            is_equal = profile.digest == self._profiles[other][kind.name].digest
            if not is_equal and profile.is_blank and kind.is_credit:
                rules[Declaration(kind.name, "expect", self._labels[at])] = sorted(profile.counts)
        return rules | self._exempt(at, self._unchecked)

    def _propose_values(self, at: int, usual: str) -> Rules:
        """Return the rules that allow each kind of row only the values that it has."""
        allowed = sorted(self._profiles[at][usual].counts)
        rules = {Declaration("", "expect", self._labels[at]): allowed}
        exempt = list(self._unchecked)
        for kind, profile in self._profiles[at].items():
            if kind in exempt or profile.counts.keys() <= set(allowed):
                continue
            if profile.is_constant or profile.is_blank:
                rules[Declaration(kind, "expect", self._labels[at])] = sorted(profile.counts)
            else:
                exempt.append(kind)
        return rules | self._exempt(at, exempt)

    def _exempt(self, at: int, kinds: Iterable[str]) -> Rules:
        return {Declaration(kind, "ignore", "column"): [self._labels[at]] for kind in kinds}


def _find_form(cell: str) -> str:
    """Classify a cell as `kind_of` does, but tell an id and a number from other values."""
    kind = "date" if _OTHER_DATE.fullmatch(cell) else kind_of(cell)
    if kind in _WITH_DATE | _WITH_CLOCK:
        return kind
    if _ID.fullmatch(cell):
        return "id"
    return kind if read_number(cell) is None else "number"


def _is_service(text: str) -> bool:
    with suppress(InputError):
        return parse_service(text) is not None
    return False
