"""`kessai validate`: checks input files with the readers that the other commands use."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click

from deploy import topology
from deploy.cli import params
from deploy.cli.json_output import json_option, print_result
from deploy.clusters import ClusterError
from deploy.inputs.csv_table import CsvTable, is_table
from deploy.inputs.files import naming, read_toml
from deploy.inputs.header import HeaderError
from deploy.inputs.summary import count_of
from deploy.inputs.values import InputError
from deploy.local.open import choose
from deploy.merchants import registry_file
from deploy.merchants.notices import settings as notice_settings
from deploy.operations import service_windows
from deploy.topology.acquirers import check_files, likely_mistakes
from loadtest.availability import assumptions
from loadtest.cli.load_options import warn
from loadtest.client.request import Type
from loadtest.client.services import Service
from loadtest.drills import drill
from loadtest.load.mix_file import read_mix
from loadtest.load.rate_table import RATE, load_rate_table
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.replay.rows import AMOUNT
from loadtest.load.summary import report_warnings
from loadtest.load.times import TIME_COLUMNS
from node.ledger.services import BEGINS

_IDENTIFYING_KEYS: Final = {
    "drill": {"method", "steps", "title", "title_ja"},
    "windows": {"window"},
    "topology": {"cluster", "sites"},
    "assumptions": {*assumptions.TABLES, "topology"},
    "mix": {"payment"},
    "merchants": {"merchant"},
    "notices": {"smtp", "webhooks"},
}
_TABLE_COLUMNS: Final = {
    "replay": (AMOUNT, TIME_COLUMNS[0]),
    "rate-table": (RATE, TIME_COLUMNS[0]),
    "merchants": (registry_file.CONTRACTS, registry_file.COLUMNS[0]),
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
    summary: dict[str, object] = field(default_factory=dict)


@click.command()
@click.argument(
    "files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path)
)
@click.option(
    "--kind",
    type=params.Choice(list({**_IDENTIFYING_KEYS, **_TABLE_COLUMNS})),
    help="Default: detected from the keys.",
)
@json_option
def validate(files: tuple[Path, ...], kind: str | None, as_json: bool) -> None:
    """Check topology, drill, window, merchant and other files without starting anything.

    It prints what it understood of each, such as the rows read and skipped, the time span, the
    peak and the totals. Exit status 0: all are valid; 1: at least one is not.
    """
    results, lines = [], []
    for file in files:
        result, described = _validate(file, kind)
        results.append(result)
        verdict = f"valid {result.kind} file" if result.valid else f"invalid: {result.message}"
        lines += [f"{file}: {verdict}", *(f"  {each}" for each in described)]
    print_result(as_json, results, *lines)
    sys.exit(0 if all(each.valid for each in results) else 1)


def _validate(file: Path, kind: str | None) -> tuple[_Result, list[str]]:
    """Validate an input file, such as a topology or drill; return the result and summary lines."""
    result = _Result(str(file), kind)

    def record_warning(text: str) -> None:
        """Add a warning to the file's result, and print it."""
        result.warnings.append(text.removeprefix(f"{file}: "))
        warn(text)

    try:
        result.kind = kind or _detect_kind(file)
        summary, lines = _READERS[result.kind](file, record_warning)
    except (ClusterError, drill.DrillError, InputError, topology.TopologyError) as problem:
        result.valid, result.message = False, str(problem).removeprefix(f"{file}: ")
        return result, []
    result.summary = {name: each for name, each in summary.items() if name != "warnings"}
    return result, lines


def _detect_kind(file: Path) -> str:
    """Detect the kind of an input file from its columns or TOML keys."""
    if is_table(file):
        return _detect_table(file)
    table = read_toml(file, registry_file.MAX_TOML_BYTES)  # each reader applies its own limit
    if not table:
        raise InputError("is empty")
    for kind, keys in _IDENTIFYING_KEYS.items():
        if keys & table.keys():
            return kind
    raise InputError("not recognised as a topology, drill or window file; use --kind for details")


def _detect_table(file: Path) -> str:
    """Detect from a CSV file's header whether it is a replay, rate table or merchant file.

    Prefers the kind whose columns the file has, or else the first of which it has one.
    """
    for needed in (2, 1):
        for kind, columns in _TABLE_COLUMNS.items():
            try:
                if len(CsvTable(file, columns[:needed]).found) == needed:
                    return kind
            except HeaderError as problem:
                found = problem.found
            except InputError:
                return kind  # its reader reports the problem
    raise InputError(
        "has no header row with an amount (replay), a rate (rate table) or contracts (merchants)"
        f"{found}; --kind lists the accepted headings"
    )


def _read_topology(file: Path, warn: _Warn) -> _Understood:
    """Validate a topology file, count its sites and nodes, and list its acquirers."""
    loaded = topology.load(file)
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


def _read_mix(file: Path, warn: _Warn) -> _Understood:
    """Validate a traffic mix, and summarise its shares."""
    payments = read_mix(file, warn).payments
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


def _read_replay(file: Path, warn: _Warn) -> _Understood:
    """Validate a replay file, and summarise its traffic."""
    summary = compile_replay(file, None).summary
    assert summary is not None
    report_warnings(file, summary, warn)
    return vars(summary), summary.describe()


def _read_rate_table(file: Path, warn: _Warn) -> _Understood:
    """Validate a rate table, and summarise its traffic."""
    summary = load_rate_table(file).summary
    report_warnings(file, summary, warn)
    return vars(summary), summary.describe()


def _read_merchants(file: Path, warn: _Warn) -> _Understood:
    """Validate a merchant file, and count its merchants, terminals and contacts."""
    registry, summary = registry_file.read_with_summary(file, warn)
    counts, lines = _counts(
        merchant=len(registry.merchants),
        terminal=len(registry.terminals),
        contact=sum(len(each.contacts) for each in registry.merchants.values()),
    )
    return ({**vars(summary), **counts}, summary.describe() + lines) if summary else (counts, lines)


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
    loaded = drill.load(file)
    choose(loaded.name, loaded.needs, loaded.on)
    for warning in drill.likely_mistakes(loaded):
        warn(f"{file}: {warning}")
    counts, lines = _counts(step=len(loaded.steps))
    return {**counts, "topology": loaded.topology}, [f"{lines[0]} on {loaded.topology}"]


def _counts(**counts: int) -> _Understood:
    """Return keyword counts twice: as a dict with plural keys, and as a list of one text line."""
    line = ", ".join(count_of(number, noun) for noun, number in counts.items())
    return {f"{noun}s": number for noun, number in counts.items()}, [line]


_READERS: Final[Mapping[str, Callable[[Path, _Warn], _Understood]]] = {
    "assumptions": _read_assumptions,
    "drill": _read_drill,
    "merchants": _read_merchants,
    "mix": _read_mix,
    "notices": _read_notices,
    "rate-table": _read_rate_table,
    "replay": _read_replay,
    "topology": _read_topology,
    "windows": _read_windows,
}
