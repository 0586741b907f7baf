"""The user's commands during one drill: their checks, and what is said when one fails."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from deploy.clusters.clock import Clock
from loadtest.evidence.charges import SystemFile
from loadtest.own_system.drill.health import Check
from loadtest.own_system.drill.shell import TIMED_OUT, Guardian, Shell

_POLL_INTERVAL_S: Final = 0.02
_SHOWN_BYTES: Final = 2_000
_SHOWN_LINES: Final = 5


class UserCommands:
    """A command's text and output may be secret, and go only to the terminal and the log."""

    def __init__(
        self, file: SystemFile, clock: Clock, output: BinaryIO, say: Callable[[str], None]
    ) -> None:
        self.shell = Shell(Path(file.path).parent, output)
        self.recover_s = file.recover_s
        self.say = say
        self._clock = clock
        self._output = Path(output.name)

    def create_check(self, command: str) -> Check:
        """Return the check that runs a `healthy` or `active` command."""
        return Check(partial(self.shell.run, command), self._clock, self.recover_s)

    def await_injection(self, guardian: Guardian) -> int | None:
        """Return the status of `inject`; None if it has not exited within `recover_s`."""
        until_ms = self._clock.now_ms() + 1000 * self.recover_s
        while (status := guardian.poll_injection()) is None and self._clock.now_ms() < until_ms:
            self._clock.sleep(_POLL_INTERVAL_S)
        return status

    def describe_failure(self, command: str, name: str, status: int | None) -> str:
        """Show the end of the commands' output, and return a description without it."""
        self.show_output()
        hint = " (recover_s)" if status in (None, TIMED_OUT) else ""
        return f"`{command}` of {name} {describe_status(status)}{hint}"

    def show_output(self) -> None:
        """Print the last lines of the log."""
        with suppress(OSError), self._output.open("rb") as output:
            output.seek(max(0, self._output.stat().st_size - _SHOWN_BYTES))
            for line in output.read().decode(errors="replace").splitlines()[-_SHOWN_LINES:]:
                self.say(f"   | {line}")


def describe_status(status: int | None) -> str:
    """Say how a command has ended."""
    if status is None or status == TIMED_OUT:
        return "did not exit in time"
    return "was killed" if status < 0 else f"exited with status {status}"
