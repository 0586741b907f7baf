"""Verifies every row of a new snapshot before it leaves the node.

A large one is read by `python -m node.storage.snapshot_check FILE`, because a thread would compete
with payments for the GIL. That process prints any damage, and exits when its input is closed.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import apsw

from node.storage import errors, ledger_tables, workers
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
    """Raises `StoreDamaged` or `apsw.Error` for damage, and `SnapshotFailed` or `OSError` if the
    check cannot run. `check_open` is called often, and raises to cancel it.
    """
    if file.stat().st_size <= INLINE_BYTES:
        _check_file(file)
        return
    with workers.running(__name__, str(file)) as worker:
        while worker.returncode is None:
            check_open()
            with suppress(subprocess.TimeoutExpired):
                worker.wait(_POLL_S)
        assert worker.stdout is not None, "it is a pipe"
        if damage := worker.stdout.read():
            raise StoreDamaged(damage.decode())
        if worker.returncode:
            raise SnapshotFailed(f"the snapshot check exited with status {worker.returncode}")


def _check_file(file: Path) -> None:
    with closing(apsw.Connection(str(file), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        check_contents(connection)


def main(file: str) -> None:
    """Check the snapshot, and print what is damaged."""
    workers.exit_with_parent()
    os.nice(workers.NICENESS)
    try:
        _check_file(Path(file))
    except (StoreDamaged, apsw.Error) as problem:
        if not errors.is_damage(problem):
            raise
        sys.stdout.buffer.write(errors.describe(problem)[:1000].encode(errors="replace"))


if __name__ == "__main__":
    main(*sys.argv[1:])
