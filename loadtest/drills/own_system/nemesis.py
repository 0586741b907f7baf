"""Injects, confirms and repairs the faults of a user's own system, with the user's commands.

A fault counts only if `healthy` succeeds before it, fails during it, and succeeds again after its
repair. `active`, if there is one, takes its place during the fault.
Events name a command and its status. Its text and output may be secret, and go only to the
terminal and the log.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from deploy.clusters.clock import Clock
from loadtest.drills.faults import Fault
from loadtest.drills.own_system.health import TIMES, Check
from loadtest.drills.own_system.shell import TIMED_OUT, Guardian, Shell
from loadtest.evidence.events import CheckFailed, EventLog, Healed, Injected, Observed, Stopped
from loadtest.runs.own_system.handle import OwnSystem
from loadtest.runs.watch import POLL_INTERVAL_S, DrillFailed, StepCheckFailed

_READY_WITHIN_S: Final = 5.0  # before the load, a system has nothing to catch up with
_INJECTION_POLL_S: Final = 0.02

_STILL_ACTIVE: Final = "THE FAULT MAY STILL BE ACTIVE"
_BY_HAND: Final = "repair it by hand"
_SHOWN_BYTES: Final = 2_000
_SHOWN_LINES: Final = 5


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
    payments take much longer than usual.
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
        self._shell = Shell(Path(system.file.path).parent, output)
        self._output = Path(output.name)
        self._clock = clock
        self._log = log
        self._say = say
        self._repair_after_s = repair_after_s
        self._injected = 0
        self._active: _ActiveFault | None = None
        self._recovering: _ActiveFault | None = None
        self._watcher: threading.Thread | None = None
        self._repaired: dict[str, Check] = {}
        self._has_recovered = True
        self.unrepaired = ""
        self.troubled_ms = -math.inf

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
        healthy = self._check(commands.healthy)
        if not healthy.settles(succeeds=True, within_s=_READY_WITHIN_S):
            raise self._explain_unhealthy(name, healthy)
        if commands.active and not self._check(commands.active).settles(
            succeeds=False, within_s=_READY_WITHIN_S
        ):
            raise DrillFailed(f"`active` of {name} succeeds before the fault; it must fail then")

    def inject(self, fault: Fault) -> None:
        """Break a healthy system, and wait until `inject` has exited. Raises `DrillFailed`."""
        name, commands = fault.target, self._faults[fault.target]
        healthy = self._check(commands.healthy)
        if not healthy.learn_usual(self._recover_s):
            raise self._explain_unhealthy(name, healthy)
        sign = self._check(commands.active) if commands.active else healthy
        if sign.flicker_s:
            self._say(
                f"`healthy` of {name} fails at times under load, so the fault may last longer"
            )
        self._log.add(Injected(self._injected, "command", (name,)))
        began_ms = self._clock.now_ms()
        guardian = self._shell.inject(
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
        until_ms = self._clock.now_ms() + 1000 * self._recover_s
        while (status := guardian.poll_injection()) is None and self._clock.now_ms() < until_ms:
            self._clock.sleep(_INJECTION_POLL_S)
        if status != 0:
            active.ending.set()
            raise DrillFailed(self._describe_failure("inject", name, status))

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
            self._repair()
        except DrillFailed as problem:
            self._log.add(Stopped(str(problem)))

    def await_rest(self) -> bool:
        """After the load, wait until the system stays healthy, and return whether it does."""
        for name, healthy in self._repaired.items():
            if self._has_recovered and not healthy.settles(succeeds=True, within_s=self._recover_s):
                self._has_recovered = False
                self._log.add(CheckFailed(self._describe_no_recovery(name)))
        return self._has_recovered and not self.unrepaired

    def _check(self, command: str) -> Check:
        return Check(partial(self._shell.run, command), self._clock, self._recover_s)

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
            self._log.note(f"`healthy` of {active.name} {_describe_status(sign.last_failure)}")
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
            status = self._shell.run(self._faults[active.name].repair, self._recover_s)
        self._active = None
        if status:
            self.unrepaired = active.name
            failure = self._describe_failure("repair", active.name, status)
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
        # A check that flickers under load cannot hold now. `await_rest` runs it again afterwards.
        times = 1 if healthy.flicker_s else TIMES
        self._has_recovered = healthy.settles(succeeds=True, within_s=self._recover_s, times=times)
        self._recovering = None
        if not self._has_recovered:
            raise StepCheckFailed(self._describe_no_recovery(name))
        self._log.note("healthy again")

    def _explain_unhealthy(self, name: str, healthy: Check) -> DrillFailed:
        failure = self._describe_failure("healthy", name, healthy.last_failure)
        return DrillFailed(f"the system is not healthy before the fault: {failure}")

    def _describe_no_recovery(self, name: str) -> str:
        self._show_output()
        return f"not healthy {self._recover_s:g} s after the repair of {name} (recover_s)"

    def _describe_failure(self, command: str, name: str, status: int | None) -> str:
        """Show the end of the commands' output, and return a description without it."""
        self._show_output()
        hint = " (recover_s)" if status in (None, TIMED_OUT) else ""
        return f"`{command}` of {name} {_describe_status(status)}{hint}"

    def _show_output(self) -> None:
        """Print the last lines of the log."""
        with suppress(OSError), self._output.open("rb") as output:
            output.seek(max(0, self._output.stat().st_size - _SHOWN_BYTES))
            for line in output.read().decode(errors="replace").splitlines()[-_SHOWN_LINES:]:
                self._say(f"   | {line}")


def _describe_status(status: int | None) -> str:
    if status is None or status == TIMED_OUT:
        return "did not exit in time"
    return "was killed" if status < 0 else f"exited with status {status}"
