"""Drafts a commented mapping file that has a line for each column and sheet of a table."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import tomlkit

from coordinator.runtime.installation import doc_path
from deploy.inputs.tables.column_batch import Batcher
from deploy.inputs.tables.csv_table import CsvTable
from deploy.inputs.tables.header import Column, Header, HeaderError, HeaderFinder, locate_heading
from deploy.inputs.tables.mapping import COMPARABLE, TableMapping, normalise
from deploy.inputs.tables.proposals import Proposer
from deploy.inputs.tables.sources import list_sources, split_sheet
from deploy.inputs.tables.workbook import Sheet
from deploy.inputs.values import quote

_EXAMPLES: Final = 3


def draft_mapping(
    path: Path,
    columns: Sequence[Column],
    mapping: TableMapping,
    read: Mapping[str, str] | None,
    doubts: Mapping[str, str],
    clean_day: CsvTable | None = None,
) -> str:
    """Return TOML with the rules of `mapping`, and one for each other column and sheet.

    `read` has the heading of each column that was read, or is None if the table was refused. Unread
    columns are watched, so that the draft turns off no check. A new rule is commented out for a
    sheet, for a column in `doubts`, and for any column of a refused table. Given the table as a
    `clean_day`, all unread columns are watched, and also declared if their values allow a rule.
    Raises `InputError` or `OSError`.
    """
    sources = list_sources(path)
    sheets = [each for each in sources if isinstance(each, Sheet) and each.sample]
    chosen = {normalise(each) for each in (*mapping.sheets, split_sheet(path)[1])}
    ignored = set(map(normalise, mapping.ignored_sheets))
    sheets = [each for each in sheets if normalise(each.name) not in ignored]
    candidates = [each for each in sheets if normalise(each.name) in chosen] or sheets or sources
    finder = HeaderFinder(columns, mapping)
    try:
        header = finder.find(candidates)[0]
    except HeaderError as problem:
        if problem.closest is None:
            raise
        header = problem.closest
    labels = _label_columns(header.record.cells)
    found = {name: each[0].position for name, each in header.matches.items()}
    if read is not None:
        found = {name: at for name, at in found.items() if name in read}
    lines = [f"# A mapping for {quote(path.name)}. See {doc_path('input.md')}#rules.", ""]
    # A rule would choose between rival headings, and so turn off their comparison.
    times = [e for name in ("date", "time") for e in header.matches.get(name, ()) if e.rank]
    guessed = {each.position for each in times} | {found.get("amount") if clean_day else None}
    guessed -= _locate(header, *mapping.columns.values())
    lines.append("# The heading from which each column is read. A known one needs no rule.")
    for column in columns:
        if (at := found.get(column.name)) is not None:
            rule = f"column.{column.name} = {_text(labels[at])}  # {_examples(header, at)}"
            lines.append(f"# {rule}" if at in guessed else rule)
        else:
            note = "  # required" if column.required or column.expected else ""
            lines.append(f'# column.{column.name} = "HEADING"{note}')

    declared = [key.subject for key in mapping.declared if key.rule == "expect"]
    declared += [e.subject for e in mapping.declared if e.rule == "same" and e.subject not in found]
    declared += [e for key, each in mapping.declared.items() if key.rule != "expect" for e in each]
    ruled = (*mapping.keep, *mapping.minus.values(), *mapping.ignored_columns)
    watched = _locate(header, *mapping.watched)
    # A `skip` rule says nothing of the rows that it keeps, so its column still needs a rule.
    used = {*found.values(), *_locate(header, *ruled, *declared)} - watched
    notes = {
        at: doubts.get(e) or _examples(header, at) for at, e in labels.items() if at not in used
    }
    if clean_day is None:
        lines += _format_other_rules(mapping)
        watched |= {at for at in notes if read is not None and labels[at] not in doubts} - guessed
    else:
        lines += _declare(clean_day, finder, labels, notes.keys() - watched)
        watched.update(notes)
    unread = [(labels[at], at in watched, note) for at, note in notes.items()]
    lines += _format_list("watch", "Columns that are checked for contradictions", unread)
    others = [e for e in sheets if e is not header.source and normalise(e.name) not in chosen]
    unread = [(each, True, "as given") for each in mapping.ignored_sheets]
    unread += [(each.name, False, "check that it has no rows of the table") for each in others]
    lines += _format_list("ignore.sheet", "Sheets that are not read", unread)
    return "\n".join(lines) + "\n"


def _format_other_rules(mapping: TableMapping) -> Iterator[str]:
    """Yield the lines of the given rules, except those that the draft has for every part."""
    rest = replace(mapping, columns={}, watched=[], ignored_sheets=[])
    if rest:
        yield ""
    for key, values in rest.group_rules().items():
        dots = {"value": 2, "when": 3}.get(key.partition(".")[0], 1)
        yield _format_rule(key.split(".", dots), values)


def _declare(
    table: CsvTable, finder: HeaderFinder, labels: Mapping[int, str], unread: set[int]
) -> list[str]:
    """Return the lines of the given and the proposed rules."""
    mapping = table.mapping
    proposer = Proposer(labels, {at: name for name, at in table.found.items()})
    batcher = Batcher(len(table.headings), [proposer.add])
    for row in table:
        batcher.add(row.line, row.values, row.cells)
    batcher.flush()
    # Only the user may allow what stops a run without a mapping.
    unread = unread - {doubt.position for doubt in table.doubts if doubt.is_contradiction}
    # `watch` alone would make a second amount binding, although it differs on this clean day.
    differing = {doubt.position for doubt in table.doubts if doubt.is_about_amount}
    if "amount" in mapping.columns:  # the user has chosen, so its rivals were not compared
        differing |= {at for at in unread if finder.is_heading_of("amount", table.headings[at])}
    # TOML allows a key only once, so the new rules are merged with the given ones.
    declared = {key: list(values) for key, values in mapping.declared.items()}
    for rules in proposer.propose(sorted(unread), differing):
        for key, values in rules.items():
            declared.setdefault(key, []).extend(values)
    others = replace(mapping, declared={}, compared=[])
    lines = [*_format_other_rules(others), "\n# The columns that must also match the ledger."]
    compared = mapping.compared or [name for name in COMPARABLE if name in table.found]
    lines.append(_format_rule(["compare"], compared))
    if declared:
        lines.append("\n# What the other columns hold in this file. Any other value stops the job.")
        lines.append("# Remove a value that marks a problem, and add those of other clean days.")
    lines += [_format_rule(key.parts, values) for key, values in declared.items()]
    return lines


def _format_rule(key: Sequence[str], values: Sequence[str]) -> str:
    texts = ", ".join(map(_text, values))
    return f"{tomlkit.key(key).as_string()} = {f'[{texts}]' if len(values) > 1 else texts}"


def _format_list(key: str, title: str, entries: Sequence[tuple[str, bool, str]]) -> Iterator[str]:
    """Yield a list's lines, given each name, whether it is in force, and a comment."""
    if entries:
        is_complete = all(is_active for _, is_active, _ in entries)
        yield f"\n# {title}." + (
            "" if is_complete else " Check a line before you remove its leading #."
        )
        yield f"{key} = ["
        for name, is_active, comment in entries:
            yield f"    {'' if is_active else '# '}{_text(name)},  # {comment}"
        yield "]"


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
