"""`kessai demo`, `kessai capacity` and `kessai drill`: what there is to play, and playing it."""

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
from deploy.cli.json_output import print_json
from deploy.cli.options import told
from deploy.cli.terminal import plain_console
from deploy.clusters import ClusterError
from deploy.clusters.interface import NETWORK
from deploy.local.open import Kind, choose, enter
from deploy.state import STATE
from deploy.topology import TopologyError
from deploy.topology import find as find_topology
from loadtest.cli.console import keep_open, open_beside, watch_option
from loadtest.cli.deprecated import planted_drills
from loadtest.cli.drill_options import PagePath, rate_option, seed_option
from loadtest.cli.output import show, show_repeats
from loadtest.drills import record, targets
from loadtest.drills.drill import FOLDER, STEPS, Drill, DrillError, catalogue, find, path_of
from loadtest.drills.faults import FAULTS
from loadtest.drills.runner import Doing, Played, Teller, Wanted, play
from loadtest.drills.verdict import Ruling, worst
from loadtest.load.generator import GeneratorFailed
from loadtest.load.plan import Progress
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import compare


def of_played(drill: Drill, played: Sequence[Played], ruling: Ruling) -> str:
    """One drill, played once or more often; `ruling` is that of all of them together."""
    figures = [each.verdict.figures for each in played if each.verdict.figures]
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
            for each in played
        ],
        "longest_gap_ms": _spread([each.longest_gap_ms for each in figures]),
        "longest_wait_ms": _spread([each.longest_wait_ms for each in figures]),
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=2).decode()


def _spread(values: Sequence[float]) -> dict[str, float] | None:
    if not values:
        return None
    return {"min": min(values), "median": statistics.median(values), "max": max(values)}


@contextmanager
def telling(console: Console) -> Iterator[Teller]:
    """Whom to tell, in the block. A terminal also has a line that is up to date."""
    doing = ""

    def begin(step: Doing) -> None:
        nonlocal doing
        doing = f"{min(step.number, step.of)}/{step.of} {step.words}"
        status.update(Text(doing))

    def hear(second: Progress) -> None:
        status.update(
            Text(
                f"{doing}  {second.rate:.0f}/s  p99 {second.p99_ms:,.0f} ms  "
                f"waiting {second.waiting:,}  unknown {second.unknown:,}"
            )
        )

    def say(words: str) -> None:
        console.print(Text(words), soft_wrap=True)

    with console.status("") as status:
        yield Teller(say, hear, begin)


EXIT: Final = {Ruling.PASS: 0, Ruling.FAIL: 1, Ruling.INCONCLUSIVE: 2}
_INTERRUPTED: Final = 130
_ROOT: Final = STATE / "runs" / "drill"
_KINDS: Final = {
    Kind.PROCESSES: "processes on loopback",
    Kind.NETNS: "each host in a network namespace (netns)",
    Kind.DOCKER: "each program in a container (docker)",
}


class NotPlayed(click.UsageError):
    """Nothing was played, so there is no verdict."""

    exit_code = 3


class Playing(click.Command):
    """A command whose exit status is a verdict: click's own 2 would be taken for one."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """As ever, but a wrong command line has the exit status of what was not played."""
        with _not_played():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """As ever, but Ctrl-C, SIGTERM and whatever keeps it from being played have their own."""
        try:
            with _not_played():
                return super().invoke(ctx)
        except KeyboardInterrupt:
            click.echo("interrupted; healed and stopped", err=True)
            sys.exit(_INTERRUPTED)


@contextmanager
def _not_played() -> Iterator[None]:
    try:
        with told():
            yield
    except click.ClickException as problem:
        at = problem.ctx if isinstance(problem, click.UsageError) else None
        raise NotPlayed(problem.format_message(), at) from problem
    except (ClusterError, DrillError, GeneratorFailed, OSError, TopologyError) as problem:
        raise NotPlayed(str(problem)) from problem


@click.command(cls=Playing)
@rate_option
@seed_option
def demo(rate: float | None, seed: int) -> None:
    """Thirty seconds of a payment centre that loses its leader, and the verdict.

    Starts etcd and three nodes of its own, lets Locust's terminals pay, kills the leader in the
    middle, checks that nothing was lost or settled twice, and stops everything. Exit status 0 only
    if so.
    """
    drill = find("demo")
    console = plain_console()
    console.print(f"{drill.titles}\n{drill.about}\n", soft_wrap=True)
    played = play_alone(drill, console, rate=rate, seed=seed, root=STATE / "runs" / "demo")
    sys.exit(EXIT[played.verdict.ruling])


@click.command(cls=Playing)
@click.option(
    "--peak",
    type=params.Number(min=0, min_open=True),
    default=150.0,
    show_default=True,
    help="The planned peak, payments a second.",
)
@click.option("--topology", default="renewed-3node", show_default=True, help="A file, or a name.")
@seed_option
@click.option(
    "--out",
    type=PagePath(),
    default=Path("capacity.html"),
    show_default=True,
)
def capacity(peak: float, topology: str, seed: int, out: Path) -> None:
    """How many payments a second a system carries: whole, without a node, without a site.

    Plays the drill `capacity` on a cluster of its own, and writes one page. Exit status as for
    `kessai drill run`; 1 says that it is not enough for the peak.
    """
    console = plain_console()
    # Not an exact rate: a system that cannot carry the peak is measured, and fails.
    planned = _at_rate(find("capacity", topology), peak)
    played = play_alone(planned, console, rate=None, seed=seed)
    page.write(compare([build(record.read(played.folder), ())]), out)
    click.echo(f"on a page: {out}")
    sys.exit(EXIT[played.verdict.ruling])


@click.group()
def drill() -> None:
    """Break a cluster on purpose, under load, and judge what terminals lived through."""


@drill.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the list as JSON.")
def list_(as_json: bool) -> None:
    """List the built-in drills."""
    if as_json:
        print_json([_describe(each) for each in catalogue()])
        return
    for each in catalogue():
        click.echo(
            f"{each.name:24} {each.titles}\n"
            f"{'':24} {each.about}\n"
            f"{'':24} {each.topology}, {_KINDS[choose(each.name, each.needs, each.on)]}\n"
        )


def _describe(drill: Drill) -> dict[str, object]:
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
    """Write a runnable example drill to FILE, or to standard output."""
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
def check(name: str) -> None:
    """Validate the drill NAME (or a .toml file), and print it with all defaults as JSON."""
    try:
        found = find(name)
        choose(found.name, found.needs, found.on)
    except (ClusterError, DrillError) as problem:
        raise click.ClickException(str(problem)) from problem
    print_json(found)


@drill.command("show")
@click.argument("name")
def show_(name: str) -> None:
    """How the drill NAME is written: a beginning for one of your own. `kessai drill steps` tells
    what else can stand in it."""
    try:
        click.echo(path_of(name).read_text(encoding="utf-8"), nl=False)
    except (DrillError, OSError) as problem:
        raise click.ClickException(str(problem)) from problem


@drill.command("steps")
def steps_() -> None:
    """What a drill's file can say: every step, every fault, and whom faults are done to."""
    for title, kinds in (("Faults", FAULTS), ("Other steps", STEPS)):
        click.echo(f"{title}\n")
        for do, kind in kinds.items():
            keys = ", ".join(map(_key, msgspec.structs.fields(kind)))
            click.echo(f"  {do}: {keys}" if keys else f"  {do}")
            click.echo(f"{textwrap.indent(inspect.getdoc(kind) or '', ' ' * 6)}\n")
    click.echo(f"Targets\n\n{textwrap.indent(inspect.getdoc(targets) or '', '  ')}")


