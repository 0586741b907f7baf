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
from deploy.inputs.tables.header import Column, Header, HeaderError, HeaderFinder, locate_heading
from deploy.inputs.tables.mapping import TableMapping, normalise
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
) -> str:
    """Return TOML with the rules of `mapping`, and one for each other column and sheet.

    `read` has the heading of each column that was read, or is None if the table was refused. Unread
    columns are watched, so that the draft turns off no check. A new rule is commented out for a
    sheet, for a column in `doubts`, and for any column of a refused table.
    Raises `InputError` or `OSError`.
    """
    sources = list_sources(path)
    sheets = [each for each in sources if isinstance(each, Sheet) and each.sample]
    chosen = {normalise(each) for each in (*mapping.sheets, split_sheet(path)[1])}
    ignored = set(map(normalise, mapping.ignored_sheets))
    sheets = [each for each in sheets if normalise(each.name) not in ignored]
    candidates = [each for each in sheets if normalise(each.name) in chosen] or sheets or sources
    try:
        header = HeaderFinder(columns, mapping).find(candidates)[0]
    except HeaderError as problem:
        if problem.closest is None:
            raise
        header = problem.closest
    labels = _label_columns(header.record.cells)
    found = {name: each[0].position for name, each in header.matches.items()}
    if read is not None:
        found = {name: at for name, at in found.items() if name in read}
    lines = [f"# A mapping for {quote(path.name)}. See {doc_path('input.md')}#rules.", ""]
    lines.append("# The heading from which each column is read.")
    for column in columns:
        if (at := found.get(column.name)) is not None:
            lines.append(f"column.{column.name} = {_text(labels[at])}  # {_examples(header, at)}")
        else:
            note = "  # required" if column.required or column.expected else ""
            lines.append(f'# column.{column.name} = "HEADING"{note}')
    lines += _format_other_rules(mapping)

    ruled = (*mapping.keep, *mapping.skip, *mapping.minus.values(), *mapping.ignored_columns)
    used = {*found.values(), *_locate(header, *ruled)}
    watched = _locate(header, *mapping.watched)
    unread = []
    for at, label in labels.items():
        if at not in used:
            is_active = at in watched or (read is not None and label not in doubts)
            unread.append((label, is_active, doubts.get(label) or _examples(header, at)))
    lines += _format_list("watch", "Columns that are only checked for contradictions", unread)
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
        parts = key.split(".", 2 if key.startswith("value.") else 1)
        texts = ", ".join(map(_text, values))
        yield f"{tomlkit.key(parts).as_string()} = {f'[{texts}]' if len(values) > 1 else texts}"


def _format_list(key: str, title: str, entries: Sequence[tuple[str, bool, str]]) -> Iterator[str]:
    """Yield a list's lines, given each name, whether it is in force, and a comment."""
    if entries:
        yield f"\n# {title}. Check a line before you remove its leading #."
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
    """Return the positions of some rules' headings."""
    return {at for each in headings for at in locate_heading(each, header.record.cells)}


def _examples(header: Header, at: int) -> str:
    """Quote a column's first few different values, with any card number masked."""
    values = dict.fromkeys(header.sample(at))
    return ", ".join(map(quote, itertools.islice(values, _EXAMPLES))) or "empty in the first rows"


def _text(value: str) -> str:
    """Format a TOML string."""
    return tomlkit.string(value).as_string()
