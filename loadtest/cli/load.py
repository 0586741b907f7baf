"""`kessai load`: runs a load test against a running cluster and checks its thresholds."""

from __future__ import annotations

import datetime
import json
import math
import os
import secrets
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final, NoReturn

import click
from click.core import ParameterSource

from deploy.cli.deprecated import removed_option
from deploy.cli.errors import CannotRunError, Interrupted
from deploy.cli.json_output import json_option, progress_printer
from deploy.cli.options import cli_errors, require_reachable, topology_option
from deploy.cli.params import INTEGER, Duration, Integer, Number
from deploy.clusters.directory import directory
from deploy.state import STATE
from deploy.topology import Topology
from kessai_client.endpoints import Directory
from loadtest.cli.output import progress_line
from loadtest.cli.params import ChoiceWithRemoved, OutputFile
from loadtest.client import history_file
from loadtest.client.request import JST, date_of
from loadtest.drills.verdict import Ruling, worst
from loadtest.evidence.metrics import Figures, NothingMeasured, measure
from loadtest.load.generator import Generator, GeneratorFailed, environment, web_page
from loadtest.load.plan import LoadPlan
from loadtest.load.preflight import certificate_problem
from loadtest.load.schedule import CATALOGUE, Profile
from loadtest.load.verdict import LoadThresholds, check, served_share

_INTERRUPTED: Final = 130
_EXIT: Final = {Ruling.PASS: 0, Ruling.FAIL: 1, Ruling.INCONCLUSIVE: 2}
_MARKS: Final = {Ruling.PASS: "ok", Ruling.FAIL: "NO", Ruling.INCONCLUSIVE: "??"}

_RATE: Final = Number(min=0, min_open=True, max=1_000_000)
_MS: Final = Duration("ms")
_COUNT: Final = Integer(min=0)

_USE_CAPACITY: Final = "`kessai capacity --peak RATE` finds the highest sustainable rate"
_USE_LOCUST: Final = (
    "run loadtest/load/locustfile.py with Locust's --processes, or --master and --worker"
)
_REMOVED_PROFILES: Final = {
    "ramp": _USE_CAPACITY,
    "n-minus-one": "run `kessai drill run load-at-n-minus-one`",
}


