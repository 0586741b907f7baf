"""`kessai cutover`: from the old system to the new one (切替), and back (切戻し)."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec

from deploy.cli import params
from deploy.cli.options import cluster_of, told, topology_option
from deploy.cli.site import operator
from deploy.clusters import ClusterError
from deploy.inputs.values import did_you_mean
from deploy.local import started
from deploy.local.folder import Folder
from deploy.operations.cutover import STEP_DESCRIPTIONS, STEPS, Cutover, Step, carry_over
from deploy.operations.cutover_steps import CutoverRunner
from deploy.operations.service_windows import local, read
from deploy.state import STATE
from deploy.topology import Topology, TopologyError, find

REHEARSED: Final = STATE / "rehearsed.json"

TestPayments = Callable[[Topology, int], Sequence[str]]
"""Pays and reverses once per service, with keys derived from a Unix time in ms; lists failures."""

_TEST_PAYMENTS: Final = f"{__name__}.test_payments"


class Rehearsed(msgspec.Struct, frozen=True):
    """The last cutover that was rehearsed and passed: to which system, and how long the way back
    and a verification took."""

    topology: str
    way_back_ms: int


@click.command()
@topology_option
@click.option("--to", required=True, help="The new system's topology: a file, or a name.")
@click.option("--windows", required=True, type=click.Path(path_type=Path, exists=True))
@click.option(
    "--window",
    "name",
    type=params.IDENTIFIER,
    required=True,
    metavar="ID",
    help="The night of the switch.",
)
def plan(topology: Topology, to: str, windows: Path, name: str) -> None:
    """Check whether the cluster that is up can become the new system, and in which service window.
    Starts nothing."""
    with told():
        by_id = {each.id: each for each in read(windows, 1).windows}
        if name not in by_id:
            hint = did_you_mean(name, by_id) or f"; it has {', '.join(by_id) or 'none'}"
            raise ClusterError(f"{windows} has no window {name!r}{hint}")
        try:
            new = find(to)
        except TopologyError as problem:
            raise ClusterError(str(problem)) from problem
        Folder(started.CLUSTERS / topology.cluster).check_certificates(carry_over(topology, new))
        way_back_ms = 0
        if REHEARSED.exists():
            done = msgspec.json.decode(REHEARSED.read_bytes(), type=Rehearsed)
            way_back_ms = done.way_back_ms if done.topology == new.cluster else 0
        _show(_operator(topology).plan(new, by_id[name], way_back_ms))


@click.command("next")
@topology_option
@click.option("--instead", is_flag=True, help="Of somebody whose command has ended.")
def next_(topology: Topology, instead: bool) -> None:
    """Take the next step, or go on with one whose command was ended."""
    with told():
        taken = _operator(topology).next(instead=instead)
        click.echo(f"{taken.step} ({taken.took_ms / 1000:.1f} s): {taken.said}")
        if taken.step is Step.COPY:
            (cluster_of(topology).root / started.CUT_OVER).touch()


@click.command()
@topology_option
@click.option("--instead", is_flag=True, help="Of somebody whose command has ended.")
def back(topology: Topology, instead: bool) -> None:
    """Let the old site settle again. Refused while it lacks anything."""
    with told():
        click.echo(_operator(topology).back(instead=instead))


@click.command()
@topology_option
def status(topology: Topology) -> None:
    """The steps: who took them, when, what came of them, and what the next one waits for."""
    with told():
        _show(_operator(topology).read())


def cutover_group(pay: TestPayments) -> click.Group:
    """Build the `cutover` command group. Its verify step calls `pay`."""

    @click.group(commands=[plan, next_, back, status])
    @click.pass_context
    def cutover(context: click.Context) -> None:
        """Change to a new system step by step, with a way back (切替・切戻し)."""
        context.meta[_TEST_PAYMENTS] = pay

    return cutover


def _show(cutover: Cutover) -> None:
    window = cutover.window
    click.echo(
        f"site {cutover.old_site} -> site {cutover.new_site}, {window.id}: "
        f"{local(window.start_ms)} to {local(window.end_ms)}"
        + f", the way back by {local(cutover.back_by_ms)}"
        * bool(cutover.way_back_ms)
    )
    for step, taken in itertools.zip_longest(STEPS, cutover.taken):
        if taken is None:
            click.echo(
                f"  {'->' if step is cutover.next else '  '} {step:9} {STEP_DESCRIPTIONS[step]}"
            )
            continue
        first = taken.said.partition("\n")[0]
        click.echo(
            f"  ok {step:9} {local(taken.at_ms)} {taken.by} {taken.took_ms / 1000:.1f} s: {first}"
        )
    if cutover.begun:
        click.echo(f"{cutover.begun} has begun the next step")


def _operator(topology: Topology) -> CutoverRunner:
    pay: TestPayments = click.get_current_context().meta[_TEST_PAYMENTS]
    return CutoverRunner(
        cluster_of(topology), by=operator(), sell=partial(pay, topology), say=click.echo
    )
