"""Runs what a review is missing, one cluster at a time."""

import dataclasses
import importlib.metadata
import math
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from deploy.state import STATE
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.runner import RunOptions
from loadtest.drills.series import DrillNotRun, run_series
from loadtest.drills.verdict import record
from loadtest.drills.verdict.record import DrillEvidence
from loadtest.evidence.events import Stopped, sentence
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import compare
from loadtest.review.delayed import find_delayed
from loadtest.review.observations import Run, failed_checks, observe, violations
from loadtest.review.plan import Job
from loadtest.review.scenarios import CAPACITY, STEADY, drill_of
from loadtest.review.store import EVIDENCE, REPORTS, ReviewStore
from loadtest.review.words import describe
from loadtest.runs.progress import ProgressReporter

_BUSY_RUNS_TO_WARN: Final = 2
"""A review warns when this many runs in a row are incomplete on a busy machine."""

# First estimates of the time left.
_CLUSTER_S: Final = 20.0
_FAULT_S: Final = 10.0
_MEASURING_S: Final = {CAPACITY.name: 35.0, STEADY.name: 75.0}
_ABORTED: Final = f"-- {sentence(Stopped(''))}"
_ROOT: Final = STATE / "runs" / "review"


def run_on_cluster(store: ReviewStore, display: ProgressReporter, job: Job) -> DrillEvidence:
    """Run a review job's drill on a temporary cluster, and store its records, log and report."""
    folder = store.folder
    policy = store.plan.operator_policy(job)
    rate = store.plan.latency_rate_of(job) or store.plan.rate
    drill = drill_of(job.batch, job.name, job.topology, rate, policy, job.seed)
    drill = replace(drill, settled=store.plan.settled)
    options = RunOptions(job.seed, folder.resolve() / EVIDENCE, store.plan.command())
    with (folder / "review.log").open("a", encoding="utf-8", buffering=1) as log:

        def write(line: str) -> None:
            print(job.name, line, file=log)
            if line.startswith(_ABORTED):  # its result may be minutes away
                display.log(f"  {line}; checking the evidence so far")

        reporter = dataclasses.replace(display, log=write)
        evidence = record.read(run_drill(drill, job.topology, _ROOT, options, reporter).folder)
    page.write(compare([build(evidence)]), folder / REPORTS / f"{evidence.folder.name}.html")
    return evidence


def run_missing(
    store: ReviewStore,
    execute: Callable[[Job], DrillEvidence],
    machine: str,
    log: Callable[[str], None],
    sample_busy_share: Callable[[], float] = lambda: 0.0,
) -> None:
    """Run and save each review job that has no result, retrying unmeasured ones once at the end.

    A failed check is a result, and is kept whatever a later run shows. `sample_busy_share` is
    called between runs, to detect other work on the machine.
    """

    def run(jobs: list[Job], reason: str = "") -> None:
        if jobs and reason:
            log(reason)
        if jobs:
            _run_queue(_JobQueue(list(jobs), log), store, execute, machine, sample_busy_share)

    planned = [job for job in store.plan.missing(store.runs) if not job.waits]
    run(planned)
    # The first round shows what else is needed.
    further = list(store.plan.missing(store.runs))
    outdated = [job for job in further if CAPACITY in job.batch and job not in planned]
    run(outdated, "Measuring the stored capacities again, so that all have the same CPU share.")
    waiting = [job for job in further if job.waits]
    run(waiting, "Repeating each forced failover with an operator who waits for the repair.")


def _run_queue(
    queue: _JobQueue,
    store: ReviewStore,
    execute: Callable[[Job], DrillEvidence],
    machine: str,
    sample_busy_share: Callable[[], float],
) -> None:
    """Run and save the jobs of a queue, and warn if a busy machine keeps ending them."""
    log = queue.log
    busy_after, busy_runs = sample_busy_share(), 0
    for job, evidence in run_series(queue, execute):
        busy_before, busy_after = busy_after, sample_busy_share()
        run = Run(
            job.name,
            job.topology,
            job.seed,
            store.plan.rate,
            machine,
            waits=job.waits,
            date=datetime.now().astimezone().date().isoformat(),
            version=importlib.metadata.version("kessai"),
            busy_share=max(busy_before, busy_after),
            settled=store.plan.settled,
            latency_rate=store.plan.latency_rate_of(job),
        )
        run = _complete_run(job, run, evidence)
        store.runs.append(run)
        store.save()
        for name, observation in run.observations.items():
            log(f"  {name:29} {describe(observation).en}")
        if run.failed_checks:
            log(f"  failed: {run.failed_checks}")
        if run.problem:
            log(f"  incomplete: {run.problem}")
        queue.retry(_retry_jobs(job, run))
        busy_runs = busy_runs + 1 if run.is_starved else 0
        if busy_runs == _BUSY_RUNS_TO_WARN:
            log(
                f"warning: this machine was too busy or slow for {busy_runs} runs in a row. "
                "Ctrl-C keeps the results so far, and the same command continues the review."
            )


