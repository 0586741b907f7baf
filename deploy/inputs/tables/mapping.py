"""The rules of `--map`, with which a user says what a table means (docs/input.md#mapping-a-table).

A rule is `KEY=VALUE` on the command line, and the same dotted key in a TOML file.
`applied_mapping` applies the rules to a table.
"""

import os
import re
import shlex
import unicodedata
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

from deploy.inputs import files
from deploy.inputs.toml_text import DottedThousands
from deploy.inputs.values import InputError, clean, did_you_mean, parse_choice, parse_integer, quote

RULES: Final = {
    "column": "column.amount=HEADING",
    "value": "value.service.iD=e-money",
    "default": "default.service=e-money",
    "unit": "unit.rate=req/min",
    "minus": "minus.amount=HEADING",
    "dates": "dates=month-first",
    "decimal": "decimal=comma",
    "keep": "keep.HEADING=approved",
    "skip": "skip.HEADING=declined",
    "sheet": "sheet=NAME",
    "expect": "expect.HEADING=JPY",
    "same": "same.amount=HEADING",
    "when": "when.refund.expect.HEADING=DR",
    "compare": "compare=terminal",
    "ignore": "ignore.column=HEADING",
    "omits": "omits=authorisations",
    "total": "total.LABEL=count,amount",
}
"""An example of each kind of rule, by its first key."""
_MAX_EXPECTED: Final = 20_000
_PARTS: Final = ("column", "sheet", "line", "format")
_OMISSIONS: Final = ("authorisations", "voided")
_DATE_ORDERS: Final = ("month-first", "day-first")
_DECIMAL_MARKS: Final = ("point", "comma")
COMPARABLE: Final = ("rrn", "merchant", "terminal", "business_date", "processed_at")
"""The columns of a daily file that a `compare` rule holds to the ledger's record."""
ROW_KINDS: Final = (
    *("authorise", "sale", "capture", "refund", "void", "reversal"),
    *("declined", "other"),
)
"""The kinds of row to which `when` can limit a rule."""
_WITHOUT_SUBJECT: Final = ("sheet", "omits", "dates", "decimal", "compare")


class Declaration(NamedTuple):
    """The key of an `expect` or `same` rule, or of an `ignore.column` rule for one kind of row.

    `kind` is one of `ROW_KINDS`, or empty for a rule without `when`.
    """

    kind: str
    rule: str
    subject: str

    def __str__(self) -> str:
        return ".".join(self.parts)

    @property
    def parts(self) -> tuple[str, ...]:
        """The parts of the dotted key. The last may itself have dots."""
        scope = ("when", self.kind) if self.kind else ()
        return *scope, self.rule, self.subject


@dataclass(slots=True)
class TableMapping:
    """All rules for one table. Readers do not change it.

    `columns`, `values` and `units` go by the reader's name for a column, and
    `keep`, `skip` and `ignored_columns` by its heading. `values` is keyed by `normalise`d text,
    and its key `""` is a column's default.
    """

    columns: dict[str, str] = field(default_factory=dict)
    values: dict[str, dict[str, str]] = field(default_factory=dict)
    units: dict[str, str] = field(default_factory=dict)
    keep: dict[str, list[str]] = field(default_factory=dict)
    skip: dict[str, list[str]] = field(default_factory=dict)
    sheets: list[str] = field(default_factory=list)
    """The sheets to read as one table, in order."""
    ignored_columns: list[str] = field(default_factory=list)
    ignored_sheets: list[str] = field(default_factory=list)
    ignored_lines: set[int] = field(default_factory=set)
    minus: dict[str, str] = field(default_factory=dict)
    """The heading of a debit column, by the column from which it is subtracted."""
    date_order: str = ""
    decimal_mark: str = ""
    declared: dict[Declaration, list[str]] = field(default_factory=dict)
    """The values of each `expect` rule, and the headings of each other declaration."""
    compared: list[str] = field(default_factory=list)
    omits: list[str] = field(default_factory=list)
    """The kinds of message for which an acquirer's daily file has no rows."""
    totals: dict[str, str] = field(default_factory=dict)
    """What each number in a daily file's total means, joined by commas, by the total's label."""
    spellings: dict[tuple[str, str], str] = field(default_factory=dict, compare=False)
    """The text of each `value` rule as it was typed, by its two keys in `values`."""
    arguments: list[str] = field(default_factory=list, compare=False)
    """The values of `--map` that give these rules."""

    def __bool__(self) -> bool:
        """Whether there is any rule."""
        return self != TableMapping()

    def select_header_rules(self, names: Collection[str]) -> TableMapping:
        """Return only the rules that help to find a header with the columns `names`."""
        return replace(
            self,
            columns={name: each for name, each in self.columns.items() if name in names},
            values={k: {"": e[""]} for k, e in self.values.items() if k in names and "" in e},
            units={name: each for name, each in self.units.items() if name in names},
            minus={},
            keep={},
            skip={},
            declared={},
            compared=[],
        )

    def list_rules(self) -> list[str]:
        """List the rules as `KEY=VALUE`."""
        return [f"{key}={each}" for key, values in self.group_rules().items() for each in values]

    def group_rules(self) -> dict[str, list[str]]:
        """Return the values of each dotted key that has any, without repeats."""
        lists: dict[str, Iterable[object]] = {
            **{f"column.{name}": [heading] for name, heading in self.columns.items()},
            **{
                _value_key(name, self.spellings.get((name, text), text)): [value]
                for name, replacements in self.values.items()
                for text, value in replacements.items()
            },
            **{f"unit.{name}": [unit] for name, unit in self.units.items()},
            **{f"keep.{heading}": values for heading, values in self.keep.items()},
            **{f"skip.{heading}": values for heading, values in self.skip.items()},
            **{f"minus.{name}": [heading] for name, heading in self.minus.items()},
            "dates": [self.date_order] if self.date_order else [],
            "decimal": [self.decimal_mark] if self.decimal_mark else [],
            **{str(key): values for key, values in self.declared.items()},
            "compare": self.compared,
            "sheet": self.sheets,
            "ignore.column": self.ignored_columns,
            "ignore.sheet": self.ignored_sheets,
            "ignore.line": sorted(self.ignored_lines),
            "omits": self.omits,
            **{f"total.{label}": [meanings] for label, meanings in self.totals.items()},
        }
        return {key: list(dict.fromkeys(map(str, each))) for key, each in lists.items() if each}


