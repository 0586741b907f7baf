"""`kessai validate`: checks input files with the readers that the other commands use."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from deploy import topology
from deploy.cli import params
from deploy.cli.json_output import json_option, print_result
from deploy.cli.map_option import map_option
from deploy.clusters import ClusterError
from deploy.inputs.files import naming, read_text, read_toml
from deploy.inputs.problems import MultipleInputError
from deploy.inputs.tables.applied_mapping import adapt_columns
from deploy.inputs.tables.csv_table import Column, CsvTable, is_table
from deploy.inputs.tables.header import HeaderError, list_headings
from deploy.inputs.tables.mapping import (
    NO_MAPPING,
    RULES,
    TableMapping,
    format_rule,
    read_mapping_file,
)
from deploy.inputs.tables.mapping_draft import draft_mapping
from deploy.inputs.tables.summary import count_of
from deploy.inputs.tables.vocabulary import AMOUNT, SERVICE
from deploy.inputs.values import InputError, clean
from deploy.local.open import choose
from deploy.merchants import registry_file
from deploy.merchants.notices import settings as notice_settings
from deploy.operations import service_windows
from deploy.reconciliation import daily_file
from deploy.reconciliation.comparison import open_reconciliation
from deploy.reconciliation.model import Category
from deploy.topology.acquirers import check_files, likely_mistakes
from loadtest.availability import assumptions
from loadtest.cli import first_rows
from loadtest.cli.load_options import warn
from loadtest.client.request import Type
from loadtest.client.services import Service
from loadtest.drills.definition import drill
from loadtest.drills.own_system import definition as own_system
from loadtest.load.mix_file import read_mix
from loadtest.load.rate_table import RATE, load_rate_table
from loadtest.load.replay import rows as replay_rows
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.summary import Total, report_warnings
from loadtest.load.times import TIME_COLUMNS
from loadtest.runs.own_system.handle import OwnSystem
from node.ledger.services import BEGINS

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
_ALL_COLUMNS: Final[Mapping[str | None, Sequence[Column]]] = {
    "daily": daily_file.COLUMNS,
    "merchants": registry_file.COLUMNS,
    "rate-table": (*TIME_COLUMNS, RATE),
}
_FIRST_KEY: Final = re.compile(r"^[^\w#＃`\n]*(\w+)", re.M)
_OTHER_ROWS: Final[Mapping[str, str]] = {
    Category.FEE_OR_PAYOUT: "fees and payouts, with the file's signs",
    Category.CHARGEBACK: "chargebacks, with the file's signs",
}

_Warn = Callable[[str], None]
_Understood = tuple[Mapping[str, object], list[str]]
"""What a file holds, for JSON and as lines of text."""


@dataclass(slots=True)
class _Result:
    file: str
    kind: str | None
    valid: bool = True
    message: str = ""
    warnings: list[str] = field(default_factory=list)
    summary: dict[str, Any] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)


@click.command()
@click.argument(
    "files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path)
)
@click.option(
    "--kind",
    type=params.Choice([*{**_IDENTIFYING_KEYS, **_TABLE_COLUMNS}, "daily", "system"]),
    help="Default: detected from the keys or columns.",
)
@map_option
@click.option(
    "--write-map",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write a new mapping file with every column and sheet of the table, for you to edit.",
)
@json_option
def validate(
    files: tuple[Path, ...],
    kind: str | None,
    mapping: TableMapping,
    write_map: Path | None,
    as_json: bool,
) -> None:
    """Check topology, drill, system, merchant and other files without starting anything.

    It prints what it understood of each, such as the rows read and skipped, the time span, the
    peak, the totals and the first rows. Exit status 0: all are valid; 1: at least one is not.
    """
    if mapping and kind not in _TABLE_READERS and not any(map(is_table, files)):
        raise click.UsageError("--map needs a CSV file or a workbook")
    if write_map and (len(files) > 1 or not (kind in _TABLE_READERS or is_table(files[0]))):
        raise click.UsageError("--write-map needs one CSV file or workbook")
    if write_map and write_map.exists():
        raise click.UsageError(f"{write_map} exists; give --write-map a new name")
    results, lines = [], []
    for file in files:
        result, described = _validate(file, kind, mapping)
        results.append(result)
        verdicts = [f"invalid: {error}" for error in result.errors] or [f"valid {result.kind} file"]
        lines += [f"{file}: {verdict}" for verdict in verdicts]
        lines += [f"  {each}" for each in described]
    print_result(as_json, results, *lines)
    if write_map:
        _write_mapping(write_map, results[0], mapping)
    sys.exit(0 if all(each.valid for each in results) else 1)


def _write_mapping(target: Path, result: _Result, mapping: TableMapping) -> None:
    """Draft a mapping for a table, even an invalid one. One of unknown kind counts as a replay."""
    columns = _ALL_COLUMNS.get(result.kind, replay_rows.COLUMNS)
    read, doubts = result.summary.get("columns"), result.summary.get("doubts", {})
    try:
        path, is_clean_day = Path(result.file), result.valid and result.kind == "daily"
        table = daily_file.DailyFile(path, mapping).table if is_clean_day else None
        text = draft_mapping(path, columns, mapping, read, doubts, table)
        target.write_text(text, encoding="utf-8")
    except (InputError, OSError) as problem:
        raise click.ClickException(f"cannot write {target}: {problem}") from problem
    if is_clean_day and doubts:
        warn(
            f"{target} accepts all that this file has, also in {list_headings(list(doubts))}. "
            "If the warnings above show a problem, draft the mapping from another day"
        )
    advice = "Edit it, then pass it with --map"
    if result.kind == "daily" and not result.valid:
        advice += (
            " and another --write-map, which declares the other columns once the file is valid"
        )
    click.echo(f"Wrote {target}. {advice}.", err=True)


def _validate(file: Path, kind: str | None, mapping: TableMapping) -> tuple[_Result, list[str]]:
    """Validate an input file, such as a topology or drill; return the result and summary lines."""
    result = _Result(str(file), kind)

    def record_warning(text: str) -> None:
        """Add a warning to the file's result, and print it."""
        result.warnings.append(text.removeprefix(f"{file}: "))
        warn(text)

    try:
        result.kind = kind or _detect_kind(file, mapping)
        if result.kind in _TABLE_READERS:
            rules = mapping if kind or is_table(file) else NO_MAPPING
            summary, lines = _TABLE_READERS[result.kind](file, record_warning, rules)
        else:
            summary, lines = _READERS[result.kind](file, record_warning)
    except (ClusterError, drill.DrillError, InputError, topology.TopologyError) as problem:
        result.valid = False
        result.errors = [text.removeprefix(f"{file}: ") for text in _list_errors(problem)]
        result.message = "\n".join(result.errors)
        return result, []
    result.summary = {name: each for name, each in summary.items() if name != "warnings"}
    return result, lines


