"""Starts, signals and tracks child processes through pid files that outlive the command.

A process is identified by its pid, start time and boot id, so a reused pid is never signalled.

`python -m deploy.local.program FOLDER` is the watchdog. It waits for EOF on a pipe that only the
cluster's owner holds open, then kills every process recorded in FOLDER. It is a separate process
because an owner that receives SIGKILL cannot clean up.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import psutil

from coordinator.runtime.atomic_files import write_atomically
from coordinator.runtime.interrupts import interrupts_held
from deploy.clusters import ClusterError
from deploy.clusters.clock import Clock
from deploy.local import postmasters
from deploy.state import PROJECT

_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")
_POLL_INTERVAL_S: Final = 0.005


class ProcessRecord(msgspec.Struct, frozen=True):
    """The content of a pid file. `started` is in clock ticks since the boot with id `boot`."""

    pid: int
    started: int
    boot: str
    command: tuple[str, ...]


class ProgramFailed(ClusterError):
    """A cluster process failed to start, exited unexpectedly or could not be stopped."""


class Program:
    """A managed process with a pid file (`run/<name>.json`) and a log (`log/<name>.log`)."""

    def __init__(self, name: str, root: Path) -> None:
        self.name = name
        self.log = root / "log" / f"{name}.log"
        self._record = root / "run" / f"{name}.json"
        self._child: subprocess.Popen[bytes] | None = None

    def start(self, command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> None:
        """Starts `command` in `folder` unless it is running, and appends its output to the log.

        It runs in a new session, so Ctrl-C does not reach it. Raises `ProgramFailed` if the command
        cannot be executed.
        """
        if self.running():
            return
        for path in (self.log, self._record):
            path.parent.mkdir(parents=True, exist_ok=True)
        # An interrupt before the pid file is written would leak the process.
        with interrupts_held():
            pid = self._run(command, folder, environment)
            try:
                self._write_pid_file(pid, command)
            except OSError as problem:
                with suppress(OSError):  # no later command could find it
                    os.kill(pid, signal.SIGKILL)
                raise ProgramFailed(
                    f"{self.name} cannot be started: {self._record}: {problem.strerror}"
                ) from problem

    def _run(self, command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> int:
        """Starts `command` detached, with its output appended to the log; returns its pid."""
        try:
            with self.log.open("ab") as log:
                self._child = subprocess.Popen(
                    command,
                    cwd=folder,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
        except OSError as problem:
            raise ProgramFailed(
                f"{self.name} cannot be started: {command[0]}: {problem.strerror}"
            ) from problem
        return self._child.pid

    def _write_pid_file(self, pid: int, command: Sequence[str]) -> None:
        """Atomically saves the process's pid, start time, boot id and command in its pid file."""
        started = _started(pid)
        if started is not None:
            record = ProcessRecord(pid, started, _boot_id(), tuple(command))
            write_atomically(self._record, msgspec.json.encode(record))

    def running(self) -> bool:
        """Whether the process exists, even if suspended. Reaps an exited child."""
        return self.pid() is not None

    def pid(self) -> int | None:
        """The pid, or None if the process is not running."""
        if self._child is not None:
            self._child.poll()
        record = self._read_pid_file()
        return record.pid if record is not None and _is_alive(record) else None

    def command(self) -> tuple[str, ...]:
        """The command line that the process was last started with; empty once it was stopped."""
        record = self._read_pid_file()
        return record.command if record else ()

    def signal(self, number: signal.Signals) -> bool:
        """Sends a signal. Returns False if the process was not running."""
        record = self._read_pid_file()
        if record is None:
            return False
        try:
            # psutil refuses to signal a pid that was reused after this object was created.
            process = psutil.Process(record.pid)
            if not _is_alive(record):
                return False
            process.send_signal(number)
        except psutil.NoSuchProcess:
            return False
        except psutil.AccessDenied as problem:
            raise ProgramFailed(
                f"no permission to signal {self.name} (pid {record.pid}): "
                "run this command as the user who started it"
            ) from problem
        return True

    def wait(self, timeout_s: float) -> bool:
        """Waits for the process to exit. Returns False on timeout."""
        return Clock().wait(lambda: not self.running(), timeout_s, _POLL_INTERVAL_S)

    def kill(self) -> bool:
        """Kills the process with SIGKILL and waits for its exit; False if it was not running."""
        was = self.signal(signal.SIGKILL)
        if was and not self.wait(10.0):
            raise ProgramFailed(f"{self.name} outlived SIGKILL: its disk may be hanging")
        self.forget()
        return was

    def terminate(self) -> None:
        """Sends SIGCONT, in case the process is suspended, then SIGTERM."""
        if self.signal(signal.SIGCONT):
            self.signal(signal.SIGTERM)

    def forget(self) -> None:
        """Removes the pid file if the process has exited."""
        if not self.running():
            self._record.unlink(missing_ok=True)

    def log_tail(self) -> str:
        """The last lines of the log, indented for an error message."""
        try:
            with self.log.open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - 8192))
                tail = log.read().decode(errors="replace").splitlines()[-8:]
        except OSError:
            return "  (no log)"
        return "\n".join(f"  {line}" for line in tail) or "  (an empty log)"

    def _read_pid_file(self) -> ProcessRecord | None:
        """Reads the process's pid file; None if it is missing or invalid."""
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=ProcessRecord)
        except FileNotFoundError, msgspec.MsgspecError:
            return None  # pid files are written atomically, so a malformed one is not ours