@click.command()
@topology_option
@click.option(
    "--profile",
    type=ChoiceWithRemoved(list(CATALOGUE), _REMOVED_PROFILES),
    default="steady",
    show_default=True,
    help="; ".join(f"{each.name}: {each.about}" for each in CATALOGUE.values()) + ".",
)
@click.option("--rate", type=_RATE, help="Peak requests/s of all terminals; must be reached.")
@click.option("--duration", type=Duration(min_open=True), help="Run time, such as 90 or 10m.")
@click.option("--terminals", type=Integer(1, 5000), help="Number of terminals.")
@click.option("--seed", type=INTEGER, default=1, show_default=True, help="Random seed.")
@click.option("--max-p99-ms", type=_MS, help="Threshold for the p99 latency of payments.")
@click.option("--max-wait-ms", type=_MS, help="Threshold for the maximum latency of payments.")
@click.option("--max-gap-ms", type=_MS, help="Threshold for the longest downtime.")
@click.option("--max-unknown", type=_COUNT, help="Results unknown at the end.  [default: 0]")
@click.option("--max-refused", type=_COUNT, help="Refused requests; a decline is not a refusal.")
@click.option(
    "--max-refused-percent",
    type=Number(0, 100),
    help="Refused requests as a percentage.  [default: 1, unless --max-refused is given]",
)
@click.option("--max-unsent", type=_COUNT, help="Requests that were never sent.  [default: 0]")
@click.option("--html", type=OutputFile(), help="Write Locust's HTML report.")
@click.option("--csv", type=OutputFile(), help="File name prefix for Locust's CSV statistics.")
@json_option
@click.option("--web", is_flag=True, help="Control the test from Locust's web UI.")
@click.option(
    "--web-port",
    type=Integer(1, 65535),
    default=8089,
    show_default=True,
    help="Port of the web UI.",
)
@click.option("--peak", type=_RATE, hidden=True)
@click.option(
    "--pattern",
    type=ChoiceWithRemoved(["poisson"], {"constant": "omit it; arrivals are always Poisson"}),
    hidden=True,
    expose_value=False,
)
@removed_option("--min-rate", _USE_CAPACITY)
@removed_option("--workers", _USE_LOCUST)
@removed_option("--away", _USE_LOCUST)
@removed_option("--master-host", _USE_LOCUST)
@removed_option("--master-port", _USE_LOCUST)
def load(
    topology: Topology,
    profile: str,
    rate: float | None,
    peak: float | None,
    duration: float | None,
    terminals: int | None,
    seed: int,
    html: Path | None,
    csv: Path | None,
    as_json: bool,
    web: bool,
    web_port: int,
    **limits: float | None,
) -> None:
    """Run a load test against a running cluster (see `kessai up`).

    Exit status 0: passed, 1: failed, 2: inconclusive or could not run, 130: interrupted.
    """
    if web:
        unsupported = {"seed", "as_json", *limits} - {"max_p99_ms"}
        if profile != "steady":
            unsupported.add("profile")
        _refuse_options(unsupported, "cannot be used with --web")
    else:
        _refuse_options({"web_port"}, "needs --web")
    usual = _with_rates(CATALOGUE[profile], rate, peak)
    wanted = replace(
        usual, duration_s=duration or usual.duration_s, terminals=terminals or usual.terminals
    )
    options = [f"--{name}={path}" for name, path in (("html", html), ("csv", csv)) if path]
    say = progress_printer(as_json)
    with _status_2(), cli_errors():
        nodes = _reachable_nodes(topology)
        if web:
            options += [f"--max-p99-ms={limits['max_p99_ms'] or 0}"]
            options += [f"--run-time={math.ceil(duration)}"] if duration else []
            _exec_web_ui(nodes, wanted, options, web_port)
        path, interrupted = _run(nodes, wanted, seed, options, say)
        try:
            history = history_file.read([path])
            figures = measure(history)
        except (NothingMeasured, history_file.HistoryError, OSError):
            if interrupted:
                raise KeyboardInterrupt from None
            raise
    say(f"\n{_summary(figures)}\nhistory: {path}")
    served = served_share(history, figures, wanted) if rate or peak else None
    checks = [] if interrupted else check(figures, LoadThresholds(**limits), served)
    ruling = Ruling.INCONCLUSIVE if interrupted else worst(each.ruling for each in checks)
    for each in checks:
        say(f"{_MARKS[each.ruling]:4}{each.text}")
    say("interrupted: the results cover the run so far" if interrupted else ruling.name)
    if as_json:
        result = {
            "ruling": ruling,
            "checks": [asdict(each) for each in checks],
            "requests": figures.slots,
            "outcomes": figures.outcomes,
            "figures": asdict(figures),
            "history": str(path),
        }
        click.echo(json.dumps(result, indent=2))
    sys.exit(_INTERRUPTED if interrupted else _EXIT[ruling])


def _refuse_options(names: set[str], reason: str) -> None:
    context = click.get_current_context()
    given = {n for n in names if context.get_parameter_source(n) is ParameterSource.COMMANDLINE}
    if given:
        flags = ", ".join(each.opts[0] for each in context.command.params if each.name in given)
        raise click.UsageError(f"{flags} {reason}")


def _with_rates(profile: Profile, rate: float | None, peak: float | None) -> Profile:
    """`--peak` is the former name of `--rate`. With both, `--rate` is the base rate of a burst."""
    if not (rate and peak):
        return replace(profile, rate=rate or peak or profile.rate)
    if profile.name != "burst":
        raise click.UsageError("only --profile burst takes both --rate and --peak")
    about = f"{peak / rate:.3g} times the load in the middle third"
    return replace(profile, about=about, rate=peak, shape=(rate / peak, 1.0, rate / peak))


