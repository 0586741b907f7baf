"""`kessai review`: compares topologies and attributes the results to design changes."""

import re
import shlex
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from msgspec import UNSET
from msgspec.structs import replace

from coordinator.runtime.installation import docs_epilog
from deploy.cli import params
from deploy.cli.errors import Interrupted
from deploy.cli.extras import require
from deploy.cli.json_output import json_option
from deploy.cli.screenshot import save_screenshot
from deploy.cli.terminal import plain_console
from deploy.clusters.interface import NETWORK
from deploy.inputs import values
from deploy.local.kinds import Kind
from deploy.state import PROJECT
from loadtest.availability.assumptions import Assumptions, load_assumptions
from loadtest.availability.measurements import (
    FILE_NAME,
    SHIPPED,
    save_measurements,
    update_measurements,
)
from loadtest.cli import review_outputs as outputs
from loadtest.cli.drill.exit_status import DrillCommand
from loadtest.cli.drill.options import settled_option
from loadtest.cli.machine_check import warn_if_busy
from loadtest.cli.output import is_verbose, verbose_option
from loadtest.drills.definition.aliases import scenario_of
from loadtest.review import published
from loadtest.review.combined import combine, merge
from loadtest.review.plan import DEFAULT_LATENCY_RATE, DEFAULT_RATE, Plan, ReviewError
from loadtest.review.scenarios import SCENARIOS
from loadtest.review.store import ReviewStore
from loadtest.review.summary import Review, summarise
from loadtest.review.yearly import measurements
from loadtest.runs.machine_load import measure_busy_share
lazy from deploy.local.open import enter
lazy from loadtest.cli.drill.execution import progress_display
lazy from loadtest.compare.tables import machine
lazy from loadtest.review import (  # needs an extra
    choice_file,
    manual,  # needs an extra
    page,
    terminal,
)
lazy from loadtest.review.modelled import check_overrides  # needs an extra
lazy from loadtest.review.runner import run_missing, run_on_cluster

MAX_NODES: Final = 9
_ALL: Final = "all"
_PICTURE: Final = PROJECT / "docs" / "review.png"


def parse_counts(text: str) -> tuple[int, ...]:
    """Parses node counts such as `2,3,5`. Raises `ValueError`."""
    counts = tuple(map(values.parse_integer, re.findall(r"[^\s,、]+", values.clean(text))))
    if not counts or not all(1 <= count <= MAX_NODES for count in counts):
        raise ValueError(f"expected numbers from 1 to {MAX_NODES}, such as 2,3,5, not {text!r}")
    return counts


def parse_scenarios(text: str) -> tuple[str, ...]:
    """Parses scenario names such as `leader,site`, or `all`. Raises `ValueError`."""
    names = re.findall(r"[^,、]+", values.clean(text)) or [text]
    return tuple(
        values.parse_choice(scenario_of(each.strip()), [*SCENARIOS, _ALL]) for each in names
    )