def _list_errors(problem: Exception) -> list[str]:
    """Return the message of each error that a reader's exception stands for."""
    is_wrapper = isinstance(problem, drill.DrillError | topology.TopologyError)
    cause = problem.__cause__ if is_wrapper else problem
    if isinstance(cause, MultipleInputError):
        return [str(single) for single in cause.problems]
    return [str(problem)]


def _detect_kind(file: Path, mapping: TableMapping) -> str:
    """Detect the kind of an input file from its columns or TOML keys."""
    if file.suffix.lower() == ".py":
        return "system"
    if is_table(file):
        return _detect_table(file, mapping)
    if _is_topology_name(file):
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


def _is_topology_name(file: Path) -> bool:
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
            return bool(daily_file.parse_reference(first["rrn"]))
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


def _read_topology(file: Path, warn: _Warn) -> _Understood:
    """Validate a topology file, count its sites and nodes, and list its acquirers."""
    loaded = topology.find(str(file)) if _is_topology_name(file) else topology.load(file)
    with naming(file):
        check_files(loaded.acquirers)
    for warning in likely_mistakes(loaded.acquirers, loaded.without_acquirer):
        warn(f"{file}: {warning}")
    counts, lines = _counts(site=len(loaded.sites), node=len(loaded.nodes))
    return counts, [*lines, *(each.describe() for each in loaded.acquirers)]


def _read_assumptions(file: Path, _: _Warn) -> _Understood:
    """Validate a file of availability assumptions, and list its tables."""
    assumptions.load_assumptions(file)
    tables = list(read_toml(file))
    return {"tables": tables}, [f"sets {', '.join(tables)}"] if tables else []


