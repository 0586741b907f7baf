"""`kessai demo --compare`: the old and the new system each lose a server, a switch and a site."""

import datetime
import shlex
import sys
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click
from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from deploy.bilingual import BilingualText
from deploy.cli.language import tr
from deploy.cli.terminal import plain_console
from deploy.clusters import ClusterError
from deploy.clusters.interface import NETWORK
from deploy.local.kinds import Kind
from deploy.local.network import namespaces
from deploy.state import STATE
from loadtest.cli.drill.execution import progress_display
from loadtest.cli.output import COLOURS, is_explaining, is_verbose, show
from loadtest.client.request import JST
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.definition.drill import Drill
from loadtest.drills.runner import RunOptions
from loadtest.drills.verdict import record
from loadtest.drills.verdict.record import DrillEvidence
from loadtest.evidence.ruling import Ruling
from loadtest.reports.words import filled, word
from loadtest.review import demo_report
from loadtest.review.demo import (
    DEMO_RATE,
    PROMISES,
    DemoResult,
    DemoSystem,
    demo_drill,
    find_systems,
)
from loadtest.review.plan import Job, ReviewError
from loadtest.review.scenarios import SWITCH, batches
from loadtest.runs.folders import create_evidence_folder, reserve_cluster_folder
from loadtest.runs.progress import CurrentStep
lazy from deploy.local.open import enter

_WIDTH: Final = 80
_LABEL_WIDTH: Final = 16
_COLUMN_WIDTHS: Final = ((14, 14), (10, 7), (11, 8))  # old and new, for each metric


def compare_systems(
    before: str, after: str, *, rate: float | None, seed: int, as_json: bool
) -> Ruling:
    """Run the failures on both topologies, write the page, print the result and return it."""
    console = plain_console(stderr=as_json)
    try:
        systems = find_systems(before, after)
    except ReviewError as problem:
        raise click.UsageError(str(problem)) from problem
    scenarios = list(PROMISES)
    switch_left_out = ""
    try:
        enter(Kind.NETNS, NETWORK, console.print, systems.values())
    except ClusterError as problem:
        scenarios.remove(SWITCH)
        switch_left_out = str(problem)
    kind = Kind.NETNS if namespaces.inside() else Kind.PROCESSES
    command = shlex.join(["kessai", *sys.argv[1:]])
    options = RunOptions(seed, STATE / "evidence", command)
    rate = rate or DEMO_RATE
    _print_paragraph(console, filled("demo_about", len(scenarios), rate), word("demo_duration"))
    measured = []
    for side, name in zip(("demo_old_system", "demo_new_system"), systems, strict=True):
        console.print(f"{tr(*word(side))} ({name})", style="bold")
        runs = []
        for batch in batches(scenarios, systems[name]):
            job = Job(name, systems[name], seed, batch)
            runs.append((job, _run_job(console, job, demo_drill(job, rate, kind), options)))
        measured.append(DemoSystem.of(runs))
    old, new = measured
    result = DemoResult(old, new, tuple(scenarios), rate, switch_left_out)
    folder = create_evidence_folder(STATE / "reports", datetime.datetime.now(JST), "demo")
    out = folder / "index.html"
    demo_report.write(result, options.evidence, out)
    _print_result(console, result, out)
    if as_json:
        click.echo(out.with_suffix(".json").read_bytes())
    return result.ruling


def _run_job(console: Console, job: Job, drill: Drill, options: RunOptions) -> DrillEvidence:
    """Run a drill on a temporary cluster, and print each failure as it begins."""
    failures = {drill.steps.index(each.faults[0]) + 1: each for each in job.batch}
    with (
        progress_display(console) as display,
        reserve_cluster_folder(STATE / "runs" / "demo") as root,
    ):

        def begin(step: CurrentStep) -> None:
            """Print the failure that a step injects, and show the progress in the status line."""
            if scenario := failures.get(step.number):
                display.log("  " + tr(*word(f"demo_{scenario.name}_fails")))
            activity = word("demo_checking" if step.number > step.of else "demo_paying")
            display.on_step(replace(step, description=tr(*activity)))

        display.on_step(CurrentStep(tr(*word("demo_starting")), 0, len(drill.steps)))
        log = display.log if is_verbose() else lambda message: None
        reporter = replace(display, log=log, on_step=begin)
        result = run_drill(drill, job.topology, root, options, reporter)
    if is_verbose() or is_explaining():
        show(console, result)
    return record.read(result.folder)


def _print_result(console: Console, result: DemoResult, page: Path) -> None:
    """Print the table, its notes and the page's path, and last the verdict on one line."""
    console.print()
    for line in _table_lines(result):
        console.print(line, soft_wrap=True)
    console.print()
    for note in demo_report.notes(result):
        _print_paragraph(console, *note)
    console.print(tr(*filled("demo_page", page)), soft_wrap=True)
    ruling = Text(tr(*word(result.ruling)).upper(), f"bold {COLOURS[result.ruling]}")
    conclusion = " ".join(tr(*demo_report.conclusion(result)).split())
    console.print(ruling, f" {conclusion}", soft_wrap=True)


def _table_lines(result: DemoResult) -> Iterator[Text]:
    """Yield the table's lines. Rich's tables have no heading that spans two columns."""
    widths = [width for pair in _COLUMN_WIDTHS for width in pair]
    metrics = [Text(tr(*each), "bold") for each in demo_report.METRICS]
    sides = [Text(tr(*each)) for each in demo_report.SIDES]
    yield _table_line("", metrics, [sum(pair) for pair in _COLUMN_WIDTHS])
    yield _table_line(tr(*word("demo_failure")), sides * len(metrics), widths)
    yield Text("-" * _WIDTH, "dim")
    for label, cells in demo_report.rows(result):
        figures = [Text(tr(*cell.text), "red" if cell.is_bad else "") for cell in cells]
        yield _table_line(tr(*label), figures, widths)


def _table_line(label: str, cells: Sequence[Text], widths: Sequence[int]) -> Text:
    """Join a label and right-aligned cells."""
    line = Text(label + " " * (_LABEL_WIDTH - cell_len(label)))
    for cell, width in zip(cells, widths, strict=True):
        line.append(" " * max(1, width - cell.cell_len))
        line.append(cell)
    return line


def _print_paragraph(console: Console, *sentences: BilingualText) -> None:
    """Print sentences and an empty line. Japanese may break anywhere, so the terminal wraps it."""
    english = textwrap.fill(" ".join(each.en for each in sentences), _WIDTH, break_on_hyphens=False)
    japanese = "\n".join(each.ja for each in sentences)
    console.print(tr(english, japanese) + "\n", soft_wrap=True)