@click.command(cls=DrillCommand, epilog=docs_epilog("review.md"))
@click.argument("topologies", nargs=-1, type=params.TEXT, metavar="[TOPOLOGY]...")
@click.option(
    "--published",
    "use_published",
    is_flag=True,
    help="Start no cluster, and decide from the published measurements. Your runs in --out "
    "replace them, scenario by scenario, and a TOPOLOGY or another size is estimated.",
)
@click.option(
    "--design",
    type=params.TEXT,
    metavar="TOPOLOGY",
    help="The design under review. Default: the last TOPOLOGY of a new review.",
)
@click.option(
    "--nodes",
    type=params.Parsed("counts", parse_counts),
    help="Add the design with these numbers of nodes per site, such as 2,3,5.",
)
@click.option(
    "--rtt-ms",
    type=params.Duration("ms", max=1000),
    help="Round-trip time between the sites. Default: each topology's rtt_ms; with --published, "
    "a TOPOLOGY's applies to all, or else the measured one.",
)
@click.option(
    "--quick/--full",
    default=None,
    help="One run of each scenario, or three (the default).",
)
@click.option(
    "--crashes-only/--all-failures",
    default=None,
    help="Leave out hangs, vanished hosts, slow disks and the loss of both sites, "
    "or include them (the default).",
)
@click.option(
    "--scenario",
    "scenarios",
    type=params.Parsed("names", parse_scenarios),
    multiple=True,
    help="Run only these scenarios, such as leader,site-hangs. Repeatable. "
    f"`{_ALL}` removes an earlier choice.",
)
@click.option(
    "--acquirers/--no-acquirers",
    default=None,
    help="Add test acquirers to each topology that has none, and count the customers who are "
    "charged without a sale and the payments that a failover declines.",
)
@click.option("--repeat", type=params.Integer(1, 100), help="Total runs of each scenario.")
@click.option(
    "--rate", type=params.Number(min=1), help=f"Requests per second. Default: {DEFAULT_RATE:g}."
)
@click.option(
    "--latency-rate",
    type=params.Number(min=1),
    help="Requests per second while latency is measured; it must leave the machine half idle. "
    f"Default: --rate if given, otherwise {DEFAULT_LATENCY_RATE:g}.",
)
@settled_option
@click.option(
    "--attribution/--no-attribution",
    default=None,
    help="Also run the design without each of its changes (the default).",
)
@click.option(
    "--assumptions",
    type=click.Path(path_type=Path),
    help="Your targets, prices, failure rates and repair times; see "
    "`kessai availability --template`.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default="review",
    show_default=True,
    help="The review directory.",
)
@click.option("--no-run", is_flag=True, help="Only write the page from the stored results.")
@click.option("--write", is_flag=True, hidden=True, help="Publish the results in this checkout.")
@verbose_option
@json_option
def review(
    use_published: bool,
    assumptions: Path | None,
    out: Path,
    no_run: bool,
    write: bool,
    as_json: bool,
    **settings: Any,
) -> None:
    """Compare topologies, and show what each design change buys.

    TOPOLOGY is a built-in name or a file; the default is legacy-2node and renewed-3node. The review
    directory remembers its settings and results, so running the command again resumes, and adding
    a topology or raising --repeat runs only what is missing.

    Exit status 0: complete; 1: a check failed; 2: incomplete;
    3: could not start; 130: interrupted.
    """
    require("review")
    try:
        assumed, store = load_assumptions(assumptions), ReviewStore(out)
        outputs.require_replaceable(out, with_measurements=not use_published)
        if use_published:
            _refuse_measuring_options(settings)
            interrupted = False
            own = store.plan, store.runs
            _, sizes = published.load(published.SIZES)
            added = settings["topologies"], settings["nodes"] or ()
            results = combine(published.load(), own, settings["rtt_ms"], *added, further=sizes)
            check_overrides(results, assumed)
            out.mkdir(parents=True, exist_ok=True)
        else:
            if no_run and not store.runs:
                raise ReviewError(
                    f"{out} holds no results; use the published ones with --published, "
                    "or run the review without --no-run"
                )
            store.plan = _apply_options_to_plan(store.plan, **settings)
            _check_selection(store.plan, write)
            check_overrides(summarise(store.plan, ()), assumed)
            interrupted = not no_run and not _run(store, as_json)
            results = summarise(store.plan, store.runs)
            save_measurements(out / FILE_NAME, measurements(results))
        _report(results, assumed, store, show=not interrupted, as_json=as_json)
        if write and use_published:
            _publish_again(results, store)
            _update_generated_files(assumed)
        elif write:
            _publish(results, store, assumed)
    except (values.InputError, ReviewError) as problem:
        raise click.ClickException(str(problem)) from problem
    if interrupted:
        options = ["--out", str(out), *(["--assumptions", str(assumptions)] if assumptions else [])]
        click.echo(f"Interrupted; resume with: kessai review {shlex.join(options)}", err=True)
        sys.exit(Interrupted.exit_code)
    sys.exit(1 if results.check_failed else 2 if results.missing else 0)


def _refuse_measuring_options(settings: dict[str, Any]) -> None:
    """Raise `ReviewError` if `--published` comes with an option that chooses what is measured."""
    given = {name for name, value in settings.items() if value not in (None, ())}
    given -= {"rtt_ms", "topologies", "nodes"}
    names = ["/".join(e.opts + e.secondary_opts) for e in review.params if e.name in given]
    if names:
        raise ReviewError(
            f"--published measures nothing, so it cannot take {', '.join(names)}; measure without "
            "--published first, and then use the same --out"
        )


