"""Applies the rules of a `TableMapping` to the header and rows of one table."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Final

from deploy.inputs.tables.declared_columns import DeclaredColumns
from deploy.inputs.tables.header import (
    ZONE_NAME,
    Column,
    advise_on_unit,
    describe_absent_heading,
    fold,
    list_headings,
    locate_heading,
    unit_in_heading,
)
from deploy.inputs.tables.mapping import TableMapping, format_rule, normalise, normalise_item
from deploy.inputs.tables.records import BrokenCell, NumberCell, Record
from deploy.inputs.tables.summary import FILTERED_BY
from deploy.inputs.tables.vocabulary import AMOUNT, YEN_PER_UNIT
from deploy.inputs.values import (
    InputError,
    clean,
    did_you_mean,
    find_zone,
    parse_number,
    parse_signed_amount,
    quote,
)
from deploy.plurals import count_of

_AMOUNT_PARTS: Final = re.compile(r"(\D*?)(\d{1,3}(?:,\d{3}){1,5}|\d{1,18})(\.\d{1,9})?(\D*)")
_LIST_ITEM: Final = re.compile(r"[^,;|/，；｜／、､・･\n]+")
_YEAR_LAST: Final = re.compile(r"(\d\d?)[-/. ] ?(\d\d?)[-/. ] ?(\d{4})(.*)")
_WITH_DECIMAL_COMMA: Final = re.compile(r"(\D*)(\d{1,3}(?:[. ]\d{3})+|\d+)(?:,(\d+))?(\D*)")
_ZERO_DECIMALS: Final = re.compile(r"(?<=\d)\.0+(?=\D*$)")
_SHOWN_UNITS: Final = 6


@dataclass(slots=True)
class _Filter:
    """A `keep` or `skip` rule. `unmatched` has the values that no row has had, by normal form."""

    key: str
    position: int
    keeps: bool
    values: frozenset[str]
    reason: str
    unmatched: dict[str, str] = field(default_factory=dict)

    def leaves_out(self, cell: str) -> bool:
        """Whether the rule leaves out a row that has this cell."""
        return (normalise(cell) in self.values) != self.keeps


def adapt_columns(columns: Sequence[Column], mapping: TableMapping) -> list[Column]:
    """Return a reader's columns with the units that rules add. One with a default is optional.

    Raises `InputError` if a rule names a column or unit that the reader does not have.
    """
    known = {each.name: each for each in columns}
    for kind, names in (
        ("column", mapping.columns),
        ("value", mapping.values),
        ("unit", mapping.units),
        ("minus", mapping.minus),
    ):
        for name in names:
            if name not in known:
                raise InputError(
                    f"--map {kind}: {quote(name)} is not a column of this kind of file"
                    f"{did_you_mean(name, known)}; it has {', '.join(known)}"
                )
    if mapping.compared and "rrn" not in known:
        raise InputError("--map compare: only an acquirer's daily file is compared with the ledger")
    for name, replacements in mapping.values.items():
        if "" in replacements:
            known[name] = replace(known[name], required=False)
    for name, unit in mapping.units.items():
        column = known[name]
        if name == AMOUNT.name and (factor := _yen_per_unit(unit)):
            same = [each for each, yen in YEN_PER_UNIT.items() if yen == abs(factor)]
            known[name] = replace(column, units=(*column.units, *same))
        elif fold(unit) not in column.units and not ("utc" in column.units and find_zone(unit)):
            raise InputError(f"{format_rule(f'unit.{name}', unit)}: {_describe_units(column)}")
    return list(known.values())


class AppliedMapping:
    """The rules for a table whose header is known. The constructor raises `InputError`.

    `units` has the units that rules give, and `subtracted` the position of a `minus` rule's column.
    """

    def __init__(
        self,
        mapping: TableMapping,
        columns: Sequence[Column],
        headings: Sequence[str],
        found: Mapping[str, int],
    ) -> None:
        self._mapping, self._headings, self._found = mapping, headings, found
        self._check_columns({each.name: each for each in columns})
        self.units = {name: fold(unit) for name, unit in mapping.units.items()}
        zones = (mapping.units.get(each.name, "") for each in columns if "utc" in each.units)
        self.zone = next(filter(None, map(find_zone, zones)), None)
        self._dated = [each.name for each in columns if each.has_dates and mapping.date_order]
        self._numbers = [each.name for each in columns if each.numeric and mapping.decimal_mark]
        self.subtracted = {
            f"minus {name}": self._locate_one("minus", e) for name, e in mapping.minus.items()
        }
        self._item_rules = {
            each.name: {normalise_item(k): e for k, e in mapping.values[each.name].items() if k}
            for each in columns
            if each.is_list and each.name in mapping.values
        }
        self._unseen_lines = set(mapping.ignored_lines)
        self._factor = Decimal(1)
        if AMOUNT.name in mapping.units:
            self._factor = _yen_per_unit(mapping.units[AMOUNT.name]) or self._factor
            self.units[AMOUNT.name] = "円"  # `translate` converts the cells
        self._filters = [
            self._build_filter(kind, heading, values)
            for kind, rules in (("keep", mapping.keep), ("skip", mapping.skip))
            for heading, values in rules.items()
        ]
        self._padded = self._find_padded_numbers()
        self.ignored = {
            at for each in mapping.ignored_columns for at in self._locate("ignore.column", each)
        }
        filtered = {each.position for each in self._filters}
        self.declared = DeclaredColumns(mapping.declared, headings, found, self._locate_column)
        if both := self.ignored & self.declared.checked:
            raise InputError(
                f"--map: {quote(headings[min(both)])} is both ignored and declared; "
                "remove its ignore.column rule, or its expect and same rules"
            )
        self.ruled = self.ignored | filtered | self.declared.positions
        """The positions of the columns that a filter tests, or that a rule leaves unread."""
        for name, at in found.items():
            if at in self.subtracted.values():
                raise InputError(f"--map minus: {quote(headings[at])} is already read as {name}")
            if at in self.ignored:
                raise InputError(f"--map: {quote(headings[at])} is both ignored and read as {name}")

    def subtract(self, cells: dict[str, str], values: Sequence[str]) -> dict[str, str]:
        """Subtract the column of a `minus` rule from a row's amount, in place."""
        for at in self.subtracted.values():
            if at < len(values) and values[at]:
                cells[AMOUNT.name] = self._subtract(cells.get(AMOUNT.name, ""), values[at])
        return cells

    def _subtract(self, credit: str, debit: str) -> str:
        """Return one cell less another, whose sign is disregarded; else text that is no number."""
        # Beside a second column of amounts, a dash says that this one does not apply.
        credit, debit = ("" if clean(each) == "-" else each for each in (credit, debit))
        if not debit:
            return credit
        try:
            credit_yen, debit_yen = (
                parse_signed_amount(self._apply_decimal_mark(each))
                for each in (credit or "0", debit)
            )
        except InputError:
            return f"{credit or 0} minus {debit}"
        return str(credit_yen - abs(debit_yen))

    def _apply_decimal_mark(self, text: str) -> str:
        """Rewrite a number so that its parser need not guess what a point or a comma means."""
        if self._mapping.decimal_mark == "comma":
            parts = _WITH_DECIMAL_COMMA.fullmatch(clean(text))
            if parts is None:
                # A parser would accept `1,200.00`, which the rule says cannot occur.
                return f"{text} (decimal=comma)" if re.search(r"\d[.,]\d", text) else text
            before, whole, fraction, after = parts.groups("")
            whole = re.sub("[. ]", "", whole)
            text = f"{before}{whole}.{fraction or 0}{after}"
        return _ZERO_DECIMALS.sub("", text) if self._mapping.decimal_mark else text

    def translate(self, cells: dict[str, str]) -> dict[str, str]:
        """Replace a row's values as the rules say, and convert its amount to yen, in place."""
        for name, replacements in self._mapping.values.items():
            if (text := replacements.get(normalise(cells.get(name, "")))) is not None:
                cells[name] = text
            elif name in self._item_rules and name in cells:
                cells[name] = _translate_items(cells[name], self._item_rules[name])
        for name in self._dated:
            if parts := _YEAR_LAST.fullmatch(clean(cells.get(name, ""))):
                month, day, year, rest = parts.groups()
                if self._mapping.date_order == "day-first":
                    month, day = day, month
                cells[name] = f"{year}-{month:0>2}-{day:0>2}{rest}"
        for name in self._numbers:
            if text := cells.get(name):
                cells[name] = self._apply_decimal_mark(text)
        if self._factor != 1 and (text := cells.get(AMOUNT.name)):
            cells[AMOUNT.name] = type(text)(_convert_to_yen(text, self._factor))
        return cells

    def is_translated(self, cell: str, at: int) -> bool:
        """Whether a `value` rule says what the cell at a position means."""
        rules = self._mapping.values.items()
        return any(self._found.get(name) == at and normalise(cell) in e for name, e in rules)

    def reason_to_filter(self, record: Record) -> str:
        """Return why a filter leaves a row out; empty if none does. Raises `InputError`."""
        reason = ""
        for rule in self._filters:
            cell = record.cells[rule.position] if rule.position < len(record.cells) else ""
            if isinstance(cell, BrokenCell):
                raise InputError(f"line {record.line}: {rule.key}: the cell holds {cell}")
            rule.unmatched.pop(normalise(cell), None)
            if rule.leaves_out(cell):
                reason = reason or rule.reason
        return reason

    def check_numbers(self, record: Record) -> None:
        """Raise `InputError` if a rule misses a workbook's number only by leading zeros."""
        for at, padded in self._padded.items():
            cell = record.cells[at] if at < len(record.cells) else ""
            if isinstance(cell, NumberCell) and cell in padded:
                raise InputError(
                    f"line {record.line}{record.origin}: {quote(self._headings[at])} stores the "
                    f"number {cell}, but a rule names {quote(padded[cell])}; "
                    f"if they are the same, write {cell} in the rule"
                )

    def _find_padded_numbers(self) -> dict[int, dict[str, str]]:
        """Find the texts such as `007` that filters and `value` rules name without naming `7`.

        They are keyed by their column's position, and then by the plain number.
        """
        named: defaultdict[int, set[str]] = defaultdict(set)
        for rule in self._filters:
            named[rule.position].update(rule.values)
        for name in self._mapping.values.keys() & self._found.keys():
            named[self._found[name]].update(self._mapping.values[name])
        padded = {}
        for at, texts in named.items():
            numbers = {text.lstrip("0") or "0": text for text in sorted(texts) if text.isdigit()}
            padded[at] = {number: text for number, text in numbers.items() if number not in texts}
        return padded

    def skips_first_cell(self, cells: Sequence[str]) -> bool:
        """Whether a `skip` rule names a row's label, which no stray separator can have shifted."""
        if not self._filters:
            return False
        at = next((at for at, cell in enumerate(cells) if cell), 0)
        rules = (rule for rule in self._filters if rule.position == at and not rule.keeps)
        return at != self._found.get(AMOUNT.name) and any(e.leaves_out(cells[at]) for e in rules)

    def leaves_out_short_row(self, cells: Sequence[str]) -> bool:
        """Whether a filter leaves out a trailer. Its last cell may fail `keep` by being cut off."""
        return any(
            rule.position < len(cells) - 1 or (cells[rule.position] and not rule.keeps)
            for rule in self._filters
            if rule.position < len(cells) and rule.leaves_out(cells[rule.position])
        )

    def note_line(self, line: int) -> None:
        """Note that a row starts at `line`, so that an `ignore.line` rule for it is valid."""
        self._unseen_lines.discard(line)

    def check_use(self, header_line: int, rows: int, reasons: Collection[str]) -> None:
        """After the last row, raise `InputError` for a rule that found no line or left no `rows`.

        `reasons` are those for which rows were skipped.
        """
        if unseen := [line for line in self._unseen_lines if line >= header_line]:
            rule_text = format_rule("ignore.line", min(unseen))
            raise InputError(f"{rule_text}: no row below the header starts at this line")
        for rule in self._filters:
            if not rows and rule.reason in reasons:
                raise InputError(f"--map {rule.key} leaves no rows")

    def describe_unmatched(self) -> Iterator[str]:
        """Describe the values of each filter that no row has had, which may be misspelt."""
        for rule in self._filters:
            if rule.unmatched:
                first, *others = rule.unmatched.values()
                more = f", like {count_of(len(others), 'other value')}" if others else ""
                yield f"{format_rule(rule.key, first)} matches no row{more}"

    def _check_columns(self, known: Mapping[str, Column]) -> None:
        """Raise `InputError` if a rule's column is absent, or a named one has an unknown unit."""
        mapping = self._mapping
        translated = (name for name, each in mapping.values.items() if each.keys() != {""})
        for name in (*translated, *mapping.units, *mapping.compared):
            if name not in self._found:
                raise InputError(
                    f"--map has a rule for {name}, but no such column is read; name it with "
                    f"{format_rule(f'column.{name}', 'HEADING')}"
                )
        for name in mapping.columns.keys() - mapping.units.keys():
            heading = self._headings[self._found[name]]
            unit = unit_in_heading(heading)
            is_zone = "utc" in known[name].units and re.fullmatch(ZONE_NAME, unit)
            if unit and known[name].units and unit not in known[name].units and not is_zone:
                advice = advise_on_unit(known[name], unit)
                if unit not in known[name].rule_units:
                    advice += f": {_describe_units(known[name])}"
                raise InputError(f"{quote(heading)} may have a unit; {advice}")

    def _build_filter(self, kind: str, heading: str, values: Sequence[str]) -> _Filter:
        key, position = f"{kind}.{heading}", self._locate_column(kind, heading)
        spellings = {normalise(each): each for each in values}
        reason = f"{FILTERED_BY} {quote(self._headings[position])}"
        return _Filter(key, position, kind == "keep", frozenset(spellings), reason, spellings)

    def _locate_column(self, kind: str, heading: str) -> int:
        """Return the position of a rule's heading, or else of a reader's name for a column."""
        if heading in self._found and not locate_heading(heading, self._headings):
            return self._found[heading]
        return self._locate_one(kind, heading)

    def _locate_one(self, kind: str, heading: str) -> int:
        position, *others = self._locate(kind, heading)
        if others:
            raise InputError(
                f"--map {kind}: several columns are headed {quote(heading)}; "
                f"choose one, as in {quote(f'{heading}#2')}"
            )
        return position

    def _locate(self, kind: str, heading: str) -> list[int]:
        """Return the positions of a rule's heading. Raises `InputError` if there is none."""
        if positions := locate_heading(heading, self._headings):
            return positions
        raise InputError(
            f"--map {kind}: {describe_absent_heading(heading, self._headings)}; "
            f"found {list_headings(self._headings)}"
        )


