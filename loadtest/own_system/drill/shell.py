"""Runs the shell commands of a user's fault."""

import math
import os
import select
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

TIMED_OUT: Final = 124
"""The status of a command that was ended at its time limit, as with `timeout`."""

GRACE_S: Final = 5.0
"""How long an `inject` that is still running may continue once its fault is to be repaired."""

_KILL_AFTER_S: Final = 1.0

# Commands are passed in the environment. In a command line, their text would be matched by their
# own `pkill -f` or `pgrep -f`.
_RUN: Final = 'set -- "$FAULT_COMMAND"; unset FAULT_COMMAND FAULT_REPAIR; eval "shift; $1"'

# Unless a line arrives, the end of the input kills the command with all that it has started.
# So it cannot outlive the runner.
_WATCHED: Final = f"""
exec 3<&0 </dev/null
({{ trap '' TERM; read -r _ || kill -KILL 0; }} <&3 &)
exec 3<&-
{_RUN}
"""

# The repair follows the injection whatever happens to the runner: its death closes the input.
# This is a shell and not Python, so that `pkill python` or `pkill -f kessai` leaves it running.
# A signal to it ends at most the wait. Handlers, unlike ignored signals, are not inherited.
#
# `start` runs a command in a session of its own, and prints its process group and then its status.
# It runs in a pipeline, because a server that is started in the background would ignore SIGINT.
# The timer gets SIGKILL, because this shell's handler would swallow a SIGTERM that comes at once.
# `end_after` gives that group some ticks of 0.1 s, then sends SIGTERM, and SIGKILL after more.
_GUARDIAN: Final = """
run=$1 command_ticks=$2 fault_s=$3 grace_ticks=$4
trap : HUP INT PIPE TERM
exec 3<&0 4>&1 </dev/null >/dev/null
start() { exec setsid sh -c 'echo $$; sh -c "$1" >&2 4>&-; echo $? >&$2' sh "$run" "$1" 3<&-; }
is_running() { read -r _ _ state parent _ 2>/dev/null </proc/$1/stat && [ "$parent" = $$ ] &&
    [ "$state" != Z ]; }
end_after() {
    ticks=$2
    while is_running $1 && [ $((ticks -= 1)) -ge 0 ]; do sleep 0.1; done
    is_running $1 && kill -TERM -$1 || return 0
    ticks=$3
    while kill -0 -$1 2>/dev/null && [ $((ticks -= 1)) -ge 0 ]; do sleep 0.1; done
    kill -KILL -$1 2>/dev/null
}
start 4 | {
    trap : HUP INT TERM
    exec 4>&-
    read -r group
    sleep "$fault_s" 3<&- &
    timer=$!
    { read -r _; kill -KILL $timer; } <&3 &
    reader=$!
    wait $timer 2>/dev/null
    kill -KILL $reader $timer 2>/dev/null
    end_after "$group" $grace_ticks 10
}
FAULT_COMMAND=$FAULT_REPAIR
start 1 | {
    trap : HUP INT TERM
    read -r group
    end_after "$group" $command_ticks 50
    read -r status
    exit "${status:-124}"
}
"""


class Shell:
    """Runs commands in `folder`, detached from the terminal, and appends their output to `log`.

    The log is a file and not a pipe, because a server that a command starts keeps it open.
    """

    def __init__(self, folder: Path, log: BinaryIO) -> None:
        self._folder = folder
        self._log = log

    def run(self, command: str, within_s: float) -> int:
        """Run a command, and return its exit status or `TIMED_OUT`."""
        arguments, commands = ["sh", "-c", _WATCHED], {"FAULT_COMMAND": command}
        with self._start(arguments, commands, subprocess.PIPE, self._log) as process:
            assert process.stdin is not None
            try:
                status = process.wait(within_s)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGTERM)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_KILL_AFTER_S)
                return TIMED_OUT
            else:
                with suppress(BrokenPipeError):  # spare what it has started, such as a server
                    os.write(process.stdin.fileno(), b"\n")
                return status
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)

    def inject(self, inject: str, repair: str, *, within_s: float, max_s: float) -> Guardian:
        """Start a fault that lasts at most `max_s`. Its repair may take `within_s`."""
        return self._guard(inject, repair, within_s, max_s, GRACE_S)

    def operate(self, command: str, *, within_s: float) -> Guardian:
        """Start a command that gets `within_s` to finish, whatever happens to the runner."""
        return self._guard(command, ":", within_s, 0.0, within_s)

    def _guard(
        self, inject: str, repair: str, within_s: float, max_s: float, grace_s: float
    ) -> Guardian:
        limits = str(math.ceil(10 * within_s)), f"{max_s:f}", str(math.ceil(10 * grace_s))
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
