"""Drafts a commented mapping file that has a line for each column and sheet of a table."""

import copy
import itertools
import textwrap
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import tomlkit

from coordinator.runtime.installation import doc_path
from deploy.inputs.tables.applied_mapping import adapt_columns
from deploy.inputs.tables.column_batch import Batcher
from deploy.inputs.tables.csv_table import CsvTable
from deploy.inputs.tables.header import Column, Header, HeaderError, HeaderFinder, locate_heading
from deploy.inputs.tables.mapping import COMPARABLE, TableMapping, normalise
from deploy.inputs.tables.proposals import Proposer, Rules
from deploy.inputs.tables.sources import list_sources, split_sheet
from deploy.inputs.tables.workbook import Sheet
from deploy.inputs.values import InputError, quote

_EXAMPLES: Final = 3
_UNDECIDED: Final = """
# These columns may change the result, so the table is refused until each has a rule.
# Read it with a column rule above, and say what its codes mean: value.type.2 = "refund"
# Or keep only some rows: keep.HEADING = ["TEXT"]
# Or, if it changes nothing, remove the # before its name."""


class Draft(NamedTuple):
    """A mapping file's text. `ignored` has some values of each column that it newly ignores."""

    text: str
    ignored: dict[str, str]


def draft_mapping(
    path: Path, columns: Sequence[Column], mapping: TableMapping, read: Collection[str] | None
) -> Draft:
    """Return the rules of `mapping`, and one for each other column and sheet.

    `read` has the columns that the table's reader uses, or is None if it stopped before it knew.
    A rule is commented out if only the user can decide. Raises `InputError` or `OSError`.
    """
    header, sheets = _find_header(path, columns, mapping)
    found = {name: each[0].position for name, each in header.matches.items()}
    found = {name: at for name, at in found.items() if read is None or name in read}
    labels = _label_columns(header.record.cells)
    rules = copy.deepcopy(mapping)
    ruled = _locate(header, *mapping.keep, *mapping.skip, *mapping.ignored_columns)
    unruled = labels.keys() - found.values() - ruled
    undecided = {labels[at]: _examples(header, at) for at in sorted(unruled)}
    ignored: dict[str, str] = {}
    has_time = {"time", "date"} & found.keys() or not any(each.expected for each in columns)
    if has_time:
        with suppress(InputError):  # without its rows, no column can be given a rule
            ignored, undecided = _propose_rules(path, columns, rules, found)
    lines = [f"# A mapping for {quote(path.name)}. See {doc_path('input.md')}#rules.", ""]
    lines.append("# The heading from which each column is read. A known one needs no rule.")
    for column in columns:
        if (at := found.get(column.name)) is not None:
            heading = rules.columns.get(column.name, labels[at])
            rule = f"column.{column.name} = {_text(heading)}  # {_examples(header, at)}"
            is_certain = column.name in rules.columns or _is_only_match(header, column.name)
            lines.append(rule if is_certain else f"# {rule}")
        elif column.name in rules.columns:
            lines.append(f"column.{column.name} = {_text(rules.columns[column.name])}")
        else:
            note = "  # required" if column.required or column.expected else ""
            lines.append(f'# column.{column.name} = "HEADING"{note}')
    if "rrn" in found and not rules.compared:
        rules.compared = [name for name in COMPARABLE if name in found]
    lines += _format_other_rules(rules)
    if mapping.ignored_sheets or sheets:
        lines += ["", "# Sheets that are not read.", "ignore.sheet = ["]
        lines += [f"    {_text(name)}," for name in mapping.ignored_sheets]
        lines += [f"    # {_text(e)},  # check that it has no rows of the table" for e in sheets]
        lines.append("]")
    lines += ["", "# Columns that are not read, and whose values are not checked."]
    lines += ["ignore.column = [", *(f"    {_text(each)}," for each in mapping.ignored_columns)]
    lines += [f"    {_text(label)},  # {values}" for label, values in ignored.items()]
    if undecided:
        lines.append(textwrap.indent(_UNDECIDED, "    "))
        lines += [f"    # {_text(label)},  # {values}" for label, values in undecided.items()]
    return Draft("\n".join([*lines, "]", ""]), ignored)


def _is_only_match(header: Header, name: str) -> bool:
    """Whether one usual heading names a column. A rule for another would end a reader's checks."""
    return [each.rank for each in header.matches[name]].count(0) == 1


