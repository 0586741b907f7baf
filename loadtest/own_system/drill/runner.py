"""Runs a drill on a user's own system."""

import time
from dataclasses import dataclass
from typing import Final, Self

from msgspec.structs import replace as replace_fields

from deploy.clusters.clock import Clock
from deploy.inputs.values import InputError
from loadtest.client.history_file import HistoryError
from loadtest.drills.control.guard import AbortGuard, SafetyLimits
from loadtest.drills.control.load_control import LoadControl
from loadtest.drills.definition.drill import Drill
from loadtest.drills.faults.command import Command
from loadtest.drills.prometheus.plots import check_queries, fetch_plot, list_queries
from loadtest.drills.runner import DrillRunner, RunOptions
from loadtest.drills.steps.base import Step
from loadtest.drills.verdict.measurement import find_conditions
from loadtest.drills.verdict.record import read_history
from loadtest.drills.verdict.summary import summarise_events
from loadtest.evidence.charges import Checkpoint, SystemFile
from loadtest.evidence.commands import COMMANDS, RecordedCommand, record_commands
from loadtest.evidence.customers import find_open_outage_ms
from loadtest.evidence.events import EventLog, OperationsPlanned, SituationsPlanned, Stopped
from loadtest.evidence.losses import list_commands
from loadtest.evidence.operations import State, list_states
from loadtest.evidence.payments import SLOW_MS
from loadtest.evidence.plots import PLOTS
from loadtest.evidence.situations import AT_ONCE, IN_TURN
from loadtest.load.plan import LoadPlan, Progress, new_tag
from loadtest.load.user_environment import open_log
from loadtest.own_system.books.checkpoint import save_checkpoint
from loadtest.own_system.books.listing import save_charges, skip_charges
from loadtest.own_system.books.system import OwnSystem, close_log, log_path
from loadtest.own_system.drill.definition import SystemStep, list_provoked
from loadtest.own_system.drill.nemesis import CommandNemesis
from loadtest.own_system.sending.capabilities import list_methods, list_situations
from loadtest.runs.progress import ProgressReporter
from loadtest.runs.seal import write_json
from loadtest.runs.watch import DrillFailed

_STALL_FACTOR: Final = 3
"""Payments have stalled if they wait so many times as long as any did before the first fault."""

_STEADY_WITHIN_S: Final = 30.0

_OBSERVED_S: Final = 12.0
"""The least load after a command, before the list that judges it. A client that was missed in a
cutover may need some seconds to reconnect to the old system."""

_RUN_UP_S: Final = 1.0
"""The load between that list and the next command, which must not meet an idle system: a copy that
lags would have caught up. Only the later list judges these payments."""

_AFTER_OUTAGE_S: Final = 3.0  # as at the end of a drill file's `method`
_DRAIN_S: Final = 15.0  # a request is overdue after 10 s

_RATE_REMEDY: Final = (
    "a steady load also needs a median under 1 s and half of the terminals free, so lower the "
    "rate or raise load.terminals"
)


@dataclass(frozen=True, slots=True)
class SystemContext:
    """The `LoadContext` of a user's own system."""

    clock: Clock
    load: LoadControl
    nemesis: CommandNemesis
    log: EventLog

    def observe(self) -> Self:
        """Log nothing: the system's leaders are unknown."""
        return self

    def run(self, step: Step) -> None:
        """Run a step that needs no cluster. Reading the drill has refused all others."""
        assert isinstance(step, SystemStep)
        step(self)


