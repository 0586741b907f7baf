"""Runs one audit for the store, in a worker process unless the ledger is tiny.

A thread would compete with payments and heartbeats for the GIL. The worker (`audit_worker`) opens
its own read transaction. It sees the requested index because the store flushes no ledger rows while
the job's view is open; log writes and payments continue meanwhile.
"""

import select
import subprocess
import threading
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import IO, Final

import apsw
import msgspec

from node.storage import errors, workers
from node.storage.audit import AuditReport, Progress, audit_everything
from node.storage.errors import AuditFailed, IndexPassed, StoreDamaged
from node.storage.routine_audit import audit_changes
from node.storage.schema import WAL_BYTES_KEPT, connect
from node.storage.snapshot import ReadView
from node.storage.wal import WriteAheadLog

INLINE_ROWS: Final = 500
"""A ledger of this size is audited in less time than a process takes to start."""

MIN_FREE_BYTES: Final = 1024**3
"""An audit that has made the write-ahead log grow is aborted when less disk space is left."""

AUDITS: Final = {"full": audit_everything, "routine": audit_changes}

_POLL_S: Final = 0.1


class WorkerMessage(msgspec.Struct, omit_defaults=True):
    """Progress or a result from the audit process. The first means that its read view is open."""

    percent: int = 0
    report: AuditReport | None = None
    passed_index: int = 0
    damage: str = ""
    failure: str = ""


class AuditJob:
    """One audit: its kind, its progress and its cancellation. Usable from any thread."""

    def __init__(self, *, incremental: bool = False) -> None:
        self.kind = "routine" if incremental else "full"
        self.percent = 0
        self.finished = threading.Event()
        self._cancelled = False

    def cancel(self) -> None:
        """Cancel the audit, so that `run` stops its worker process and raises `AuditFailed`."""
        self._cancelled = True

    def run(self, view: ReadView) -> AuditReport:
        """Audit a point-in-time view of the ledger, close the view, and return the report.

        Raises `AuditFailed` or `IndexPassed`; for a damaged ledger `StoreDamaged` or `apsw.Error`.
        """
        try:
            # Otherwise a damaged frame would be reported as an inconsistent ledger.
            with suppress(apsw.BusyError, apsw.CantOpenError, OSError):
                _check_wal(view)
            if view.meta.row_count > INLINE_ROWS:
                return self._run_worker(view)
            return AUDITS[self.kind](
                view, Progress(lambda percent: self._abort_if_cancelled_or_full(view))
            )
        except OSError as problem:  # SQLite reports the ledger's own errors as `apsw.Error`
            raise AuditFailed(f"the audit could not continue: {problem}") from problem
        finally:
            view.close()
            self.finished.set()

    def _run_worker(self, view: ReadView) -> AuditReport:
        """Run the audit in a child process, and return its report."""
        arguments = (self.kind, view.connection.filename, str(view.last.index))
        with ExitStack() as started:
            try:
                worker, answers = started.enter_context(
                    workers.run_child_process("node.storage.audit_worker", *arguments)
                )
            except OSError as problem:
                raise AuditFailed(f"cannot start the audit process: {problem}") from problem
            return self._read_worker_output(worker, answers, view)

    def _read_worker_output(
        self, worker: subprocess.Popen[bytes], answers: IO[bytes], view: ReadView
    ) -> AuditReport:
        """Track the worker's progress messages, and return its report or raise its error."""
        output, partial_line = select.poll(), b""
        output.register(answers, select.POLLIN)
        while True:
            self._abort_if_cancelled_or_full(view)
            if not output.poll(_POLL_S * 1000):
                continue
            if not (received := answers.read(65536)):
                raise AuditFailed(f"the audit process exited with status {worker.wait()}")
            *lines, partial_line = (partial_line + received).split(b"\n")
            for line in lines:
                message = msgspec.json.decode(line, type=WorkerMessage)
                if message.report is not None:
                    return message.report
                if message.passed_index:
                    raise IndexPassed(view.last.index, message.passed_index)
                if message.damage:
                    raise StoreDamaged(message.damage)
                if message.failure:
                    raise AuditFailed(message.failure)
                self.percent = message.percent

    def _abort_if_cancelled_or_full(self, view: ReadView) -> None:
        """Raise `AuditFailed` if cancelled, or if the write-ahead log is filling the disk."""
        if self._cancelled:
            raise AuditFailed("the audit was cancelled")
        if view.hold.cancellation:
            raise AuditFailed(f"the audit stopped: {view.hold.cancellation}")
        folder = Path(view.connection.filename).parent
        if _wal_has_grown(view) and errors.free_bytes(folder) < MIN_FREE_BYTES:
            raise AuditFailed(
                f"the audit was aborted because the write-ahead log is filling {folder}: "
                "add disk space, or audit when there is less traffic"
            )


def _wal_has_grown(view: ReadView) -> bool:
    """Whether SQLite's write-ahead log file is larger than `WAL_BYTES_KEPT`."""
    return Path(view.connection.filename_wal).stat().st_size > WAL_BYTES_KEPT


def _check_wal(view: ReadView) -> None:
    """Verify the write-ahead log, on another connection because the view is in a transaction."""
    with (
        closing(connect(Path(view.connection.filename), None, 64, readonly=True)) as connection,
        closing(WriteAheadLog(connection)) as wal,
    ):
        wal.check_committed(connection)
