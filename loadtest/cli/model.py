"""`kessai model`: model-checks the protocol with Spin."""

import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click

from deploy.cli import params
from deploy.cli.json_output import json_option, print_json
from deploy.local.tools.tool import ToolMissing
from loadtest.cli.output import show_markdown
from loadtest.reports.markdown import markdown
from loadtest.verification.model import spin as spin_binary
from loadtest.verification.model.instances import INSTANCES, MODEL_MUTANTS, Instance, find
from loadtest.verification.model.spin import SpinFailed, SpinResult, explore

_Results = tuple[list[dict[str, object]], list[str]]
"""The results as JSON objects, and as Markdown lines."""


@click.command("model")
@click.option("--quick", is_flag=True, help="Check only the small instances (about a minute).")
@click.option("--planted", is_flag=True, help="Check that breaking each rule is detected.")
@click.option(
    "--instance",
    "names",
    multiple=True,
    type=params.Choice([each.name for each in INSTANCES]),
    help="Check only this instance; repeatable.",
)
@json_option
def model(quick: bool, planted: bool, names: Sequence[str], as_json: bool) -> None:
    """Model-check the replication protocol on small clusters.

    Needs gcc; fetches Spin with apt if necessary. Exit status 0: all invariants hold and all
    required states are reachable (with --planted: every broken rule was detected).
    """
    try:
        spin = spin_binary.find(report=_log)
        _log(f"spin {spin_binary.version(spin)}")
        results, table = (
            _check_mutants(spin, quick, names)
            if planted
            else _check_instances(spin, quick, names, as_json)
        )
    except (ToolMissing, SpinFailed) as problem:
        raise click.ClickException(str(problem)) from problem
    if not results:
        raise click.UsageError("no broken rule matches these options")
    if as_json:
        print_json(results)
    else:
        show_markdown(table)
    sys.exit(0 if all(each["good"] for each in results) else 1)


def verdict(instance: Instance, found: SpinResult) -> str:
    """Describe the result of model-checking one cluster configuration with Spin."""
    if found.violated:
        return f"violated: {found.violated}"
    if not found.complete:
        return "not finished"
    missing = [each for each in instance.witnesses if each not in found.witnesses]
    return f"proves nothing, never seen: {'; '.join(missing)}" if missing else "holds"


def _check_instances(spin: Path, quick: bool, names: Sequence[str], as_json: bool) -> _Results:
    """Model-check the selected instances, and return the results and their table."""
    rows, results = [], []
    for instance in [find(name) for name in names] or [
        i for i in INSTANCES if i.quick or not quick
    ]:
        _log(f"{instance.name}: {instance.about}; {' '.join(instance.definitions())}")
        found = explore(instance, spin)
        for number, step in enumerate(found.trail, 1):
            click.echo(f"  {number:3} {step}", err=as_json)
        figures = (found.states, found.transitions, found.depth, found.seconds, found.memory_mb)
        outcome = verdict(instance, found)
        summary = {"instance": instance.name, "verdict": outcome, "good": outcome == "holds"}
        results.append(summary | asdict(found))
        rows.append((instance.name, *(f"{n:,.0f}" for n in figures), outcome))
    heads = ("instance", "states", "transitions", "depth", "s", "MB", "verdict")
    return results, markdown(heads, rows)


def _check_mutants(spin: Path, quick: bool, names: Sequence[str]) -> _Results:
    """Run Spin on each deliberately broken protocol model; return results and a Markdown table."""
    rows, results = [], []
    for bug in MODEL_MUTANTS:
        if (quick and not bug.quick) or (names and bug.instance.name not in names):
            continue
        _log(f"{bug.rule}: {bug.about}")
        found = explore(bug.instance, spin, bug.macro)
        detected = found.violated == bug.caught_by
        results.append({"planted": bug.macro, "rule": bug.rule, "good": detected, **asdict(found)})
        detected_by = (
            found.violated if detected else f"{found.violated} (expected: {bug.caught_by})"
        )
        figures = f"{found.states:,}", f"{found.depth:,}"
        rows.append((bug.rule, bug.about, bug.instance.name, *figures, detected_by))
    heads = ("rule", "broken", "instance", "states", "depth", "detected by")
    return results, markdown(heads, rows)


def _log(line: str) -> None:
    """Print a progress message to standard error."""
    click.echo(f"kessai: {line}", err=True)
