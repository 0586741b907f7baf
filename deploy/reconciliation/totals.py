"""Checks a daily file's total rows and trailers against its rows (docs/reconciliation.md).

A total is right if one group of rows explains all of its numbers, as counts or as gross or net
sums. A `total` rule says which number is which.
"""

import itertools
import re
import unicodedata
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from operator import add, itemgetter, sub
from typing import Final

import msgspec

from deploy.inputs.tables.csv_table import TOTAL, TRAILER, CsvTable, Row
from deploy.inputs.tables.mapping import format_rule, normalise
from deploy.inputs.tables.records import ABOVE_HEADER
from deploy.inputs.tables.vocabulary import TYPE_WORDS
from deploy.inputs.values import INT64_MAX, InputError, parse_date, parse_signed_amount
from deploy.plurals import count_of
from deploy.reconciliation.model import (
    CREDIT_TYPES,
    MESSAGE_TYPES,
    UNDOING_TYPES,
    Category,
    Finding,
)
from deploy.reconciliation.references import Query

_UNREADABLE_SUM: Final = "the amount of this total cannot be read, so the total is not checked"

_OTHER_TYPES: Final = frozenset(
    {Category.FEE_OR_PAYOUT, Category.CHARGEBACK, Category.UNREADABLE_ROW}
)
_DEDUCTED_TYPES: Final = CREDIT_TYPES | {Category.FEE_OR_PAYOUT, Category.CHARGEBACK}
_WHOLE_SELECTIONS: Final[list[frozenset[str]]] = [
    messages | others
    for messages in (MESSAGE_TYPES, MESSAGE_TYPES - {"AUTHORISE"})
    for others in (_OTHER_TYPES, _OTHER_TYPES - {Category.FEE_OR_PAYOUT}, frozenset[str]())
]
_SELECTIONS: Final[list[frozenset[str]]] = [
    *_WHOLE_SELECTIONS,
    *(frozenset({each}) for each in sorted(MESSAGE_TYPES | _OTHER_TYPES)),
    *(MESSAGE_TYPES - CREDIT_TYPES, frozenset({"SALE", "CAPTURE"})),
    *(CREDIT_TYPES, UNDOING_TYPES, CREDIT_TYPES - {"REVERSAL"}),
]
"""The types that a total may add up. One without a qualifier, such as `Total`, leaves none out."""

_MEASURES: Final = 8
"""Per selection: a count and the gross, net and written sum, of all rows and of approved ones."""
_EARLIER_TOTALS: Final = 300
_PLAIN_NUMBERS: Final = 2
_SHOWN_NUMBERS: Final = 8
_NUMBER_COLUMNS: Final = ("amount", "rrn", "original_rrn", "type", "response_code")
_GROUP_COLUMNS: Final = ("merchant", "terminal", "business_date")
_SUMS: Final = "type, code = '00', count(*), sum(abs(written)), sum(written)"
_PLAIN_LABEL: Final = re.compile(
    r"(総?合|小|総)?計(金?額|件数)?|(grand|sub)?totals?(amount|count|records|rows)?|sum|総?件数|count"
)
_TOTAL_WORD: Final = re.compile(r"(総?合|小|総)?計(金?額)?|\b(grand|sub)?[- ]?totals?\b")
_SUBTOTAL: Final = re.compile(r"小 *計|sub[- ]?total")
_TYPE_LABELS: Final = {
    **{kind: "|".join((kind.lower(), *words)) for kind, words in TYPE_WORDS.items()},
    "REFUND": "|".join(("refund|return|credits", *TYPE_WORDS["REFUND"])),
    Category.FEE_OR_PAYOUT.value: "fee|commission|payout|手数料|振込",
    Category.CHARGEBACK.value: "charge ?back|dispute|チャージバック",
}
_NOT_A_SUM: Final = re.compile(r"平均|最大|average|avg|max")
_COUNT: Final = re.compile(r"(\d[\d,]*) *(?:件|rows?|records?|items?|transactions?)")
_COUNT_HEADING: Final = re.compile(r".*件数|(.*[ _])?count|no\.?")
_NUMBER_IN_LABEL: Final = re.compile(r"(?:[: ]|計)[¥\\]?(\d[\d,]*) *円?\)?$")

_Sums = list[int]


class StatedTotal(msgspec.Struct, frozen=True):
    """A total row or trailer. `group` has the cells that may name whose rows it adds up.

    `types` has those that its label names. Only a subtotal may add up no rows at all.
    With a rule, `meanings` has one item per number.
    """

    line: int
    numbers: list[int]
    is_qualified: bool
    group: list[str]
    types: list[str] = []
    is_subtotal: bool = False
    label: str = ""
    meanings: list[str] = []

    @property
    def subject(self) -> str:
        """What a label such as `VISA total` is the total of."""
        return _TOTAL_WORD.sub("", self.label.casefold()).strip(" :-()[]【】")


