"""The commands that every example's `ctl` has: up, down, healthy, count and demo."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import click

from deploy.cli.errors import CannotRunError, Interrupted
from deploy.clusters import ClusterError
from deploy.signals import interrupt_on_signals
from deploy.state import PROJECT
from loadtest.examples import servers

SYSTEMS: Final = ("old", "new")

system_argument: Final = click.argument("system", type=click.Choice(SYSTEMS))

_KESSAI: Final = (sys.executable, str(PROJECT / "kessai.py"))
_COMMANDS_WITHOUT_SERVERS: Final = ("up", "down", "demo")


class Counts(NamedTuple):
    """How many payments were charged less, and how many more, than their customers were told."""

    lost: int
    duplicate: int


class Case(NamedTuple):
    """One run of a demonstration."""

    name: str
    """The system's file, without `.py`."""

    system: str
    """The servers that this file pays, such as "old"."""

    expected: str
    """The verdict that the run demonstrates."""


class Demo(NamedTuple):
    """A drill file, and the systems to run it on."""

    drill: str
    cases: tuple[Case, ...] = (Case("old", "old", "fail"), Case("new", "new", "pass"))


@dataclass(frozen=True, kw_only=True)
class Example:
    """What differs between the examples. A function's argument is one of `systems`."""

    start: Callable[[], None]
    """Starts the servers of both systems."""

    is_healthy: Callable[[str], bool]

    count: Callable[[str], Sequence[int]]
    """Counts from the servers' own records, and never through the system's `charges`."""

    harms: Sequence[tuple[str, str]] = (("lost", "missing_charge"), ("duplicate", "extra_charge"))
    """For each number that `count` returns, its label and the checker that should agree."""

    demos: Mapping[str, Demo]
    """The first is the default."""

    stop: Callable[[], None] = servers.kill_all

    systems: tuple[str, ...] = SYSTEMS


def command_line(example: Example, ctl_file: str) -> click.Group:
    """Return the commands of the example whose `ctl.py` is `ctl_file`. It adds its own faults."""
    choice = click.Choice(example.systems)
    which = system_argument
    if len(example.systems) == 1:
        which = click.argument("system", type=choice, default=example.systems[0])

    @click.group()
    @click.pass_context
    def ctl(context: click.Context) -> None:
        """Start, break, repair and stop this example's servers."""
        os.chdir(Path(ctl_file).resolve().parent)
        context.with_resource(_plain_errors())
        needs_servers = context.invoked_subcommand not in _COMMANDS_WITHOUT_SERVERS
        if needs_servers and not servers.STATE.exists():
            raise CannotRunError("the servers are not up: run ./ctl up")

    @ctl.command()
    def up() -> None:
        """Start the old and the new system, and wait until they serve."""
        _refuse_if_up()
        try:
            _up(example)
        except BaseException:
            _down(example)
            raise

    @ctl.command()
    def down() -> None:
        """Stop the servers, and delete their data."""
        _down(example)

    @ctl.command()
    @which
    def healthy(system: str) -> None:
        """Exit with 0 if the system is whole, and otherwise with 1."""
        sys.exit(0 if example.is_healthy(system) else 1)

    @ctl.command()
    @which
    def count(system: str) -> None:
        """Count what the system has got wrong since `up`, without Kessai."""
        click.echo(_describe(example, _count(example, system)))

    @ctl.command()
    @click.argument("name", type=click.Choice(example.demos), default=next(iter(example.demos)))
    def demo(name: str) -> None:
        """Do everything: up, both drills, a report, and down."""
        _refuse_if_up()
        with _down_afterwards() as keep_up:
            _up(example)
            _demonstrate(example, example.demos[name], keep_up)

    return ctl


