"""Sends a replay or rate table during a drill (docs/traffic.md).

The file has its own generator. The drill's load continues at a low rate, so that outages and
steady states are detected in the file's quiet periods too.
"""

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from loadtest.client import history_file
from loadtest.client.history import History, Result
from loadtest.client.services import OFFERED
from loadtest.drills.control.load_control import LoadControl
from loadtest.drills.control.terminal_ids import DRILL_TAG, FILE_TAG
from loadtest.drills.definition.drill import Drill, DrillError, Thresholds
from loadtest.drills.steps.base import describe_step
from loadtest.drills.steps.load import MeasureCapacity, Rate, RollOver
from loadtest.evidence.events import CutoverStepDone, EventLog, Injected, now_ms
from loadtest.evidence.metrics import measure
from loadtest.evidence.payments import SLOW_MS
from loadtest.load.generator import Generator
from loadtest.load.plan import LoadPlan, Progress, new_tag
from loadtest.load.replay.row_index import save_index
from loadtest.load.timed_file import TimedFile
from loadtest.runs.watch import POLL_INTERVAL_S, DrillFailed, StepCheckFailed
from loadtest.verdicts.capacity import MIN_RATE_SHARE

_OWN_RATE: Final = 20.0


@dataclass(frozen=True, slots=True)
class FileTraffic:
    """A file, and the time from its start at which the drill's first action is due."""

    file: TimedFile
    fault_at_s: float

    def __str__(self) -> str:
        file = self.file
        return (
            f"{file.path.name} (up to {file.peak_rate:,g}/s for {file.profile.duration_s:,.0f} s)"
        )

    def adapt(self, drill: Drill) -> Drill:
        """Return a copy of `drill` with minimal load of its own and time to send the whole file.

        Raises `DrillError` if one of its steps controls the load.
        """
        for step in drill.steps:
            if isinstance(step, MeasureCapacity | Rate | RollOver):
                kind = describe_step(step).split()[0]
                raise DrillError(
                    f"{drill.name}: the step `{kind}` controls the load, so the "
                    "drill cannot follow a file's times; use --mix"
                )
        load = replace(drill.load, rate=min(drill.load.rate, _OWN_RATE))
        return replace(drill, load=load, longest_s=drill.longest_s + self.file.profile.duration_s)


class FileTrafficSender:
    """Sends the file to the nodes of the drill's `plan`. Closing `stack` cleans up."""

    def __init__(
        self,
        traffic: FileTraffic,
        plan: LoadPlan,
        load: LoadControl,
        log: EventLog,
        on_host: Callable[[list[str]], list[str]],
        stack: ExitStack,
    ) -> None:
        file, script = traffic.file, None
        if file.replay:
            scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="kessai-drill-"))
            script = Path(scratch, "replay.sqlite")
            file = TimedFile.of_replay(file.path, file.speed, script, mapping=file.mapping)
        self._history = Path(plan.history).with_name("history-traffic.ndjson")
        self._plan = replace(
            plan,
            history=str(self._history),
            tag=FILE_TAG if plan.tag == DRILL_TAG else new_tag(),
            script=str(script or ""),
            rate=file.profile.rate,
            terminals=file.profile.terminals,
            duration_s=file.profile.duration_s,
            tempo=file.profile.tempo,
        )
        save_index(self._plan)
        self._file, self._fault_at_s = file, traffic.fault_at_s
        self._load, self._log, self._on_host, self._stack = load, log, on_host, stack
        self.generator: Generator | None = None
        self._began_ms = float("inf")
        load.added = str(traffic)

    def start(self) -> None:
        """Start sending the traffic file, and block until the first fault is due.

        Further calls have no effect.
        """
        if self.generator:
            return
        self._log.note(f"sending {self._file.profile.about}")
        self.generator = self._stack.enter_context(
            Generator(
                self._plan,
                self._history.parent,
                self._record_progress,
                self._on_host,
                prefix="traffic-",
            )
        )
        self._hold_until(self._fault_at_s)
        self._log.note(f"{self._fault_at_s:,g} s into {self._file.path.name}")

    def finish(self, thresholds: Thresholds) -> None:
        """Wait until the whole traffic file is sent, then check it with `check_traffic`."""
        self.start()
        self._log.note(f"waiting for the end of {self._file.path.name}")
        self._hold_until(self._plan.duration_s)
        assert self.generator is not None
        self.generator.wait()
        faults_ms = [each.at_ms for each in self._log.events if isinstance(each, Injected)]
        history = history_file.read([self._history])
        self._note_missed_steps(measure(history).stopped_ms)
        check_traffic(history, faults_ms, thresholds, replay=bool(self._file.replay))

    def stop(self) -> None:
        """Stop sending, and wait for the requests in flight. Raises `GeneratorFailed`."""
        if self.generator:
            self.generator.stop()
            self.generator.wait()

    def _note_missed_steps(self, stopped_ms: float) -> None:
        """Log a note if the traffic file ran out before some of the migration's steps finished."""
        steps = [each for each in self._log.events if isinstance(each, CutoverStepDone)]
        if missed := sum(each.at_ms > stopped_ms for each in steps):
            self._log.note(
                f"{self._file.path.name} ended before {missed} of {len(steps)} cutover steps",
                "lower --speed to cover them",
            )

    def _hold_until(self, at_s: float) -> None:
        """Wait until `at_s` into the file's traffic, or until its generator exits."""
        assert self.generator is not None
        while now_ms() < self._began_ms + 1000 * at_s:
            if not self.generator.running:
                self.generator.wait()
                return
            self._load.hold(POLL_INTERVAL_S)

    def _record_progress(self, second: Progress) -> None:
        """Update the traffic's start time, and tell the load control if median latency is high."""
        if second.at_s:
            self._began_ms = min(self._began_ms, now_ms() - 1000 * second.at_s)
        if second.p50_ms > SLOW_MS:
            self._load.mark_added_load_lagging()


def check_traffic(
    history: History, faults_ms: list[float], thresholds: Thresholds, *, replay: bool
) -> None:
    """Raise `DrillFailed` if a traffic file ended before the last fault or missed its rate.

    Raises `StepCheckFailed` for too many errors, which the drill's own load would dilute.
    """
    figures, final = measure(history), history.final()
    limited = thresholds.services is not None and thresholds.services < len(OFFERED)
    errors = figures.refused - (figures.restricted if limited else 0)
    errors += figures.declined if replay and not limited else 0
    of = f"of the file's {figures.slots:,} requests"
    if 100 * errors > thresholds.allowed_refused_percent(figures.slots) * figures.slots:
        cause = ""
        if reasons := figures.refused_why:
            cause = f"; most refusals were {max(reasons, key=reasons.__getitem__)}"
        raise StepCheckFailed(f"{errors:,} {of} were not approved ({figures.breakdown}){cause}")
    if any(at_ms > figures.stopped_ms for at_ms in faults_ms):
        raise DrillFailed("the file ended before the last fault; lower --speed or --fault-at")
    answered = sum(
        last.result is not Result.UNKNOWN and last.heard_ms <= figures.stopped_ms + SLOW_MS
        for each in history.customers()
        if (last := final.get(each.ask))
    )
    if not answered or answered < MIN_RATE_SHARE * figures.slots:
        raise DrillFailed(f"the rate was not reached: {answered:,} {of} were answered by its end")
