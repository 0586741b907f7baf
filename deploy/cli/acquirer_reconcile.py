"""`kessai acquirer reconcile`: compares an acquirer's daily file with the ledger."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import datetime
from pathlib import Path
from typing import IO, Final

import click

from coordinator.runtime.atomic_files import PRIVATE
from coordinator.runtime.installation import docs_epilog
from coordinator.tls.names import CertificateError
from deploy import own_files
from deploy.cli import params
from deploy.cli.errors import CannotRunError, Interrupted
from deploy.cli.json_output import json_option
from deploy.cli.map_option import map_option
from deploy.cli.options import topology_option
from deploy.clusters import ClusterError
from deploy.inputs.tables.mapping import TableMapping
from deploy.inputs.values import InputError, clean, parse_datetime
from deploy.operations.ledger_export import open_current_ledger
from deploy.reconciliation.accounts import UnbalancedError
from deploy.reconciliation.comparison import Period, open_reconciliation
from deploy.reconciliation.daily_file import parse_business_date
from deploy.reconciliation.ledger_reader import LedgerReader
from deploy.reconciliation.model import CUT_OFF_MARGIN_MS, Finding
from deploy.reconciliation.output import format_json, format_text, write_csv
from deploy.signals import interrupt_on_signals
from deploy.topology import Topology

_IS_FINDINGS: Final = own_files.with_headings(*Finding.__struct_fields__)


@click.command(epilog=docs_epilog("reconciliation.md"))
@topology_option
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--acquirer",
    type=params.TEXT,
    default="",
    metavar="NAME",
    help="Whose file it is. Default: the acquirer that the ledger has for its RRNs.",
)
@click.option(
    "--date",
    "dates",
    type=params.Parsed("date", parse_business_date),
    multiple=True,
    help="A business date that the file covers. Repeatable. Default: those of its rows.",
)
@click.option(
    "--since",
    type=params.Parsed("time", parse_datetime),
    help="For a file that is cut by time and not by business date: its start (JST).",
)
@click.option(
    "--until",
    type=params.Parsed("time", parse_datetime),
    help="The file's cut-off time (JST). Later ledger records are not expected in it.",
)
@click.option(
    "--cut-off-margin",
    "margin_s",
    type=params.Duration(max=3600),
    default=CUT_OFF_MARGIN_MS / 1000,
    help="A record this close to --since or --until may be in the file on either side. "
    f"Default: {CUT_OFF_MARGIN_MS // 1000}s.",
)
@click.option(
    "--previous",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="The file before this one. A record at their cut-off must be in exactly one of the two.",
)
@click.option(
    "--merchant",
    "merchants",
    type=params.TEXT,
    multiple=True,
    metavar="ID",
    help="For a file that covers only some merchants: one of them. Repeatable.",
)
@click.option(
    "--compare-merchants/--no-compare-merchants",
    "compares_merchants",
    default=True,
    help="Whether the file's merchant column has the ledger's ids. Default: it does.",
)
@map_option
@click.option(
    "--csv",
    "csv_path",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Also write all findings to this file, for a spreadsheet.",
)
@json_option
def reconcile(
    topology: Topology,
    file: Path,
    acquirer: str,
    dates: Sequence[int],
    since: datetime | None,
    until: datetime | None,
    margin_s: float,
    previous: Path | None,
    merchants: Sequence[str],
    compares_merchants: bool,
    mapping: TableMapping,
    csv_path: Path | None,
    as_json: bool,
) -> None:
    """Compare an acquirer's daily FILE with the ledger.

    Accounts for every row of FILE and every card record of its period, and lists what differs
    or cannot be decided. FILE is CSV or .xlsx. The command changes nothing.

    Exit status 0: they agree; 1: differences; 2: bad input, an archived period or no current
    ledger; 130: interrupted.
    """
    if since and until and since >= until:
        raise click.UsageError("--since must be before --until")
    is_margin_raised = 1000 * margin_s > CUT_OFF_MARGIN_MS
    if since and until and is_margin_raised and 2 * margin_s >= (until - since).total_seconds():
        raise click.UsageError("--cut-off-margin must be less than half of the period")
    if previous and os.path.realpath(previous) == os.path.realpath(file):
        raise click.UsageError("--previous must be the file before FILE, and not FILE itself")
    since_ms, until_ms = (round(1000 * t.timestamp()) if t else None for t in (since, until))
    ids = tuple(sorted(set(map(clean, merchants))))
    period = Period(tuple(sorted(set(dates))), since_ms, until_ms, ids, round(1000 * margin_s))
    with (
        _exit_without_result(),
        open_reconciliation(file, mapping) as reconciliation,
    ):
        for each in filter(None, (file, previous)):
            if csv_path and _is_same_file(csv_path, each):
                raise InputError(f"--csv would overwrite the acquirer's file {each}")
        if csv_path:
            own_files.require_replaceable(csv_path, _IS_FINDINGS)
        if previous:
            reconciliation.read_previous(previous)
        with (
            open_current_ledger(topology.control_endpoints) as export,
            closing(LedgerReader(export, topology.limits.message_bytes)) as ledger,
        ):
            summary = reconciliation.compare(
                ledger, period, acquirer, topology.acquirers, compares_merchants=compares_merchants
            )
        if csv_path:
            with _open_output(csv_path) as output:
                write_csv(output, reconciliation.read_findings)
            own_files.record(csv_path)
        for warning in summary.warnings:
            click.echo(f"Warning: {warning}", err=True)
        format_lines = format_json if as_json else format_text
        for line in format_lines(summary, reconciliation.read_findings):
            click.echo(line)
    sys.exit(0 if summary.agrees else 1)


def _is_same_file(output: Path, table: Path) -> bool:
    """Whether a path leads to a table's file. The table's name may end in `#SHEET`."""
    names = (table.name[:at] for at, each in enumerate(f"{table.name}#") if at and each == "#")
    files = (table.with_name(name) for name in names)
    return output.exists() and any(each.exists() and each.samefile(output) for each in files)


@contextmanager
def _exit_without_result() -> Iterator[None]:
    """Give failures and interrupts an exit status that cannot be mistaken for differences."""
    try:
        with interrupt_on_signals():
            yield
    except (CertificateError, ClusterError, InputError, OSError, UnbalancedError) as problem:
        raise CannotRunError(str(problem)) from problem
    except KeyboardInterrupt:
        raise Interrupted("Interrupted; there is no result.") from None


@contextmanager
def _open_output(path: Path) -> Iterator[IO[str]]:
    """Open a private CSV file for writing, and remove it again unless the block completes."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, PRIVATE)
    except OSError as problem:
        raise InputError(f"--csv: cannot write {path}: {problem.strerror}") from problem
    try:
        with open(descriptor, "w", encoding="utf-8", newline="") as output:
            if path.is_file():  # it may be an earlier one, with another mode
                os.fchmod(descriptor, PRIVATE)
            yield output
    except BaseException:
        if path.is_file() and not path.is_symlink():
            path.unlink()
        raise
