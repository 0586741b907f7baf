"""Injects, confirms and repairs the faults of a user's own system, with the user's commands.

A fault counts only if `healthy` succeeds before it, fails during it, and succeeds again after its
repair. Events name a command and its status. Its text and output may be secret, and go only to the
terminal and the log.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

from deploy.clusters.clock import Clock
from loadtest.drills.faults import Fault
from loadtest.drills.own_system.shell import TIMED_OUT, Guardian, Shell
from loadtest.evidence.events import CheckFailed, EventLog, Healed, Injected, Observed, Stopped
from loadtest.runs.own_system.handle import OwnSystem
from loadtest.runs.watch import POLL_INTERVAL_S, DrillFailed, StepCheckFailed

_CONFIRM_WITHIN_S: Final = 5.0
_INJECTION_POLL_S: Final = 0.02
_MIN_CHECK_S: Final = 3.0
_CHECK_FACTOR: Final = 5
"""`healthy` has failed if it takes this many times as long as it did before the fault."""

_SHOWN_BYTES: Final = 2_000
_SHOWN_LINES: Final = 5


@dataclass(slots=True)
class _ActiveFault:
    """A fault that is not repaired yet. `check_s` is the time limit of its `healthy`."""

    number: int
    name: str
    guardian: Guardian
    check_s: float
    seen_unhealthy: threading.Event = field(default_factory=threading.Event)
    ending: threading.Event = field(default_factory=threading.Event)


class CommandNemesis:
    """The `FaultInjector` of a user's own system. One fault is active at a time.

    `unrepaired` names a fault whose repair has failed.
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
        self.unrepaired = ""

    @property
    def active(self) -> str:
        """The fault whose repair has not ended yet, if any."""
        return self._active.name if self._active else ""

    def require_healthy(self, name: str) -> float:
        """Run a fault's `healthy`, and return the seconds that it took. Raises `DrillFailed`."""
        began_ms = self._clock.now_ms()
        if status := self._shell.run(self._faults[name].healthy, self._recover_s):
            failure = self._describe_failure("healthy", name, status)
            raise DrillFailed(f"the system is not healthy before the fault: {failure}")
        return (self._clock.now_ms() - began_ms) / 1000

    def inject(self, fault: Fault) -> None:
        """Break a healthy system, and wait until `inject` has exited. Raises `DrillFailed`."""
        name, commands = fault.target, self._faults[fault.target]
        check_s = max(_MIN_CHECK_S, _CHECK_FACTOR * self.require_healthy(name))
        self._log.add(Injected(self._injected, "command", (name,)))
        guardian = self._shell.inject(
            commands.inject, commands.repair, within_s=self._recover_s, max_s=self._repair_after_s
        )
        self._active = active = _ActiveFault(self._injected, name, guardian, check_s)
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
            within_s = max(_CONFIRM_WITHIN_S, active.check_s)
            took_effect = self._clock.wait(active.seen_unhealthy.is_set, within_s, POLL_INTERVAL_S)
            active.ending.set()
            self._log.add(Observed("command", active.name, took_effect))
            if not took_effect:
                self._say(f"`healthy` of {active.name} kept succeeding; correct it or `inject`")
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

    def _watch(self, active: _ActiveFault) -> None:
        """Run `healthy` until it fails or the fault ends. Runs on a thread."""
        with suppress(OSError):  # the fault then stays unconfirmed
            while not active.ending.is_set():
                if self._shell.run(self._faults[active.name].healthy, active.check_s):
                    active.seen_unhealthy.set()
                    return
                active.ending.wait(POLL_INTERVAL_S)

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
            raise DrillFailed(f"THE FAULT MAY STILL BE ACTIVE: {failure}; repair it by hand")
        self._recovering = active
        self._log.add(Healed(active.number, active.name, began_ms))
        if self._watcher:
            self._watcher.join()

    def _await_health(self) -> None:
        """Wait until the system has recovered from a repaired fault. Raises `StepCheckFailed`."""
        if (repaired := self._recovering) is None:
            return
        command = self._faults[repaired.name].healthy

        def is_healthy() -> bool:
            """Run the check once."""
            return self._shell.run(command, repaired.check_s) == 0

        has_recovered = self._clock.wait(is_healthy, self._recover_s, POLL_INTERVAL_S)
        self._recovering = None
        if not has_recovered:
            self._show_output()
            raise StepCheckFailed(
                f"not healthy {self._recover_s:g} s after the repair of {repaired.name} (recover_s)"
            )
        self._log.note("healthy again")

    def _describe_failure(self, command: str, name: str, status: int | None) -> str:
        """Show the end of the commands' output, and return a description without it."""
        self._show_output()
        if status is None or status in TIMED_OUT:
            return f"`{command}` of {name} was killed, or did not exit in time (recover_s)"
        return f"`{command}` of {name} exited with status {status}"

    def _show_output(self) -> None:
        """Print the last lines of the log."""
        with suppress(OSError), self._output.open("rb") as output:
            output.seek(max(0, self._output.stat().st_size - _SHOWN_BYTES))
            for line in output.read().decode(errors="replace").splitlines()[-_SHOWN_LINES:]:
                self._say(f"   | {line}")
