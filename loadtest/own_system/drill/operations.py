"""Runs the planned operations of a user's own system, such as a cutover and its rollback.

An operation has no repair. It is done once `inject` has exited with 0, `active` has turned from
failure to success, and the system is healthy. Half a cutover is worse than a whole one, so an
interrupted drill lets a running `inject` finish.
"""

from collections.abc import Callable
from dataclasses import dataclass

from deploy.inputs.values import InputError
from kessai_client.system import Commands
from loadtest.evidence.events import OPERATION, EventLog, Injected, Observed, Operated
from loadtest.own_system.drill.commands import UserCommands
from loadtest.own_system.drill.health import Check
from loadtest.own_system.drill.shell import Guardian
from loadtest.runs.watch import DrillFailed, StepCheckFailed


@dataclass(slots=True)
class _Running:
    """An operation whose `inject` has not been seen to exit."""

    number: int
    name: str
    guardian: Guardian


class Operations:
    """`unfinished` says what is known about an operation that has begun and is not done.

    The runner sets `announce`, which gets False when an operation begins, and True once it is done.
    """

    def __init__(self, commands: UserCommands, log: EventLog) -> None:
        self._commands = commands
        self._log = log
        self._running: _Running | None = None
        self.unfinished = ""
        self.announce: Callable[[bool], None] = lambda is_done: None

    def run(self, number: int, name: str, texts: Commands, healthy: Check) -> None:
        """Run an operation on a healthy system, while its `active` fails. Raises `DrillFailed`."""
        commands, within_s = self._commands, self._commands.recover_s
        self.announce(False)
        self._log.add(Injected(number, OPERATION, (name,), lasts=False))
        self.unfinished = f"{name} continues in the background; check that it succeeds"
        guardian = commands.shell.operate(texts.inject, within_s=within_s)
        self._running = _Running(number, name, guardian)
        status = commands.await_injection(guardian)
        if problem := self._finish(status):
            raise StepCheckFailed(problem)
        if not commands.create_check(texts.active).settles(succeeds=True, within_s=within_s):
            self._log.add(Observed(OPERATION, name, False))
            raise DrillFailed(f"`active` of {name} kept failing; correct it or `inject`")
        if not healthy.recovers(within_s):
            commands.show_output()
            raise StepCheckFailed(
                f"not healthy {within_s:g} s after {name} (recover_s), which has no `repair`"
            )
        self._log.add(Observed(OPERATION, name, True))
        self.unfinished = ""
        self.announce(True)

    def let_finish(self) -> None:
        """Wait for an `inject` that was running when the drill was cut short."""
        if running := self._running:
            self._commands.say(f"waiting for {running.name} to finish")
            self._finish(self._commands.await_injection(running.guardian))

    def _finish(self, status: int | None) -> str:
        """Record the end of `inject`, and return what went wrong, if anything."""
        assert self._running is not None
        running, self._running = self._running, None
        running.guardian.repair()
        self._log.add(Operated(running.number, running.name, has_succeeded=status == 0))
        if status == 0:
            self.unfinished = f"`inject` of {running.name} exited with 0; check the system by hand"
            return ""
        failure = self._commands.describe_failure("inject", running.name, status)
        self.unfinished = f"{failure}, so {running.name} may be half done"
        return self.unfinished


def require_active(name: str, texts: Commands, path: str) -> None:
    """Raise `InputError` for an operation in the file `path` that nothing could confirm."""
    if not (texts.repair or texts.active):
        raise InputError(
            f"{path}: nothing would show that the planned operation {name} has happened. Add "
            'active="COMMAND" to its Commands, with a command that fails before the operation '
            "and exits with 0 after it"
        )