class _JobQueue:
    """The planned jobs and then their retries. Iterating over it logs the progress.

    Retries are numbered by themselves, so that neither total changes once it has been shown.
    """

    def __init__(self, planned: list[Job], log: Callable[[str], None]) -> None:
        self.jobs = planned
        self.started = 0
        self._planned = len(planned)
        self.log = log

    def retry(self, jobs: Iterable[Job]) -> None:
        """Queue these retries of the current job, unless that is itself a retry."""
        if self.started <= self._planned:
            self.jobs += jobs

    def __iter__(self) -> Iterator[Job]:
        began, promised_min = time.monotonic(), math.inf
        for index, job in enumerate(self.jobs):  # it includes the jobs appended meanwhile
            done, self.started = self.jobs[:index], index + 1
            pace = (time.monotonic() - began) / _estimate_duration_s(done) if done else 1.0
            minutes = math.ceil(pace * _estimate_duration_s(self.jobs[index:]) / 60)
            left = f"about {minutes} min left" if minutes <= promised_min else "behind schedule"
            promised_min = min(promised_min, minutes)
            position = f"{self.started}/{self._planned}"
            if self.started > self._planned:
                position = f"retry {self.started - self._planned}/{len(self.jobs) - self._planned}"
            self.log(f"[{position}] {job.name}, run {job.seed}; {left}")
            yield job


def _complete_run(job: Job, run: Run, evidence: DrillEvidence | DrillNotRun) -> Run:
    """Complete a review run with its job's measurements, or with the reason why it has none."""
    if isinstance(evidence, DrillNotRun):
        return replace(run, problem=f"{type(evidence.error).__name__}: {evidence.error}")
    verdict = evidence.verdict
    busy_during = verdict.usage and verdict.usage.others_share
    try:
        run = replace(
            run,
            busy_share=max(run.busy_share or 0.0, busy_during or 0.0),
            limited_by=verdict.limited_by,
            evidence=evidence.folder.name,
            seal=evidence.seal,
            violations=violations(evidence),
            failed_checks=failed_checks(evidence),
        )
        found = observe(evidence, job.batch)
        delayed = find_delayed(evidence, job.batch, found)
    except Exception as problem:  # whatever went wrong, the other clusters can still run
        return replace(run, problem=f"{type(problem).__name__}: {problem}")
    course = verdict.course
    observations = {name: each for name, each in found.items() if name not in delayed}
    missing = ", ".join(each.name for each in job.batch if each.name not in observations)
    reasons = (
        missing and f"no result for {missing}",
        "the test machine's delay explains a missed time limit" if delayed else "",
        course.unplayed or (missing and verdict.reason),
    )
    return replace(
        run,
        observations=observations,
        limited_by=next(iter(delayed.values()), run.limited_by),
        # Not the rate in `fit`, which for a capacity test is the one between its peaks.
        actual_rate=run.planned_rate if course.fit else 0.0,
        problem="; ".join(filter(None, reasons)),
    )


def _retry_jobs(job: Job, run: Run) -> Iterator[Job]:
    """Return up to two jobs that rerun a job's unmeasured scenarios, the suspect one on its own.

    That is the first one without a result, or the last one if no ledger could be checked.
    """
    left = tuple(each for each in job.batch if each.name not in run.observations)
    cut = 1 if run.observations else -1
    return (dataclasses.replace(job, batch=part) for part in (left[:cut], left[cut:]) if part)


def _estimate_duration_s(jobs: Iterable[Job]) -> float:
    """Estimate how many seconds these jobs take to run."""
    return sum(
        _CLUSTER_S + sum(_MEASURING_S.get(s.name, _FAULT_S * len(s.faults)) for s in job.batch)
        for job in jobs
    )
