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

GRACE_S: Final = 5.0
"""How long an `inject` that is still running may continue once its fault is to be repaired."""

# Commands are passed in the environment. In a command line, their text would be matched by their
# own `pkill -f` or `pgrep -f`.
_RUN: Final = 'set -- "$FAULT_COMMAND"; unset FAULT_COMMAND FAULT_REPAIR; eval "shift; $1"'

# The repair follows the injection whatever happens to the runner: its death closes the input.
# A signal to this shell ends at most the wait. Handlers, unlike ignored signals, are not inherited.
# `timeout` gives each command a process group, and passes a signal on to all of it.
_GUARDIAN: Final = """
run=$1 command_s=$2 fault_s=$3 grace_ticks=$4
trap : HUP INT PIPE TERM
timeout -k 1 0 sh -c 'sh -c "$1" >&2; echo $?' sh "$run" </dev/null &
injection=$!
is_injecting() { read -r _ _ _ parent _ 2>/dev/null </proc/$injection/stat && [ "$parent" = $$ ]; }
timeout --foreground "$fault_s" cat >/dev/null
while is_injecting && [ $((grace_ticks -= 1)) -ge 0 ]; do sleep 0.1; done
if is_injecting; then kill $injection; fi
wait $injection
FAULT_COMMAND=$FAULT_REPAIR timeout -k 5 "$command_s" sh -c "$run" </dev/null >&2
"""


class Shell:
    """Runs commands in `folder`, detached from the terminal, and appends their output to `log`.

    The log is a file and not a pipe, because a server that a command starts keeps it open.
    """

    def __init__(self, folder: Path, log: BinaryIO) -> None:
        self._folder = folder
        self._log = log

    def run(self, command: str, within_s: float) -> int:
        """Run a command, and return its exit status."""
        arguments = ["timeout", "-k", "1", f"{within_s:g}", "sh", "-c", _RUN]
        commands = {"FAULT_COMMAND": command}
        with self._start(arguments, commands, subprocess.DEVNULL, self._log) as process:
            try:
                return process.wait()
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)

    def inject(self, inject: str, repair: str, *, within_s: float, max_s: float) -> Guardian:
        """Start a fault that lasts at most `max_s`. Its repair may take `within_s`."""
        limits = f"{within_s:g}", f"{max_s:g}", str(round(10 * GRACE_S))
        arguments = ["sh", "-c", _GUARDIAN, "sh", _RUN, *limits]
        commands = {"FAULT_COMMAND": inject, "FAULT_REPAIR": repair}
        return Guardian(self._start(arguments, commands, subprocess.PIPE, subprocess.PIPE))

    def _start(
        self, arguments: list[str], commands: dict[str, str], stdin: int, stdout: int | BinaryIO
    ) -> subprocess.Popen[bytes]:
        """Start a process in a session of its own, where Ctrl-C does not reach it."""
        return subprocess.Popen(
            arguments,
            cwd=self._folder,
            env=os.environ | commands,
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
        """End the fault, and return the status of `repair`; below 0 if this shell was killed."""
        with suppress(BrokenPipeError):
            self._input.close()
        status = self._process.wait()
        self._output.close()
        return status
