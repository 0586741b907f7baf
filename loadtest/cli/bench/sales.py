"""`kessai bench sales`: the sales site's latency by ledger size, and its cost to payments."""

from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Final

import click

from deploy.cli import extras, params
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import TopologyFile, cli_errors
from deploy.topology import Topology
from loadtest.bench.clusters import cluster_target
from loadtest.bench.output import format_spread
from loadtest.bench.rounds import interleave
from loadtest.cli.machine_check import warn_if_busy
lazy from loadtest.bench.sales import open_benchmark

_VIEWS: Final = 25


@click.command("sales", context_settings={"show_default": True})
@click.option(
    "--topology", "-t", type=TopologyFile(), default="one-site-3node", help="The cluster to start."
)
@click.option(
    "--records",
    "sizes",
    type=params.Integer(min=0),
    multiple=True,
    default=(100_000, 1_000_000),
    help="Other merchants' records; repeat the option to compare sizes.",
)
@click.option("--sales", type=params.Integer(1, 999_999), default=1000, help="Sales on the day.")
@click.option(
    "--rounds", type=params.Integer(min=1), default=5, help="Throughput pairs, at the first size."
)
@click.option("--seconds", type=params.Duration(min=1), default=8.0, help="Length of each half.")
@click.option("--views", type=params.Number(min=0.1), default=1.0, help="Pages/s under load.")
@json_option
def bench_sales(
    topology: Topology,
    sizes: tuple[int, ...],
    sales: int,
    rounds: int,
    seconds: float,
    views: float,
    as_json: bool,
) -> None:
    """Measure the sales site at several ledger sizes.

    Times one merchant's day at each size, and payments with and without page views.
    """
    extras.require("merchants")
    warn_if_busy()
    log, sites, cold, ratios = partial(click.echo, err=True), {}, {}, []
    with cli_errors(), ExitStack() as first, ExitStack() as others:
        for size in dict.fromkeys(sizes):
            log(f"building a ledger of {size:,} records")
            stack = first if size == sizes[0] else others
            ready = stack.enter_context(cluster_target("sales", topology, log, size).start())
            sites[size] = stack.enter_context(open_benchmark(ready, sales))
            cold[size] = sites[size].view_ms()
        warm = [{size: site.view_ms() for size, site in sites.items()} for _ in range(_VIEWS)]
        times = {size: [each[size] for each in warm] for size in sites}
        for size, each in times.items():
            log(f"{size:,} records: {format_spread(each, '.1f')} ms, first {cold[size]:.0f} ms")
        others.close()
        throughput = partial(sites[sizes[0]].throughput, seconds)
        throughput(0)  # warm-up
        for number, order in interleave((views, 0.0), rounds):
            rates = {rate: throughput(rate) for rate in order}
            ratios.append(rates[views] / rates[0])
            log(f"round {number}: {rates[0]:,.0f} payments/s, {rates[views]:,.0f} with views")
    print_result(
        as_json,
        {"first_view_ms": cold, "view_ms": times, "throughput_ratios": ratios},
        f"a day of {sales:,} sales: median (min to max) of {_VIEWS} interleaved views",
        *(
            f"{size:>13,} records  {format_spread(each, '.0f')} ms  "
            f"ratio {median(each) / median(times[sizes[0]]):.2f}  first view {cold[size]:.0f} ms"
            for size, each in times.items()
        ),
        f"payment throughput at {views:g} views/s: ratio {format_spread(ratios, '.2f')}",
    )
