"""`kessai compare`: runs the same drills on two topologies."""

import datetime
import fcntl
import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

import click
import msgspec

from deploy.cli.json_output import json_option, print_json, progress_printer
from deploy.local.kinds import Kind, choose
from deploy.local.open import enter
from deploy.state import PROJECT, STATE
from deploy.topology import find as find_topology
from loadtest.cli.drill.exit_status import DrillCommand
from loadtest.cli.drill.options import PagePath, rate_option, repeat_option, seed_option
from loadtest.cli.machine_check import warn_if_busy
from loadtest.cli.output import show_markdown
from loadtest.cli.watch import keep_open, start_live_page, watch_option
from loadtest.client.request import JST
from loadtest.compare.runner import (
    ClusterDrillRunner,
    ComparisonPlan,
    ComparisonRun,
    chosen,
)
from loadtest.compare.tables import TABLE, lines
from loadtest.drills.definition.drill import catalogue, find
from loadtest.evidence.ruling import Ruling
from loadtest.reports import page
from loadtest.reports.model import Comparison

ALL_GOOD, AFTER_FAILED, NOT_KNOWN = range(3)


def exit_status(comparison: Comparison) -> int:
    """Return 0 if the new system passed every drill, 1 if it failed one, and otherwise 2.

    Failures of the old system do not count. Neither does a drill that one topology lacks the
    equipment for, provided that every drill and the new system have at least one result.
    """
    after = [line.cells[-1] for line in comparison.lines]
    if any(cell.ruling is Ruling.FAIL for cell in after):
        return AFTER_FAILED
    unplayed = comparison.renewal is not None and comparison.renewal.unplayed
    known = all(
        cell.absent or cell.ruling is not Ruling.INCONCLUSIVE
        for line in comparison.lines
        for cell in line.cells
    )
    judged = [after, *(line.cells for line in comparison.lines)]
    if unplayed or not known or not all(any(each.reports for each in cells) for cells in judged):
        return NOT_KNOWN
    return ALL_GOOD


PAGE: Final = PROJECT / "docs" / "comparison.md"


@click.command(cls=DrillCommand)
@click.option("--quick", is_flag=True, help="Run eight representative drills (about 15 minutes).")
@click.option(
    "--drill", "names", multiple=True, metavar="NAME", help="Run only this drill; repeatable."
)
@repeat_option
@seed_option
@rate_option
@click.option(
    "--before",
    default="legacy-2node",
    show_default=True,
    help="The old system.",
    metavar="TOPOLOGY",
)
@click.option(
    "--after",
    default="renewed-3node",
    show_default=True,
    help="The new system.",
    metavar="TOPOLOGY",
)
@click.option(
    "--out",
    type=PagePath(),
    help="The HTML report; JSON is written beside it. Default: comparison-TIME.html.",
)
@click.option("--write", is_flag=True, hidden=True, help="Update docs/comparison.md.")
@watch_option
@json_option
def compare(
    quick: bool,
    names: tuple[str, ...],
    repeat: int,
    seed: int,
    rate: float | None,
    before: str,
    after: str,
    out: Path | None,
    write: bool,
    watch: bool,
    as_json: bool,
) -> None:
    """Run the same drills on an old and a new topology.

    Both get the same seed, load and timings, in network namespaces. By default every comparable
    drill runs. After Ctrl-C the report covers the completed runs.

    Exit status 0: the new system passed (failures of the old one do not count); 1: it failed a
    drill; 2: inconclusive or incomplete; 3: could not start; 130: interrupted.
    """
    log = progress_printer(as_json)
    plan = _plan(quick, names, before, after, seed, repeat, rate)
    lacking = [f"{' on '.join(where)}: {absent}" for where, absent in plan.lacking().items()]
    if not plan.runs():
        raise click.ClickException(
            f"{'; '.join(lacking)}. Choose another drill, or add that to a copy of a topology"
        )
    for each in plan.drills:
        choose(each.name, each.needs, Kind.NETNS)
    if watch:
        start_live_page()
    enter(
        Kind.NETNS,
        frozenset().union(*(each.needs for each in plan.drills)),
        log,
        map(find_topology, (before, after)),
    )
    _take_lock()
    warn_if_busy()
    for reason in lacking:
        log(f"not run, {reason}")
    real = ClusterDrillRunner(plan, STATE / "runs" / "compare", STATE / "evidence", log)
    comparison_run = ComparisonRun(plan)
    comparison_run.run(real, log)
    comparison = comparison_run.comparison()
    if comparison.lines:
        now = datetime.datetime.now(JST)
        if not as_json:
            show_markdown(lines(comparison, now.date()))
        out = out or Path(f"comparison-{now:%Y%m%d-%H%M%S}.html")
        page.write_beside_result(comparison, out, prints_json=as_json)
        if write and not comparison_run.unplayed:  # an interruption is in there, too
            _publish(comparison, now.date())
        log(f"Open the report: {out} (data: {out.with_suffix('.json')})")
    if comparison_run.interrupted:
        raise KeyboardInterrupt
    if as_json:
        print_json(msgspec.Raw(page.document(comparison)) if comparison.lines else comparison)
    if watch:
        keep_open()
    sys.exit(exit_status(comparison))


def _take_lock() -> None:
    """Take a lock for this process's lifetime, so that only one `kessai compare` runs."""
    STATE.mkdir(exist_ok=True)
    lock = os.open(STATE / "compare.lock", os.O_CREAT | os.O_RDWR)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as problem:
        raise click.ClickException("another `kessai compare` is running; wait for it") from problem


def _publish(comparison: Comparison, today: datetime.date) -> None:
    """Write the comparison's table into this checkout's documentation."""
    try:
        if TABLE.begin not in (page := PAGE.read_text(encoding="utf-8")):
            section = f"## Latest comparison\n\n{TABLE.begin}\n{TABLE.end}\n"
            PAGE.write_text(f"{page}\n{section}", encoding="utf-8")
        TABLE.update(PAGE, lines(comparison, today, downtime=False))  # the review has the times
    except (OSError, ValueError) as problem:
        raise click.ClickException(str(problem)) from problem
    click.echo(f"Updated {PAGE}", err=True)


def _plan(
    quick: bool,
    names: tuple[str, ...],
    before: str,
    after: str,
    seed: int,
    repeat: int,
    rate: float | None,
) -> ComparisonPlan:
    """Build the plan of drills to run on the old and new topology from the CLI options."""
    if before == after:
        raise click.UsageError("--before and --after are the same topology")
    # A name may be a file, as for `kessai drill run`.
    files = {find(name).name: name for name in names}
    known = {drill.name: drill for drill in (*catalogue(), *map(find, names))}
    drills = chosen(tuple(known.values()), tuple(files), quick=quick)
    for name in (before, after):
        find_topology(name)
    plan = ComparisonPlan(drills, before, after, seed, repeat, files=files)
    return plan if rate is None else replace(plan, rate=rate)
