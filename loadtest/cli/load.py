"""`kessai load`: runs a load test against a running system and checks its thresholds."""

import datetime
import math
import os
import shlex
import shutil
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, NoReturn

import click
import msgspec

from deploy import own_files
from deploy.cli.errors import CannotRunError, Interrupted
from deploy.cli.json_output import json_option, print_json, progress_printer
from deploy.cli.language import tr
from deploy.cli.options import (
    cli_errors,
    no_hedge_option,
    running_topology_option,
)
from deploy.cli.params import Integer
from deploy.inputs.values import InputError
from deploy.signals import hang_up_on_error
from deploy.state import COMMAND, IS_CHECKOUT, STATE, describe_error
from deploy.topology import Topology
from kessai_client.endpoints import Directory
from loadtest.cli.load_metrics import metrics_option, offer_final_counts, serving_metrics
from loadtest.cli.load_options import (
    LOCUST_PORT,
    Traffic,
    TrafficOptions,
    WorkerOptions,
    check_connections,
    connections_option,
    threshold_options,
    traffic_options,
    worker_options,
)
from loadtest.cli.load_targets import Target, choose_target, reachable_nodes
from loadtest.cli.locust_flags import LoadCommand
from loadtest.cli.output import (
    explain,
    explain_option,
    load_verdict_lines,
    progress_line,
)
from loadtest.cli.params import OutputFile, refuse_options
from loadtest.cli.real_acquirers import allow_option, refuse_real_acquirers
from loadtest.cli.system_option import UnlessSystem, system_option
from loadtest.cli.verdict_status import EXIT_CODES, junit_option
from loadtest.client.request import JST, date_of
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import read_baseline
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.result import RunResult, to_load_document
from loadtest.evidence.bundle import EvidenceError
from loadtest.evidence.ruling import Ruling
from loadtest.gate.run import run_load_test
from loadtest.gate.unfinished import HISTORY
from loadtest.load.generator import (
    WORKER_WAIT_S,
    GeneratorFailed,
    environment,
    web_page,
    worker_command,
)
from loadtest.load.live_metrics import LoadMetrics
from loadtest.load.plan import NO_NODES, LoadPlan, Progress, Workers, new_tag
from loadtest.load.replay.row_index import save_index
from loadtest.load.schedule import Profile
from loadtest.load.user_environment import wrap_environment
from loadtest.reports.junit import describe_scope, load_junit_xml
from loadtest.reports.latency_text import format_table
from loadtest.reports.load_plots import save_plots
from loadtest.reports.load_text import describe_health, list_counts, list_load_details
from loadtest.reports.request_tables import step_table, type_table
from loadtest.runs.progress import ProgressReporter
from loadtest.verdicts.text import Check

_INTERRUPTED: Final = 130
_WEB_OPTIONS: Final = frozenset(
    {"topology", "rate", "peak", "duration", "terminals", "max_p99_ms", "html", "csv", "web_port"}
    | {"no_hedge", "allow_real_acquirers"}
)
_WORKER_OPTIONS: Final = frozenset({"worker", "master_host", "master_port", "system"})
_LOCUST_PAGE: Final = OutputFile(own_files.matching(r"<!DOCTYPE html>.*?<title>Locust</title>"))
_LOCUST_TABLES: Final = OutputFile(
    own_files.matching(
        "Type,Name,Request Count,|Timestamp,User Count,|Method,Name,Error,|Count,Message,Traceback,"
    ),
    suffixes=("_stats.csv", "_stats_history.csv", "_failures.csv", "_exceptions.csv"),
)


def _not_run_xml(reason: str) -> str:
    """Build the JUnit XML that says why the load test did not run."""
    return load_junit_xml([Check(Ruling.INCONCLUSIVE, f"load test: {reason}")])


def _write_not_run(junit: Path | None, reason: str) -> None:
    """Write a JUnit file that says why the load test did not run."""
    if junit:
        junit.write_text(_not_run_xml(reason), encoding="utf-8")


