"""`kessai capacity`: the drill `capacity`, with the user's peak, server size and limits."""

import sys
from pathlib import Path
from typing import Any

import click
import msgspec

from deploy.cli import params
from deploy.cli.json_output import json_option
from deploy.cli.terminal import plain_console
from deploy.topology import find as find_topology
from loadtest.cli.drill.execution import run_and_print, runs_as_json, with_load
from loadtest.cli.drill.exit_status import DrillCommand
from loadtest.cli.drill.options import PagePath, seed_option
from loadtest.cli.drill.traffic import TrafficFiles, file_options
from loadtest.cli.load_options import shared_limit_options, strict_option, to_thresholds
from loadtest.cli.machine_check import warn_if_busy
from loadtest.cli.output import verbose_option
from loadtest.cli.verdict_status import EXIT_CODES
from loadtest.drills.control.capacity import MAX_NODE_CPU, MIN_NODE_CPU, terminals_for_capacity
from loadtest.drills.definition.drill import Drill, find
from loadtest.drills.faults.process import Kill
from loadtest.drills.steps.load import MeasureCapacity
from loadtest.drills.verdict import record
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import compare


@click.command(
    cls=DrillCommand,
    headings={
        "peak": "Peak and servers",
        "mix": "Traffic",
        "max_p50_ms": "Limits",
        "out": "Output",
    },
)
@click.option(
    "--peak",
    type=params.Number(min=0, min_open=True),
    default=150.0,
    show_default=True,
    help="Planned peak, in requests per second.",
)
@click.option(
    "--node-cpu",
    type=params.Number(min=MIN_NODE_CPU, max=MAX_NODE_CPU),
    metavar="CORES",
    help="Check whether servers with this many of this processor's cores are enough.",
)
@click.option(
    "--topology", "-t", default="renewed-3node", show_default=True, help="A topology file or name."
)
@seed_option
@file_options
@shared_limit_options
@strict_option
@click.option(
    "--out",
    type=PagePath(),
    default=Path("capacity.html"),
    show_default=True,
    help="The HTML report.",
)
@json_option
@verbose_option
def capacity(
    peak: float,
    node_cpu: float | None,
    topology: str,
    seed: int,
    out: Path,
    files: TrafficFiles,
    as_json: bool,
    **limits: Any,
) -> None:
    """Find the size of server that a peak needs, also without a node or a site.

    Gives every node of a temporary cluster the same share of a core, and saturates the leader.
    Then holds the peak, to which the limits on latency and errors apply. Takes about three minutes,
    and writes a report. Exit status as for `kessai drill run`; 1 means that the capacity is too low
    for the peak, or that a limit was missed.
    """
    console = plain_console(stderr=as_json)
    mix, peak = files.for_capacity(peak)
    terminals = terminals_for_capacity(peak)
    planned = with_load(find("capacity", topology), rate=peak, terminals=terminals, mix=mix)
    planned = msgspec.structs.replace(
        _with_node_cpu(planned, node_cpu), thresholds=to_thresholds(**limits, at_peak=True)
    )
    if len(find_topology(planned.topology).sites) == 1:
        console.print(f"{planned.topology} has one site, so the loss of a site is not measured.")
        planned = _without_site_loss(planned)
    warn_if_busy()
    result = run_and_print(planned, console, rate=None, seed=seed)
    comparison = compare([build(record.read(result.folder), ())])
    page.write_beside_result(comparison, out, prints_json=as_json)
    click.echo(f"Open the report: {out}", err=as_json)
    if as_json:
        click.echo(runs_as_json(planned, [result], result.verdict.ruling))
    sys.exit(EXIT_CODES[result.verdict.ruling])


def _with_node_cpu(drill: Drill, node_cpu: float | None) -> Drill:
    steps = list(drill.steps)
    for number, step in enumerate(steps):
        if isinstance(step, MeasureCapacity):
            steps[number] = msgspec.structs.replace(step, node_cpu=node_cpu)
    return msgspec.structs.replace(drill, steps=tuple(steps))


def _without_site_loss(drill: Drill) -> Drill:
    before_site_loss = drill.steps[: drill.steps.index(Kill("active-site"))]
    return msgspec.structs.replace(
        drill,
        steps=(*before_site_loss, drill.steps[-1]),
        title="Capacity: healthy, and without a node",
        title_ja="処理能力：全系、ノード障害時",
    )
