"""Checks the whole database for corruption, at startup and repeatedly in the background.

| data | protected by | verified |
|---|---|---|
| pages, including the index | a checksum each | on every read from the file; by the page scan |
| write-ahead log | frame checksums | at each checkpoint, start and stop; by the page scan |
| ledger rows | a checksum each | on every read |
| ledger tables | row count and checksum sum | in snapshots; by the row scan |
| log entries | the hash chain | on every read from disk; by the row scan |
| snapshots | those of the rows; a checksum of each 256 KiB | when made, sent and received |
| high-water record | two slots with checksums | at start |

Both scans begin when the node starts, or after a pause if the start itself read everything.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Final

import apsw

from node.replication.interface import HaltCause
from node.storage import ledger_tables
from node.storage.database import Database
from node.storage.errors import (
    StoreClosed,
    StoreDamaged,
    StoreFailed,
    cause_of_read_failure,
    describe_read_failure,
    is_shortage,
)
from node.storage.log_table import entry_at, log_after, verify_chain
from node.storage.pages import PAGE_BYTES, ZERO_PAGE, PageReader, find_mismatches, select_used_pages
from node.storage.schema import WAL_BYTES_KEPT, check_pages, connect, read_meta, read_transaction
from node.storage.views import FlushHold
from node.storage.wal import WriteAheadLog, frame_counts

SCAN_BYTES_S: Final = 8 * 1024 * 1024
"""The default I/O budget of the page scan."""

FIRST_PAGE_SCAN_S: Final = 30.0
"""The pause after a start that has itself verified every page."""
PAGE_SCAN_PAUSE_S: Final = 3.0
SCRUB_PAUSE_S: Final = 3600.0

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
_HOLD_POLL_S: Final = 0.1
_PUT_OFF_S: Final = 60.0
_LONG_CHECK_ATTEMPTS: Final = 3
_CACHE_KIB: Final = 65_536
_REREADS: Final = 3
_REREAD_PAUSE_S: Final = 0.02
_ZEROED_PAGES: Final = 100_000
"""How many pages of zeros are collected before they are checked. Retention frees millions."""

Throttle = Callable[[float, float], None]
"""Called after each chunk with the minimum pause in seconds and the allowed CPU share."""

HoldFlushes = Callable[[], AbstractContextManager[FlushHold | None]]
"""Keeps a running store from flushing its ledger during a long read transaction."""


class Scanner(threading.Thread, ABC):
    """A background thread that repeats a scan until it is stopped, or finds damage."""

    def __init__(
        self,
        name: str,
        file: Path,
        on_failure: Callable[[str, HaltCause], None],
        pauses_s: Iterator[float],
    ) -> None:
        """Set up a background scan thread; `pauses_s` gives the time to wait before each scan."""
        super().__init__(name=name, daemon=True)
        self.passes = 0
        """The number of scans that have finished."""
        self._file = file
        self._on_failure = on_failure
        self._pauses_s = pauses_s
        self._stopped = threading.Event()

    def run(self) -> None:
        """Scan the database repeatedly in the background, and report damage or a read error."""
        try:
            for pause_s in self._pauses_s:
                self._sleep(pause_s)
                try:
                    with closing(connect(self._file, None, _CACHE_KIB, readonly=True)) as reader:
                        self._scan(reader)
                    self.passes += 1
                except Exception as problem:
                    if not is_shortage(problem):  # otherwise try again after the pause
                        raise
        except StoreClosed, StoreFailed:
            pass
        except Exception as problem:  # a scan that ended unnoticed would hide all later damage
            self._on_failure(
                describe_read_failure(problem, self._file), cause_of_read_failure(problem)
            )

    def stop(self) -> None:
        """Cancel the scan and wait for the thread."""
        self._stopped.set()
        if self.is_alive():
            self.join()

    @abstractmethod
    def _scan(self, connection: apsw.Connection) -> None:
        """Check the database for damage once; subclasses define what is checked."""

    def _sleep(self, seconds: float) -> None:
        """Sleep between scans or chunks. Raises `StoreClosed` once the scanner is stopped."""
        if self._stopped.wait(seconds):
            raise StoreClosed("the store is being closed")


class PageScanner(Scanner):
    """Verifies the checksums of all pages and write-ahead log frames, within an I/O budget."""

    def __init__(
        self,
        database: Database,
        on_failure: Callable[[str, HaltCause], None],
        bytes_s: int,
        *,
        starts_now: bool,
    ) -> None:
        first_s = 0.0 if starts_now else FIRST_PAGE_SCAN_S
        pauses_s = chain([first_s], repeat(PAGE_SCAN_PAUSE_S))
        super().__init__("store-page-scanner", database.file, on_failure, pauses_s)
        self._database = database
        self._bytes_s = bytes_s
        self._wal_due = 0.0

    def _scan(self, connection: apsw.Connection) -> None:
        """Verify the write-ahead log, then the checksum of every database page."""
        self._check_wal(connection)
        if self._database.has_checksums:
            pace = partial(self._after_chunk, connection)
            scan_pages(connection, self._database.page_reader, pace, wal=self._database.wal)

    def _after_chunk(self, connection: apsw.Connection, page_count: int) -> None:
        """Sleep to limit the scan's read rate, then verify the write-ahead log if that is due."""
        self._sleep_for_io_budget(page_count)
        if self._database.has_unprotected_rows and time.monotonic() >= self._wal_due:
            self._check_wal(connection)

    def _check_wal(self, connection: apsw.Connection) -> None:
        """Verify the write-ahead log's committed frames, and schedule the next such check."""
        frames, _ = frame_counts(connection)
        self._database.wal.check_committed(connection)
        self._sleep_for_io_budget(frames)
        self._wal_due = time.monotonic() + PAGE_SCAN_PAUSE_S

    def _sleep_for_io_budget(self, page_count: int) -> None:
        """Sleep long enough after reading `page_count` pages to keep within the read rate limit."""
        self._sleep(page_count * PAGE_BYTES / self._bytes_s)