@click.command(
    cls=LoadCommand,
    headings={
        "topology": "Target",
        "profile": "Traffic",
        "verify": "Checks and limits",
        "processes": "Several processes or machines",
        "junit": "Output",
    },
)
@running_topology_option(cls=UnlessSystem)
@system_option
@allow_option
@traffic_options
@connections_option
@no_hedge_option
@click.option(
    "--verify/--no-verify",
    default=True,
    show_default=True,
    help="Check for lost payments and duplicate charges.",
)
@threshold_options
@click.option(
    "--baseline",
    type=click.Path(path_type=Path),
    help="Compare with an earlier run: its directory or --json output.",
)
@worker_options
@junit_option(lambda _: _not_run_xml("did not finish; see its output"))
@click.option("--html", type=_LOCUST_PAGE, help="Write Locust's HTML report.")
@click.option("--csv", type=_LOCUST_TABLES, help="File name prefix for Locust's CSV statistics.")
@metrics_option
@json_option
@explain_option
@click.option("--web", is_flag=True, help="Control the test from Locust's web UI.")
@click.option(
    "--web-port",
    type=Integer(1, 65535),
    default=8089,
    show_default=True,
    help="Port of the web UI.",
)
def load(
    topology: Topology | None,
    system: Path | None,
    sending: TrafficOptions,
    connections: int | None,
    no_hedge: bool,
    allow_real_acquirers: bool,
    verify: bool,
    limits: Thresholds,
    baseline: Path | None,
    distribution: WorkerOptions,
    junit: Path | None,
    html: Path | None,
    csv: Path | None,
    metrics: str | None,
    as_json: bool,
    web: bool,
    web_port: int,
) -> None:
    """Run a load test against a running cluster, or your own system.

    Exit status 0: passed, 1: failed, 2: inconclusive or could not run, 130: interrupted.
    """
    if distribution.worker:
        others = set(click.get_current_context().params) - _WORKER_OPTIONS
        refuse_options(others, "cannot be used with --worker: the master defines the test")
        with _errors_as_exit_2(None):
            _exec_worker(distribution, system)
    target = choose_target(topology, system, allow_real_acquirers, connections, limits)
    _refuse_unused_options(sending, limits, web=web, baseline=baseline is not None)
    options = [f"--{name}={path}" for name, path in (("html", html), ("csv", csv)) if path]
    if web and topology:
        options += [f"--max-p99-ms={limits.p99_ms or 0}"]
        options += ["--no-hedge"] if no_hedge else []
        options += [f"--run-time={math.ceil(sending.duration)}"] if sending.duration else []
        with _errors_as_exit_2(None):
            if not allow_real_acquirers:
                refuse_real_acquirers(topology)
            _exec_web_ui(reachable_nodes(topology), sending.schedule(), options, web_port)
    log = load_printer(as_json)
    with _errors_as_exit_2(junit), tempfile.TemporaryDirectory(prefix="kessai-load-") as scratch:
        script = Path(scratch, "replay.sqlite")
        traffic = target.accept(sending.read(script), sending)
        workload = replace(traffic.workload, connections=connections or 1)
        criteria = Criteria(
            workload,
            traffic.profile,
            limits,
            verify=verify,
            totals=traffic.replay.totals if traffic.replay else None,
            baseline=read_baseline(baseline, workload) if baseline else None,
            target=topology.cluster if topology else "",
        )
        workers = distribution.resolve(traffic.profile.terminals)
        check_connections(connections, traffic.profile.terminals, workers.count if workers else 1)
        plan = plan_load(traffic, sending.seed, script, workers)
        plan = msgspec.structs.replace(plan, no_hedge=no_hedge, connections=connections or 1)
        if plan.scenario and limits.max_unsent:
            scenario = msgspec.structs.replace(plan.scenario, may_stop_users=True)
            plan = msgspec.structs.replace(plan, scenario=scenario)
        with serving_metrics(metrics, Path(plan.history), log) as served:
            plan = target.prepare(plan, criteria, log)
            result = _run(target, plan, criteria, options, log, served)
        _report(result, traffic, plan, junit, as_json=as_json)
    if result.unfinished:  # not raised, which would add a second document to the JSON
        CannotRunError(result.unfinished).show()
        sys.exit(CannotRunError.exit_code)
    sys.exit(_INTERRUPTED if result.interrupted else EXIT_CODES[result.ruling])


