"""`kessai demo`, `kessai capacity` and `kessai drill`: list, inspect and run drills."""

from __future__ import annotations

import inspect
import shlex
import statistics
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from rich.console import Console
from rich.text import Text

from deploy.cli import params
from deploy.cli.errors import Interrupted
from deploy.cli.json_output import json_option, print_json, progress_printer
from deploy.cli.language import tr
from deploy.cli.options import cli_errors
from deploy.cli.terminal import plain_console
from deploy.clusters import ClusterError
from deploy.clusters.interface import NETWORK
from deploy.inputs.files import read_text
from deploy.inputs.values import InputError
from deploy.local.open import Kind, choose, enter
from deploy.state import STATE
from deploy.topology import TopologyError
from deploy.topology import find as find_topology
from loadtest.cli.console import keep_open, start_live_page, watch_option
from loadtest.cli.deprecated import planted_drills
from loadtest.cli.drill_batch import junit_option, run_batch, runnable_drills
from loadtest.cli.drill_hosts import HostDrills, HostOptions, host_options, stop
from loadtest.cli.drill_options import PagePath, find_drill, rate_option, repeat_option, seed_option
from loadtest.cli.drill_traffic import TrafficFiles, adapt_drills, fault_at_option, file_options
from loadtest.cli.output import print_summary, show
from loadtest.drills import record, targets
from loadtest.drills.drill import FOLDER, STEPS, Drill, DrillError, catalogue, find, path_of
from loadtest.drills.faults import FAULTS
from loadtest.drills.faults.process import Kill
from loadtest.drills.file_traffic import FileTraffic
from loadtest.drills.load_control import terminals_for_capacity
from loadtest.drills.runner import DrillResult, RunOptions, run_drill
from loadtest.drills.series import DrillNotRun, run_series
from loadtest.evidence.ruling import Ruling, worst
from loadtest.load.generator import GeneratorFailed
from loadtest.load.plan import Progress
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import compare
from loadtest.runs.progress import CurrentStep, ProgressReporter


def runs_as_json(drill: Drill, results: Sequence[DrillResult], ruling: Ruling) -> str:
    """The JSON document of a drill's runs. `ruling` is the worst of them."""
    figures = [each.verdict.figures for each in results if each.verdict.figures]
    document = {
        "drill": drill.name,
        "title": drill.title,
        "topology": drill.topology,
        "ruling": ruling,
        "runs": [
            {
                **msgspec.to_builtins(each.verdict),
                "broken": each.verdict.course.broken,
                "unplayed": each.verdict.course.unplayed,
                "evidence": str(each.folder.resolve()),
            }
            for each in results
        ],
        "longest_gap_ms": _spread([each.longest_gap_ms for each in figures]),
        "longest_wait_ms": _spread([each.longest_wait_ms for each in figures]),
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=2).decode()


def _spread(values: Sequence[float]) -> dict[str, float] | None:
    """Return the min, median and max of the values; None if there are none."""
    if not values:
        return None
    return {"min": min(values), "median": statistics.median(values), "max": max(values)}


@contextmanager
def progress_display(console: Console) -> Iterator[ProgressReporter]:
    """Prints a drill's events, and a live status line if `console` is a terminal."""
    current_step = ""

    def begin(step: CurrentStep) -> None:
        nonlocal current_step
        current_step = f"{min(step.number, step.of)}/{step.of} {step.description}"
        status.update(Text(current_step))

    def update(second: Progress) -> None:
        status.update(
            Text(
                f"{current_step}  {second.rate:.0f}/s  p99 {second.p99_ms:,.0f} ms  "
                f"waiting {second.waiting:,}  unknown {second.unknown:,}"
            )
        )

    def log(message: str) -> None:
        console.print(Text(message), soft_wrap=True)

    with console.status("") as status:
        yield ProgressReporter(log, update, begin)


EXIT: Final = {Ruling.PASS: 0, Ruling.FAIL: 1, Ruling.INCONCLUSIVE: 2}
_ROOT: Final = STATE / "runs" / "drill"
_KINDS: Final = {
    Kind.PROCESSES: "processes on loopback",
    Kind.NETNS: "each host in a network namespace (netns)",
    Kind.DOCKER: "each process in a container (docker)",
}


class NotRunError(click.UsageError):
    """The drill did not run, so there is no verdict."""

    exit_code = 3