def _translate_items(text: str, replacements: Mapping[str, str]) -> str:
    """Replace each item of a list that has a rule, or else each word of the item that has one."""

    def translate_word(word: re.Match[str]) -> str:
        return replacements.get(normalise_item(word[0]), word[0])

    def translate_item(item: re.Match[str]) -> str:
        return replacements.get(normalise_item(item[0]), re.sub(r"\S+", translate_word, item[0]))

    return _LIST_ITEM.sub(translate_item, text)


def _yen_per_unit(unit: str) -> Decimal | None:
    """Return the yen in a unit of amounts, which is a name or a number; None if it is neither."""
    with suppress(InputError):
        if 1e-6 <= abs(number := parse_number(unit)) <= 1e9:
            return Decimal(str(number))
    return YEN_PER_UNIT.get(fold(unit))


def _convert_to_yen(text: str, factor: Decimal) -> str:
    """Multiply the number in an amount cell. Other text is left for its parser to accept or refuse.

    A cell that names another unit, such as `500円` in a column of thousands, is not changed.
    """
    parts = _AMOUNT_PARTS.fullmatch(clean(text))
    if parts is None or parts[1].endswith("."):
        # A form such as `12,00` must not reach the parser unconverted.
        with suppress(InputError):
            return f"{(parse_signed_amount(text) * factor).normalize():f}"
        return text
    before, whole, fraction, after = parts.groups("")
    if unit := fold(after.removesuffix(")")):
        if YEN_PER_UNIT.get(unit) != abs(factor):
            return text
        after = ")" if after.endswith(")") else ""
    yen = Decimal(whole.replace(",", "") + fraction) * abs(factor)
    converted = f"{before}{yen.normalize():f}{after}"
    if factor < 0:  # the file has the customer's view, in which a sale is negative
        with suppress(InputError):
            return str(-parse_signed_amount(converted))
    return converted


def _describe_units(column: Column) -> str:
    if column.name == AMOUNT.name:
        return f"expected one of {', '.join(YEN_PER_UNIT)}, or the yen in one unit, such as 1000"
    if not column.units:
        return f"{column.name} has no unit"
    units = list(column.units)
    shown = ", ".join(units[:: max(1, len(units) // _SHOWN_UNITS)])
    zones = ", or a time zone such as -08:00 or America/Los_Angeles" if "utc" in units else ""
    return f"expected a unit such as {shown}{zones}"
