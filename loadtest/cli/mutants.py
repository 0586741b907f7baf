"""`kessai mutants`: mutation testing of the simulator and the drills."""

import sys
from collections.abc import Sequence
from typing import Final

import click

from deploy.cli import params
from deploy.cli.json_output import json_option, print_json, progress_printer
from deploy.state import PROJECT, STATE
from loadtest.cli.output import show_markdown
from loadtest.reports.markdown import Markers
from loadtest.runs.machine_load import count_workers
from loadtest.runs.progress import ProgressReporter
from loadtest.verification.mutants import catalogue, seeds, trials
from loadtest.verification.mutants.mutant import Mutant

SIMULATOR: Final = PROJECT / "docs" / "simulator.md"


@click.command()
@click.argument("names", nargs=-1)
@click.option("--drills", is_flag=True, help="Run drills on real nodes instead of simulating.")
@click.option(
    "--seed",
    type=params.INTEGER,
    default=1,
    show_default=True,
    help="The drills' seed, or the simulator's first seed.",
)
@click.option(
    "--days",
    type=params.INTEGER,
    default=300,
    show_default=True,
    help="Maximum simulation runs per mutant.",
)
@click.option(
    "--jobs", type=params.Integer(min=1), default=count_workers(), help="Worker processes."
)
@click.option("--write", is_flag=True, hidden=True, help="Update the table in the docs.")
@json_option
def mutants(
    names: tuple[str, ...],
    drills: bool,
    seed: int,
    days: int,
    jobs: int,
    write: bool,
    as_json: bool,
) -> None:
    """Check that known bugs are detected: all mutants, or those in NAMES.

    Exit status 0: all were detected (with --drills: by the expected check, and unmodified nodes
    passed); 1: one was missed; 2: usage error.
    """
    known = catalogue.DRILLED if drills else catalogue.SIMULATED
    unknown = sorted(set(names) - {each.name for each in known})
    if unknown:
        there = ", ".join(each.name for each in known)
        raise click.UsageError(f"no mutant {', '.join(unknown)}; there are {there}")
    if write and names:
        raise click.UsageError("--write is for the table of all mutants")
    chosen = [each for each in known if not names or each.name in names]
    if drills:
        sys.exit(_run_drills(chosen, seed, write=write, as_json=as_json))
    sys.exit(_run_simulations(chosen, seed, days, jobs, write=write, as_json=as_json))


def _run_simulations(
    chosen: Sequence[Mutant], first: int, days: int, jobs: int, *, write: bool, as_json: bool
) -> int:
    """Search simulator seeds for each mutant, and return 0 if all were detected."""
    rows = []
    for row in seeds.search([each.name for each in chosen], first=first, budget=days, jobs=jobs):
        click.echo("  ".join(row.cells), err=True)
        rows.append(row)
    if as_json:
        print_json(rows)
    else:
        show_markdown(seeds.table(rows))
    if write:
        _write(seeds.MARKERS, seeds.catalogue_summary())
    return 0 if all(row.invariant for row in rows) else 1


def _run_drills(chosen: Sequence[Mutant], seed: int, *, write: bool, as_json: bool) -> int:
    """Run the mutants' drills, and return 0 if every result is as expected."""
    log = progress_printer(as_json)
    options = trials.TrialSettings(
        STATE / "runs" / "mutants",
        STATE / "mutants",
        seed,
        ProgressReporter(log),
    )
    held = list(trials.trials(chosen))
    rows = []
    for number, trial in enumerate(held, start=1):
        log(f"\n{trial.name} in {trial.drill}  ({number} of {len(held)})")
        rows.append(trials.run_trial(trial, options))
        log(f"{rows[-1].ruling}: {rows[-1].words or 'nothing was found'}")
    if as_json:
        print_json(
            [
                {
                    "mutant": trial.name,
                    "drill": trial.drill,
                    "ruling": row.ruling,
                    "findings": row.words,
                    "ok": row.as_expected,
                }
                for trial, row in zip(held, rows, strict=True)
            ]
        )
    else:
        show_markdown(trials.table(rows))
    if write:
        _write(trials.MARKERS, trials.catalogue_table())
    return 0 if all(row.as_expected for row in rows) else 1


def _write(markers: Markers, lines: Sequence[str]) -> None:
    """Replace the marked section of the simulator's page with `lines`."""
    try:
        markers.update(SIMULATOR, lines)
    except (OSError, ValueError) as problem:
        raise click.UsageError(f"{SIMULATOR}: {problem}") from problem
