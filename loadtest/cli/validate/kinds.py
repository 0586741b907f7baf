"""Detects the kind of an input file."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from deploy import topology
from deploy.inputs.files import read_text, read_toml
from deploy.inputs.tables.applied_mapping import adapt_columns
from deploy.inputs.tables.csv_table import Column, CsvTable, is_table
from deploy.inputs.tables.header import HeaderError
from deploy.inputs.tables.mapping import (
    RULES,
    TableMapping,
    format_rule,
)
from deploy.inputs.tables.vocabulary import AMOUNT, SERVICE
from deploy.inputs.values import InputError, clean
from deploy.merchants import registry_file
from deploy.reconciliation import daily_file
from deploy.reconciliation.references import parse_reference
from loadtest.availability import assumptions
from loadtest.load.rate_table import RATE
from loadtest.load.times import TIME_COLUMNS

_IDENTIFYING_KEYS: Final = {
    "drill": {"method", "steps", "title", "title_ja"},
    "windows": {"window"},
    "topology": {"cluster", "sites"},
    "assumptions": set(assumptions.KEYS),
    "mix": {"payment"},
    "merchants": {"merchant"},
    "notices": {"smtp", "webhooks"},
    "mapping": set(RULES),
}
_TABLE_COLUMNS: Final = {
    "replay": (AMOUNT, TIME_COLUMNS[0]),
    "rate-table": (RATE, TIME_COLUMNS[0]),
    "merchants": (registry_file.CONTRACTS, registry_file.COLUMNS[0]),
}
KINDS: Final = (*{**_IDENTIFYING_KEYS, **_TABLE_COLUMNS}, "daily", "system")
_FIRST_KEY: Final = re.compile(r"^[^\w#＃`\n]*(\w+)", re.M)


def detect_kind(file: Path, mapping: TableMapping) -> str:
    """Detect the kind of an input file from its columns or TOML keys."""
    if file.suffix.lower() == ".py":
        return "system"
    if is_table(file):
        return _detect_table(file, mapping)
    if is_topology_name(file):
        return "topology"
    first_key = _FIRST_KEY.search(read_text(file, registry_file.MAX_TOML_BYTES))
    if first_key and clean(first_key[1]) == "merchant":  # no other kind may be that large
        return "merchants"
    table = read_toml(file)
    if not table:
        raise InputError("is empty")
    for kind, keys in _IDENTIFYING_KEYS.items():
        if keys & table.keys():
            return kind
    raise InputError("not recognised as a topology, drill or window file; use --kind for details")


def is_topology_name(file: Path) -> bool:
    """Whether an argument is no file, but the name of a built-in or derived topology."""
    if os.path.exists(file):
        return False
    try:
        topology.find(str(file))
    except topology.TopologyError:
        return False
    return True


def _detect_table(file: Path, mapping: TableMapping) -> str:
    """Detect a table's kind from its header.

    Prefers the kind whose columns the file has, or else the first of which it has one.
    """
    # A wrong unit would fail every header alike, and so suggest the wrong kind.
    adapt_columns([AMOUNT], mapping.select_header_rules({AMOUNT.name}))
    cause = None
    for needed in (2, 1):
        for kind, columns in _TABLE_COLUMNS.items():
            names = {each.name for each in columns[:needed]}
            defaults = {name for name in names if "" in mapping.values.get(name, ())}
            try:
                found = defaults.union(_open_header(file, columns[:needed], mapping).found)
            except HeaderError as problem:
                closest = problem.found
                cause = cause or (problem if problem.names_cause else None)
                continue
            except InputError:
                found = names  # its reader reports the problem
            if found == names:
                return "daily" if kind == "replay" and _is_daily(file, mapping) else kind
    raise cause or InputError(
        "has no header row with an amount (replay or daily file), a rate (rate table) or contracts "
        f"(merchants){closest}; --kind lists the accepted headings, and "
        f"{format_rule('column.amount', 'HEADING')} names another"
    )


def _is_daily(file: Path, mapping: TableMapping) -> bool:
    """Whether a table of amounts is an acquirer's daily file rather than a replay.

    A replay may also have a reference number, so that column alone does not decide.
    """
    columns = [replace(each, required=each.name == "rrn") for each in daily_file.COLUMNS]
    try:
        table = _open_header(file, [*columns, SERVICE], mapping)
        first = next(table.scan(), None)
    except HeaderError:
        return "rrn" in mapping.columns
    except InputError:  # its reader reports the problem
        required = [each for each in daily_file.COLUMNS if each.required]
        return "rrn" in mapping.columns or (
            _has_header(file, required, mapping)
            and not _has_header(file, [replace(SERVICE, required=True)], mapping)
        )
    if "service" in table.found or "rrn" not in table.found:
        return False
    if "rrn" in mapping.columns or "original_rrn" in table.found:
        return True
    has_type = "type" in table.found or "" in mapping.values.get("type", ())
    has_code = "response_code" in table.found
    looks_like_rrn = first is not None and bool(re.fullmatch("'?[0-9A-Fa-f]{12}", first["rrn"]))
    if has_type and (looks_like_rrn or table.heading("rrn") == "rrn"):
        return True
    if has_type and has_code and first is not None:
        with suppress(InputError):  # a spreadsheet may have shortened it
            return bool(parse_reference(first["rrn"]))
    return has_code and not _has_header(file, [replace(TIME_COLUMNS[0], required=True)], mapping)


def _has_header(file: Path, columns: Sequence[Column], mapping: TableMapping) -> bool:
    """Whether a table may have a header with these columns, even if it is refused."""
    try:
        _open_header(file, columns, mapping)
    except InputError as problem:
        return not isinstance(problem, HeaderError)
    return True


def _open_header(file: Path, columns: Sequence[Column], mapping: TableMapping) -> CsvTable:
    """Open a table for some of its reader's columns. Raises `InputError`."""
    return CsvTable(file, columns, mapping.select_header_rules({each.name for each in columns}))