def _find_header(
    path: Path, columns: Sequence[Column], mapping: TableMapping
) -> tuple[Header, list[str]]:
    """Return the header or the row most like one, and the other sheets that no rule names."""
    sources = list_sources(path)
    sheets = [each for each in sources if isinstance(each, Sheet) and each.sample]
    chosen = {normalise(each) for each in (*mapping.sheets, split_sheet(path)[1])}
    ignored = set(map(normalise, mapping.ignored_sheets))
    sheets = [each for each in sheets if normalise(each.name) not in ignored]
    candidates = [each for each in sheets if normalise(each.name) in chosen] or sheets or sources
    try:
        header = HeaderFinder(adapt_columns(columns, mapping), mapping).find(candidates)[0]
    except HeaderError as problem:
        if problem.closest is None:
            raise
        header = problem.closest
    others = (e for e in sheets if e is not header.source and normalise(e.name) not in chosen)
    return header, [each.name for each in others]


def _propose_rules(
    path: Path, columns: Sequence[Column], rules: TableMapping, found: dict[str, int]
) -> tuple[dict[str, str], dict[str, str]]:
    """Add the proposed rules to `rules`, and the columns that they read to `found`.

    Returns some values of the columns to ignore, and of the undecided ones. Raises `InputError`.
    """
    table, proposer = _profile(path, columns, rules, found)
    labels, count = _label_columns(table.headings), len(found)
    for at in table.unruled:
        if (name := proposer.find_column(at)) and name not in found:
            rules.columns[name], found[name] = labels[at], at
    if len(found) > count:  # the rows may now be of other kinds
        table, proposer = _profile(path, columns, rules, found)
    ignored, undecided = {}, {}
    for at in table.unruled:
        if proposer.is_empty(at):
            continue
        if (proposal := proposer.propose(at)) is None:
            undecided[labels[at]] = proposer.describe(at)
        elif not proposal:
            ignored[labels[at]] = proposer.describe(at)
        else:
            _declare(rules, proposal)
    # A `skip` rule says nothing of the rows that it keeps, so a new value should be an error too.
    for heading in rules.skip:
        for at in set(locate_heading(heading, table.headings)).difference(found.values()):
            if labels[at] not in table.declared and heading not in rules.ignored_columns:
                _declare(rules, proposer.propose(at) or {})
    return ignored, undecided


def _declare(rules: TableMapping, proposal: Rules) -> None:
    for key, values in proposal.items():
        rules.declared.setdefault(key, []).extend(values)


def _profile(
    path: Path, columns: Sequence[Column], rules: TableMapping, read: Collection[str]
) -> tuple[CsvTable, Proposer]:
    """Open a table for the columns that are `read`, and collect the values of all its rows."""
    table = CsvTable(path, columns, rules)
    for name in table.found.keys() - read:
        table.ignore(name)
    proposer = Proposer(_label_columns(table.headings), table.found, [e.name for e in columns])
    batcher = Batcher(len(table.headings), [proposer.add])
    positions, total_labels = set(table.found.values()), set(map(normalise, rules.totals))
    for row in table.scan():
        # The table's reader may take such a row for a total.
        is_labelled = normalise(next(filter(None, row.values), "")) in total_labels
        if not is_labelled and positions.isdisjoint(row.labels):
            batcher.add(row.line, row.values, row.cells)
    batcher.flush()
    return table, proposer


def _format_other_rules(mapping: TableMapping) -> Iterator[str]:
    """Yield the lines of the rules, except those that the draft has for every part."""
    others = replace(mapping, columns={}, ignored_columns=[], ignored_sheets=[], declared={})
    if others:
        yield ""
    for key, values in others.group_rules().items():
        yield _format_rule(key.split(".", 2 if key.startswith("value.") else 1), values)
    if mapping.declared:
        yield "\n# What the other columns hold in this file. A row with another value is an error."
    for declaration, values in mapping.declared.items():
        yield _format_rule(declaration.parts, list(dict.fromkeys(values)))


def _format_rule(key: Sequence[str], values: Sequence[str]) -> str:
    texts = ", ".join(map(_text, values))
    return f"{tomlkit.key(key).as_string()} = {f'[{texts}]' if len(values) > 1 else texts}"


def _label_columns(headings: Sequence[str]) -> dict[int, str]:
    """Return the name by which a rule selects each column, such as `金額#2`, by position."""
    counts, seen, labels = Counter(map(normalise, headings)), Counter[str](), {}
    for at, heading in enumerate(headings):
        if key := normalise(heading):
            seen[key] += 1
            labels[at] = f"{heading}#{seen[key]}" if counts[key] > 1 else heading
        else:
            labels[at] = f"#{at + 1}"
    return labels


def _locate(header: Header, *headings: str) -> set[int]:
    return {at for each in headings for at in locate_heading(each, header.record.cells)}


def _examples(header: Header, at: int) -> str:
    """Quote a column's first few different values, with any card number masked."""
    values = dict.fromkeys(header.sample(at))
    return ", ".join(map(quote, itertools.islice(values, _EXAMPLES))) or "empty in the first rows"


def _text(value: str) -> str:
    return tomlkit.string(value).as_string()