def _read_mix(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a traffic mix, and summarise its shares."""
    payments = read_mix(file, warn, mapping=mapping).payments
    weight = sum(each.weight for each in payments)
    shares = {
        f"{Service(each.service).name} {Type(each.type).name}": {
            "percent": round(100 * each.weight / weight, 2),
            "amount_minor": each.amount if each.type in BEGINS else None,
        }
        for each in payments
    }
    return {"payments": shares}, [
        f"{kind}: {each['percent']:g}%"
        + (f", median amount {each['amount_minor']:,}" if each["amount_minor"] else "")
        for kind, each in shares.items()
    ]


def _read_replay(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a replay file, and summarise its traffic."""
    summary = compile_replay(file, None, mapping=mapping).summary
    assert summary is not None
    report_warnings(file, summary, warn)
    return _with_rows(vars(summary), summary.describe(), first_rows.of_replay(file, mapping))


def _read_rate_table(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a rate table, and summarise its traffic."""
    table = load_rate_table(file, mapping=mapping)
    summary = table.summary
    report_warnings(file, summary, warn)
    return _with_rows(vars(summary), summary.describe(), first_rows.of_rate_table(table.profile))


def _read_daily(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate an acquirer's daily file without a ledger, and add up its rows by type."""
    try:
        with open_reconciliation(file, mapping) as reconciliation:
            summary, sums = reconciliation.check_file()
    except OSError as problem:
        raise InputError(str(problem)) from problem
    totals = {
        kind if is_approved else f"{kind} not approved": Total(count, amount)
        for kind, is_approved, count, amount in sums
    }
    report_warnings(file, summary, warn)
    lines = [
        f"{_OTHER_ROWS.get(label, label)}: {each.count:,} for {each.amount_minor:,}"
        for label, each in totals.items()
    ]
    rows = first_rows.of_daily_file(file, mapping)
    return _with_rows({**vars(summary), "totals": totals}, summary.describe() + lines, rows)


def _read_merchants(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a merchant file, and count its merchants, terminals and contacts."""
    registry, summary = registry_file.read_with_summary(file, warn, mapping)
    counts, lines = _counts(
        merchant=len(registry.merchants),
        terminal=len(registry.terminals),
        contact=sum(len(each.contacts) for each in registry.merchants.values()),
    )
    if summary is None:
        return counts, lines
    rows = first_rows.of_merchants(registry)
    return _with_rows({**vars(summary), **counts}, summary.describe() + lines, rows)


def _with_rows(
    summary: Mapping[str, object], lines: list[str], rows: Iterable[first_rows.Fields]
) -> _Understood:
    """Add a table's first rows to what was understood of it."""
    first = first_rows.take(rows)
    return {**summary, "first_rows": first}, lines + first_rows.describe(first)


def _read_mapping(file: Path, _: _Warn) -> _Understood:
    """Validate a file of mapping rules, and list them as they would be typed."""
    rules = read_mapping_file(file).list_rules()
    return {"rules": rules}, rules


def _read_notices(file: Path, warn: _Warn) -> _Understood:
    """Validate the notice settings, and list the enabled channels."""
    settings = notice_settings.load(file, warn)
    smtp = settings.smtp
    enabled = {"email": smtp, "fax": smtp and smtp.fax_gateway, "webhook": settings.webhooks}
    channels = [name for name, setting in enabled.items() if setting]
    return {"channels": channels}, [f"sends by {', '.join(channels)}"]


def _read_windows(file: Path, _: _Warn) -> _Understood:
    """Validate a file of service windows, and list their times."""
    local = service_windows.local
    windows = [
        {"id": each.id, "start": local(each.start_ms), "end": local(each.end_ms)}
        for each in service_windows.read(file, revision=1).windows
    ]
    lines = [f"{each['id']}: {each['start']} to {each['end']}" for each in windows]
    return {"windows": windows}, lines or ["no windows"]


def _read_drill(file: Path, warn: _Warn) -> _Understood:
    """Validate a drill file, warn of likely mistakes, and count its steps."""
    is_own = own_system.is_for_system(file)
    loaded = own_system.load(file) if is_own else drill.load(file, warn=warn)
    choose(loaded.name, loaded.needs, loaded.on)
    for warning in drill.likely_mistakes(loaded):
        warn(f"{file}: {warning}")
    counts, lines = _counts(step=len(loaded.steps))
    return {**counts, "topology": loaded.topology}, [
        f"{lines[0]} on {loaded.topology or 'your own system'}"
    ]


def _read_system(file: Path, warn: _Warn) -> _Understood:
    """Run the file of `--system` without connecting, and list what it declares."""
    system = OwnSystem.load(file)
    declared = system.file
    if not declared.can_list:
        warn(f"{file}: without a method charges, no drill and no load test with --verify can pass")
    retries = f"retry {count_of(declared.retries, 'time')} and then " if declared.retries else ""
    return {**msgspec.structs.asdict(declared), "faults": list(system.faults)}, [
        f"{declared.name}: after {declared.timeout_s:g} s without a reply, terminals "
        f"{retries}{declared.on_unknown}",
        "each terminal has its own connection"
        if declared.connection == "terminal"
        else "the terminals share a pool of connections",
        f"a booking is listed within {declared.settle_s:g} s",
        f"sends: {', '.join(['pay', *declared.methods])}",
        f"faults: {', '.join(system.faults) or 'none'}",
    ]


def _counts(**counts: int) -> _Understood:
    """Return keyword counts twice: as a dict with plural keys, and as a list of one text line."""
    line = ", ".join(count_of(number, noun) for noun, number in counts.items())
    return {f"{noun}s": number for noun, number in counts.items()}, [line]


_READERS: Final[Mapping[str, Callable[[Path, _Warn], _Understood]]] = {
    "assumptions": _read_assumptions,
    "drill": _read_drill,
    "mapping": _read_mapping,
    "notices": _read_notices,
    "system": _read_system,
    "topology": _read_topology,
    "windows": _read_windows,
}
_TABLE_READERS: Final[Mapping[str, Callable[[Path, _Warn, TableMapping], _Understood]]] = {
    "daily": _read_daily,
    "merchants": _read_merchants,
    "mix": _read_mix,
    "rate-table": _read_rate_table,
    "replay": _read_replay,
}