class Scrubber(Scanner):
    """Runs `verify_database` within a CPU budget. It finds stale pages with valid checksums."""

    def __init__(
        self,
        file: Path,
        on_failure: Callable[[str, HaltCause], None],
        request_hold: Callable[[], Future[FlushHold]],
        *,
        starts_now: bool,
    ) -> None:
        pauses_s = chain([0.0 if starts_now else SCRUB_PAUSE_S], repeat(SCRUB_PAUSE_S))
        super().__init__("store-scrubber", file, on_failure, pauses_s)
        self._request_hold = request_hold
        self._used_s = 0.0

    def _scan(self, connection: apsw.Connection) -> None:
        """Verify the log and the ledger's rows, row counts and checksums, within the CPU budget."""
        verify_database(connection, self._sleep_for_cpu_budget, self._hold_flushes)

    @contextmanager
    def _hold_flushes(self) -> Iterator[FlushHold]:
        """Wait for the store's permission to keep a read transaction open."""
        granted = self._request_hold()
        try:
            while not wait([granted], _HOLD_POLL_S).done:
                self._sleep(0)
            yield granted.result()
        finally:
            if not granted.cancel() and granted.exception() is None:
                granted.result().release()

    def _sleep_for_cpu_budget(self, seconds: float, share: float) -> None:
        """Sleep long enough to keep this thread's CPU use within the fraction `share`.

        The sleep lasts at least `seconds`.
        """
        used_s = time.thread_time() - self._used_s
        self._used_s += used_s
        self._sleep(max(seconds, used_s * (1 / share - 1)))


def scan_pages(
    connection: apsw.Connection,
    reader: PageReader,
    pace: Callable[[int], None] = lambda page_count: None,
    *,
    superseded: Container[int] = (),
    wal: WriteAheadLog | None = None,
) -> None:
    """Verify every page of the file, in use or free. Raises `StoreDamaged`, `OSError`.

    `pace` is called with the number of pages after each read. The pages whose numbers are in
    `superseded` are skipped. A page of zeros is damaged only if the database uses it. A running
    store passes its `wal`, where the newest freelist may be.
    """
    first = 0
    zeroed: set[int] = set()
    while chunk := reader.read(first):
        mismatches = find_mismatches(connection, chunk)
        suspects = {at for at in mismatches if first + at + 1 not in superseded}
        # A read that overlaps a checkpoint's write may return parts of two versions of a page.
        for _ in range(_REREADS):
            if suspects:
                time.sleep(_REREAD_PAUSE_S)
                suspects &= set(find_mismatches(connection, reader.read(first)))
        if suspects:
            raise StoreDamaged(f"the checksum of page {first + min(suspects) + 1} does not match")
        for number, page in enumerate(chunk, first + 1):
            if page == ZERO_PAGE and number not in superseded:
                zeroed.add(number)
        first += len(chunk)
        pace(len(chunk))
        if len(zeroed) >= _ZEROED_PAGES:
            _check_zeroed_pages(connection, reader, wal, zeroed, pace)
            zeroed = set()
    if zeroed:
        _check_zeroed_pages(connection, reader, wal, zeroed, pace)


