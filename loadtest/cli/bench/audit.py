"""`kessai bench audit`: routine audit time against ledger size."""

import shutil
import tempfile
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import click
import msgspec

from deploy.cli import params
from deploy.cli.json_output import json_option
from deploy.signals import interrupt_on_signals
from deploy.state import STATE
from loadtest.bench.audit import measure
from loadtest.cli.machine_check import warn_if_busy
from node.storage import AuditFailed, StoreFailed, StoreRefused

_POSITIVE: Final = params.Integer(min=1)
_BYTES_PER_RECORD: Final = 350


@click.command("audit", context_settings={"show_default": True})
@click.option(
    "--records",
    "sizes",
    type=_POSITIVE,
    multiple=True,
    default=(100_000, 1_000_000),
    help="Ledger size; repeat the option to compare sizes.",
)
@click.option("--changes", type=_POSITIVE, default=18_000, help="Payments between two audits.")
@click.option("--rounds", type=_POSITIVE, default=5, help="Audits measured per size.")
@click.option("--full", is_flag=True, help="Also time one full audit per size.")
@json_option
def bench_audit(
    sizes: tuple[int, ...], changes: int, rounds: int, full: bool, as_json: bool
) -> None:
    """Measure a replica's routine audit at several ledger sizes.

    Of the payments between audits, 5% refund random earlier sales. No cluster is needed.
    """
    runs, log = STATE / "runs", partial(click.echo, err=True)
    needed = sum(size + changes * rounds for size in sizes) * _BYTES_PER_RECORD
    try:
        runs.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(runs).free < needed:
            raise click.ClickException(f"these ledgers need {needed / 1e9:,.1f} GB free in {runs}")
        warn_if_busy()
        with (
            interrupt_on_signals(),
            tempfile.TemporaryDirectory(prefix="audit-", dir=runs) as folder,
        ):
            found = measure(Path(folder), sizes, changes=changes, rounds=rounds, full=full, log=log)
    except (AuditFailed, StoreFailed, StoreRefused, OSError) as problem:
        raise click.ClickException(str(problem)) from problem
    if as_json:
        click.echo(msgspec.json.encode({"changes": changes, "ledgers": found}))
        return
    click.echo(f"routine audit after {changes:,} payments: median (min to max) of {rounds} rounds")
    for each in found:
        times = each.routine_s
        click.echo(
            f"{each.records:>13,} records  {median(times):.2f} s ({min(times):.2f} to "
            f"{max(times):.2f})  ratio {median(times) / median(found[0].routine_s):.2f}  "
            f"{each.disk_bytes / each.records:.0f} bytes/record  first audit {each.first_s:.1f} s"
            + (f"  full audit {each.full_s:.1f} s" if each.full_s else "")
        )
