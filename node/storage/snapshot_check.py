"""Verifies every row of a new snapshot before it leaves the node.

A large one is read by another process (`snapshot_worker`), because a thread would compete with
payments for the GIL.

A damaged snapshot is deleted and made again. If the second is damaged too, the node verifies the
ledger itself, and halts only if that is damaged. Otherwise the snapshot is requested again later.
"""

import subprocess
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import apsw

from node.storage import ledger_tables, workers
from node.storage.errors import SnapshotFailed, StoreDamaged
from node.storage.schema import read_meta

INLINE_BYTES: Final = 2 * 1024 * 1024
"""A snapshot of this size is read in less time than a process takes to start."""

_POLL_S: Final = 0.1


def check_contents(connection: apsw.Connection) -> None:
    """Verify a snapshot's row checksums and tallies. Raises `StoreDamaged`, `apsw.Error`."""
    ledger_tables.check_rows(connection)
    ledger_tables.check_tallies(connection, read_meta(connection).tallies)


def verify(file: Path, check_open: Callable[[], None]) -> None:
    """Verify a new snapshot's rows, in a worker process if the file is large.

    Raises `StoreDamaged` or `apsw.Error` for damage, and `SnapshotFailed` or `OSError` if the check
    cannot run. `check_open` is called often, and raises to cancel it.
    """
    if file.stat().st_size <= INLINE_BYTES:
        check_file(file)
        return
    with workers.run_child_process("node.storage.snapshot_worker", str(file)) as (worker, answers):
        while worker.returncode is None:
            check_open()
            with suppress(subprocess.TimeoutExpired):
                worker.wait(_POLL_S)
        if damage := answers.read():
            raise StoreDamaged(damage.decode())
        if worker.returncode:
            raise SnapshotFailed(f"the snapshot check exited with status {worker.returncode}")


def check_file(file: Path) -> None:
    """Run `check_contents` on a snapshot file, in this thread."""
    with closing(apsw.Connection(str(file), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        check_contents(connection)
