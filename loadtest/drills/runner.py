"""Runs one drill: starts the cluster and load, runs the steps, and seals the evidence."""

from __future__ import annotations

import datetime
import itertools
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType
from typing import Any, Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.directory import directory
from deploy.clusters.interface import TERMINALS, Cluster
from deploy.local.open import choose, opened
from deploy.topology import Topology, find
from loadtest.client.request import JST, date_of
from loadtest.drills.control.load_control import LoadControl
from loadtest.drills.control.nemesis import Nemesis
from loadtest.drills.control.operators import CutoverRehearsal, ScriptedOperator
from loadtest.drills.control.survey import probe_services, sell_and_reverse, service_probes
from loadtest.drills.control.terminal_ids import DRILL_TAG
from loadtest.drills.definition.aged import extend_timeouts, require_preloadable
from loadtest.drills.definition.drill import Drill
from loadtest.drills.definition.scaling import scale_thresholds
from loadtest.drills.faults import Fault
from loadtest.drills.file_traffic import FileTraffic, FileTrafficSender
from loadtest.drills.prometheus.alert_watch import AlertWatch
from loadtest.drills.prometheus.query_guard import QueryGuard
from loadtest.drills.steps.alerts import start_alert_watch
from loadtest.drills.steps.base import Step, StepContext, describe_step
from loadtest.drills.steps.load import Steady
from loadtest.drills.targets import NoTarget
from loadtest.drills.verdict import record
from loadtest.drills.verdict.result import DrillVerdict
from loadtest.evidence.events import (
    ENDED,
    CheckFailed,
    EventLog,
    Injected,
    LeaderObserved,
    Preloaded,
    RateChanged,
    ServicesProbed,
    Stopped,
)
from loadtest.evidence.usage import Limit
from loadtest.load.generator import Generator
from loadtest.load.plan import LoadPlan, Progress
from loadtest.runs.aged_ledger import AgedLedger, prepare
from loadtest.runs.collect import gather
from loadtest.runs.folders import create_evidence_folder
from loadtest.runs.machine import sampling_machine
from loadtest.runs.progress import CurrentStep, ProgressReporter
from loadtest.runs.seal import EVENTS
from loadtest.runs.watch import (
    POLL_INTERVAL_S,
    ClusterObserver,
    DrillFailed,
    MachineTooSlow,
    StepCheckFailed,
    StepCheckTimedOut,
    WaitTimeout,
)

_LEADER_WITHIN_S: Final = 10.0
_ALARM_REPEAT_S: Final = 5.0  # a library may have swallowed the first one


class DrillTimeout(DrillFailed):
    """The drill exceeded its time limit."""


