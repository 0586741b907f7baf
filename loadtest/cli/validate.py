"""`kessai validate`: checks input files with the readers that the other commands use."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from deploy import topology
from deploy.cli import params
from deploy.cli.json_output import json_option, print_result
from deploy.clusters import ClusterError
from deploy.inputs.csv_table import CsvTable
from deploy.inputs.files import read_toml
from deploy.inputs.values import InputError
from deploy.local.open import choose
from deploy.merchants import registry_file
from deploy.merchants.notices import settings as notice_settings
from deploy.operations import service_windows
from loadtest.availability import assumptions
from loadtest.cli.load_options import warn
from loadtest.drills import drill
from loadtest.load.mix_file import CSV_SUFFIXES, read_mix
from loadtest.load.rate_table import RATE, read_rate_table
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.replay.rows import AMOUNT, describe_ignored

_IDENTIFYING_KEYS: Final = {
    "drill": {"method", "steps", "title", "title_ja"},
    "windows": {"window"},
    "topology": {"cluster", "sites"},
    "assumptions": {*assumptions.TABLES, "topology"},
    "mix": {"payment"},
    "merchants": {"merchant"},
    "notices": {"smtp", "webhooks"},
}
_IDENTIFYING_COLUMNS: Final = {
    "replay": AMOUNT,
    "rate-table": RATE,
    "merchants": registry_file.CONTRACTS,
}


@click.command()
@click.argument(
    "files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path)
)
@click.option(
    "--kind",
    type=params.Choice(list({**_IDENTIFYING_KEYS, **_IDENTIFYING_COLUMNS})),
    help="Default: detected from the keys.",
)
@json_option
def validate(files: tuple[Path, ...], kind: str | None, as_json: bool) -> None:
    """Check topology, drill, window, merchant and other files without starting anything.

    Exit status 0: all are valid; 1: at least one is not.
    """
    results, lines = [], []
    for file in files:
        detected, error = kind, ""
        try:
            detected = kind or _detect_kind(file)
            _check(file, detected)
        except (ClusterError, drill.DrillError, InputError, topology.TopologyError) as problem:
            error = str(problem).removeprefix(f"{file}: ")
        results.append({"file": str(file), "kind": detected, "valid": not error, "message": error})
        lines.append(f"{file}: invalid: {error}" if error else f"{file}: valid {detected} file")
    print_result(as_json, results, *lines)
    sys.exit(0 if all(each["valid"] for each in results) else 1)


def _detect_kind(file: Path) -> str:
    if file.suffix.lower() in CSV_SUFFIXES:
        for kind, column in _IDENTIFYING_COLUMNS.items():
            with suppress(InputError):
                CsvTable(file, [column])
                return kind
        return "replay"  # its reader names the problem
    table = read_toml(file)
    for kind, keys in _IDENTIFYING_KEYS.items():
        if keys & table.keys():
            return kind
    raise InputError("not recognised as a topology, drill or window file; use --kind for details")


def _check(file: Path, kind: str) -> None:
    if kind == "topology":
        topology.load(file)
    elif kind == "assumptions":
        assumptions.load_assumptions(file)
    elif kind == "mix":
        read_mix(file, warn)
    elif kind == "replay":
        if ignored := compile_replay(file, None).ignored_columns:
            warn(f"{file}: {describe_ignored(ignored)}")
    elif kind == "rate-table":
        read_rate_table(file)
    elif kind == "merchants":
        registry_file.read(file, warn)
    elif kind == "notices":
        notice_settings.load(file)
    elif kind == "windows":
        service_windows.read(file, revision=1)
    else:
        loaded = drill.load(file)
        choose(loaded.name, loaded.needs, loaded.on)