def _run(
    target: Target,
    plan: LoadPlan,
    criteria: Criteria,
    options: list[str],
    log: Callable[[str], None],
    metrics: LoadMetrics | None,
) -> RunResult:
    """Announce the test, create its evidence folder, and run it."""
    folder = Path(plan.history).parent
    save_index(plan)
    _announce(criteria.profile, plan, log)
    folder.mkdir(parents=True, exist_ok=True)
    target.describe(folder, log)

    def on_progress(second: Progress) -> None:
        """Print a second of load, and keep the metrics up to date."""
        log(progress_line(second))
        if metrics:
            metrics.catch_up()

    reporter = ProgressReporter(log, on_progress)
    try:
        result = run_load_test(plan, criteria, target, reporter, options, save_plots)
    finally:
        target.release(folder, log)
    if metrics and not result.interrupted:
        offer_final_counts(metrics, log)
    return result


def load_printer(as_json: bool) -> Callable[[str], None]:
    """Return the function that prints progress. If its output closes, it interrupts the load."""
    return hang_up_on_error(progress_printer(as_json), descriptor=2 if as_json else 1)


def _refuse_unused_options(
    sending: TrafficOptions, limits: Thresholds, *, web: bool, baseline: bool
) -> None:
    """Raise a usage error for an option that has no effect in this combination."""
    if web:
        values = click.get_current_context().params
        implied = {"web": True, "verify": False, "profile": "steady", "pattern": "poisson"}
        others = {name for name, value in values.items() if value != implied.get(name)}
        refuse_options(others - _WEB_OPTIONS, "cannot be used with --web")
    else:
        refuse_options({"web_port"}, "needs --web")
    if sending.profile != "ramp":
        refuse_options({"min_rate"}, "needs --profile ramp")
    elif limits.max_backlog_ms is not None:
        raise click.UsageError(
            "--max-backlog-ms cannot be used with a ramp, which ends in a backlog"
        )
    if not baseline:
        refuse_options({"max_regression_percent"}, "needs --baseline")


def plan_load(
    traffic: Traffic, seed: int, script: Path | None = None, workers: Workers | None = None
) -> LoadPlan:
    """Build the load plan for a new run, with its own tag and evidence folder."""
    now, profile = datetime.datetime.now(JST), traffic.profile
    tag = new_tag()  # no two runs share terminals or a directory
    folder = (STATE / "load" / f"{now:%Y%m%d-%H%M%S}-{tag}").resolve()
    scenario = traffic.scenario
    if scenario:
        log = folder.parents[1] / "system-logs" / f"{folder.name}.log"
        scenario = msgspec.structs.replace(scenario, log=str(log))
    return LoadPlan(
        run=folder.name,
        nodes=NO_NODES,
        history=str(folder / HISTORY),
        rate=profile.rate,
        terminals=profile.terminals,
        seed=seed,
        tag=tag,
        business_date=date_of(now),
        duration_s=profile.duration_s,
        tempo=profile.tempo,
        mix=traffic.mix,
        script=str(script) if traffic.replay else "",
        constant=traffic.constant,
        workers=workers,
        scenario=scenario,
    )


def _announce(profile: Profile, plan: LoadPlan, log: Callable[[str], None]) -> None:
    """Print the planned load, and how to start any remote workers."""
    rate_label = "on average" if len(profile.shape) == 1 else "peaking at about"
    log(
        f"\n{profile.name}: {profile.about}\nabout {profile.requests:,.0f} requests in "
        f"{profile.duration_s:,.0f} s, {rate_label} "
        f"{profile.rate:,.0f}/s, from {plan.describe_terminals()}, seed {plan.seed}"
    )
    if plan.scenario:
        log(f"scenario: {plan.scenario.path}, on this schedule (wait_time and sleep are skipped)")
    if plan.workers and plan.workers.remote:
        program = COMMAND if IS_CHECKOUT or shutil.which(COMMAND) else sys.argv[0]
        master = f"--master-host={plan.workers.host}", f"--master-port={plan.workers.port}"
        command = [program, "load", "--worker", *master]
        needs = ", with KESSAI_TLS set to a gateway certificate" if plan.nodes.tls else ""
        if plan.system:
            command += ["--system", Path(plan.system.file.path).name]
            needs = ", with its own secrets and the path of its own copy of your file"
        log(
            f"waiting up to {WORKER_WAIT_S} s for {plan.workers.remote} remote worker(s). Start "
            f"each with this release{needs}:\n  {shlex.join(command)}"
        )


