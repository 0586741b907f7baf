"""The options, output and exit status of `kessai validate`."""

import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

import click

from deploy import topology
from deploy.cli import params
from deploy.cli.json_output import json_option, print_result
from deploy.cli.map_option import map_option, parse_rules
from deploy.clusters import ClusterError
from deploy.inputs.problems import MultipleInputError
from deploy.inputs.tables.csv_table import Column, is_table
from deploy.inputs.tables.mapping import (
    NO_MAPPING,
    TableMapping,
)
from deploy.inputs.tables.mapping_draft import draft_mapping
from deploy.inputs.tables.unruled_parts import UnruledPartsError
from deploy.inputs.values import InputError, quote
from deploy.merchants import registry_file
from deploy.reconciliation import daily_file
from loadtest.cli.load_options import warn
from loadtest.cli.validate.kinds import KINDS, detect_kind
from loadtest.cli.validate.summaries import READERS, TABLE_READERS
from loadtest.drills.definition import drill
from loadtest.load.rate_table import RATE
from loadtest.load.replay import rows as replay_rows
from loadtest.load.times import TIME_COLUMNS

_ALL_COLUMNS: Final[Mapping[str | None, Sequence[Column]]] = {
    "daily": daily_file.COLUMNS,
    "merchants": registry_file.COLUMNS,
    "rate-table": (*TIME_COLUMNS, RATE),
}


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
    type=params.Choice(KINDS),
    help="Default: detected from the keys or columns.",
)
@map_option
@click.option(
    "--write-map",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Draft the rules for every column and sheet of the table in this new file, and check "
    "the table with them.",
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
    if mapping and kind not in TABLE_READERS and not any(map(is_table, files)):
        raise click.UsageError("--map needs a CSV file or a workbook")
    if write_map and (
        len(files) > 1 or not (kind in TABLE_READERS if kind else is_table(files[0]))
    ):
        raise click.UsageError("--write-map needs one CSV file or workbook")
    if write_map and write_map.exists():
        raise click.UsageError(f"{write_map} exists; give --write-map a new name")
    if write_map:
        kind = _write_mapping(write_map, files[0], kind, mapping)
        mapping = parse_rules([str(write_map.absolute())])
    results, lines = [], []
    for file in files:
        result, described = _validate(file, kind, mapping, write_map)
        results.append(result)
        verdicts = [f"invalid: {error}" for error in result.errors] or [f"valid {result.kind} file"]
        lines += [f"{file}: {verdict}" for verdict in verdicts]
        lines += [f"  {each}" for each in described]
    print_result(as_json, results, *lines)
    sys.exit(0 if all(each.valid for each in results) else 1)


def _write_mapping(target: Path, file: Path, kind: str | None, mapping: TableMapping) -> str:
    """Draft a mapping for a table, even an invalid one, and return the table's kind.

    One of unknown kind counts as a replay.
    """
    read: Collection[str] | None = None
    try:
        kind = kind or detect_kind(file, mapping)
        summary, _ = TABLE_READERS[kind](file, lambda warning: None, mapping)
        read = cast("Collection[str] | None", summary.get("columns"))
    except UnruledPartsError as problem:
        read = problem.read
    except InputError:
        pass  # checking the table with the draft reports it
    try:
        draft = draft_mapping(file, _ALL_COLUMNS.get(kind, replay_rows.COLUMNS), mapping, read)
        target.write_text(draft.text, encoding="utf-8")
    except (InputError, OSError) as problem:
        raise click.ClickException(f"cannot write {target}: {problem}") from problem
    click.echo(f"Wrote {target}. Check it, then pass it with --map.", err=True)
    for heading, values in draft.ignored.items():
        click.echo(f"  It ignores {quote(heading)}: {values}", err=True)
    return kind or "replay"


def _validate(
    file: Path, kind: str | None, mapping: TableMapping, draft: Path | None
) -> tuple[_Result, list[str]]:
    """Validate an input file, such as a topology or drill; return the result and summary lines."""
    result = _Result(str(file), kind)

    def record_warning(text: str) -> None:
        """Add a warning to the file's result, and print it."""
        result.warnings.append(text.removeprefix(f"{file}: "))
        warn(text)

    try:
        result.kind = kind or detect_kind(file, mapping)
        if result.kind in TABLE_READERS:
            rules = mapping if kind or is_table(file) else NO_MAPPING
            summary, lines = TABLE_READERS[result.kind](file, record_warning, rules)
        else:
            summary, lines = READERS[result.kind](file, record_warning)
    except (ClusterError, drill.DrillError, InputError, topology.TopologyError) as problem:
        result.valid = False
        result.errors = [text.removeprefix(f"{file}: ") for text in _list_errors(problem)]
        if draft and isinstance(problem, UnruledPartsError):
            result.errors = [f"only you can decide about {problem.parts}; see the end of {draft}"]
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
