"""`kessai compare`: the same drills on the system before the renewal and on the one after it."""

from __future__ import annotations

import datetime
import fcntl
import os
import platform
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from deploy.cli import params
from deploy.cli.screenshot import photograph
from deploy.local.open import Kind, choose, enter
from deploy.state import PROJECT, STATE
from deploy.topology import find as find_topology
from loadtest.before_after import NotPlayed, Plan, Played, Real, chosen
from loadtest.cli.console import keep_open, open_beside, watch_option
from loadtest.cli.drill import Playing
from loadtest.cli.drill_options import PagePath, rate_option, seed_option
from loadtest.cli.output import show_markdown
from loadtest.client.request import JST
from loadtest.drills.drill import catalogue, find
from loadtest.drills.verdict import Ruling
from loadtest.reports import page
from loadtest.reports.compare import count, gap, services, verdict
from loadtest.reports.markdown import Markers, escape_markdown, markdown
from loadtest.reports.model import Cell, Comparison, Line
from loadtest.reports.words import filled, word

ALL_GOOD, AFTER_FAILED, NOT_KNOWN = range(3)


def exit_status(comparison: Comparison) -> int:
    """0: all was played and judged on both, and the system after the renewal passed all of it.

    1: that one failed something. 2: something is inconclusive or was not played. What the system
    before the renewal fails is a finding; equipment that one of them does not have is none, as long
    as something was judged of each drill, and of the system after the renewal.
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


RESULT: Final = Markers("<!-- result: made by `kessai compare --write` -->", "<!-- result: end -->")
TABLE: Final = Markers(
    "<!-- before and after: made by `kessai compare --write` -->",
    "<!-- before and after: end -->",
)
_HEADS: Final = (
    "drill",
    "",
    "verdict",
    "without settlement",
    "lost",
    "doubled",
    "unknown",
    "services",
    "operator steps",
)


def sentence(comparison: Comparison) -> str:
    """The verdict in one line, as the README has it."""
    assert comparison.renewal is not None, "a comparison of before and after"
    return f"**{comparison.renewal.sentence.en}**"


def lines(comparison: Comparison, played: datetime.date) -> list[str]:
    """What the terminal and docs/comparison.md have, in Markdown: the verdict, the table, what got
    worse, where and how it was played."""
    renewal = comparison.renewal
    assert renewal is not None, "a comparison of before and after"
    unplayed = [escape_markdown(f"- {name}: not played: {why}") for name, why in renewal.unplayed]
    worse = [
        f"{word('worse').en}:",
        "",
        *(f"- {escape_markdown(each.en)}" for each in renewal.worse),
        "",
    ]
    return [
        "",
        sentence(comparison),
        "",
        *markdown(_HEADS, [row for line in comparison.lines for row in _rows(line)]),
        "",
        *unplayed,
        "",
        *(worse if renewal.worse else ()),
        f"Played on {played:%d %B %Y}; nodes, etcd and terminals all on {machine()}. Again:",
        "",
        "```sh",
        f"./{renewal.command}",
        "```",
        "",
    ]


def machine() -> str:
    """The machine this runs on, in words."""
    try:
        system = platform.freedesktop_os_release()["PRETTY_NAME"]
    except (OSError, KeyError):
        system = platform.system()
    cores = len(os.sched_getaffinity(0))
    return f"a machine with {cores} processor core{'s' * (cores != 1)} ({system})"


def _rows(line: Line) -> Iterator[tuple[str, ...]]:
    names = (escape_markdown(line.title.en), f"`{line.name}`")
    for name, side, cell in zip(names, ("before", "**after**"), line.cells, strict=True):
        yield name, side, *_cell(cell)


def _cell(cell: Cell) -> tuple[str, ...]:
    if not cell.reports:
        said = filled("absent", cell.absent).en if cell.absent else word("not_played").en
        return escape_markdown(said), *[""] * 6
    return (
        verdict(cell).en.lower(),
        gap(cell),
        count(cell.lost),
        count(cell.doubled),
        count(cell.unknown),
        services(cell),
        f"{cell.operator_steps}",
    )


README: Final = PROJECT / "README.md"
PAGE: Final = PROJECT / "docs" / "comparison.md"
PICTURE: Final = PROJECT / "docs" / "before-and-after.png"


@click.command(cls=Playing)
@click.option("--quick", is_flag=True, help="Eight telling drills, in about a quarter of an hour.")
@click.option(
    "--drill", "names", multiple=True, metavar="NAME", help="Only this one; may be repeated."
)
@click.option("--repeat", default=1, show_default=True, type=params.Integer(1, 100))
@seed_option
@rate_option
@click.option("--before", default="legacy-2node", show_default=True, metavar="TOPOLOGY")
@click.option("--after", default="renewed-3node", show_default=True, metavar="TOPOLOGY")
@click.option(
    "--out",
    type=PagePath(),
    help="The page, else comparison-TIME.html; the JSON of the same is written beside it.",
)
@click.option(
    "--write", is_flag=True, help="Also bring README.md and docs/comparison.md up to date."
)
@watch_option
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
) -> None:
    """Play the same drills, with the same seed, load and timings, on the system before the renewal
    and on the one after it, and lay both beside each other.

    All of it is played in network namespaces. Without --quick or --drill: every drill that can be
    compared. Interrupted, it heals, stops, and still writes what was played until then.

    Exit status 0: everything was played and judged on both, and AFTER passed (what BEFORE fails is
    a finding); 1: AFTER failed something; 2: something is inconclusive, or was not played; 3: it
    could not begin (a wrong command line, not possible here); 130: it was interrupted.
    """
    plan = _plan(quick, names, before, after, seed, repeat, rate)
    lacking = [f"{' on '.join(where)}: {absent}" for where, absent in plan.lacking().items()]
    if not plan.playings():
        raise click.ClickException(
            f"{'; '.join(lacking)}. Choose another drill, or add that to a copy of a topology"
        )
    for each in plan.drills:
        choose(each.name, each.needs, Kind.NETNS)
    if watch:
        open_beside()
    enter(Kind.NETNS, frozenset().union(*(each.needs for each in plan.drills)), click.echo)
    _alone()
    for words in lacking:
        click.echo(f"not played, {words}")
    real = Real(plan, STATE / "runs" / "compare", STATE / "evidence", click.echo)
    try:
        fitted = real.rate()
    except NotPlayed as problem:
        raise click.ClickException(str(problem)) from problem
    if fitted < plan.rate:
        click.echo(f"both systems are played at {fitted:.0f} a second: this machine serves no more")
    plan = replace(plan, rate=fitted)
    played = Played(plan)
    played.play(replace(real, plan=plan), click.echo)
    comparison = played.comparison()
    if comparison.lines:
        now = datetime.datetime.now(JST)
        show_markdown(lines(comparison, now.date()))
        out = out or Path(f"comparison-{now:%Y%m%d-%H%M%S}.html")
        page.write(comparison, out)
        click.echo(f"{out}, {out.with_suffix('.json')}: {len(comparison.reports)} playings")
        if write and not played.unplayed:  # an interruption is in there, too
            _publish(comparison, out, now.date())
    if played.interrupted:
        raise KeyboardInterrupt
    if watch:
        keep_open()
    sys.exit(exit_status(comparison))


def _alone() -> None:
    """Two at a time would take each other's clusters away. The lock goes with this process."""
    STATE.mkdir(exist_ok=True)
    lock = os.open(STATE / "compare.lock", os.O_CREAT | os.O_RDWR)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as problem:
        raise click.ClickException("another `kessai compare` is running; let it end") from problem


def _publish(comparison: Comparison, made: Path, today: datetime.date) -> None:
    """Into the documents of this copy of the project, with a picture of the page that was made."""
    try:
        photograph(made.resolve().as_uri(), PICTURE)
        RESULT.update(README, [sentence(comparison)])
        TABLE.update(PAGE, lines(comparison, today))
    except (OSError, ValueError) as problem:
        raise click.ClickException(str(problem)) from problem
    click.echo(f"{README}, {PAGE}: brought up to date")


def _plan(
    quick: bool,
    names: tuple[str, ...],
    before: str,
    after: str,
    seed: int,
    repeat: int,
    rate: float | None,
) -> Plan:
    if before == after:
        raise click.UsageError("--before and --after are the same topology")
    # A drill of one's own is found by its file, as `kessai drill run` finds it.
    asked = {find(name).name: name for name in names}
    known = {drill.name: drill for drill in (*catalogue(), *map(find, names))}
    drills = chosen(tuple(known.values()), tuple(asked), quick=quick)
    for name in (before, after):
        find_topology(name)
    plan = Plan(drills, before, after, seed, repeat, files=asked)
    return plan if rate is None else replace(plan, rate=rate, exact=True)