def _report(
    result: RunResult, traffic: Traffic, plan: LoadPlan, junit: Path | None, *, as_json: bool
) -> None:
    """Print a load test's result, and write its JSON and JUnit output."""
    log = load_printer(as_json)
    figures = result.load_figures
    history = Path(plan.history)
    log("\n".join(["", *_summarise(result, plan, tr), ""]))
    for line in load_verdict_lines(result, plan.run):
        log(line)
    if result.interrupted:
        _write_not_run(junit, "interrupted")
    elif junit:
        elapsed_s = (figures.stopped_ms - figures.began_ms) / 1000
        tested = result.cluster.describe() if result.cluster else ""
        lines = _summarise(result, plan, lambda english, japanese: english)
        summary = "\n".join([*lines, *describe_scope(result.claims, result.warnings)])
        xml = load_junit_xml(result.checks, summary, elapsed_s, cluster=tested)
        junit.write_text(xml, encoding="utf-8")
    if as_json:
        paths = {"history": str(history), "evidence": str(history.parent)}
        sent = {"input": traffic.summary, "connections": plan.connection_count}
        print_json({**to_load_document(result), **paths, **sent})


def _summarise(
    result: RunResult, plan: LoadPlan, translate: Callable[[str, str], str]
) -> Iterator[str]:
    """Yield the lines above a load test's checks, with the most useful ones last."""
    figures = result.load_figures
    if result.unfinished:  # its last requests were cut off, which is no outage of the cluster
        figures = replace(figures, downtime_ongoing=False)
    yield from (translate(*line) for line in list_counts(figures))
    yield f"{translate('sent by', '送信元:')} {plan.describe_terminals()}"
    if result.cluster:
        yield translate(*describe_health(result))
    if explanation := explain(result, translate):
        yield f"\n{explanation}\n"
    yield from (translate(*line) for line in list_load_details(result))
    yield f"history: {plan.history}\nevidence: {Path(plan.history).parent}\n"
    yield from format_table(type_table(result.by_type, result.total), translate)
    if result.steps:
        yield ""
        table = step_table(result.steps)
        numbers = format_table([row[:-1] for row in table], translate)
        for line, row in zip(numbers, table, strict=True):
            yield f"{line}  {translate(*row[-1])}"  # the result is text, so it is aligned left


def _exec_web_ui(nodes: Directory, profile: Profile, options: list[str], port: int) -> NoReturn:
    """Replace this process with Locust and its web UI."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError as problem:
        message = f"Locust cannot listen at 127.0.0.1:{port} (--web-port): {problem.strerror}"
        raise click.ClickException(message) from problem
    click.echo(f"Locust's page: http://127.0.0.1:{port}   (Ctrl-C ends it)")
    sys.stdout.flush()
    users = str(profile.terminals)
    pace = f"{profile.terminals / profile.rate:.3g}"
    arguments = ["--users", users, "--spawn-rate", users, "--pace", pace]
    command = web_page(nodes.endpoints, port, [*arguments, *options])
    _exec_locust(command, {"KESSAI_TLS": nodes.tls})


def _exec_worker(distribution: WorkerOptions, system: Path | None) -> NoReturn:
    """Replace this process with a Locust worker."""
    master = Workers(0, 1, distribution.master_host, distribution.master_port or LOCUST_PORT)
    command = [*worker_command(master), f"--directory={Path.cwd()}"]
    variables = {"XDG_STATE_HOME": str(STATE.parent)}  # its logs belong there, whatever its HOME
    if system:
        command.append(f"--system={system.absolute()}")
        variables |= wrap_environment()
    _exec_locust(command, variables)


def _exec_locust(command: list[str], variables: dict[str, str]) -> NoReturn:
    """Replace this process with Locust, so that no child can outlive it.

    Locust imports modules and reads settings from its working directory, so it starts in Kessai's.
    """
    folder = STATE / "load"
    folder.mkdir(parents=True, exist_ok=True)
    variables = variables | environment(folder)
    os.chdir(folder)
    os.execve(command[0], command, variables)


@contextmanager
def _errors_as_exit_2(junit: Path | None) -> Iterator[None]:
    """Turns a failure to run into a one-line error with exit status 2."""
    try:
        with cli_errors():
            yield
    except (click.ClickException, EvidenceError, GeneratorFailed, InputError, OSError) as problem:
        _write_not_run(junit, reason := describe_error(problem))
        raise CannotRunError(reason) from problem
    except KeyboardInterrupt:
        raise Interrupted("interrupted") from None