class DrillCommand(click.Command):
    """A command whose exit status is a verdict. Errors exit with 3, since 2 is inconclusive."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with _as_not_run():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            with _as_not_run():
                return super().invoke(ctx)
        except KeyboardInterrupt:
            raise Interrupted("interrupted; healed and stopped") from None


@contextmanager
def _as_not_run() -> Iterator[None]:
    """Convert usage, input and cluster errors to `NotRunError`, which exits with 3."""
    try:
        with cli_errors():
            yield
    except click.ClickException as problem:
        at = problem.ctx if isinstance(problem, click.UsageError) else None
        raise NotRunError(problem.format_message(), at) from problem
    except (
        ClusterError,
        DrillError,
        GeneratorFailed,
        InputError,
        OSError,
        TopologyError,
    ) as problem:
        raise NotRunError(str(problem)) from problem


@click.command(cls=DrillCommand)
@rate_option
@seed_option
@json_option
def demo(rate: float | None, seed: int, as_json: bool) -> None:
    """Kill the leader of a temporary cluster under load.

    Starts etcd and three nodes, generates payments with Locust, kills the leader, checks for lost
    and duplicate payments, and stops everything. Takes about 30 seconds. Exit status as for
    `kessai drill run`.
    """
    drill = find("demo")
    console = plain_console(stderr=as_json)
    console.print(f"{_title(drill)}\n{drill.about}\n", soft_wrap=True)
    result = run_and_print(drill, console, rate=rate, seed=seed, root=STATE / "runs" / "demo")
    if as_json:
        click.echo(runs_as_json(drill, [result], result.verdict.ruling))
    sys.exit(EXIT[result.verdict.ruling])


@click.command(cls=DrillCommand)
@click.option(
    "--peak",
    type=params.Number(min=0, min_open=True),
    default=150.0,
    show_default=True,
    help="Planned peak, in payments per second.",
)
@click.option(
    "--topology", default="renewed-3node", show_default=True, help="A topology file or name."
)
@seed_option
@click.option(
    "--out",
    type=PagePath(),
    default=Path("capacity.html"),
    show_default=True,
    help="The HTML report.",
)
@file_options
@json_option
def capacity(
    peak: float, topology: str, seed: int, out: Path, files: TrafficFiles, as_json: bool
) -> None:
    """Measure throughput when healthy, without a node and without a site.

    Runs the drill `capacity` on a temporary cluster and writes a report. Exit status as for
    `kessai drill run`; 1 means that the capacity is too low for the peak.
    """
    console = plain_console(stderr=as_json)
    mix, peak = files.for_capacity(peak)
    # Not an exact rate: a system that cannot carry the peak is measured, and fails.
    terminals = terminals_for_capacity(peak)
    planned = _with_load(find("capacity", topology), rate=peak, terminals=terminals, mix=mix)
    if len(find_topology(planned.topology).sites) == 1:
        console.print(f"{planned.topology} has one site, so the loss of a site is not measured.")
        before_site_loss = planned.steps[: planned.steps.index(Kill("active-site"))]
        planned = msgspec.structs.replace(planned, steps=(*before_site_loss, planned.steps[-1]))
    result = run_and_print(planned, console, rate=None, seed=seed)
    page.write(compare([build(record.read(result.folder), ())]), out)
    click.echo(f"Open the report: {out}", err=as_json)
    if as_json:
        click.echo(runs_as_json(planned, [result], result.verdict.ruling))
    sys.exit(EXIT[result.verdict.ruling])


@click.group()
def drill() -> None:
    """Inject faults under load and check the result."""


drill.add_command(stop)


@drill.command("list")
@json_option
def list_(as_json: bool) -> None:
    """List the built-in drills."""
    if as_json:
        print_json([_describe(each) for each in catalogue()])
        return
    for each in catalogue():
        click.echo(
            f"{each.name:24} {_title(each)}\n"
            f"{'':24} {each.about}\n"
            f"{'':24} {each.topology}, {_KINDS[choose(each.name, each.needs, each.on)]}\n"
        )


def _describe(drill: Drill) -> dict[str, object]:
    """Return a drill's entry in the JSON listing."""
    kind = choose(drill.name, drill.needs, drill.on)
    return {
        **msgspec.structs.asdict(drill),
        "on": kind,
        "needs": sorted({"network" if need in NETWORK else need for need in drill.needs}),
        # The first release's names of `on` and `thresholds`.
        "ground": kind,
        "limits": drill.thresholds,
    }


