"""Injects, confirms and repairs the faults of a user's own system, with the user's commands.

A fault counts only if `healthy` succeeds before it, fails during it, and succeeds again after its
repair. `active`, if there is one, takes its place during the fault, and must fail before it.
Commands without a repair are passed on to `Operations`.
"""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import BinaryIO, Final

from deploy.clusters.clock import Clock
from loadtest.drills.faults import Fault
from loadtest.evidence.events import CheckFailed, EventLog, Healed, Injected, Observed, Stopped
from loadtest.own_system.books.system import OwnSystem
from loadtest.own_system.drill.commands import UserCommands, describe_status
from loadtest.own_system.drill.health import TIMES, Check
from loadtest.own_system.drill.operations import Operations
from loadtest.own_system.drill.shell import Guardian
from loadtest.runs.watch import POLL_INTERVAL_S, DrillFailed, StepCheckFailed

_READY_WITHIN_S: Final = 5.0  # before the load, a system has nothing to catch up with

_STILL_ACTIVE: Final = "THE FAULT MAY STILL BE ACTIVE"
_BY_HAND: Final = "repair it by hand"


@dataclass(slots=True)
class _ActiveFault:
    """A fault that is not repaired yet. `sign` is the check that shows it."""

    number: int
    name: str
    guardian: Guardian
    began_ms: float
    healthy: Check
    sign: Check
    confirmed: threading.Event = field(default_factory=threading.Event)
    ending: threading.Event = field(default_factory=threading.Event)