NO_MAPPING: Final = TableMapping()


def read_mapping(arguments: Iterable[str], base: Path = Path()) -> TableMapping:
    """Combine rules and TOML files of rules, whose paths start at `base`. Raises `InputError`."""
    mapping = TableMapping()
    for argument in arguments:
        key, equals, value = _split_rule(argument)
        if equals and not os.path.isfile(base / argument):
            with files.naming(quote(argument)):
                _add_rule(mapping, key, value)
            mapping.arguments.append(argument)
        elif argument.lower().endswith(".toml") or os.path.exists(base / argument):
            path = base / Path(os.path.expanduser(argument))
            _add_file(mapping, path)
            mapping.arguments.append(str(path))
        else:
            raise InputError(
                f"{quote(argument)} is neither a file nor a rule such as {RULES['column']}"
            )
    return mapping


def format_rule(key: str, value: object) -> str:
    """Format a rule for a message, ready to paste into a shell: `--map 'sheet=May 1'`.

    Text that `quote` would escape, shorten or mask is shown in that form.
    """
    rule = f"{key}={value}"
    if quote(rule) != repr(rule) or not rule.replace("\u3000", " ").isprintable():
        return f"--map {quote(rule)}"
    return f"--map {shlex.quote(rule)}"


def advise_on_value(column: str, text: str, cells: Iterable[str]) -> str:
    """Name the rule for a `text` that a reader does not know, in a row with these `cells`."""
    if not any(normalise_item(text) in normalise_item(each) for each in cells):
        return f"correct the --map rule that gives {column} this value"
    return f"say what it means with {format_rule(_value_key(column, text), column.upper())}"


def normalise(text: str) -> str:
    """Return the form in which rules and cells are compared: without case, width or spacing."""
    return "".join(unicodedata.normalize("NFKC", text).casefold().split())


def normalise_item(text: str) -> str:
    """Return the form in which rules and list items are compared. All dashes are alike in it."""
    return normalise(clean(text))


def _value_key(column: str, text: str) -> str:
    return f"value.{column}.{text}" if text else f"default.{column}"


def _split_rule(rule: str) -> tuple[str, str, str]:
    """Split a rule at its first equals sign, which may be full-width."""
    return (rule if "=" in rule else rule.replace("＝", "=", 1)).partition("=")


def _add_file(mapping: TableMapping, path: Path) -> None:
    table = files.read_toml(path)
    with files.naming(path):
        if not table:
            raise InputError("has no rules")
        for key, value in _flatten(table, ()):
            with files.naming(quote(key)):
                _add_rule(mapping, key, value)