def read_total(row: Row, table: CsvTable) -> StatedTotal | None:
    """Return the counts and sums that a total row or trailer states, or None if it has none.

    Raises `InputError` if its rule describes another number of cells.
    """
    if name := find_described_label(row, table):
        return _read_described_total(row, name, table.mapping.totals[name].split(","))
    if table.mapping.minus and row.skipped == TOTAL and row["amount"]:
        at = table.found["amount"]  # the sums of credits and debits state the net
        row = replace(row, values=[*row.values[:at], row["amount"], *row.values[at + 1 :]])
    label = _find_label(row)
    cells = [unicodedata.normalize("NFKC", each).casefold() for each in row.values]
    if any(_NOT_A_SUM.search(cells[at]) for at in row.labels):
        return None
    is_title = row.skipped == ABOVE_HEADER
    if is_title and not row.labels:
        return None
    numbers, has_qualifier = [], False
    positions = _find_number_positions(row, table)
    for at, cell in enumerate(cells):
        found = _COUNT.findall(cell) + (_NUMBER_IN_LABEL.findall(cell) if at in row.labels else [])
        numbers += [number for each in found if (number := _parse_number(each)) is not None]
        if (number := _parse_number(cell)) is None:
            word = re.sub(r"[\W\d_円]", "", _COUNT.sub("", cell))
            is_record_type = row.skipped == TRAILER and at == 0
            is_sum = row.skipped == TOTAL and row.values[at] == row["amount"]
            if is_sum and not found and at not in row.labels and re.search(r"\d", cell):
                table.warn(row.line, _UNREADABLE_SUM, may_hide_rows=True)
            has_qualifier |= bool(word) and not is_record_type and not _PLAIN_LABEL.fullmatch(word)
        elif at in positions and (row.values[at] == row["amount"] or not _is_date(cell)):
            numbers.append(number)
    if not numbers:
        if row.skipped == TOTAL:
            table.warn(row.line, "a total row without a count or an amount cannot be checked")
        return None
    if is_title and has_qualifier:  # it may be the total of anything, such as a year's fees
        return None
    text = " ".join(cells)
    is_subtotal = bool(_SUBTOTAL.search(text) or (has_qualifier and row["terminal"]))
    is_qualified = has_qualifier or len(numbers) > _PLAIN_NUMBERS
    return StatedTotal(
        line=row.line,
        numbers=numbers,
        is_qualified=is_qualified,
        group=_read_group(row),
        types=_find_types(text),
        is_subtotal=is_subtotal,
        label=label,
    )


def find_described_label(row: Row, table: CsvTable) -> str:
    """Return the label in the `total` rule that describes a row, or "" if there is none."""
    label = normalise(_find_label(row))
    return next((each for each in table.mapping.totals if normalise(each) == label), "")


def _find_label(row: Row) -> str:
    """Return a total's first cell, without a count or sum that changes from day to day."""
    cell = unicodedata.normalize("NFKC", next(filter(None, row.values), ""))
    if found := _COUNT.search(cell) or _NUMBER_IN_LABEL.search(cell):
        return cell[: found.start(1)].rstrip(" :(¥\\")
    return cell


def _read_group(row: Row) -> list[str]:
    group = [row[name].removeprefix("'") for name in _GROUP_COLUMNS]
    with suppress(InputError):
        group[-1] = f"{parse_date(group[-1]):%Y%m%d}"
    return group


def _read_described_total(row: Row, label: str, meanings: list[str]) -> StatedTotal | None:
    """Read a total whose rule gives the meaning of each number that follows its label."""
    if set(meanings) == {"ignore"}:
        return None
    first, *others = (unicodedata.normalize("NFKC", each) for each in row.values if each)
    cells = (first.removeprefix(_find_label(row)).strip(" :()"), *others)
    numbers = [n for each in cells if (n := _parse_number(_COUNT.sub(r"\1", each))) is not None]
    if len(numbers) != len(meanings):
        rule = format_rule(f"total.{label}", ",".join(meanings))
        raise row.error(f"has {count_of(len(numbers), 'number')}, but {rule} has {len(meanings)}")
    return StatedTotal(
        line=row.line,
        numbers=[n for n, each in zip(numbers, meanings, strict=True) if each != "ignore"],
        is_qualified=False,
        group=_read_group(row),
        types=_find_types(label.casefold()),
        label=label,
        meanings=[each for each in meanings if each != "ignore"],
    )


def _find_types(text: str) -> list[str]:
    return [kind for kind, pattern in _TYPE_LABELS.items() if re.search(pattern, text)]