def _reachable_nodes(topology: Topology) -> Directory:
    require_reachable(topology)
    nodes = directory(topology)
    if problem := certificate_problem(os.environ.get("KESSAI_TLS", nodes.tls), nodes.endpoints):
        raise click.ClickException(problem)
    return nodes


def _run(
    nodes: Directory, profile: Profile, seed: int, options: list[str], say: Callable[[str], None]
) -> tuple[Path, bool]:
    """Runs the load. Returns its history file, and whether it was interrupted."""
    now = datetime.datetime.now(JST)
    tag = secrets.token_hex(4).upper()  # no two runs share terminals or a directory
    folder = (STATE / "load" / f"{now:%Y%m%d-%H%M%S}-{tag}").resolve()
    history = folder / "history-load.ndjson"
    plan = LoadPlan(
        run=folder.name,
        nodes=nodes,
        history=str(history),
        rate=profile.rate,
        terminals=profile.terminals,
        seed=seed,
        tag=tag,
        business_date=date_of(now),
        duration_s=profile.duration_s,
        tempo=profile.tempo,
    )
    say(
        f"\n{profile.name}: {profile.about}\nabout {profile.requests:,.0f} requests in "
        f"{profile.duration_s:,.0f} s, up to {profile.rate:,.0f}/s, from "
        f"{profile.terminals:,} terminals, seed {seed}"
    )
    with Generator(plan, folder, lambda each: say(progress_line(each)), options=options) as running:
        try:
            running.wait()
        except KeyboardInterrupt:
            say("stopping: waiting for the requests in flight")
            running.stop()
            with suppress(GeneratorFailed):  # interrupted during start-up
                running.wait()
            return history, True
    return history, False


def _summary(figures: Figures) -> str:
    lines = [f"{figures.slots:,} requests: {figures.breakdown}"]
    reasons = sorted(figures.refused_why.items(), key=lambda each: -each[1])
    lines += [f"  {number:,} refused with {reason}" for reason, number in reasons[:3]]
    if others := sum(number for _, number in reasons[3:]):
        lines.append(f"  {others:,} refused for other reasons; --json lists them")
    if figures.payments:
        lines.append(
            f"{figures.payments:,} of them are completed payments: p50 {figures.p50_ms:,.0f} ms, "
            f"p95 {figures.p95_ms:,.0f} ms, p99 {figures.p99_ms:,.0f} ms, "
            f"max {figures.longest_wait_ms:,.0f} ms"
        )
    lines.append(
        f"throughput {figures.payments_per_s:,.0f} payments/s, "
        f"downtime {figures.longest_gap_ms:,.0f} ms"
    )
    return "\n".join(lines)


def _exec_web_ui(nodes: Directory, profile: Profile, options: list[str], port: int) -> NoReturn:
    """Replaces this process with Locust, so that no child can outlive it."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError as problem:
        words = f"Locust cannot listen at 127.0.0.1:{port} (--web-port): {problem.strerror}"
        raise click.ClickException(words) from problem
    click.echo(f"Locust's page: http://127.0.0.1:{port}   (Ctrl-C ends it)")
    sys.stdout.flush()
    users = str(profile.terminals)
    pace = f"{profile.terminals / profile.rate:.3g}"
    arguments = ["--users", users, "--spawn-rate", users, "--pace", pace]
    command = web_page(nodes.endpoints, port, [*arguments, *options])
    folder = STATE / "load"
    folder.mkdir(parents=True, exist_ok=True)
    variables = {"KESSAI_TLS": nodes.tls} | environment(folder)
    os.chdir(folder)
    os.execve(command[0], command, variables)


@contextmanager
def _status_2() -> Iterator[None]:
    """Turns a failure to run into a one-line error with exit status 2."""
    try:
        yield
    except (GeneratorFailed, NothingMeasured, history_file.HistoryError, OSError) as problem:
        raise CannotRunError(str(problem)) from problem
    except click.ClickException as problem:
        raise CannotRunError(problem.format_message()) from problem
    except KeyboardInterrupt:
        raise Interrupted("interrupted") from None
