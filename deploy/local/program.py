"""One program that we started: its record on disk, its signals, its end.

A process is known by its number *and* the moment it started (and the machine's boot), so that a
number the kernel has since given to somebody else is never signalled. The record outlives us: a
later command finds the same process again.

`python -m deploy.local.program FOLDER` waits for the end of its input, a pipe that only the
owner of a cluster holds open: it closes when the owner is done, crashes or is killed. Then it kills
every program that has a record in FOLDER. A process of its own, because one that gets SIGKILL can
clean up nothing.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any, Final

import msgspec
import psutil

from deploy.clusters import ClusterError
from deploy.state import PROJECT

_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")
_LOOK_EVERY_S: Final = 0.005

_Handler = Callable[[int, FrameType | None], Any] | int | signal.Handlers | None


class Record(msgspec.Struct, frozen=True):
    """Which process it is: `started` is in clock ticks since the boot named by `boot`."""

    pid: int
    started: int
    boot: str
    command: tuple[str, ...]


class ProgramFailed(ClusterError):
    """A program that did not start, or ended when it should not; says where its log is."""


class Program:
    """A named program with a record (`run/<name>.json`) and a log (`log/<name>.log`)."""

    def __init__(self, name: str, root: Path) -> None:
        self.name = name
        self.log = root / "log" / f"{name}.log"
        self._record = root / "run" / f"{name}.json"
        self._child: subprocess.Popen[bytes] | None = None

    def start(self, command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> None:
        """Start `command` in `folder`, its output going to the end of the log.

        Does nothing if it runs already. It gets a session of its own: a Ctrl-C on our terminal is
        ours to handle. Raises `ProgramFailed` if the command cannot be run at all.
        """
        if self.running():
            return
        for path in (self.log, self._record):
            path.parent.mkdir(parents=True, exist_ok=True)
        # An interrupt between the start and the record would leave a process nobody knows.
        with _interrupts_held():
            self._remember(self._run(command, folder, environment), command)

    def _run(self, command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> int:
        """The number of its process."""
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

    def _remember(self, pid: int, command: Sequence[str]) -> None:
        started = _started(pid)
        if started is not None:
            record = Record(pid, started, _boot(), tuple(command))
            incomplete = self._record.with_suffix(".incomplete")
            incomplete.write_bytes(msgspec.json.encode(record))
            incomplete.rename(self._record)

    def running(self) -> bool:
        """Is the process we started there (also when paused)? Reaps it if it was our child."""
        return self.pid() is not None

    def pid(self) -> int | None:
        """Its process number, or None when it is not running."""
        if self._child is not None:
            self._child.poll()
        record = self._read()
        return record.pid if record is not None and _is(record) else None

    def signal(self, number: signal.Signals) -> bool:
        """Send a signal to it and to nobody else; False if it was not running."""
        record = self._read()
        if record is None:
            return False
        try:
            # psutil refuses to signal a pid that was reused after this object was created.
            process = psutil.Process(record.pid)
            if not _is(record):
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
        """Wait until it is gone; False if it is still there after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while self.running():
            if time.monotonic() >= deadline:
                return False
            time.sleep(_LOOK_EVERY_S)
        return True

    def kill(self) -> bool:
        """SIGKILL, and wait until it is gone; False if it was not running."""
        was = self.signal(signal.SIGKILL)
        if was and not self.wait(10.0):
            raise ProgramFailed(f"{self.name} outlived SIGKILL: its disk may be hanging")
        self.forget()
        return was

    def ask_to_stop(self) -> None:
        """SIGTERM; a paused one is woken first, or it could not hear."""
        if self.signal(signal.SIGCONT):
            self.signal(signal.SIGTERM)

    def forget(self) -> None:
        """Remove the record of a process that is gone."""
        if not self.running():
            self._record.unlink(missing_ok=True)

    def last_words(self) -> str:
        """The end of its log."""
        try:
            with self.log.open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - 8192))
                tail = log.read().decode(errors="replace").splitlines()[-8:]
        except OSError:
            return "  (no log)"
        return "\n".join(f"  {line}" for line in tail) or "  (an empty log)"

    def _read(self) -> Record | None:
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=Record)
        except (FileNotFoundError, msgspec.MsgspecError):
            return None  # a record is renamed into place whole, so this one is not ours


def recorded(root: Path) -> list[Program]:
    """Every program with a record below `root`, by name, whether it still runs or not."""
    return [Program(path.stem, root) for path in sorted((root / "run").glob("*.json"))]


def end_all(root: Path) -> None:
    """SIGKILL every program with a record below `root`, all at once, then wait for them."""
    programs = recorded(root)
    for program in programs:
        program.signal(signal.SIGKILL)
    for program in programs:
        program.kill()


class Guardian:
    """Sees to it that a cluster ends with us, however we end; started with it, dismissed after."""

    def __init__(self, root: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "deploy.local.program", str(root)],
            cwd=PROJECT,
            stdin=subprocess.PIPE,
            start_new_session=True,
        )

    def dismiss(self) -> None:
        """Close its input and wait until it has ended what is left."""
        self._process.communicate()


def _boot() -> str:
    return _BOOT.read_text().strip()


def _is(record: Record) -> bool:
    return record.boot == _boot() and _started(record.pid) == record.started


def _started(pid: int) -> int | None:
    """When process `pid` started, in clock ticks since boot; None if it is gone or a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    # The name, in parentheses, may itself hold spaces and parentheses. Fields: man 5 proc.
    fields = stat[stat.rindex(")") + 2 :].split()
    # A zombie with other threads still ends: until the last one is gone, its files are in use.
    gone = fields[0] in "ZX" and int(fields[17]) <= 1
    return None if gone else int(fields[19])


@contextmanager
def _interrupts_held() -> Iterator[None]:
    """SIGINT and SIGTERM wait until the block is left. Only the main thread gets them at all."""
    caught: list[tuple[int, FrameType | None]] = []
    before: dict[signal.Signals, _Handler] = {}
    with suppress(ValueError):  # not the main thread: nothing to hold
        for number in (signal.SIGINT, signal.SIGTERM):
            before[number] = signal.signal(number, lambda *what: caught.append(what))
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        for late, _ in caught[:1]:
            signal.raise_signal(late)


if __name__ == "__main__":
    # The terminal's Ctrl-C is for the owner, which may still want to stop the cluster in order.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.stdin.buffer.read()
    end_all(Path(sys.argv[1]))
