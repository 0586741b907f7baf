"""`kessai bench verdict`: the time and memory of a load test's verdict against its length."""

import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from deploy.cli import params
from deploy.cli.json_output import json_option, print_json
from deploy.signals import interrupt_on_signals
from deploy.state import STATE
from loadtest.bench.generated_run import NODES
from loadtest.bench.verdict import BenchmarkFailed, StepCost, measure
from loadtest.cli.machine_check import warn_if_busy
from loadtest.evidence.metrics import Spread
from loadtest.gate.disk_space import estimate_bytes


@click.command("verdict", context_settings={"show_default": True})
@click.option(
    "--requests",
    "sizes",
    type=params.Integer(min=2_000),
    multiple=True,
    default=(100_000, 1_000_000),
    help="Length of the run; repeat the option to compare lengths.",
)
@click.option("--verify", is_flag=True, help="Also check three ledgers with two planted faults.")
@click.option("--own-system", is_flag=True, help="Instead of ledgers, check a list of charges.")
@click.option("--rounds", type=params.Integer(min=1), default=3, help="Runs measured per length.")
@json_option
def bench_verdict(
    sizes: tuple[int, ...], verify: bool, own_system: bool, rounds: int, as_json: bool
) -> None:
    """Measure a load test's verdict and report on generated histories.

    No cluster is needed. The command fails if the verdict misses a planted fault.
    """
    warn_if_busy()
    runs = STATE / "runs"
    needed = estimate_bytes(max(sizes), len(NODES) if verify and not own_system else 0)
    verify = verify or own_system
    costs: list[StepCost] = []
    try:
        runs.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(runs).free < needed:
            raise click.ClickException(f"this run needs {needed / 1e9:,.1f} GB free in {runs}")
        for requests in sizes * rounds:
            click.echo(f"generating {requests:,} requests", err=True)
            with (
                interrupt_on_signals(),
                tempfile.TemporaryDirectory(prefix="verdict-", dir=runs) as folder,
            ):
                for cost in measure(Path(folder), requests, verify=verify, own_system=own_system):
                    click.echo(
                        f"  {cost.step}: {cost.elapsed_s:,.1f} s, {cost.peak_mib:,.0f} MiB",
                        err=True,
                    )
                    costs.append(cost)
    except (BenchmarkFailed, OSError) as problem:
        raise click.ClickException(str(problem)) from problem
    if as_json:
        print_json({"verify": verify, "steps": costs})
        return
    click.echo("\n".join(_format_costs(costs)))
    if verify:
        click.echo("every run found the planted lost payment and the planted duplicate")


def _format_costs(costs: Sequence[StepCost]) -> Iterator[str]:
    """Yield a heading, and a line for each length and step."""
    yield "CPU time: median (min to max) of the rounds; memory: the highest peak"
    for requests, step in dict.fromkeys((each.requests, each.step) for each in costs):
        rounds = [each for each in costs if (each.requests, each.step) == (requests, step)]
        cpu_s = Spread.of([each.cpu_s for each in rounds])
        yield (
            f"{requests:>13,} requests  {step:<10}  {max(e.peak_mib for e in rounds):5,.0f} MiB  "
            f"{1e6 * cpu_s.median / requests:5,.0f} s per million  "
            f"{cpu_s.median:,.1f} s ({cpu_s.least:,.1f} to {cpu_s.greatest:,.1f})"
        )
