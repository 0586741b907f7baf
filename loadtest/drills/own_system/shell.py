"""Runs the shell commands of a user's fault."""

from __future__ import annotations

import os
import select
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

TIMED_OUT: Final = (124, 128 + signal.SIGKILL, -signal.SIGKILL)
"""The statuses with which `timeout` reports that it ended a command."""

# The repair follows the injection whatever happens to the runner: its death closes the input.
# A signal to this shell ends at most the wait. Handlers, unlike ignored signals, are not inherited.
_GUARDIAN: Final = """
trap : HUP INT PIPE TERM
timeout -k 5 "$3" sh -c "$1" </dev/null >&2
echo $?
timeout --foreground "$4" cat >/dev/null
timeout -k 5 "$3" sh -c "$2" </dev/null >&2
"""


class Shell:
    """Runs commands in `folder`, detached from the terminal, and appends their output to `log`.

    The log is a file and not a pipe, because a server that a command starts keeps it open.
    """

    def __init__(self, folder: Path, log: BinaryIO) -> None:
        self._folder = folder
        self._log = log

    def run(self, command: str, within_s: float) -> int:
        """Run a command that changes nothing, and return its exit status."""
        arguments = ["timeout", "-k", "1", f"{within_s:g}", "sh", "-c", command]
        with self._start(arguments, subprocess.DEVNULL, self._log) as process:
            try:
                return process.wait()
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)

    def inject(self, inject: str, repair: str, *, within_s: float, max_s: float) -> Guardian:
        """Start a fault that lasts at most `max_s`. Each command may take `within_s`."""
        arguments = ["sh", "-c", _GUARDIAN, "kessai", inject, repair, f"{within_s:g}", f"{max_s:g}"]
        return Guardian(self._start(arguments, subprocess.PIPE, subprocess.PIPE))

    def _start(
        self, arguments: list[str], stdin: int, stdout: int | BinaryIO
    ) -> subprocess.Popen[bytes]:
        """Start a process in a session of its own, where Ctrl-C does not reach it."""
        return subprocess.Popen(
            arguments,
            cwd=self._folder,
            stdin=stdin,
            stdout=stdout,
            stderr=self._log,
            start_new_session=True,
        )


class Guardian:
    """One detached shell that injects a fault, waits, and repairs it."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._input = process.stdin
        self._output = process.stdout

    def poll_injection(self) -> int | None:
        """Return the exit status of `inject`, once; None while it runs."""
        if not select.select([self._output], [], [], 0)[0]:
            return None
        return int(self._output.readline() or 1)

    def repair(self) -> int:
        """Wait for `inject` and then `repair`, and return the latter's exit status."""
        with suppress(BrokenPipeError):
            self._input.close()
        status = self._process.wait()
        self._output.close()
        return status
