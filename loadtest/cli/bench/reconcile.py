"""`kessai bench reconcile`: the cost of a reconciliation against ledger size."""

from functools import partial
from typing import Final

import click
import msgspec

from deploy.cli import params
from deploy.cli.json_output import json_option
from deploy.clusters import ClusterError
from deploy.signals import interrupt_on_signals
from loadtest.bench.reconcile import LOAD_RATE, measure
from loadtest.cli.machine_check import warn_if_busy
from loadtest.evidence.metrics import Spread
from loadtest.stress.closed_loop import BenchError

_POSITIVE: Final = params.Integer(min=1)


@click.command("reconcile", context_settings={"show_default": True})
@click.option(
    "--records",
    "sizes",
    type=_POSITIVE,
    multiple=True,
    default=(1, 1_000_000),
    help="Records before the file's day; repeat the option to compare sizes.",
)
@click.option("--rows", type=_POSITIVE, default=100_000, help="Sales in the file.")
@click.option("--rounds", type=_POSITIVE, default=3, help="Reconciliations measured per size.")
@json_option
def bench_reconcile(sizes: tuple[int, ...], rows: int, rounds: int, as_json: bool) -> None:
    """Measure the reconciliation of one file at several ledger sizes.

    Each size gets a temporary cluster of three nodes. `kessai lab clean` deletes cached ledgers.
    """
    warn_if_busy()
    try:
        with interrupt_on_signals():
            found = measure(sizes, rows=rows, repeat=rounds, log=partial(click.echo, err=True))
    except (BenchError, ClusterError, OSError) as problem:
        raise click.ClickException(str(problem)) from problem
    if as_json:
        click.echo(msgspec.json.encode({"rows": rows, "ledgers": found}))
        return
    click.echo(f"CPU time of command and cluster: median (min to max) of {rounds} rounds")
    spreads = [Spread.of([sum(run.cpu_s.values()) for run in each.runs]) for each in found]
    for each, cpu_s in zip(found, spreads, strict=True):
        loaded = each.under_load
        click.echo(
            f"{each.records:>13,} records  {cpu_s.median:.2f} s ({cpu_s.least:.2f} to "
            f"{cpu_s.greatest:.2f})  ratio {cpu_s.median / spreads[0].median:.2f}  at {LOAD_RATE} "
            f"payments/s: {loaded.failed_payments:,} failed, worst p99 {loaded.p99_ms:.0f} ms"
        )