@drill.command()
@click.argument("file", required=False, type=click.Path(path_type=Path, dir_okay=False))
def new(file: Path | None) -> None:
    """Write an example drill to FILE or standard output."""
    template = FOLDER.with_name("template.toml").read_bytes()
    if file is None:
        click.echo(template, nl=False)
        return
    if file.suffix != ".toml":
        raise click.ClickException(f"{file}: expected a name that ends in .toml")
    try:
        with file.open("xb") as output:
            output.write(template)
    except OSError as problem:
        raise click.ClickException(f"{file}: {problem.strerror}") from problem
    click.echo(f"Wrote {file}. Run it with: kessai drill run {shlex.quote(str(file))}")


@drill.command()
@click.argument("name")
@click.option("--json", is_flag=True, expose_value=False, help="Print errors as JSON too.")
def check(name: str) -> None:
    """Validate a drill and print it as JSON, with defaults."""
    try:
        found = find_drill(name)
        choose(found.name, found.needs, found.on)
    except (ClusterError, DrillError) as problem:
        raise click.ClickException(str(problem)) from problem
    print_json(found)


@drill.command("show")
@click.argument("name")
def show_(name: str) -> None:
    """Print the source of the drill NAME."""
    try:
        click.echo(read_text(path_of(name)), nl=False)
    except (DrillError, InputError) as problem:
        raise click.ClickException(str(problem)) from problem


@drill.command("steps")
@json_option
def steps_(as_json: bool) -> None:
    """List the steps, faults and targets of drill files."""
    if as_json:
        reference = {
            section: {name: _describe_step(kind) for name, kind in kinds.items()}
            for section, kinds in (("faults", FAULTS), ("steps", STEPS))
        }
        print_json({**reference, "targets": inspect.getdoc(targets)})
        return
    for title, kinds in (("Faults", FAULTS), ("Other steps", STEPS)):
        click.echo(f"{title}\n")
        for do, kind in kinds.items():
            keys = ", ".join(map(_describe_field, msgspec.structs.fields(kind)))
            click.echo(f"  {do}: {keys}" if keys else f"  {do}")
            click.echo(f"{textwrap.indent(inspect.getdoc(kind) or '', ' ' * 6)}\n")
    click.echo(f"Targets\n\n{textwrap.indent(inspect.getdoc(targets) or '', '  ')}")


def _describe_step(kind: type[msgspec.Struct]) -> dict[str, object]:
    """Return a step type's keys and description for the JSON listing."""
    return {"keys": kind.__struct_fields__, "about": inspect.getdoc(kind)}


def _title(drill: Drill) -> str:
    """Return the drill's title in the user's language."""
    return tr(drill.title, drill.title_ja)


def _describe_field(field: msgspec.structs.FieldInfo) -> str:
    """Format a drill step's key for the help listing, with its default value if it has one."""
    if field.required or field.default is None:
        return field.name
    return f"{field.name} = {msgspec.json.encode(field.default).decode()}"