def _find_number_positions(row: Row, table: CsvTable) -> set[int]:
    """Return the positions at which a number in a total row is a count or a sum of amounts.

    If the amount is under its heading, other columns may have an id or a sum of their own.
    """
    positions = set(range(row.skipped == TRAILER, len(row.values)))
    if _parse_number(row["amount"]) is None or len(row.values) <= max(table.found.values()):
        return positions
    headings = (unicodedata.normalize("NFKC", each).casefold() for each in table.headings)
    counts = {at for at, each in enumerate(headings) if _COUNT_HEADING.fullmatch(each)}
    own = {at for name, at in table.found.items() if name in _NUMBER_COLUMNS}
    return positions & (counts | own)


def _parse_number(text: str) -> int | None:
    """Return a cell's whole number without its sign, or None."""
    with suppress(InputError):
        return abs(parse_signed_amount(re.sub(r"(?<=[\d円])(\.?-|也)$", "", text)))
    return None


def _is_date(text: str) -> bool:
    """Whether a number in a trailer is the date or time at which the file was written."""
    with suppress(InputError):
        return bool(re.fullmatch(r"20\d{6}(\d{4}|\d{6})?", text) and parse_date(text[:8]))
    return False


def check_totals(query: Query, table: CsvTable) -> Iterator[Finding]:
    """Yield a finding for each total that no group of rows explains, after the table was read.

    The groups are the whole file, the rows since an earlier total or header, those up to the next
    total, and those that the total names: by merchant, terminal, business date or its subject.
    """
    decode = msgspec.json.Decoder(StatedTotal).decode
    totals = {line: decode(each) for line, each in query("SELECT line, document FROM total")}
    labels = {each.label for each in totals.values()}
    for label, meanings in table.mapping.totals.items():
        if label not in labels and set(meanings.split(",")) != {"ignore"}:
            rule = format_rule(f"total.{label}", meanings)
            yield Finding(Category.TOTAL_DIFFERS, detail=f"the file lacks the total of {rule}")
    if not totals:
        return
    whole = _add_up(query(f"SELECT {_SUMS} FROM summed GROUP BY 1, 2"))
    lines = list(totals)
    totals = {line: each for line, each in totals.items() if not _explains(whole, each)}
    for at, column in enumerate(_GROUP_COLUMNS):
        for line in _find_group_totals(query, column, at, list(totals.values())):
            del totals[line]
    for line in _find_section_totals(query, table, lines, dict(totals)):
        del totals[line]
    for line in _find_subject_totals(query, table, list(totals.values())):
        del totals[line]
    yield from (_describe_wrong_total(total, whole) for total in totals.values())


def _find_section_totals(
    query: Query, table: CsvTable, lines: Sequence[int], totals: dict[int, StatedTotal]
) -> Iterator[int]:
    """Yield the lines of those `totals` that add up adjacent rows. `lines` has all totals."""
    if not totals:
        return
    repeated = table.summary().skipped.get("repeated header")
    starts = {0, *(repeated.first if repeated else ())}
    above = _add_up(())
    at_headers: list[tuple[_Sums, set[int]]] = []
    at_totals: deque[tuple[_Sums, set[int]]] = deque(maxlen=_EARLIER_TOTALS)
    for line, end in itertools.pairwise([*sorted({*starts, *lines}), INT64_MAX]):
        select = f"SELECT {_SUMS} FROM summed WHERE line > ? AND line < ? GROUP BY 1, 2"
        below = _add_up(query(select, line, end))
        if total := totals.get(line):
            # A section can start only where some running sum was apart by the largest number.
            largest = max(_list_expected(total))
            wanted = {now + step for now in set(above) for step in (largest, -largest)}
            earlier = itertools.chain(reversed(at_totals), at_headers)
            since = (
                list(map(sub, above, sums, strict=False))
                for sums, values in earlier
                if wanted & values
            )
            groups = itertools.chain([below] if any(below) else [], since)
            if any(_explains(each, total) for each in groups):
                yield line
        boundaries = at_headers if line in starts else at_totals
        if not boundaries or boundaries[-1][0] != above:
            boundaries.append((above, set(above)))
        above = list(map(add, above, below, strict=False))


def _find_subject_totals(
    query: Query, table: CsvTable, totals: Sequence[StatedTotal]
) -> Iterator[int]:
    """Yield the lines of the totals that add up the rows with their subject in any cell."""
    if not (subjects := {normalise(each.subject) for each in totals} - {""}):
        return
    query("CREATE TABLE subject (name, line)")
    for row in table.scan():
        for name in subjects.intersection(map(normalise, row.values)):
            query("INSERT INTO subject VALUES (?, ?)", name, row.line)
    select = f"SELECT name, {_SUMS} FROM subject JOIN summed USING (line) GROUP BY 1, 2, 3"
    rows = defaultdict(list)
    for each in query(select):
        rows[each[0]].append(each[1:])
    query("DROP TABLE subject")
    for total in totals:
        if (named := rows.get(normalise(total.subject))) and _explains(_add_up(named), total):
            yield total.line