class CommandNemesis:
    """The `FaultInjector` of a user's own system. One fault is active at a time.

    `unrepaired` names a fault whose repair has failed. The runner sets `troubled_ms` whenever
    payments take much longer than usual, and `before_command` to what must precede each command,
    given the number of earlier ones and its name.
    """

    def __init__(
        self,
        system: OwnSystem,
        clock: Clock,
        log: EventLog,
        output: BinaryIO,
        say: Callable[[str], None],
        repair_after_s: float,
    ) -> None:
        self._faults = system.faults
        self._recover_s = system.file.recover_s
        self._commands = UserCommands(system.file, clock, output, say)
        self.operations = Operations(self._commands, log)
        self._clock = clock
        self._log = log
        self._say = say
        self._repair_after_s = repair_after_s
        self._injected = 0
        self._active: _ActiveFault | None = None
        self._recovering: _ActiveFault | None = None
        self._watcher: threading.Thread | None = None
        self._repaired: dict[str, Check] = {}
        self._healthy_under_load: set[str] = set()
        self._has_recovered = True
        self.unrepaired = ""
        self.troubled_ms = -math.inf
        self.before_command: Callable[[int, str], None] = lambda earlier, name: None

    @property
    def active(self) -> str:
        """The fault whose repair has not ended yet, if any."""
        return self._active.name if self._active else ""

    @property
    def has_begun(self) -> bool:
        """Whether any fault has been injected."""
        return self._injected > 0

    def require_ready(self, name: str) -> None:
        """Check that a fault is absent, and the system whole. Raises `DrillFailed`."""
        commands = self._faults[name]
        healthy = self._commands.create_check(commands.healthy)
        if not healthy.settles(succeeds=True, within_s=_READY_WITHIN_S):
            raise self._explain_unhealthy(name, healthy)
        self._require_inactive(name, _READY_WITHIN_S)

    def _require_inactive(self, name: str, within_s: float) -> None:
        """Raise `DrillFailed` if `active` succeeds, because it could then prove nothing."""
        commands = self._faults[name]
        if commands.repair and not commands.active:
            return
        if self._commands.create_check(commands.active).settles(succeeds=False, within_s=within_s):
            return
        if commands.repair:
            raise DrillFailed(f"`active` of {name} succeeds before the fault; it must fail then")
        raise DrillFailed(
            f"`active` of {name} succeeds already; undo {name} first, or correct `active`"
        )

    def inject(self, fault: Fault) -> None:
        """Break a healthy system, and wait until `inject` has exited. Raises `DrillFailed`."""
        name, commands = fault.target, self._faults[fault.target]
        self.before_command(self._injected, name)
        healthy = self._commands.create_check(commands.healthy)
        if not healthy.learn_usual(self._recover_s):
            raise self._explain_unhealthy(name, healthy)
        self._require_inactive(name, 0.0)  # the load or an earlier command may have changed it
        if not commands.repair:
            self._injected += 1
            self._repaired = {name: healthy}  # the earlier checks may be about the old system
            self.operations.run(self._injected - 1, name, commands, healthy)
            return
        sign = self._commands.create_check(commands.active) if commands.active else healthy
        if sign.flicker_s:
            self._say(
                f"`healthy` of {name} fails at times under load, so the fault may last longer"
            )
        self._log.add(Injected(self._injected, "command", (name,)))
        began_ms = self._clock.now_ms()
        guardian = self._commands.shell.inject(
            commands.inject, commands.repair, within_s=self._recover_s, max_s=self._repair_after_s
        )
        self._active = active = _ActiveFault(
            self._injected, name, guardian, began_ms, healthy, sign
        )
        self._injected += 1
        # On a thread, so that it sees a fault that the system has overcome before `inject` exits,
        # and so that a check which hangs does not prolong the fault.
        self._watcher = threading.Thread(target=self._watch, args=(active,), daemon=True)
        self._watcher.start()
        if (status := self._commands.await_injection(guardian)) != 0:
            active.ending.set()
            raise DrillFailed(self._commands.describe_failure("inject", name, status))

    def heal(self, target: str = "", *, everything: bool = False) -> None:
        """Repair the active fault, and wait until the system is healthy. Raises `DrillFailed`."""
        if (active := self._active) and not active.ending.is_set():
            self._confirm(active)
        self._repair()
        self._await_health()

    def confirm_all(self) -> None:
        """Finish a fault that the steps left active, so that a healthy system lists its charges."""
        try:
            self.heal()
        except StepCheckFailed as problem:
            self._log.add(CheckFailed(str(problem)))
        except DrillFailed as problem:
            self._log.add(Stopped(str(problem)))

    def heal_all_ignoring_errors(self) -> None:
        """Repair as cleanup, without waiting for health. A failure keeps the drill from passing."""
        try:
            self.operations.let_finish()
            self._repair()
        except DrillFailed as problem:
            self._log.add(Stopped(str(problem)))

    def check_under_load(self) -> bool:
        """Before the load ends, wait for health once more. Return whether the check has failed.

        A check of lag may clear only without load, so `await_rest` has the last word.
        """
        began_ms = self._clock.now_ms()
        for name, healthy in self._repaired.items():
            if healthy.recovers(self._recover_s):
                self._healthy_under_load.add(name)
        return any(healthy.failed_at_ms >= began_ms for healthy in self._repaired.values())

    def await_rest(self) -> bool:
        """After the load, wait until the system stays healthy, and return whether it does."""
        if self.operations.unfinished:
            return False
        for name, healthy in self._repaired.items():
            healthy.forget_failures()
            if self._has_recovered and not healthy.settles(succeeds=True, within_s=self._recover_s):
                self._has_recovered = False
                self._log.add(CheckFailed(self._describe_no_recovery(name)))
        return self._has_recovered and not self.unrepaired

    @contextmanager
    def watching_rest(self, allowed_s: float) -> Iterator[None]:
        """After `await_rest`, keep checking the system's health during the block.

        If it is unhealthy after the load for longer than the `allowed_s` of an outage, no payment
        has measured that outage, and the drill cannot pass.
        """
        names = sorted(self._healthy_under_load) if self._has_recovered else []
        checks = {name: self._repaired[name] for name in names}
        stop = threading.Event()
        threads = [
            threading.Thread(target=check.poll, args=(stop,), daemon=True)
            for check in checks.values()
            if not check.flicker_s  # a check of lag would fail while payments are sent again
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
        for thread in threads:
            thread.join()
        for name, check in checks.items():
            check.settles(succeeds=True, within_s=self._recover_s, times=1)  # to a failure's end
            if check.longest_failure_s > max(allowed_s, check.usual_failure_s):
                why = (
                    f"`healthy` of {name} failed for {check.longest_failure_s:.0f} s after the "
                    "load had ended, so no payment measured that time; make the command wait until "
                    "its work is done, or raise hold_s"
                )
                self._log.add(Stopped(why))

    def _watch(self, active: _ActiveFault) -> None:
        """Run the fault's check until it shows the fault, or the fault ends. Runs on a thread."""
        with suppress(OSError):  # the fault then stays unconfirmed
            if active.sign.watch(succeeds=active.sign is not active.healthy, stop=active.ending):
                active.confirmed.set()

    def _confirm(self, active: _ActiveFault) -> None:
        """Keep a fault a little longer if it has not shown yet, and log whether it has."""
        sign = active.sign

        def has_shown() -> bool:
            """One result is enough if payments stalled too, as a brief fault may allow no more."""
            is_supported = sign.has_glimpsed and self.troubled_ms > active.began_ms
            return active.confirmed.is_set() or is_supported

        within_s = max((TIMES + 1) * active.healthy.max_run_s, 2 * sign.flicker_s)
        took_effect = self._clock.wait(has_shown, min(within_s, self._recover_s), POLL_INTERVAL_S)
        active.ending.set()
        self._log.add(Observed("command", active.name, took_effect))
        if sign is not active.healthy:
            if took_effect:
                self._log.note(f"`active` of {active.name} succeeded")
            else:
                self._say(f"`active` of {active.name} kept failing; correct it or `inject`")
        elif took_effect:
            self._log.note(f"`healthy` of {active.name} {describe_status(sign.last_failure)}")
        else:
            self._say(
                f"`healthy` of {active.name} did not keep failing; correct it or `inject`, or add "
                "`active` if the fault leaves the system healthy"
            )

    def _repair(self) -> None:
        """Have the active fault repaired. Raises `DrillFailed`."""
        if (active := self._active) is None:
            return
        active.ending.set()
        self._say(f"repairing {active.name}")
        began_ms = round(self._clock.now_ms(), 3)
        status = active.guardian.repair()
        if status < 0:
            status = self._commands.shell.run(self._faults[active.name].repair, self._recover_s)
        self._active = None
        if status:
            self.unrepaired = active.name
            failure = self._commands.describe_failure("repair", active.name, status)
            raise DrillFailed(f"{_STILL_ACTIVE}: {failure}; {_BY_HAND}")
        self._recovering = active
        self._log.add(Healed(active.number, active.name, began_ms))

    def _await_health(self) -> None:
        """Wait until the system has recovered from a repaired fault. Raises `StepCheckFailed`."""
        if (repaired := self._recovering) is None:
            return
        if self._watcher:
            self._watcher.join()
        name, healthy = repaired.name, repaired.healthy
        self._repaired[name] = healthy
        if repaired.sign is not healthy and not repaired.sign.settles(
            succeeds=False, within_s=self._recover_s
        ):
            self._recovering = None
            self.unrepaired = name
            raise DrillFailed(f"{_STILL_ACTIVE}: `active` of {name} still succeeds; {_BY_HAND}")
        self._has_recovered = healthy.recovers(self._recover_s)
        self._recovering = None
        if not self._has_recovered:
            raise StepCheckFailed(self._describe_no_recovery(name))
        self._log.note("healthy again")

    def _explain_unhealthy(self, name: str, healthy: Check) -> DrillFailed:
        failure = self._commands.describe_failure("healthy", name, healthy.last_failure)
        what = "fault" if self._faults[name].repair else "operation"
        return DrillFailed(f"the system is not healthy before the {what}: {failure}")

    def _describe_no_recovery(self, name: str) -> str:
        self._commands.show_output()
        what = f"the repair of {name}" if self._faults[name].repair else name
        return f"not healthy {self._recover_s:g} s after {what} (recover_s)"
