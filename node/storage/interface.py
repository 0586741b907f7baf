"""The storage interface of a replica, shared by the SQLite store and the simulator."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path

import apsw

from node.ledger import admission
from node.ledger.admission import Refusal
from node.ledger.apply import Interim, inquire, read_interim_totals, read_terminal_owner
from node.ledger.commands import Command, Receipt
from node.ledger.contracts import interim_refusal
from node.ledger.horizon import Horizon, read_horizon
from node.ledger.tables import LedgerStorage, Record, Table, find_open_outboxes, list_decisions
from node.ledger.windows import Windows, read_schedule
from node.replication.interface import HaltCause, Install, Write
from node.replication.log import Entry
from node.replication.messages import Offer
from node.storage.audit import AuditReport, audit_ledger
from node.storage.audit_job import AuditJob
from node.storage.disk import Listener
from node.storage.errors import (
    SnapshotFailed,
    SnapshotUnreadable,
    StoreClosed,
    StoreDamaged,
    StoreFailed,
    StoreRefused,
    cause_of_read_failure,
    delete_quietly,
    describe_for_operator,
    describe_read_failure,
    is_shortage,
)
from node.storage.export import export_lines
from node.storage.live_ledger import Receipts
from node.storage.requests import Bind, Fail, InstallFile, Prune, ReadAt, Request
from node.storage.rounds import WriteScheduler
from node.storage.snapshot import FrozenLedger, SnapshotFile
from node.storage.space import Space
from node.storage.views import ViewKind


class Storage(ABC):
    """Log, ledger and promises of one replica, in files (`Store`) or on a simulated disk.

    What is written is queued and done in order, many requests in one commit. Reads may come from
    any thread and see all that `apply` has returned. After an error (`Listener.failed`)
    writes are dropped, and all else raises `StoreFailed`; after `close`, `StoreClosed`.
    """

    def __init__(self, node: str, file: Path, rounds: WriteScheduler) -> None:
        """Set up the store of `node`; `file` is the path that error messages name."""
        self.node = node
        self.on_snapshot_damaged: Callable[[str], object] = lambda description: None
        """Called on any thread when a damaged snapshot file was deleted."""
        self._file = file
        self._rounds = rounds
        self._ledger = rounds.ledger
        self._bound = rounds.disk.meta.cluster_id
        self._failure = ""
        self._failure_cause = HaltCause.STORAGE_ERROR
        self._closed = False
        self._unneeded = 0
        self._audits: list[AuditJob] = []
        self._bulk_reads = 0
        self._snapshot: Future[SnapshotFile] | None = None

    @abstractmethod
    def start(self, listener: Listener) -> None:
        """Start writing and scanning, and report to `listener`. Earlier requests go first."""

    # -- writing ---------------------------------------------------------------------------------

    def write(self, write: Write) -> None:
        """Queue a write of log entries and the promised epoch.

        `Listener.persisted` reports when it is durable.
        """
        self._enqueue(write)

    def apply(self, entries: Sequence[Entry]) -> Receipts:
        """Apply the next committed entries on the calling thread, and return their receipts.

        It waits for no write. The entries must have been passed to `write`, and any installation
        must have been reported. Call it on the thread that calls `write`.
        Raises `StoreFailed`, after which the store stops, or `StoreClosed`.
        """
        with self._ledger.changing, self._open_rows() as rows:
            try:
                results = [self._ledger.apply(entry, rows) for entry in entries]
            except Exception as problem:
                reason = describe_for_operator(problem, self._file.parent)
                raise self._halt(reason, cause_of_read_failure(problem)) from problem
        # Only now, or the writer would wake up for each entry and compete for the GIL.
        for _, applied in results:
            self._enqueue(applied)
        return [(applied.index, receipts) for receipts, applied in results]

    def prune(self, index: int) -> None:
        """Queue the deletion of log entries up to `index`.

        Pruning runs in chunks when idle, never beyond the durable applied index; `prune_index`
        shows its progress. Each chunk is a commit, so advance `index` in large steps.
        """
        self._unneeded = max(self._unneeded, index)
        self._enqueue(Prune(index))

    def install(self, install: Install, path: Path) -> None:
        """Queue the installation of the verified snapshot file at `path` (M4).

        Done after all earlier requests, in one transaction; then `Listener.persisted` names it,
        the ledger is at the offer's index, the log begins after it, and the file is removed.
        """
        self._enqueue(InstallFile(install, path))

    def bind_cluster(self, cluster_id: str) -> None:
        """Permanently record on this disk which cluster it belongs to (E1).

        The record is written ahead of any later write.

        Raises `StoreRefused` when it is another cluster's.
        """
        self._check_open()
        if self._bound not in ("", cluster_id):
            raise StoreRefused(self._file, f"belongs to cluster {self._bound}, not to {cluster_id}")
        if not self._bound:
            self._bound = cluster_id
            self._enqueue(Bind(cluster_id))

    # -- where it stands -------------------------------------------------------------------------

    @property
    def prune_index(self) -> int:
        """The index of the last pruned entry. The log on disk begins after it."""
        return self._rounds.disk.meta.prune_index

    @property
    def stamp_ms(self) -> int:
        """The timestamp of the newest applied, non-empty log entry (C3)."""
        return self._ledger.stamp_ms

    @property
    def prune_stamp_ms(self) -> int:
        """The timestamp of the newest non-empty log entry that has been pruned (C3)."""
        return self._rounds.disk.meta.prune_stamp_ms

    @property
    @abstractmethod
    def space(self) -> Space:
        """The disk space in use and left, as last measured. It never blocks."""

    @property
    def fsyncs(self) -> int:
        """Return the number of durable commits since the store started.

        Each may hold many writes.
        """
        return self._rounds.disk.commits

    @property
    def syncs(self) -> int:
        """The number of syncs in `fsync_seconds`: of transactions and of the high-water record."""
        return self._rounds.disk.syncs

    @property
    def fsync_seconds(self) -> float:
        """The seconds spent in commits plus those in the high-water record's syncs."""
        return self._rounds.disk.commit_seconds

    # -- reading ---------------------------------------------------------------------------------

    @abstractmethod
    def read_log(self, first: int, max_bytes: int) -> tuple[Entry, ...]:
        """Read log entries from index `first`, with at most `max_bytes` of payload in total.

        At least one entry, if there is one; none when `first` is beyond the end or was pruned.
        The entries are verified: damage stops the store and raises `StoreFailed`.
        """

    def admit(self, commands: Sequence[Command]) -> list[Receipt | Refusal | None]:
        """Pre-check each command: return its stored receipt, a refusal, or None to propose it."""
        with self._open_rows() as rows:
            return admission.admit(rows, commands)

    def inquire(self, key: str) -> Record | None:
        """Return the ledger record of an idempotency key, or None."""
        with self._open_rows() as rows:
            return inquire(rows, key)

    def read_interim_totals(self, terminal: str, service: int) -> Interim | Refusal:
        """Return a terminal's totals since its last daily close, unless maintenance blocks it."""
        ledger = self._ledger
        with ledger.changing, self._open_rows() as rows:
            as_of_ms = ledger.stamp_ms
            stopped = interim_refusal(rows, terminal, service, as_of_ms)
            return stopped or Interim(
                read_interim_totals(rows, terminal, service),
                ledger.applied,
                as_of_ms,
                read_terminal_owner(rows, terminal),
            )

    def read_rows(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """The ledger rows that exist among `keys`."""
        with self._open_rows() as rows:
            return rows.get(table, keys)

    def read_range(self, table: Table, after: str, end: str, limit: int) -> dict[str, bytes]:
        """The first `limit` ledger rows with `after` < key < `end`."""
        with self._open_rows() as rows:
            return dict(islice((row for row in rows.scan(table) if after < row[0] < end), limit))

    def horizon(self) -> Horizon:
        """The business date before which records may have been deleted."""
        with self._open_rows() as rows:
            return read_horizon(rows)

    def find_open_outboxes(self) -> list[str]:
        """List the terminals that have a pending payment or an undelivered message."""
        with self._open_rows() as rows:
            return find_open_outboxes(rows)

    def list_decisions(self) -> list[str]:
        """List the keys of table DECISION."""
        with self._open_rows() as rows:
            return list_decisions(rows)

    def windows(self) -> Windows:
        """Read the schedule of service windows, during which operations are blocked."""
        with self._open_rows() as rows:
            return read_schedule(rows)

    def audit(self, at_index: int, job: AuditJob | None = None) -> Future[AuditReport]:
        """Start an audit of the log and the ledger at exactly `at_index` (0: now).

        The audit is a full one, unless `job` is routine.
        Waits for a later index; cancel the future to stop waiting, and `job` to stop the audit.
        Fails with `IndexPassed` for an earlier one, `AuditFailed`, `StoreFailed` or `StoreClosed`.
        This default, for disks without files, always runs a full audit to its end.
        """

        def audit_and_close(frozen: FrozenLedger) -> AuditReport:
            """Audit a point-in-time view of the ledger, then close the view."""
            with closing(frozen):
                return audit_ledger(frozen)

        return self._read_at(at_index, self._freeze, audit_and_close)

    @property
    def audit_progress(self) -> str:
        """The running audits, as in "full 37%"; empty if there are none."""
        return ", ".join(f"{job.kind} {job.percent}%" for job in self._audits.copy())

    @property
    def is_in_maintenance(self) -> bool:
        """Whether an audit, snapshot, backup or export is running, or has left a backlog."""
        is_copying = self._snapshot is not None and not self._snapshot.done()
        return is_copying or self._rounds.is_catching_up or bool(self._audits or self._bulk_reads)

    @contextmanager
    def bulk_read(self) -> Iterator[None]:
        """Count a backup or export as running for the duration of the `with` block.

        Use it only on the event loop.
        """
        self._bulk_reads += 1
        try:
            yield
        finally:
            self._bulk_reads -= 1

    def export(self, at_index: int) -> Future[Generator[str]]:
        """Return a future of the log and ledger as JSON lines, as of log index `at_index` (0: now).

        `node.storage.export` defines the format.
        A later index is waited for; the future fails, and is cancelled, as that of `audit`. Close
        the lines when they are not read to the end: as long as they are open, changed rows stay in
        memory and other views wait. They raise `SnapshotFailed` if too many rows change.
        """

        def guarded_export_lines(frozen: FrozenLedger) -> Generator[str]:
            """Yield the export's JSON lines, and halt the store if reading finds damage."""
            with self.guard_view():
                yield from export_lines(frozen, self.node)

        return self._read_at(at_index, self._freeze, guarded_export_lines)

    # -- snapshots -------------------------------------------------------------------------------

    def make_snapshot(self) -> Future[SnapshotFile]:
        """Copies the ledger in the background for a peer to fetch (M4).

        The last snapshot is reused while the log still has its last entry, and replaced otherwise.
        Concurrent callers share a future. It fails with `SnapshotFailed` (the store is unaffected),
        `StoreFailed` or `StoreClosed`.
        """
        self._check_open()
        if self._snapshot is None or (self._snapshot.done() and self._is_snapshot_stale):
            self._snapshot = self._start_snapshot()
        return self._snapshot

    def snapshot_file(self, index: int, chain: bytes) -> SnapshotFile | None:
        """Return the latest local snapshot if it has this index and chain hash, or else None."""
        made = self._finished_snapshot
        return made if made and (made.index, made.hash) == (index, chain) else None

    @contextmanager
    def discard_unreadable_snapshot(self) -> Iterator[None]:
        """Delete and report a snapshot that the block cannot read, so that another one is made."""
        try:
            yield
        except SnapshotUnreadable as problem:
            made = self._finished_snapshot
            if made and made.path == problem.path:
                delete_quietly(made.path)
                self._snapshot = None
                self.on_snapshot_damaged(f"a snapshot was deleted, and is made again: {problem}")
            raise

    @property
    def _finished_snapshot(self) -> SnapshotFile | None:
        """Return the latest snapshot, if it was made successfully."""
        made = self._snapshot
        if made is None or not made.done() or made.cancelled() or made.exception() is not None:
            return None
        return made.result()

    @property
    def _is_snapshot_stale(self) -> bool:
        """Whether there is no finished snapshot from which a peer could continue with the log."""
        made = self._finished_snapshot
        return made is None or made.index <= max(self.prune_index, self._unneeded)

    @abstractmethod
    def snapshot_part(self, index: int, chain: bytes) -> Path:
        """Return the file to download a peer's snapshot to, which is stable across restarts.

        Removes other partial downloads. Raises `OSError`.
        """

    @abstractmethod
    def check_snapshot(self, path: Path, offer: Offer) -> None:
        """Verifies a downloaded snapshot's integrity, cluster id and match with the offer.

        Raises `SnapshotDamaged` naming what is wrong (the file is removed), `OSError` (ENOSPC) when
        there is no space to install it. Takes as long as reading it all.
        """

    # -- what differs with the disk --------------------------------------------------------------

    @abstractmethod
    def _enqueue(self, request: Request) -> None:
        """Queue a request for the writer."""

    @abstractmethod
    def _open_rows(self) -> AbstractContextManager[LedgerStorage]:
        """Open the current ledger rows for reading, including unflushed changes."""

    @abstractmethod
    def _freeze(self) -> FrozenLedger:
        """Open a point-in-time view of the log and the ledger on disk."""

    @abstractmethod
    def _start_snapshot(self) -> Future[SnapshotFile]:
        """Start copying the ledger to a snapshot file in the background."""

    @abstractmethod
    def _run_in_background(self, work: Callable[[], None]) -> None:
        """Start `work` in the background, so that it does not block the writer thread."""

    @contextmanager
    def halt_on_read_error(self) -> Iterator[None]:
        """Halt the store, and raise `StoreFailed`, on corruption or an I/O error in the block."""
        try:
            yield
        except SnapshotFailed:
            raise  # about a copy of the ledger
        except (apsw.Error, StoreDamaged, OSError) as problem:
            reason = describe_read_failure(problem, self._file)
            raise self._halt(reason, cause_of_read_failure(problem)) from problem

    def _halt(self, reason: str, cause: HaltCause) -> StoreFailed:
        """Make the writer stop the store, and return the error for the caller that met it."""
        self._enqueue(Fail(reason, cause))
        return StoreFailed(reason, cause)

    @contextmanager
    def guard_view(self) -> Iterator[None]:
        """Like `halt_on_read_error`, but a lack of memory or space only raises `SnapshotFailed`."""
        with self.halt_on_read_error():
            try:
                yield
            except (apsw.Error, OSError, MemoryError) as problem:
                if is_shortage(problem):
                    raise SnapshotFailed(f"the ledger cannot be read now: {problem}") from problem
                raise

    def _read_at[F, T](
        self,
        index: int,
        freeze: Callable[[], F],
        read: Callable[[F], T],
        kind: ViewKind = ViewKind.LONG,
    ) -> Future[T]:
        """Open a ledger view once `index` is applied, and read it in the background.

        `freeze` opens the view on the writer thread, and `read` produces the future's result.
        """
        self._check_open()
        done: Future[T] = Future()

        def read_and_resolve(frozen: F) -> None:
            """Read the ledger view, and complete the future with the result or the error."""
            try:
                with self.guard_view():
                    found = read(frozen)
            except Exception as problem:
                done.set_exception(problem)
            else:
                done.set_result(found)

        def freeze_and_start_read() -> None:
            """Open a point-in-time view of the ledger, and read it on a background thread."""
            try:
                with self.guard_view():
                    frozen = freeze()
                self._run_in_background(partial(read_and_resolve, frozen))
            except Exception as problem:
                done.set_exception(problem)

        self._enqueue(ReadAt(index, freeze_and_start_read, done, kind))
        return done

    def _check_open(self) -> None:
        """Raise `StoreFailed` or `StoreClosed` if the store has stopped."""
        if self._closed or self._failure:
            raise self._stopped_error()

    def _stopped_error(self) -> StoreFailed | StoreClosed:
        """Return the exception for a request to a store that has failed or was closed."""
        if self._failure:
            return StoreFailed(self._failure, self._failure_cause)
        return StoreClosed("the store was closed")