def _find_group_totals(
    query: Query, column: str, at: int, totals: Sequence[StatedTotal]
) -> Iterator[int]:
    """Yield the lines of the totals that add up the rows with the same value in a column."""
    by_value: dict[str, list[StatedTotal]] = {}
    for total in totals:
        if total.group[at]:
            by_value.setdefault(total.group[at], []).append(total)
    if not by_value:
        return
    rows = query(f"SELECT {column}, {_SUMS} FROM summed GROUP BY 1, 2, 3 ORDER BY 1")
    for value, group in itertools.groupby(rows, itemgetter(0)):
        if named := by_value.get(str(value)):
            sums = _add_up(each[1:] for each in group)
            yield from (total.line for total in named if _explains(sums, total))


def _add_up(rows: Iterable[tuple[str, bool, int, int, int]]) -> _Sums:
    """Return the `_MEASURES` of each selection, given the `_SUMS` of some rows."""
    sums = [0] * (_MEASURES * len(_SELECTIONS))
    for kind, is_approved, count, gross, written in rows:
        measures = (count, gross, -gross if kind in _DEDUCTED_TYPES else gross, written)
        for number, selection in enumerate(_SELECTIONS):
            if kind in selection:
                values = (*measures, *measures) if is_approved else measures
                for at, value in enumerate(values, _MEASURES * number):
                    sums[at] += value
    return sums


def _explains(sums: _Sums, total: StatedTotal) -> bool:
    """Whether a group of rows has every number of a total among its counts and sums."""
    if total.meanings:
        return _explains_described(sums, total)
    end = _MEASURES * len(_SELECTIONS if total.is_qualified else _WHOLE_SELECTIONS)
    if not {0, *map(abs, sums[:end])}.issuperset(total.numbers):
        return False
    return all(total.numbers) or _explains_zero(sums, total)


def _list_expected(total: StatedTotal) -> list[int]:
    """Return a total's numbers, less the lines that a rule `count+N` says are no rows."""
    if not total.meanings:
        return total.numbers
    extra_lines = (int(each.partition("+")[2] or 0) for each in total.meanings)
    return list(map(sub, total.numbers, extra_lines, strict=False))


def _explains_described(sums: _Sums, total: StatedTotal) -> bool:
    """Whether each count of a total is a count of a group of rows, and each amount is a sum.

    A total is by type if its label names one, or if it has several amounts.
    """
    is_by_type = total.types or total.meanings.count("amount") > 1
    end = _MEASURES * len(_SELECTIONS if is_by_type else _WHOLE_SELECTIONS)
    counts = set(sums[: end : _MEASURES // 2])
    amounts = {abs(each) for at, each in enumerate(sums[:end]) if at % (_MEASURES // 2)}
    numbers = _list_expected(total)
    pairs = zip(numbers, total.meanings, strict=True)
    is_found = all(n in (amounts if meaning == "amount" else counts) for n, meaning in pairs)
    return is_found and (any(numbers) or _explains_zero(sums, total))


def _explains_zero(sums: _Sums, total: StatedTotal) -> bool:
    """Whether a total may state 0 for a group of rows. Some type always adds up to 0."""
    if not any(sums):
        return total.is_subtotal
    amounts = {abs(each) for at, each in enumerate(sums) if each and at % (_MEASURES // 2)}
    if total.is_qualified and not amounts.isdisjoint(total.numbers):
        return True  # beside a right sum, the 0 is that of another type
    selections = [frozenset({each}) for each in total.types] or _WHOLE_SELECTIONS
    starts = (_MEASURES * _SELECTIONS.index(each) for each in selections)
    return any(0 in sums[at : at + _MEASURES] for at in starts)


def _describe_wrong_total(total: StatedTotal, whole: _Sums) -> Finding:
    count, gross, net = whole[:3]
    stated = " and ".join(f"{each:,}" for each in total.numbers[:_SHOWN_NUMBERS])
    detail = (
        f"line {total.line} states {stated}; the file has {count_of(count, 'row')}, "
        f"of {gross:,} yen gross and {net:,} net"
    )
    if total.label and not total.meanings:
        rule = format_rule(f"total.{total.label}", "MEANINGS")
        detail += f". If it counts something else, describe it with {rule}"
    return Finding(Category.TOTAL_DIFFERS, line=total.line, detail=detail)
