"""Completes `kessai cutover` with the rehearsal drill and the verify step's test payments."""

import datetime
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import click
import msgspec

from coordinator.runtime.installation import doc_path
from deploy.cli import extras, params
from deploy.cli.cutover import REHEARSED, Rehearsed, cutover_group
from deploy.cli.errors import CannotRunError
from deploy.cli.json_output import json_option
from deploy.cli.map_option import select_rules
from deploy.cli.terminal import plain_console
from deploy.clusters.directory import directory
from deploy.operations.cutover import BACK, Step
from deploy.state import STATE
from deploy.topology import Topology, find
from deploy.topology.acquirers import find_declined_services
from loadtest.cli.drill.batch import drill_junit_option, write_junit
from loadtest.cli.drill.execution import run_and_print, runs_as_json
from loadtest.cli.drill.exit_status import DrillCommand
from loadtest.cli.drill.options import rate_option, seed_option
from loadtest.cli.drill.traffic import TrafficFiles, fault_at_option, file_options
from loadtest.cli.load_options import warn
from loadtest.cli.output import verbose_option
from loadtest.cli.real_acquirers import find_real_acquirers
from loadtest.cli.verdict_status import EXIT_CODES
from loadtest.client.batch import send_batch
from loadtest.client.request import JST, date_of
from loadtest.client.services import Service
from loadtest.drills.control.survey import sell_and_reverse
from loadtest.drills.definition.drill import Drill
from loadtest.drills.definition.drill import find as find_drill
from loadtest.drills.steps.renewal.step import Renewal
from loadtest.drills.verdict import record
from loadtest.evidence.events import CutoverStepDone
from loadtest.evidence.ruling import Ruling


def _test_payments(topology: Topology, at_ms: int) -> Sequence[str]:
    """Send and reverse one test payment per service, and return the failures.

    Terminal ids start with TEST, which a window can exempt. They derive from `at_ms`, so a retry
    uses the same keys. Services that a real acquirer decides, or that lack one, are left out.
    """
    real_acquirers = find_real_acquirers(topology)
    declined = find_declined_services(topology.acquirers, topology.without_acquirer)
    omitted = {*real_acquirers, *(Service[name] for name in declined)}
    for service, name in real_acquirers.items():
        click.echo(
            f"Warning: no test payment of {service.name}, because {name} is a real acquirer: "
            "check it with that acquirer's test card",
            err=True,
        )
    date = date_of(datetime.datetime.fromtimestamp(at_ms / 1000, JST))
    folder = STATE / "cutover" / f"{datetime.datetime.now(JST):%Y%m%d-%H%M%S}"
    folder.mkdir(parents=True)
    send = partial(send_batch, directory(topology))
    return sell_and_reverse(at_ms // 1000 % 10_000_000, date, folder, send, omitted)


cutover = cutover_group(_test_payments)

_REHEARSE_EPILOG = f"""\b
For your own system's cutover, use `kessai drill run --system`: {doc_path("cutover-rehearsal.md")}
Which command answers which question: {doc_path("drills.md")}#which-command
"""


@cutover.command(cls=DrillCommand, epilog=_REHEARSE_EPILOG)
@click.option("--to", default="renewed-3node", show_default=True, help="The new system's topology.")
@click.option("--merchants", metavar="FILE", default="", help="Default: the example's merchants.")
@click.option("--windows", metavar="FILE", default="", help="Default: the example's two nights.")
@click.option(
    "--phase",
    type=params.Duration(min=2, max=600),
    default=Renewal().phase_s,
    show_default=True,
    help="The time between the stops of a window.",
)
@drill_junit_option
@rate_option
@seed_option
@file_options
@fault_at_option
@json_option
@verbose_option
def rehearse(
    to: str,
    merchants: str,
    windows: str,
    phase: float,
    junit: Path | None,
    rate: float | None,
    seed: int,
    files: TrafficFiles,
    fault_at: float | None,
    as_json: bool,
) -> None:
    """Rehearse cutover and rollback on a temporary Kessai cluster.

    The windows are run at once, the last with a cutover in it. Contracts, notices, the status page
    and the sales site are checked. Notices go only to a local receiver. With --replay or
    --rate-table, the rehearsal begins at the file's peak, or at --fault-at.

    `kessai report latest` writes the report. Exit status as for `kessai drill run`.
    """
    drill, console = find_drill("cutover", to), plain_console(stderr=as_json)
    paths = {**files.paths, "merchants": Path(merchants) if merchants else None}
    rules = {option: select_rules(files.map_rules, paths, option) for option in paths}
    drill = _with_renewal(drill, Renewal(merchants, windows, phase, tuple(rules.pop("merchants"))))
    files = replace(files, map_rules=tuple(f"{k}:{e}" for k in rules for e in rules[k]))
    mix, traffic = files.for_drill(rate, fault_at)
    drill = msgspec.structs.replace(
        drill, load=msgspec.structs.replace(drill.load, mix=mix or drill.load.mix)
    )
    if traffic:
        drill = traffic.adapt(drill)
    started = time.monotonic()
    result = run_and_print(drill, console, rate=rate, seed=seed, traffic=traffic)
    if result.verdict.ruling is Ruling.PASS:
        steps = [
            each for each in record.read_events(result.folder) if isinstance(each, CutoverStepDone)
        ]
        longest = {each.step: each.took_ms for each in sorted(steps, key=lambda each: each.took_ms)}
        done = Rehearsed(find(to).cluster, longest[BACK] + longest[Step.VERIFY])
        REHEARSED.write_bytes(msgspec.json.encode(done))
    document = runs_as_json(drill, [result], result.verdict.ruling)
    if junit:
        write_junit(junit, document, time.monotonic() - started)
    if as_json:
        click.echo(document)
    sys.exit(EXIT_CODES[result.verdict.ruling])


def _with_renewal(drill: Drill, renewal: Renewal) -> Drill:
    """Return the drill with an added step that rehearses merchant service windows.

    The renewal step follows the first steady state.
    The step is added only if its optional libraries are installed.
    """
    try:
        extras.require("merchants")
    except CannotRunError as problem:
        if renewal != Renewal():
            raise
        click.echo(f"Warning: to rehearse the merchants' side too, {problem.message}", err=True)
        return drill
    phases = sum(len(each.edges_ms()) for each in renewal.read_files(warn)[1])
    steady, *rest = drill.steps
    longest_s = 2 * drill.longest_s + phases * renewal.phase_s
    return msgspec.structs.replace(drill, steps=(steady, renewal, *rest), longest_s=longest_s)