def _check_zeroed_pages(
    connection: apsw.Connection,
    reader: PageReader,
    wal: WriteAheadLog | None,
    numbers: set[int],
    pace: Callable[[int], None],
) -> None:
    """Raise `StoreDamaged` if the database uses one of these pages, and it still has only zeros."""
    for _ in range(_REREADS):
        read_page = wal.overlay(connection, reader.read_page) if wal else reader.read_page
        used = select_used_pages(read_page, numbers)
        if not (numbers := {each for each in used if read_page(each) == ZERO_PAGE}):
            return
        time.sleep(_REREAD_PAUSE_S)
    # The file is inconsistent during a checkpoint, so only a read through SQLite is proof.
    try:
        verify_database(connection, lambda seconds, share: pace(0))
    except (StoreDamaged, apsw.CorruptError) as problem:
        raise StoreDamaged(f"page {min(numbers)} contains only zeros: {problem}") from problem


def verify_database(
    connection: apsw.Connection,
    throttle: Throttle = lambda seconds, share: None,
    hold_flushes: HoldFlushes = nullcontext,
) -> None:
    """Verify the whole database: log, rows, index, pages and tallies.

    Raises `StoreDamaged`, `apsw.Error`.
    """
    _verify_log(connection, throttle)
    _verify_ledger_rows(connection, throttle)
    _run_long_check(connection, throttle, hold_flushes, lambda: check_pages(connection))
    _run_long_check(connection, throttle, hold_flushes, lambda: _check_tallies(connection))


def _verify_log(connection: apsw.Connection, throttle: Throttle) -> None:
    """Verify the hash chain of all applied log entries; raise `StoreDamaged` if it is broken.

    Startup has verified the later entries.
    """
    last = read_meta(connection).applied_index
    at = None
    while at is None or at.index < last:
        with read_transaction(connection):
            meta = read_meta(connection)
            if at is None or at.index < meta.prune_index:
                at = entry_at(connection, meta, meta.prune_index)
                continue
            count = min(_ENTRIES, last - at.index)
            piece = list(verify_chain(log_after(connection, at.index, count), at))
            if not piece:
                raise StoreDamaged(f"log: entry {at.index + 1} is missing")
            at = piece[-1]
        throttle(0, SHARE)


def _verify_ledger_rows(connection: apsw.Connection, throttle: Throttle) -> None:
    """Verify each row's checksum and index entry."""
    for after, last in ledger_tables.rowid_ranges(connection, _ROWS):
        ledger_tables.check_rows(connection, after, last)
        ledger_tables.check_index(connection, after, last)
        throttle(0, SHARE)


def _check_tallies(connection: apsw.Connection) -> None:
    """Compare each ledger table's row count and checksum sum with those in the meta row."""
    with read_transaction(connection):
        ledger_tables.check_tallies(connection, read_meta(connection).tallies)


def _run_long_check(
    connection: apsw.Connection,
    throttle: Throttle,
    hold_flushes: HoldFlushes,
    check: Callable[[], None],
) -> None:
    """Run a slow database check, aborting and retrying it if it is in the way.

    That is when the write-ahead log gets too big, or the store cancels its hold.
    After a few attempts it is left to the next scan, so that it cannot hold up the other checks.
    """
    log = Path(connection.filename_wal)

    def must_abort(hold: FlushHold | None) -> bool:
        """Throttle the check, and return whether it must give way."""
        throttle(0, WHOLE_SHARE)
        return bool(hold and hold.cancellation) or log.stat().st_size > 2 * WAL_BYTES_KEPT

    for _ in range(_LONG_CHECK_ATTEMPTS):
        with hold_flushes() as hold, suppress(apsw.InterruptError):
            connection.set_progress_handler(partial(must_abort, hold), _POLL_STEPS)
            try:
                check()
                return
            finally:
                connection.set_progress_handler(None)
        throttle(_PUT_OFF_S, SHARE)