def describe_first_exit(programs: Sequence[Program], awaited: str) -> str:
    """An error message with the log of the first program that has exited; empty if all run."""
    for each in programs:
        if not each.running():
            return (
                f"{each.name} exited while waiting for {awaited}; the end of {each.log}:"
                f"\n{each.log_tail()}"
            )
    return ""


def recorded(root: Path) -> list[Program]:
    """Returns a `Program` for each pid file in a cluster's directory, sorted by name.

    The processes need not be running.
    """
    return [Program(path.stem, root) for path in sorted((root / "run").glob("*.json"))]


def end_all(root: Path) -> None:
    """Kill every process with a pid file below `root` at once, then wait for them to exit."""
    programs = recorded(root)
    for program in programs:
        program.signal(signal.SIGKILL)
    for program in programs:
        program.kill()
    if any(root.glob(f"data/*/{postmasters.DATABASE}")):
        postmasters.kill(root.resolve())


class ClusterWatchdog:
    """Stops the cluster when the parent process exits, including on SIGKILL."""

    def __init__(self, root: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "deploy.local.program", str(root)],
            cwd=PROJECT,
            stdin=subprocess.PIPE,
            start_new_session=True,
        )

    def dismiss(self) -> None:
        """Tells the watchdog to kill the cluster's remaining processes, and waits until it has."""
        self._process.communicate()


def _boot_id() -> str:
    """Returns the kernel's boot id, which tells a pid file from before a reboot apart."""
    return _BOOT.read_text().strip()


def _is_alive(record: ProcessRecord) -> bool:
    """Whether the process in a pid file still runs, and its pid was not reused."""
    return record.boot == _boot_id() and _started(record.pid) == record.started


def _started(pid: int) -> int | None:
    """When process `pid` started, in clock ticks since boot; None if it is gone or a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return None
    # The name, in parentheses, may itself hold spaces and parentheses. Fields: man 5 proc.
    fields = stat[stat.rindex(")") + 2 :].split()
    # A zombie keeps its files open until its last thread has exited.
    gone = fields[0] in "ZX" and int(fields[17]) <= 1
    return None if gone else int(fields[19])


if __name__ == "__main__":
    # Leave Ctrl-C to the owner, which may still stop the cluster gracefully.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.stdin.buffer.read()
    end_all(Path(sys.argv[1]))