def _key(field: msgspec.structs.FieldInfo) -> str:
    if field.required or field.default is None:
        return field.name
    return f"{field.name} = {msgspec.json.encode(field.default).decode()}"


@drill.command(cls=Playing)
@click.argument("name", default="", metavar="NAME")  # omitted only with --planted
@click.option("--repeat", default=1, show_default=True, type=params.Integer(1, 100))
@rate_option
@seed_option
@click.option(
    "--topology", default="", help="A file or a name in deploy/topologies; else the drill's own."
)
@click.option(
    "--on",
    type=params.Choice([str(kind) for kind in Kind]),
    help="The kind of cluster; else the first that can do all that the drill needs.",
)
@click.option(
    "--json", "as_json", is_flag=True, help="The verdict as one JSON document, and nothing else."
)
@watch_option
@planted_drills
def run(
    name: str,
    repeat: int,
    rate: float | None,
    seed: int,
    topology: str,
    on: str | None,
    as_json: bool,
    watch: bool,
) -> None:
    """Play the drill NAME (or a .toml file) on a cluster of its own.

    With --json, standard output has the document only; how it goes is told on standard error.

    \b
    Exit status:
      0    it passed, each time that it was played
      1    it failed: a limit was not kept, or something is proven wrong
      2    it is inconclusive: --rate not reached, a fault had no effect, or a checker has no answer
      3    it was not played: no such drill, not possible here, or a wrong command line
      130  it was interrupted (Ctrl-C, SIGTERM): everything is healed and stopped
    """
    if not name:
        raise click.UsageError("Missing argument 'NAME'.")
    console = plain_console(stderr=as_json)
    wanted = find(name, topology)
    if on is not None:
        wanted = msgspec.structs.replace(wanted, on=Kind(on))
    kind = choose(wanted.name, wanted.needs, wanted.on)
    if watch:
        open_beside()
    enter(kind, wanted.needs, console.print)
    played: list[Played] = []
    for number in range(repeat):
        console.print(f"{wanted.titles}{_of(number, repeat)}")
        played.append(play_alone(wanted, console, rate=rate, seed=seed + number))
    if repeat > 1:
        show_repeats(console, played)
    ruling = worst([each.verdict.ruling for each in played])
    if as_json:
        click.echo(of_played(wanted, played, ruling))
    if watch:
        keep_open()
    sys.exit(EXIT[ruling])


def play_alone(
    drill: Drill, console: Console, *, rate: float | None, seed: int, root: Path = _ROOT
) -> Played:
    """Play a drill on a cluster of its own below `root`, and show its verdict."""
    if rate is not None:
        drill = _at_rate(drill, rate)
    wanted = Wanted(
        seed, STATE / "evidence", shlex.join(["kessai", *sys.argv[1:]]), exact=rate is not None
    )
    with telling(console) as teller:
        played = play(drill, drill.changed(find_topology(drill.topology)), root, wanted, teller)
    show(console, played)
    return played


def _at_rate(drill: Drill, rate: float) -> Drill:
    return msgspec.structs.replace(drill, load=msgspec.structs.replace(drill.load, rate=rate))


def _of(number: int, repeat: int) -> str:
    return f"  ({number + 1} of {repeat})" if repeat > 1 else ""