@drill.command(cls=DrillCommand)
@click.argument("drills", nargs=-1, metavar="NAME...")
@click.option("--all", "run_all", is_flag=True, help="Run every built-in drill.")
@junit_option
@repeat_option
@rate_option
@seed_option
@file_options
@fault_at_option
@click.option("--topology", "-t", default="", help="A topology file or name. Default: the drill's.")
@click.option(
    "--on",
    type=params.Choice([str(kind) for kind in Kind]),
    help="Cluster backend. Default: the first local one that supports the drill's faults.",
)
@host_options
@json_option
@watch_option
@planted_drills
def run(
    drills: tuple[str, ...],
    run_all: bool,
    junit: Path | None,
    repeat: int,
    rate: float | None,
    seed: int,
    files: TrafficFiles,
    fault_at: float | None,
    topology: str,
    on: str | None,
    on_hosts: HostOptions,
    as_json: bool,
    watch: bool,
) -> None:
    """Run drills on temporary clusters, or on your hosts.

    NAME is a built-in drill or a .toml file. A failure does not stop the remaining drills.
    With --on ssh, faults are injected into the running cluster of --topology, and the first run
    that does not pass is the last.

    \b
    Exit status (of several drills: the first of 1, 3, 2, 0 that applies):
      0    every run passed
      1    failed: a threshold was missed or a checker found a violation
      2    inconclusive: --rate not reached, a fault had no effect, or no data
      3    not run: usage error, unknown drill, or unsupported on this machine
      130  interrupted; faults are removed and a temporary cluster is stopped
    """
    hosts = HostDrills(topology, on_hosts) if on == Kind.SSH else None
    if not hosts:
        on_hosts.refuse()
    named = drills
    if run_all and hosts:
        drills = (*hosts.built_in(progress_printer(as_json)), *drills)
    elif run_all:
        drills = (*runnable_drills(topology), *drills)
    if not drills:
        raise click.UsageError("Missing argument 'NAME' (or --all).")
    mix, traffic = files.for_drill(rate, fault_at)
    found = {each: _with_load(find_drill(each, topology), mix=mix) for each in drills}
    if traffic:
        found = adapt_drills(found, traffic, named)
    if hosts:
        hosts.approve(list(found.values()), rate, traffic, as_json=as_json)
    if len(drills) > 1 or junit:
        names = {argument: each.name for argument, each in found.items()}
        values = {
            "repeat": repeat,
            "rate": rate,
            "seed": seed,
            "topology": topology,
            "on": on,
            "fault-at": fault_at,
            **files.child_options,
            **(hosts.child_options if hosts else {}),
        }
        options = [f"--{key}={value}" for key, value in values.items() if value is not None]
        if watch:
            start_live_page()
        status = run_batch(names, options, junit, as_json=as_json, fail_fast=bool(hosts))
        if watch:
            keep_open()
        sys.exit(status)
    console = plain_console(stderr=as_json)
    wanted = found[drills[0]]
    if on is not None:
        wanted = msgspec.structs.replace(wanted, on=Kind(on))
    kind = Kind.SSH if hosts else choose(wanted.name, wanted.needs, wanted.on)
    if watch:
        start_live_page()
    if not hosts:
        enter(kind, wanted.needs, console.print, [find_topology(wanted.topology)])

    def run_one(number: int) -> DrillResult:
        """Run one repetition of the drill with its own seed."""
        console.print(f"{_title(wanted)}{_repeat_suffix(number, repeat)}")
        return run_and_print(
            wanted, console, rate=rate, seed=seed + number, hosts=hosts, traffic=traffic
        )

    results: list[DrillResult] = []
    for _, result in run_series(range(repeat), run_one):
        if isinstance(result, DrillNotRun):  # the next repetition would fail in the same way
            raise result.error
        results.append(result)
        if hosts and result.verdict.ruling is not Ruling.PASS:
            break
    if repeat > 1:
        print_summary(console, results)
    ruling = worst([each.verdict.ruling for each in results])
    if as_json:
        click.echo(runs_as_json(wanted, results, ruling))
    if watch:
        keep_open()
    sys.exit(EXIT[ruling])


def run_and_print(
    drill: Drill,
    console: Console,
    *,
    rate: float | None,
    seed: int,
    root: Path = _ROOT,
    hosts: HostDrills | None = None,
    traffic: FileTraffic | None = None,
) -> DrillResult:
    """Runs a drill on `hosts` or on a temporary cluster under `root`, and prints its verdict."""
    exact = rate is not None and not traffic  # with a rate table, it scaled the table
    if exact:
        drill = _with_load(drill, rate=rate)
    wanted = RunOptions(
        seed,
        STATE / "evidence",
        shlex.join(["kessai", *sys.argv[1:]]),
        exact=exact,
        traffic=traffic,
    )
    with progress_display(console) as reporter:
        if hosts:
            result = hosts.run(drill, wanted, reporter)
        else:
            result = run_drill(
                drill, drill.changed(find_topology(drill.topology)), root, wanted, reporter
            )
    show(console, result)
    return result


def _with_load(drill: Drill, **changes: object) -> Drill:
    """Return the drill with the load settings that are not None replaced."""
    given = {name: value for name, value in changes.items() if value is not None}
    return msgspec.structs.replace(drill, load=msgspec.structs.replace(drill.load, **given))


def _repeat_suffix(number: int, repeat: int) -> str:
    """Return a suffix such as " (2 of 3)", or "" for a single run."""
    return f"  ({number + 1} of {repeat})" if repeat > 1 else ""
