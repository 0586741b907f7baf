"""`kessai mutants`: is every bug found that is put in on purpose?"""

from __future__ import annotations

import datetime
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from deploy.cli import params
from deploy.cli.json_output import print_json
from deploy.state import PROJECT, STATE
from loadtest.cli.output import show_markdown
from loadtest.drills.runner import Teller
from loadtest.mutants import catalogue, seeds, trials
from loadtest.mutants.mutant import Mutant
from loadtest.reports.markdown import Markers

SIMULATOR: Final = PROJECT / "docs" / "simulator.md"
EVIDENCE: Final = PROJECT / "docs" / "evidence.md"


@click.command()
@click.argument("names", nargs=-1)
@click.option("--drills", is_flag=True, help="Have real nodes with the bug convicted by a drill.")
@click.option(
    "--seed",
    type=params.INTEGER,
    default=1,
    show_default=True,
    help="Of the drills; in the simulator the first one.",
)
@click.option(
    "--days",
    type=params.INTEGER,
    default=300,
    show_default=True,
    help="Simulated for each, at most.",
)
@click.option("--jobs", type=params.Integer(min=1), default=os.cpu_count() or 1, help="Processes.")
@click.option("--write", is_flag=True, help="Put the table of all of them into the documents.")
@click.option("--json", "as_json", is_flag=True, help="Print the simulator's results as JSON.")
def mutants(
    names: tuple[str, ...],
    drills: bool,
    seed: int,
    days: int,
    jobs: int,
    write: bool,
    as_json: bool,
) -> None:
    """Put known bugs into the product, one at a time, all or those named, and look whether the
    simulator finds each.

    Exit status 0 if each was found (with --drills: convicted for what it is guilty of, and healthy
    nodes acquitted), 1 if one was not, 2 if it was not asked for properly.
    """
    known = catalogue.CONVICTED if drills else catalogue.SIMULATED
    unknown = sorted(set(names) - {each.name for each in known})
    if unknown:
        there = ", ".join(each.name for each in known)
        raise click.UsageError(f"no mutant {', '.join(unknown)}; there are {there}")
    if write and names:
        raise click.UsageError("--write is for the table of all mutants")
    if drills and as_json:
        raise click.UsageError("--json cannot be combined with --drills")
    chosen = [each for each in known if not names or each.name in names]
    if drills:
        sys.exit(_convicted(chosen, seed, write=write))
    sys.exit(_found(chosen, seed, days, jobs, write=write, as_json=as_json))


def _found(
    chosen: Sequence[Mutant], first: int, days: int, jobs: int, *, write: bool, as_json: bool
) -> int:
    rows = []
    for row in seeds.search([each.name for each in chosen], first=first, budget=days, jobs=jobs):
        click.echo("  ".join(row.cells), err=True)
        rows.append(row)
    if as_json:
        print_json(rows)
    else:
        show_markdown(seeds.table(rows))
    if write:
        _write(SIMULATOR, seeds.MARKERS, seeds.table(rows))
    return 0 if all(row.invariant for row in rows) else 1


def _convicted(chosen: Sequence[Mutant], seed: int, *, write: bool) -> int:
    court = trials.Court(
        STATE / "runs" / "mutants",
        STATE / "mutants",
        seed,
        Teller(click.echo),
    )
    held = list(trials.trials(chosen))
    rows = []
    for number, trial in enumerate(held, start=1):
        click.echo(f"\n{trial.name} in {trial.drill}  ({number} of {len(held)})")
        rows.append(trials.hold(trial, court))
        click.echo(f"{rows[-1].ruling}: {rows[-1].words or 'nothing was found'}")
    show_markdown(trials.table(rows))
    if write:
        played = f"Played on {datetime.date.today():%d %B %Y}, with seed {seed}."
        _write(EVIDENCE, trials.MARKERS, [played, "", *trials.table(rows)])
    return 0 if all(row.just for row in rows) else 1


def _write(document: Path, markers: Markers, lines: Sequence[str]) -> None:
    try:
        markers.update(document, lines)
    except (OSError, ValueError) as problem:
        raise click.UsageError(f"{document}: {problem}") from problem