def _apply_options_to_plan(
    plan: Plan,
    topologies: Sequence[str],
    design: str | None,
    scenarios: Sequence[Sequence[str]],
    **settings: Any,
) -> Plan:
    """Return the stored review plan, overridden by the command-line options that were given."""
    given = {key: value for key, value in settings.items() if value is not None}
    if names := {name for group in scenarios for name in group}:
        chosen = () if _ALL in names else (name for name in SCENARIOS if name in names)
        given["chosen_scenarios"] = tuple(chosen)
        given["later_scenarios"] = tuple(each for each in plan.later_scenarios if each not in names)
    if "rate" in given and (not plan.topologies or given["rate"] != plan.rate):
        given.setdefault("latency_rate", given["rate"])
    if given.get("acquirers") is False:
        given["acquirers"] = UNSET  # as in a review that never had the option
    if given.get("quick", plan.quick) != plan.quick:
        given.setdefault("repeat", 1 if given["quick"] else Plan().repeat)
    return replace(plan, **given).with_topologies(topologies, design)


def _check_selection(plan: Plan, write: bool) -> None:
    """Raise `ReviewError` if `--scenario` matches nothing, or `--write` cannot publish it."""
    if write:
        published.check_publishable(plan)
    if not any(plan.missing([])):
        design = plan.topologies[plan.design]
        reasons = (f"{s.name}: {s.unsupported(design)}" for s in plan.scenarios(plan.design))
        raise ReviewError(f"no chosen scenario applies to {plan.design} ({'; '.join(reasons)})")


def _run(store: ReviewStore, as_json: bool) -> bool:
    """Run the design review's drills that have no result yet; return False on Ctrl-C."""
    console, plan = plain_console(stderr=as_json), store.plan
    if jobs := list(plan.missing(store.runs)):
        enter(Kind.NETNS, NETWORK, console.print, [job.topology for job in jobs])
    with store.locked(), progress_display(console) as display:
        if jobs:
            warn_if_busy()
        store.save()
        if store.runs:
            usable = len(plan.current(store.runs))
            display.log(f"Reusing {usable} of {len(store.runs)} stored runs; {len(jobs)} to go.")
        try:
            execute = partial(run_on_cluster, store, display)
            run_missing(store, execute, machine(), display.log, measure_busy_share)
        except KeyboardInterrupt:
            return False
    return True


def _report(
    results: Review, assumed: Assumptions, store: ReviewStore, *, show: bool, as_json: bool
) -> None:
    """Write the review's HTML and JSON, and print its decision, or with `--verbose` all of it."""
    folder = store.folder
    outputs.require_replaceable(folder)  # again, because a review can take hours
    estimates, decision = page.write(results, assumed, folder)
    outputs.record(folder)
    html, document = folder / page.PAGE, folder / page.DOCUMENT
    if show and as_json:
        click.echo(document.read_bytes())
    elif show:
        terminal.show(results, estimates, decision, verbose=is_verbose())
    copies = f"{folder / page.MARKDOWN}, {folder / page.SPREADSHEET}"
    click.echo(f"The decision to take away: {copies}", err=as_json)
    if path := choice_file.find_path(decision, folder):
        click.echo(f"The choice as a topology: {folder / path}", err=as_json)
    if command := choice_file.format_command(results, decision, folder, store.plan):
        click.echo(f"To measure it: {command}", err=as_json)
    click.echo(f"Open the review: {html} (data: {document})", err=as_json)


def _publish(results: Review, store: ReviewStore, assumed: Assumptions) -> None:
    """Make a review this checkout's published one, if it is complete and failed no check."""
    path = published.choose_path(store.plan)
    if results.missing or results.check_failed:
        click.echo(f"{path} was not updated: the review is incomplete or failed", err=True)
        return
    published.save(store.plan, store.runs)
    click.echo(f"Updated {path}", err=True)
    _update_generated_files(assumed)


def _publish_again(results: Review, store: ReviewStore) -> None:
    """Replace the published runs of scenarios that were measured again. Raises `ReviewError`."""
    plan, runs = published.load()
    if own := plan.current(store.runs):
        merged = merge(runs, own)
        if results.check_failed or any(plan.missing(merged)):
            raise ReviewError(f"--write needs {plan.repeat} passed runs of each measured scenario")
        published.save(plan, merged)


def _update_generated_files(assumed: Assumptions) -> None:
    """Regenerate what derives from the published review. Only the picture uses `assumed`."""
    results = combine(published.load())
    sizes = measurements(summarise(*published.load(published.SIZES)))
    update_measurements(SHIPPED, measurements(results), others=sizes)
    manual.write()
    with tempfile.TemporaryDirectory() as folder:
        page.write(results, assumed, Path(folder))
        save_screenshot(Path(folder, page.PAGE).as_uri(), _PICTURE, "1200,1975")
    click.echo(f"Updated {SHIPPED}, {manual.PAGE}, its chart and {_PICTURE}", err=True)
