"""Disk fault injection for drills and tests: slow, full or failing.

A SQLite VFS that passes everything to the real one, but first looks at a small JSON file. Used only
where a fault file is configured: every read and write then goes through Python, which is slow.
"""

import errno
import os
import time
from collections.abc import Buffer, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import apsw
import msgspec

CHECK_MS: Final = 100
_STDERR: Final = 2


class DiskFault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The disk faults to inject, as specified in the JSON fault file.

    `full`: every write gets ENOSPC. `io_error`: every write and sync gets EIO. `read_error`: every
    read gets EIO. `slow_sync_ms`: every sync takes that much longer.
    """

    slow_sync_ms: int = 0
    full: bool = False
    io_error: bool = False
    read_error: bool = False


def hit_marker(modified_ns: int) -> str:
    """Return the log text that confirms that an injected disk fault has taken effect.

    The fault is identified by its fault file's mtime.
    """
    return f"injected disk fault {modified_ns} took effect"


def _log_hit(modified_ns: int) -> None:
    """Log a `disk-fault` event to stderr, confirming that an injected fault took effect.

    `modified_ns` is the mtime of the fault file, and identifies the fault.
    """
    at_ms = time.time_ns() // 1_000_000
    line = {"at_ms": at_ms, "event": "disk-fault", "detail": hit_marker(modified_ns)}
    os.write(_STDERR, msgspec.json.encode(line) + b"\n")


class SyncDelay:
    """A delay of each durable write, which a drill can set on a running node without the VFS."""

    def __init__(self) -> None:
        self._fault = (0, 0)
        self._reported_ns = 0

    def set(self, delay_ms: int, modified_ns: int) -> None:
        """Set the delay, from any thread. `modified_ns` identifies the fault in the log."""
        self._fault = delay_ms, modified_ns

    def wait(self) -> None:
        """Sleep for the injected fsync delay, if any, to simulate a slow disk.

        Each fault is logged once.
        """
        delay_ms, modified_ns = self._fault
        if delay_ms > 0:
            if modified_ns != self._reported_ns:
                self._reported_ns = modified_ns
                _log_hit(modified_ns)
            time.sleep(delay_ms / 1000)


SYNC_DELAY: Final = SyncDelay()
"""This process's delay, which `node.drill_faults` sets on an installed host."""


_REPORTED: Final[dict[Path | None, tuple[int, int]]] = {}
"""The last fault logged for each fault file. It outlives a store, because a node whose disk is full
opens a new one every second."""


class DiskFaults:
    """Injects the faults in the fault file into I/O calls; none if it is absent or empty."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._fault = DiskFault()
        self._stamp: tuple[int, int] | None = None
        self._next_check = 0.0

    def before_read(self) -> None:
        """Raise `OSError` if a read fault is injected."""
        if self._current_fault().read_error:
            self._report_hit()
            raise OSError(errno.EIO, "injected: the disk cannot be read")

    def before_write(self) -> None:
        """Raise `OSError` if a write fault or a full disk is injected."""
        fault = self._current_fault()
        if fault.full:
            self._report_hit()
            raise OSError(errno.ENOSPC, "injected: no space left on the disk")
        if fault.io_error:
            self._report_hit()
            raise OSError(errno.EIO, "injected: the disk cannot be written")

    def before_sync(self) -> None:
        """Simulate an injected slow disk or sync failure, by sleeping or raising `OSError`."""
        fault = self._current_fault()
        if fault.slow_sync_ms:
            self._report_hit()
            time.sleep(fault.slow_sync_ms / 1000)
        if fault.io_error:
            self._report_hit()
            raise OSError(errno.EIO, "injected: the disk cannot be synced")

    def _report_hit(self) -> None:
        """Log each fault once per process, so that a drill can confirm it."""
        stamp = self._stamp
        if stamp is not None and stamp != _REPORTED.get(self._file):
            _REPORTED[self._file] = stamp
            _log_hit(stamp[0])

    def _current_fault(self) -> DiskFault:
        """Return the injected fault, rereading the fault file at most every `CHECK_MS`."""
        if self._file is not None and time.monotonic() >= self._next_check:
            checked_at = time.monotonic()
            self._reload_fault_file(self._file)
            # Only now, or another thread would skip the check and use the previous fault.
            self._next_check = checked_at + CHECK_MS / 1000
        return self._fault

    def _reload_fault_file(self, file: Path) -> None:
        """Read the disk fault to inject from the fault file, if that file has changed."""
        try:
            status = os.stat(file)
            stamp = (status.st_mtime_ns, status.st_size)
            if stamp == self._stamp:
                return
            content = file.read_bytes()
        except FileNotFoundError:
            self._stamp, self._fault = None, DiskFault()
            return
        try:
            fault = msgspec.json.decode(content, type=DiskFault) if content else DiskFault()
        except msgspec.MsgspecError as problem:
            # Loud on purpose: a drill whose fault is mistyped would otherwise prove nothing.
            raise OSError(errno.EINVAL, f"fault file {file}: {problem}") from problem
        self._stamp, self._fault = stamp, fault


class FaultyVfs(apsw.VFS):
    """A SQLite VFS, registered as `name`, that injects disk faults."""

    def __init__(self, faults: DiskFaults) -> None:
        self.name = f"kessai-faults-{id(faults)}"
        self._faults = faults
        super().__init__(self.name, "")

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        """Open a SQLite file whose I/O is subject to the injected faults."""
        return _FaultyFile(self._faults, name, flags)


@contextmanager
def _as_sqlite_errors() -> Iterator[None]:
    """Convert an injected `OSError` to the matching SQLite error."""
    try:
        yield
    except OSError as problem:
        kind = apsw.FullError if problem.errno == errno.ENOSPC else apsw.IOError
        raise kind(str(problem)) from problem


class _FaultyFile(apsw.VFSFile):
    """A SQLite file whose reads, writes and syncs are subject to injected faults."""

    def __init__(
        self, faults: DiskFaults, name: str | apsw.URIFilename | None, flags: list[int]
    ) -> None:
        self._faults = faults
        super().__init__("", name, flags)

    def xRead(self, amount: int, offset: int) -> bytes:
        """Read from the file, unless a read fault is injected."""
        with _as_sqlite_errors():
            self._faults.before_read()
        return super().xRead(amount, offset)

    def xWrite(self, data: Buffer, offset: int) -> None:
        """Write to the file, unless a write fault is injected."""
        with _as_sqlite_errors():
            self._faults.before_write()
        super().xWrite(data, offset)

    def xSync(self, flags: int) -> None:
        """Sync the file, after any injected delay or failure."""
        with _as_sqlite_errors():
            self._faults.before_sync()
        super().xSync(flags)