class SystemDrillRunner(DrillRunner):
    """Injects the faults with the user's commands, and lists the charges in place of ledgers."""

    _nemesis: CommandNemesis
    _plan: LoadPlan

    is_healthy = False
    """Whether the drill has left the system repaired and healthy."""

    records_commands = False
    """Whether the evidence gets the text of the user's commands, and not only their hashes."""

    def __init__(
        self,
        drill: Drill,
        system: OwnSystem,
        run_options: RunOptions,
        reporter: ProgressReporter,
        limits: SafetyLimits,
    ) -> None:
        clock = Clock()
        super().__init__(drill, clock, run_options, reporter)
        self._load.rate_remedy = _RATE_REMEDY
        self._load.is_rate_required = not drill.is_only_provoking
        self._load.find_partial_outage_ms = self._find_partial_outage_ms
        self._system = system
        self._limit_s = (drill.thresholds.longest_gap_ms or 0.0) / 1000
        self._served_at_s = 0.0
        self._stall_ms = SLOW_MS
        self._guard = AbortGuard(clock, self._log, limits, allowed_outage_s=self._limit_s)
        self._output = open_log(log_path(self.folder))
        self._nemesis = CommandNemesis(
            system, clock, self._log, self._output, reporter.log, limits.repair_after_s
        )
        self._nemesis.before_command = self._check_between
        self._nemesis.operations.announce = self._announce_operation
        self._commands = [step.target for step in drill.steps if isinstance(step, Command)]
        self._allowed_wait_s = (self._limit_s or system.patience_s) if self._commands else 0.0
        self._checkpoints: list[Checkpoint] = []
        self._load_began_s = 0.0

    def describe_remaining_fault(self) -> str:
        """Say what is known about the fault of an interrupted run; "" if it had none."""
        if states := list_states(self._log.events):
            done, left = (
                ", ".join(name for name, state in states if state is wanted)
                for wanted in (State.DONE, State.NOT_STARTED)
            )
            said = done and f"done: {done}", self._nemesis.operations.unfinished
            rest = left and f"not started: {left}", self._describe_fault()
            return "; ".join(filter(None, (*said, *rest, "no charge was judged")))
        if not (text := self._describe_fault()) and not self.is_healthy and self._nemesis.has_begun:
            return "`repair` has run, but neither health nor charges were checked"
        return text

    def _describe_fault(self) -> str:
        if name := self._nemesis.unrepaired:
            return f"{name} WAS NOT REPAIRED"
        if name := self._nemesis.active:
            return f"the repair of {name} continues in the background; check that it succeeds"
        return ""

    @property
    def _target(self) -> SystemFile:
        """What the user's file declares."""
        return self._system.file

    def _refuses_by_design(self) -> bool:
        """A decline is recorded as a refusal, and the limit on errors judges it."""
        return True

    def _prepare(self) -> None:
        """Try the health checks, a payment and the list of charges. Raises `InputError`."""
        operations = tuple(name for name in self._commands if name in self._system.operations)
        try:
            if settings := self._drill.prometheus:
                check_queries(settings, time.time())
            for name in dict.fromkeys(self._commands):
                self._nemesis.require_ready(name)
                if name in operations:  # the later checks may hold only once it is done
                    break
        except DrillFailed as problem:
            raise InputError(str(problem)) from problem
        situations = list_provoked(self._drill, self._system.file)
        methods = list_methods(self._system.file, self._drill.load.mix or None, situations)
        exceeds = any(each in (*IN_TURN, *AT_ONCE) for each in situations)
        self._system.try_out(self._reporter.log, lists=True, methods=methods, exceeds=exceeds)
        if operations:
            self._log.add(OperationsPlanned(operations))
        self._load_began_s = time.time()

    def _check_between(self, earlier: int, name: str) -> None:
        """Before or after a planned operation, see payments flow, and list their charges.

        Each command then has counts of its own, and a rollback cannot hide what a cutover lost.
        """
        system = self._system
        if not earlier or system.operations.isdisjoint((self._commands[earlier - 1], name)):
            return
        ended_ms = list_commands(self._log.events)[-1].to_ms
        self._load.await_steady(max(_STEADY_WITHIN_S, self._limit_s))
        if not system.file.can_list:
            return
        self._load.hold(max(0.0, _OBSERVED_S - (self._clock.now_ms() - ended_ms) / 1000))
        self._log.note(f"pausing the load, to check every charge before {name}")
        with self._load.paused(max(_DRAIN_S, self._allowed_wait_s)):
            try:
                checkpoint = save_checkpoint(system, self._plan, self._log, self._checkpoints)
                self._checkpoints.append(checkpoint)
            except (InputError, HistoryError) as problem:  # no reason to leave out a rollback
                self._log.add(Stopped(f"the charges before {name} are unknown: {problem}"))
        self._load.hold(_RUN_UP_S)

    def _find_partial_outage_ms(self) -> float | None:
        """Ask the history so far whether a repair now would count as having ended an outage."""
        history = read_history(self.folder)
        events = self._log.events
        conditions = find_conditions(
            self._system.file, self._drill.thresholds, summarise_events(events), events, history
        )
        return find_open_outage_ms(history, conditions, self._clock.now_ms())

    def _announce_operation(self, is_done: bool) -> None:
        """Let the terminals refund and capture earlier payments, if their mix has such requests."""
        assert self._generator is not None
        self._generator.note_operation(is_done)

    def _before_load_ends(self) -> None:
        """Keep the load on through an outage that has begun since the last command returned."""
        with self._all_guards():
            if self._nemesis.check_under_load():
                self._load.await_steady(_STEADY_WITHIN_S)
                self._load.hold(_AFTER_OUTAGE_S)

    def _address(self, plan: LoadPlan) -> LoadPlan:
        """Send no plain repeats under load: one could book a lost payment again, and hide that."""
        drill, file = self._drill, self._system.file
        requests = plan.rate * drill.max_rate_multiple * plan.duration_s / plan.terminals
        system = self._system.plan(log_path(self.folder), requests, drill.load.connections or None)
        system = replace_fields(system, allowed_wait_s=self._allowed_wait_s)
        if percent := drill.load.provoke_percent:
            situations = list_provoked(drill, file)
            skipped = tuple(each for each in list_situations(file) if each not in situations)
            self._log.add(SituationsPlanned(situations, skipped))
            system = replace_fields(system, situations=situations, provoked_share=percent / 100)
        system = self._system.open_accounts(system, plan, requests * plan.terminals)
        self._system.save_opening(self.folder)
        if drill.is_only_provoking:  # what a slow system had no time for is not sent afterwards
            plan = replace_fields(plan, drain_s=0.0)
        self._plan = replace_fields(plan, tag=new_tag(), system=system)
        return self._plan

    def _create_context(self) -> SystemContext:
        """Give the steps the load and the user's commands."""
        return SystemContext(self._clock, self._load, self._nemesis, self._log)

    def _record_progress(self, progress: Progress) -> None:
        """Also tell the nemesis when payments stall."""
        super()._record_progress(progress)
        if progress.rate or not (progress.waiting or progress.refused):
            self._served_at_s = progress.at_s
        wait_ms = max(progress.p99_ms, 1000 * (progress.at_s - self._served_at_s))
        if not self._nemesis.has_begun:
            self._stall_ms = max(self._stall_ms, _STALL_FACTOR * wait_ms)
        elif wait_ms >= self._stall_ms:
            self._nemesis.troubled_ms = self._clock.now_ms()

    def _collect_evidence(self) -> None:
        """List the charges, unless a fault that is still active might hide some."""
        if settings := self._drill.prometheus:
            period_s = self._load_began_s, time.time()
            plots = [fetch_plot(settings, query, *period_s) for query in list_queries(settings)]
            write_json(self.folder / PLOTS, plots)
            for plot in plots:
                if not plot.lines:
                    self._log.note(f"warning: the report cannot draw {plot.query}", plot.remark)
        self._save_commands()
        self.is_healthy = self._nemesis.await_rest()
        if name := self._nemesis.unrepaired:
            skip_charges(self.folder, f"{name} was not repaired", self._log, repair_failed=True)
            return
        with self._nemesis.watching_rest(self._limit_s):
            save_charges(
                self._system,
                self._plan,
                self._log,
                repeats=self.is_healthy,
                checkpoints=self._checkpoints,
            )

    def _save_commands(self) -> None:
        recorded: list[RecordedCommand] = []
        for name in dict.fromkeys(command.name for command in list_commands(self._log.events)):
            commands = self._system.faults[name]
            recorded += record_commands(name, commands, with_text=self.records_commands)
        if recorded:
            write_json(self.folder / COMMANDS, recorded)

    def _tear_down(self) -> None:
        """Close the log of the user's code. The system keeps running."""
        self._output.close()
        close_log(log_path(self.folder), self._reporter.log)
