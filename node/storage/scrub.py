"""Checks the whole database for corruption, at startup or in the background if it is large."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import apsw

from node.storage import ledger_tables
from node.storage.errors import StoreClosed, StoreDamaged, read_failure
from node.storage.log_table import entry_at, follow, log_after
from node.storage.schema import WAL_BYTES_KEPT, check_pages, connect, read_meta

SHARE: Final = 0.02
"""Maximum share of one CPU. The scrubber competes for the GIL: 10% slowed payments by a quarter."""

WHOLE_SHARE: Final = 0.1
"""The CPU share for indivisible checks. They run without the GIL, and must finish before the
write-ahead log grows too large.
"""

_ROWS: Final = 250
_ENTRIES: Final = 25
_POLL_STEPS: Final = 100_000
"""SQLite VM steps between checks of the write-ahead log's size."""
_PUT_OFF_S: Final = 60.0

Throttle = Callable[[float, float], None]
"""Called after each chunk with the minimum pause in seconds and the allowed CPU share."""


class Scrubber(threading.Thread):
    """A throttled background thread that checks the whole database for corruption once."""

    def __init__(self, file: Path, broken: Callable[[str], None]) -> None:
        """`broken` is told what damage was found."""
        super().__init__(name="store-scrubber", daemon=True)
        self._file = file
        self._broken = broken
        self._stopped = threading.Event()
        self._used_s = 0.0

    def run(self) -> None:
        """Scans the database and reports any corruption."""
        connection = connect(self._file, None, cache_kib=65536, readonly=True)
        try:
            read_all(connection, self._rest)
        except (StoreDamaged, apsw.CorruptError, apsw.NotADBError, apsw.IOError) as problem:
            self._broken(read_failure(problem, self._file))
        except StoreClosed:
            pass
        finally:
            connection.close()

    def stop(self) -> None:
        """Cancels the scan and waits for the thread."""
        self._stopped.set()
        if self.is_alive():
            self.join()

    def _rest(self, seconds: float, share: float) -> None:
        """Raises `StoreClosed` to end it."""
        used_s = time.thread_time() - self._used_s
        self._used_s += used_s
        if self._stopped.wait(max(seconds, used_s * (1 / share - 1))):
            raise StoreClosed("the store is being closed")


def read_all(connection: apsw.Connection, rest: Throttle = lambda seconds, share: None) -> None:
    """Returns when all that was there has been read. Raises `StoreDamaged`, `apsw.Error`."""
    _read_log(connection, rest)
    _read_ledger(connection, rest)
    _run_long_check(connection, rest, lambda: check_pages(connection))
    _run_long_check(connection, rest, lambda: _check_tallies(connection))


def _read_log(connection: apsw.Connection, rest: Throttle) -> None:
    """Up to where the ledger stands now: what follows was read at the start."""
    last = read_meta(connection).applied_index
    at = None
    while at is None or at.index < last:
        with connection:
            meta = read_meta(connection)
            if at is None or at.index < meta.prune_index:
                at = entry_at(connection, meta, meta.prune_index)
                continue
            count = min(_ENTRIES, last - at.index)
            piece = list(follow(log_after(connection, at.index, count), at))
            if not piece:
                raise StoreDamaged(f"log: entry {at.index + 1} is missing")
            at = piece[-1]
        rest(0, SHARE)


def _read_ledger(connection: apsw.Connection, rest: Throttle) -> None:
    """Each row is as it was written, and is found by its key."""
    for first in range(0, ledger_tables.last_rowid(connection), _ROWS):
        ledger_tables.check_rows(connection, first, first + _ROWS)
        ledger_tables.check_index(connection, first, first + _ROWS)
        rest(0, SHARE)


def _check_tallies(connection: apsw.Connection) -> None:
    with connection:
        ledger_tables.check_tallies(connection, read_meta(connection).tallies)


def _run_long_check(connection: apsw.Connection, rest: Throttle, look: Callable[[], None]) -> None:
    """Runs a long read; retries later if it makes the write-ahead log grow too large."""
    log = Path(connection.filename_wal)

    def has_grown() -> bool:
        rest(0, WHOLE_SHARE)
        return log.stat().st_size > 2 * WAL_BYTES_KEPT

    while True:
        connection.set_progress_handler(has_grown, _POLL_STEPS)
        try:
            return look()
        except apsw.InterruptError:
            rest(_PUT_OFF_S, SHARE)
        finally:
            connection.set_progress_handler(None)