@contextmanager
def _plain_errors() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, and print expected errors without a traceback."""
    try:
        with interrupt_on_signals():
            yield
    except KeyboardInterrupt:
        raise Interrupted("Interrupted.") from None
    except ClusterError as problem:
        raise CannotRunError(str(problem)) from problem


def _refuse_if_up() -> None:
    """Fail if servers are running, so that their records are not deleted by accident."""
    if servers.is_any_running():
        raise CannotRunError("the servers are already up: run ./ctl down first")


def _up(example: Example) -> None:
    """Start both systems with empty books, and wait until they are healthy."""
    _down(example)  # a reboot leaves files behind
    servers.STATE.mkdir(mode=0o700)  # it may hold passwords
    example.start()
    for system in example.systems:
        servers.wait_until(partial(example.is_healthy, system), f"the {system} system")
    click.echo("The old and the new system are up.")


def _down(example: Example) -> None:
    """Stop the servers and delete their files."""
    example.stop()
    servers.delete_state()


def _count(example: Example, system: str) -> Sequence[int]:
    """Count once the system is healthy, because until then it may still discard payments."""
    if not example.is_healthy(system):
        click.echo(f"Waiting until the {system} system is healthy.", err=True)
        servers.wait_until(partial(example.is_healthy, system), f"the {system} system")
    return example.count(system)


@contextmanager
def _down_afterwards() -> Iterator[int]:
    """Run `./ctl down` when the block ends, even if this process is killed.

    A detached shell waits for the end of a pipe. A child that inherits the yielded descriptor
    also holds the pipe open, so a drill cannot repair, and thus restart, a server after `down`.
    """
    command = ["sh", "-c", "read -r _; exec ./ctl down"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as watchdog:
        assert watchdog.stdin is not None
        try:
            yield watchdog.stdin.fileno()
        finally:
            watchdog.communicate()


def _demonstrate(example: Example, demo: Demo, keep_up: int) -> None:
    """Run a drill on each case, and compare Kessai's counts with the servers' own."""
    rows = [("system", "verdict", "Kessai's count", "the servers' own count")]
    evidence = []
    surprises = []
    for case in demo.cases:
        before = _count(example, case.system)
        drill = ["drill", "run", demo.drill, "--system", f"{case.name}.py", "--confirm", case.name]
        result = json.loads(_kessai([*drill, "--json"], keep_up) or "{}")
        if not result.get("runs"):
            raise CannotRunError(f"the drill on {case.name}.py ended without a verdict")
        (run,) = result["runs"]
        after = _count(example, case.system)
        own = _describe(example, [now - then for now, then in zip(after, before, strict=True)])
        affected = {finding["checker"]: finding["affected"] for finding in run["findings"]}
        found = _describe(example, [affected.get(checker, 0) for _, checker in example.harms])
        rows.append((case.name, run["ruling"].upper(), found, own))
        evidence.append(run["evidence"])
        if run["ruling"] != case.expected:
            surprises.append(f"{case.name}.py should {case.expected}")
    report = Path("report.html").resolve()
    announcement = _kessai(["report", *evidence, "--out", str(report)], keep_up)
    if not announcement:
        raise CannotRunError(f"{report} could not be written")
    click.echo(announcement)
    width = max(len(by_kessai) for _, _, by_kessai, _ in rows) + 4
    for name, verdict, by_kessai, by_servers in rows:
        click.echo(f"{name:8}{verdict:14}{by_kessai:{width}}{by_servers}")
    if surprises:
        raise click.ClickException(f"unexpected verdict: {' and '.join(surprises)}")


def _describe(example: Example, counts: Sequence[int]) -> str:
    """Format counts for a person."""
    pairs = zip(example.harms, counts, strict=True)
    return ", ".join(f"{label} {count}" for (label, _), count in pairs)


def _kessai(arguments: list[str], keep_up: int) -> str:
    """Show and run a Kessai command, and return its standard output."""
    click.echo(f"\n$ kessai {' '.join(arguments)}")
    # In a session of its own, it gets one signal from here, and no second one from the terminal.
    with subprocess.Popen(
        [*_KESSAI, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        pass_fds=[keep_up],
        start_new_session=True,
    ) as process:
        try:
            return process.communicate()[0]
        except KeyboardInterrupt:
            process.terminate()
            process.communicate()
            raise
