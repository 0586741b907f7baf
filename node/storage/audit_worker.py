"""The audit process: `python -m node.storage.audit_worker KIND DATABASE INDEX`.

Started by `audit_job`. It sends `WorkerMessage` lines, and exits when its input is closed.
"""

import os
import sys
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import apsw
import msgspec

from node.storage import errors, workers
from node.storage.audit import AuditReport, Progress
from node.storage.audit_job import AUDITS, WorkerMessage
from node.storage.errors import AuditFailed, IndexPassed, SnapshotFailed, StoreDamaged
from node.storage.snapshot import freeze


def main(kind: str, database: str, index: str) -> None:
    """Audit the ledger in the worker process, and send the report or error as JSON."""
    workers.exit_with_parent()
    try:
        _send_message(WorkerMessage(report=_audit(kind, Path(database), int(index))))
    except IndexPassed as problem:
        _send_message(WorkerMessage(passed_index=problem.current))
    except (AuditFailed, SnapshotFailed, StoreDamaged, apsw.Error) as problem:
        if errors.is_damage(problem):
            _send_message(WorkerMessage(damage=errors.describe(problem)))
        else:
            _send_message(WorkerMessage(failure=str(problem)))


def _audit(kind: str, database: Path, index: int) -> AuditReport:
    """Open the database at `index`, lower this process's priority and run the audit."""
    view = freeze(database, None)
    if view.last.index != index:
        raise IndexPassed(index, view.last.index)
    _send_progress(0)
    os.nice(workers.NICENESS)
    with suppress(OSError):  # if memory runs out, the kernel should kill this process, not the node
        Path("/proc/self/oom_score_adj").write_text("1000")
    view.connection.pragma("cache_size", -65536)
    view.connection.pragma("temp_store_directory", str(database.parent))
    return AUDITS[kind](view, Progress(_send_progress))


@lru_cache(maxsize=1)  # only when it changes
def _send_progress(percent: int) -> None:
    """Report the audit's percentage done to the parent process."""
    _send_message(WorkerMessage(percent))


def _send_message(message: WorkerMessage) -> None:
    """Send a message to the parent process as one JSON line."""
    workers.send_to_parent(msgspec.json.encode(message) + b"\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