def _flatten(raw: object, path: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    key = ".".join(path)
    if isinstance(raw, dict) and (raw or not path):
        for name, each in raw.items():
            yield from _flatten(each, (*path, name))
        return
    items = raw if isinstance(raw, list) else [raw]
    if (not items and path[0] != "ignore") or raw == {}:
        raise InputError(f"{quote(key)}: is empty; remove it, or give it a value")
    if len(items) > _MAX_EXPECTED and "expect" in path:
        raise InputError(f"{quote(key)}: has more than {_MAX_EXPECTED:,} values; ignore the column")
    for item in items:
        is_factor = path[0] == "unit" and isinstance(item, float)
        if isinstance(item, DottedThousands) or not (isinstance(item, str | int) or is_factor):
            raise InputError(f'{quote(key)}: expected text in quotes, such as "abc"')
        yield key, str(item)


def _add_rule(mapping: TableMapping, key: str, value: str) -> None:
    """Add one rule. Raises `InputError` if it is malformed or contradicts an earlier one."""
    first, _, subject = key.strip().partition(".")
    kind, subject, value = normalise(first), subject.strip(), value.strip()
    if kind == "watch":
        raise InputError(
            "is no longer a rule, because it let wrong rows pass; delete it, and then draft the "
            "rules for its columns with validate --write-map"
        )
    if kind not in RULES:
        raise InputError(
            f"unknown key {quote(first)}{did_you_mean(first, RULES)}; a rule starts with "
            f"{', '.join(RULES)}, as in {RULES['column']}"
        )
    may_be_empty = kind in ("value", "keep", "skip", "expect", "when")
    lacks_text = kind == "value" and "." not in subject
    if bool(subject) == (kind in _WITHOUT_SUBJECT) or lacks_text or not (value or may_be_empty):
        raise InputError(f"expected a rule such as {RULES[kind]}")
    match kind:
        case "expect" | "same":
            mapping.declared.setdefault(Declaration("", kind, subject), []).append(value)
        case "when":
            mapping.declared.setdefault(_parse_when(subject, value), []).append(value)
        case "compare":
            _append_once(mapping.compared, parse_choice(value, COMPARABLE))
        case "column":
            _set_once(mapping.columns, _column_name(subject), value)
        case "unit":
            _set_once(mapping.units, _column_name(subject), value)
        case "value":
            column, _, text = subject.partition(".")
            name = _column_name(column)
            _set_once(mapping.values.setdefault(name, {}), normalise(text), value)
            mapping.spellings.setdefault((name, normalise(text)), text.strip())
        case "default":
            _set_once(mapping.values.setdefault(_column_name(subject), {}), "", value)
        case "keep":
            mapping.keep.setdefault(subject, []).append(value)
        case "skip":
            mapping.skip.setdefault(subject, []).append(value)
        case "minus":
            _set_once(mapping.minus, parse_choice(subject, ["amount"]), value)
        case "dates":
            mapping.date_order = _choose_once(mapping.date_order, value, _DATE_ORDERS)
        case "decimal":
            mapping.decimal_mark = _choose_once(mapping.decimal_mark, value, _DECIMAL_MARKS)
        case "sheet":
            _append_once(mapping.sheets, value)
        case "omits":
            _append_once(mapping.omits, parse_choice(value, _OMISSIONS))
        case "total":
            _set_once(mapping.totals, subject, _parse_total(value))
        case _:
            _add_ignored(mapping, parse_choice(subject, _PARTS), value)


def _parse_when(key: str, value: str) -> Declaration:
    kind, _, rest = key.partition(".")
    rule, _, subject = rest.partition(".")
    rule, subject = normalise(rule), subject.strip()
    is_complete = {"expect": subject, "same": subject and value, "ignore": subject == "column"}
    if not is_complete.get(rule):
        raise InputError(
            f"expected a kind of row and then expect, same or ignore.column, as in {RULES['when']}"
        )
    return Declaration(parse_choice(kind, ROW_KINDS), rule, subject)


def _choose_once(earlier: str, value: str, choices: Iterable[str]) -> str:
    choice = parse_choice(value, choices)
    if earlier not in ("", choice):
        raise InputError(f"contradicts an earlier rule, which says {earlier!r}")
    return choice


def _parse_total(text: str) -> str:
    meanings = normalise(text)
    for each in meanings.split(","):
        if not re.fullmatch(r"count(\+[0-9]{1,3})?|amount|ignore", each):
            raise InputError(
                "expected count, count+N, amount or ignore for each number of the total, "
                f"with commas between them, not {quote(each)}"
            )
    return meanings


def _add_ignored(mapping: TableMapping, part: str, value: str) -> None:
    if part == "line":
        if (line := parse_integer(value)) < 1:
            raise InputError("lines are counted from 1")
        mapping.ignored_lines.add(line)
    elif part != "format":  # stored mappings may have this rule, but no number format is read
        _append_once(mapping.ignored_columns if part == "column" else mapping.ignored_sheets, value)


def _column_name(text: str) -> str:
    """Normalise a reader's name for a column, such as `Response-Code`."""
    return normalise(text).replace("-", "_")


def _set_once(rules: dict[str, str], key: str, value: str) -> None:
    if rules.setdefault(key, value) != value:
        raise InputError(f"contradicts an earlier rule, which says {quote(rules[key])}")


def _append_once(items: list[str], value: str) -> None:
    if value not in items:
        items.append(value)
