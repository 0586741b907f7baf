"""`kessai bench merchants`: the cost of the merchant registry to payments."""

import sys
from collections.abc import Sequence
from functools import partial
from statistics import median

import click

from deploy.cli import params
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import TopologyFile, cli_errors
from deploy.topology import Topology
from loadtest.bench.clusters import cluster_target
from loadtest.bench.merchants import ImportBenchmark, Phase
from loadtest.bench.output import format_spread
from loadtest.cli.machine_check import warn_if_busy


@click.command("merchants", context_settings={"show_default": True})
@click.option(
    "--topology", "-t", type=TopologyFile(), default="renewed-3node", help="The cluster to start."
)
@click.option(
    "--terminals", type=params.Integer(100, 2_000_000), default=100_000, help="Terminals to import."
)
@click.option("--rounds", type=params.Integer(min=1), default=3, help="Imports to measure.")
@click.option("--in-flight", type=params.Integer(min=1), default=64, help="Concurrent payments.")
@click.option(
    "--seconds", type=params.Duration(min=1), default=10.0, help="Length of the other measurements."
)
@json_option
def bench_merchants(
    topology: Topology, terminals: int, rounds: int, in_flight: int, seconds: float, as_json: bool
) -> None:
    """Measure a merchant registry import under full load.

    Throughput during and after each import is compared with interleaved measurements without a
    registry, on a temporary cluster. Exit status 1 if any payment fails.
    """
    warn_if_busy()
    log, found = partial(click.echo, err=True), []
    with cli_errors(), cluster_target("cluster", topology, log).start() as ready:
        for each in ImportBenchmark(ready(), terminals, in_flight, seconds).run(rounds):
            found.append(each)
            log(f"round {len(found)}/{rounds}: imported in {each.importing.seconds:.0f} s")
    phases = {
        "none": [found[0].before, *(each.after for each in found)],
        "importing": [each.importing for each in found],
        "registered": [each.registered for each in found],
    }
    ratios = {
        "importing": [each.ratio(each.importing) for each in found],
        "registered": [each.ratio(each.registered) for each in found],
    }
    failed = sum(each.failed for group in phases.values() for each in group)
    print_result(
        as_json,
        {"terminals": terminals, "phases": phases, "ratios": ratios, "failed": failed},
        f"{terminals:,} terminals, {in_flight} in flight: median (min to max) of {rounds} rounds",
        *(_line(name, group, ratios.get(name, ())) for name, group in phases.items()),
    )
    sys.exit(1 if failed else 0)


def _line(name: str, phases: Sequence[Phase], ratios: Sequence[float]) -> str:
    """Format one phase's throughput, latency and failures over all rounds."""
    failed, approved = sum(each.failed for each in phases), sum(each.approved for each in phases)
    return (
        f"{name:11}{format_spread([each.rate for each in phases], ',.0f')} requests/s  "
        f"p99 {median(each.p99_ms for each in phases):.0f} ms  "
        f"failed {failed:,} of {failed + approved:,}"
        + (f"  ratio {format_spread(ratios, '.2f')}" if ratios else "")
    )
