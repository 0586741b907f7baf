"""Runs a load test against a running cluster and seals its evidence."""

from __future__ import annotations

import datetime
import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from deploy.clusters.interface import Cluster
from loadtest.client.request import JST
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.evidence.events import EventLog
from loadtest.gate.ramp import SaturationDetector
from loadtest.gate.result import Criteria, LoadResult, evaluate, seal
from loadtest.load.generator import Generator, GeneratorFailed
from loadtest.load.plan import LoadPlan, Progress
from loadtest.runs import collect
from loadtest.runs.machine import sampling_machine
from loadtest.runs.progress import ProgressReporter
from loadtest.runs.seal import EVENTS, versions


def run_load_test(
    plan: LoadPlan,
    criteria: Criteria,
    open_cluster: Callable[[], Cluster],
    reporter: ProgressReporter,
    locust_options: Sequence[str] = (),
) -> LoadResult:
    """Run the load, then evaluate and seal its evidence.

    The cluster is only read. It is opened again after the load, as nodes may have moved.
    Raises `ClusterError`, `EvidenceError`, `GeneratorFailed`.
    """
    folder = Path(plan.history).parent
    started = datetime.datetime.now(JST).isoformat(timespec="seconds")
    cluster = open_cluster()
    start_index = collect.attach(cluster) if criteria.verify else None
    try:
        _generate(plan, criteria, cluster, reporter, locust_options)
        if criteria.verify:
            log = EventLog(folder / EVENTS, reporter.log)
            log.note("exporting and auditing the ledgers")
            collect.gather(folder, open_cluster(), log, plan.seed, start_index)
        elif criteria.is_ramp:  # saturation leaves outcomes open, which a living cluster can tell
            collect.resolve(folder, open_cluster().topology, plan.seed)
    except KeyboardInterrupt:
        criteria = replace(criteria, interrupted=True)
    try:
        result = evaluate(folder, criteria)
    except EvidenceError:
        if criteria.interrupted:
            raise KeyboardInterrupt from None
        raise
    command = shlex.join(["kessai", *sys.argv[1:]])
    seal(folder, criteria, result, Manifest("load", command, started, plan.seed, versions()))
    return result


def _generate(
    plan: LoadPlan,
    criteria: Criteria,
    cluster: Cluster,
    reporter: ProgressReporter,
    options: Sequence[str],
) -> None:
    """Run the load generator to its end. On Ctrl-C, drain the requests in flight."""
    detector = SaturationDetector(criteria.thresholds)

    def on_progress(second: Progress) -> None:
        """Report a second of load, and stop a ramp once it is saturated."""
        reporter.progress(second)
        if criteria.is_ramp and detector.is_saturated(second):
            generator.stop()

    folder = Path(plan.history).parent
    with (
        Generator(plan, folder, on_progress, options=options) as generator,
        sampling_machine(folder, cluster, lambda: [generator.pid]),
    ):
        try:
            generator.wait()
        except KeyboardInterrupt:
            reporter.log("stopping: waiting for the requests in flight")
            generator.stop()
            with suppress(GeneratorFailed):  # interrupted during start-up
                generator.wait()
            raise