@contextmanager
def time_limit(within_s: float) -> Iterator[None]:
    """Interrupt the block with `DrillTimeout` after a timeout. Main thread only."""

    def interrupt(number: int, frame: FrameType | None) -> None:
        """Raise `DrillTimeout` from the SIGALRM handler."""
        raise DrillTimeout(f"the drill timed out after {within_s:.0f} s (longest_s)")

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, within_s, _ALARM_REPEAT_S)
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    finally:  # the alarm may have gone off just before it was turned off
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def run_steps(
    steps: Sequence[Step | Fault],
    context: StepContext,
    within_s: float,
    on_step: Callable[[CurrentStep], None],
    guard: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> None:
    """Choose a sustainable rate, run a drill's steps under one timeout, and heal all faults.

    Results go to the event log, and `on_step` is called before each step. A step that fails or
    cannot run ends the drill early. Raises `GeneratorFailed` if the load generator exits. `guard`
    wraps the steps but not the healing.
    """
    try:
        _run_steps(steps, context, within_s, on_step, guard)
        context.nemesis.confirm_all()
    finally:
        on_step(CurrentStep("heal", len(steps) + 1, len(steps)))
        context.nemesis.heal_all_ignoring_errors()
    _log_leader(context)


def _run_steps(
    steps: Sequence[Step | Fault],
    context: StepContext,
    within_s: float,
    on_step: Callable[[CurrentStep], None],
    guard: Callable[[], AbstractContextManager[None]],
) -> None:
    """Run the steps in order, and log a failure as a failed check or an early stop."""
    try:
        with time_limit(within_s), guard():
            context.load.fit()
            context = replace(context, initial_site=_log_leader(context))
            for number, step in enumerate(steps, start=1):
                context.load.generator.check()
                if context.cluster.before_sleep:  # consecutive faults have no wait between them
                    context.cluster.before_sleep()
                on_step(CurrentStep(describe_step(step), number, len(steps)))
                if isinstance(step, Step):
                    step(context)
                else:
                    context.nemesis.inject(step)
    except StepCheckFailed as broken:
        context.log.add(CheckFailed(str(broken), timed_out=isinstance(broken, StepCheckTimedOut)))
    except WaitTimeout as timeout:
        # Before the first fault this is a missing precondition; after it, a failure to recover.
        disturbed = any(isinstance(each, Injected | RateChanged) for each in context.log.events)
        why = str(timeout)
        context.log.add(CheckFailed(why, timed_out=True) if disturbed else Stopped(why))
    except MachineTooSlow as problem:
        context.log.add(Stopped(str(problem), Limit.MACHINE))
    except (NoTarget, DrillFailed, ClusterError) as problem:
        context.log.add(Stopped(str(problem)))


def describe_abort(problem: BaseException) -> str:
    """Describe, for the event log, the exception that ends a drill early."""
    if isinstance(problem, KeyboardInterrupt):
        return "interrupted by Ctrl-C or SIGTERM"
    return f"{type(problem).__name__}: {problem}"


def _log_leader(context: StepContext) -> str:
    """Record the current leader and epoch in the event log; return the active site, or ""."""
    leader = context.cluster.wait(context.observer.leader, _LEADER_WITHIN_S, POLL_INTERVAL_S)
    epoch = leader.epoch if leader else context.observer.epoch()
    context.log.add(LeaderObserved(leader.node if leader else "", epoch))
    return leader.active_site if leader else ""


_TO_HEAL_S: Final = 120.0  # the load continues while a timed-out drill is healed


@dataclass(frozen=True, slots=True)
class DrillResult:
    """A finished drill's verdict and evidence directory."""

    verdict: DrillVerdict
    folder: Path


@dataclass(frozen=True, slots=True)
class RunOptions:
    """Options for one drill run: seed, evidence location and the command that reproduces it.

    `fitted`: the rate is known to suit this machine, so capacity is not measured first. `exact`:
    the user chose the rate, so the drill is inconclusive if it is not reached. `traffic` is sent
    in addition to the load of the drill, which it must have adapted.
    """

    seed: int
    evidence: Path
    command: str
    fitted: bool = False
    exact: bool = False
    traffic: FileTraffic | None = None


class DrillRunner:
    """Runs one drill on a cluster that has not been started yet."""

    _allow_data_loss = True

    def __init__(
        self,
        drill: Drill,
        cluster: Cluster,
        run_options: RunOptions,
        reporter: ProgressReporter,
        aged: AgedLedger | None = None,
    ) -> None:
        self._aged = aged
        self._drill = scale_thresholds(drill, cluster.topology)
        self._cluster = cluster
        self._run_options = run_options
        self._reporter = reporter
        self._started = datetime.datetime.now(JST)
        self.folder = create_evidence_folder(run_options.evidence, self._started, drill.name)
        self._log = EventLog(self.folder / EVENTS, reporter.log, say_detail=reporter.detail)
        self._load = LoadControl(
            cluster,
            drill.load.rate,
            drill.load.terminals,
            date_of(self._started),
            self._log,
            greatest=max(drill.max_rate_multiple, drill.load.headroom),
            fitted=run_options.fitted,
            exact=run_options.exact,
            min_rate=drill.load.min_rate,
        )
        self._nodes = directory(cluster.topology)
        self._tag = ""  # only a ledger with earlier runs needs one
        self._start_index: int | None = None
        self._file_sender: FileTrafficSender | None = None
        self._alerts: AlertWatch | None = None
        self._rounds = itertools.count(1)
        self._rehearsal: CutoverRehearsal | None = None
        if drill.begins_as:
            old = find(drill.begins_as)
            self._rehearsal = CutoverRehearsal(cluster, old, self._send_test_payments, self._log)

    def run(self) -> DrillResult:
        """Run the drill. On an error, heal the faults and stop the cluster before re-raising."""
        cluster = self._cluster
        record.begin(self.folder, self._drill, cluster.topology)
        self._marker = record.RunLock(self.folder)
        observer = ClusterObserver(cluster, self._log)
        nemesis = Nemesis(cluster, observer, self._log, self._run_options.seed)
        try:
            self._set_up()
            self._start_alert_watch()
            self._run_under_load(cluster, observer, nemesis)
            self._collect_evidence()
        except BaseException as problem:
            self._log.add(Stopped(describe_abort(problem)))
            nemesis.heal_all_ignoring_errors()  # in case a second Ctrl-C interrupted the healing
            raise
        finally:
            self._tear_down()
            self._marker.remove()
        return self._evaluate_and_seal()

    def _set_up(self) -> None:
        """Start the cluster, and preload its ledger if the drill asks for that."""
        self._cluster.start()
        if aged := self._aged:
            self._reporter.log("copying the ledger to the nodes")
            aged.install()
            self._log.add(Preloaded(aged.payments, aged.size_bytes))

    def _abort_guard(self) -> AbstractContextManager[None]:
        """Return a no-op context manager; a subclass overrides it to enforce safety limits."""
        return nullcontext()

    def _start_alert_watch(self) -> None:
        """Check that the expected alerts exist and are inactive. Raises `ClusterError`."""
        if settings := self._drill.prometheus:
            try:
                name = self._cluster.topology.cluster
                self._alerts = start_alert_watch(self._drill.steps, settings, name)
            except DrillFailed as problem:
                raise ClusterError(str(problem)) from problem

    @contextmanager
    def _all_guards(self) -> Iterator[None]:
        """Within the block, abort the drill if a safety limit or Prometheus condition is hit."""
        with ExitStack() as stack:
            stack.enter_context(self._abort_guard())
            if (settings := self._drill.prometheus) and settings.abort:
                stack.enter_context(QueryGuard(settings, self._cluster, self._log).armed())
            yield

    def _tear_down(self) -> None:
        """Stop the cluster, and copy its logs into the evidence."""
        self._cluster.stop(grace_s=3.0)
        names = record.logged_processes(self._cluster.topology)
        old = record.logged_processes(find(self._drill.begins_as)) if self._rehearsal else names
        for name in names:
            # A cutover may end before it has started every new node. Such a log is empty, not lost.
            record.copy_log(self.folder, self._cluster, name, None if name in old else 0)

    # --- under load ------------------------------------------------------------------------------

    def _run_under_load(
        self, cluster: Cluster, observer: ClusterObserver, nemesis: Nemesis
    ) -> None:
        """Start the load generator, run the drill's steps, and drain the load."""
        drill, log = self._drill, self._log
        plan = LoadPlan(
            run=self.folder.name,
            nodes=self._nodes,
            history=str(self.folder / "history-load.ndjson"),
            rate=drill.load.rate,
            terminals=drill.load.terminals,
            connections=drill.load.connections or 1,
            seed=self._run_options.seed,
            tag=self._tag or DRILL_TAG,
            mix=drill.load.mix or None,
            no_hedge=drill.load.hedge is False,
            constant=drill.load.constant is True,
            business_date=self._load.business_date,
            duration_s=drill.longest_s + _TO_HEAL_S,
            tempo=((0.0, self._load.first / drill.load.rate),),
        )
        self._reporter.log(
            f"load: {plan.rate:.0f} requests/s from {plan.describe_terminals()}, seed {plan.seed}"
        )

        with ExitStack() as stack:
            if traffic := self._run_options.traffic:
                self._file_sender = FileTrafficSender(
                    traffic, plan, self._load, log, self._on_host, stack
                )
            generator = Generator(plan, self.folder, self._record_progress, self._on_host)
            self._generator = self._load.generator = stack.enter_context(generator)
            stack.enter_context(
                sampling_machine(
                    self.folder, cluster, self._generator_pids, self._load.record_machine
                )
            )
            context = StepContext(
                cluster=cluster,
                observer=observer,
                nemesis=nemesis,
                load=self._load,
                operators=ScriptedOperator(
                    cluster, observer, log, self.folder, allow_data_loss=self._allow_data_loss
                ),
                log=log,
                survey=self._probe_services,
                rehearsal=self._rehearsal,
                alerts=self._alerts,
            )
            run_steps(drill.steps, context, drill.longest_s, self._begin_step, self._all_guards)
            if self._file_sender:
                self._finish_file_traffic(self._file_sender)
            log.note(ENDED)
            generator.stop()
            generator.wait()

    def _generator_pids(self) -> list[int]:
        """Return the process ids of the drill's own generator and that of a traffic file."""
        added = self._file_sender.generator if self._file_sender else None
        return [each.pid for each in (self._generator, added) if each]

    def _finish_file_traffic(self, sender: FileTrafficSender) -> None:
        """Send the rest of the traffic file unless the drill has already failed, then stop."""
        try:
            if not any(isinstance(each, CheckFailed | Stopped) for each in self._log.events):
                with self._all_guards():
                    sender.finish(self._drill.thresholds)
        except StepCheckFailed as broken:
            self._log.add(CheckFailed(str(broken)))
        except DrillFailed as problem:
            self._log.add(Stopped(str(problem)))
        sender.stop()

    def _begin_step(self, current: CurrentStep) -> None:
        """Report a drill step, and start the traffic file's load at the first step after warm-up.

        Warm-up means the leading `steady` steps.
        """
        step = self._drill.steps[current.number - 1] if current.number <= current.of else None
        if self._file_sender and step and not isinstance(step, Steady):
            self._file_sender.start()
        record.begin(self.folder, self._drill, self._cluster.topology)  # a cutover changes it
        self._marker.at(current.number)
        self._reporter.on_step(current)

    def _probe_services(self, within_s: float) -> ServicesProbed:
        """Send one payment per service, and return which services approved it."""
        number = next(self._rounds)
        requests = service_probes(number, self._load.business_date, self._tag)
        history = self.folder / f"history-services-{number}.ndjson"
        return probe_services(requests, history, self._generator.ask, within_s)

    def _send_test_payments(self, at_ms: int) -> Sequence[str]:
        """Pay and reverse once per service for a cutover's check, and return the failures."""
        date = self._load.business_date
        return sell_and_reverse(next(self._rounds), date, self.folder, self._generator.ask)

    def _on_host(self, command: list[str]) -> list[str]:
        """Wrap a command to run on the terminals' host."""
        return self._cluster.command_on(TERMINALS, command)

    def _record_progress(self, progress: Progress) -> None:
        """Pass one second of load statistics to the load control and the reporter."""
        self._load.record_progress(progress)
        self._reporter.progress(progress)

    # --- after the load --------------------------------------------------------------------------

    def _collect_evidence(self) -> None:
        """Resolve unknown outcomes and export the ledgers into the evidence folder."""
        seed = self._run_options.seed
        gather(self.folder, self._cluster, self._log, seed, self._start_index, self._aged)

    def _evaluate_and_seal(self) -> DrillResult:
        """Compute the drill's verdict, and seal its evidence with a manifest."""
        self._reporter.log("checking the evidence")
        verdict = record.evaluate_folder(self.folder, self._drill.thresholds)
        record.seal(
            self.folder,
            self._drill,
            self._cluster.topology,
            verdict,
            command=self._run_options.command,
            started_at=self._started.isoformat(timespec="seconds"),
            seed=self._run_options.seed,
        )
        return DrillResult(verdict, self.folder)


def run_drill(
    drill: Drill,
    topology: Topology,
    root: Path,
    run_options: RunOptions,
    reporter: ProgressReporter,
    **options: Any,
) -> DrillResult:
    """Run a drill on a new cluster below `root`.

    `options` are passed on when the cluster is opened. Raises `ClusterError`, `GeneratorFailed`.
    """
    kind = choose(drill.name, drill.needs, drill.on)
    drill = msgspec.structs.replace(drill, on=kind)
    require_preloadable(drill, topology)
    with opened(kind, topology, root, needs=drill.needs, report=reporter.log, **options) as cluster:
        aged = prepare(cluster, drill.settled, reporter.log) if drill.settled else None
        if aged:
            drill = extend_timeouts(drill, topology, aged.size_bytes)
        return DrillRunner(drill, cluster, run_options, reporter, aged).run()
