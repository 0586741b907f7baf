"""What a node remembers outside the database: which ledger it serves, and how far it had got."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordinator.runtime.atomic_files import (
    write_atomically,
)
from coordinator.runtime.clocks import steady_ms
from node.postgres.errors import DatabaseError
from node.postgres.numbering import MAX_INDEX, SKIP_MARGIN
from node.storage.recovery import DISK

LEDGER_ID_FILE: Final = "postgres-ledger-id"
_HIGH_WATER_FILE: Final = "postgres-high-water"

SAVE_EVERY_MS: Final = 5000


class LedgerBinding:
    """Ties a node's data directory to the first ledger in which the node sees a change.

    On another ledger, every retry would be a new charge. An empty one does not bind, because an
    import changes its id.
    """

    def __init__(self, folder: Path) -> None:
        self._disk = folder / DISK
        self._file = folder / LEDGER_ID_FILE
        self._accepted = ""
        self._saved = False

    def check(self, cluster_id: str) -> None:
        """Raise `DatabaseError` if the data directory belongs to a different ledger."""
        if cluster_id == self._accepted:
            return
        try:
            embedded = self._disk.exists()
            bound = self._file.read_text("ascii", "replace").strip() if self._file.exists() else ""
        except OSError as problem:
            raise DatabaseError(f"cannot read the data directory: {problem}") from problem
        if embedded:
            raise DatabaseError(
                "this node still has an embedded ledger: run `kessai database import`, "
                f"or, to abandon its payments, delete {self._disk}"
            )
        if bound not in ("", cluster_id):
            raise DatabaseError(
                f"the database holds ledger {cluster_id}, but this node has served ledger {bound}: "
                f"check the DSN, or, to abandon that ledger's payments, delete {self._file}"
            )
        self._accepted, self._saved = cluster_id, bool(bound)

    def save(self) -> None:
        """Record in the data directory the id of the PostgreSQL ledger that this node serves.

        That is the ledger that `check` accepted last.
        """
        if not self._saved:
            self._saved = True
            with suppress(OSError):  # a full disk must not stop payments
                bind(self._file.parent, self._accepted)


class HighWaterMark:
    """The highest index that a node has seen in its ledger, which no restore can rewind.

    With a data directory, the mark is saved in the background every few seconds. `SKIP_MARGIN`
    covers the delay.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._file = folder and folder / _HIGH_WATER_FILE
        self._cluster_id, self._index = "", 0
        with suppress(OSError, ValueError):  # without the file, skips rest on the clock alone
            if self._file:
                cluster_id, digits = self._file.read_text("ascii").split()
                if int(digits) <= MAX_INDEX:
                    self._cluster_id, self._index = cluster_id, int(digits)
        self._saved_index, self._save_at_ms = self._index, 0.0
        self._saving: asyncio.Future[None] | None = None

    def get(self, cluster_id: str) -> int:
        """Return the highest index that this node has seen in the ledger `cluster_id`, or 0."""
        return self._index if cluster_id == self._cluster_id else 0

    def advance(self, cluster_id: str, index: int) -> None:
        """Raise the highest committed batch index seen, and save it to disk from time to time.

        Call it on the event loop only.
        """
        self._cluster_id, self._index = cluster_id, max(index, self.get(cluster_id))
        unsaved = abs(self._index - self._saved_index)
        due = unsaved >= SKIP_MARGIN // 2 or (unsaved and steady_ms() >= self._save_at_ms)
        if self._file and due and (self._saving is None or self._saving.done()):
            self._saved_index, self._save_at_ms = self._index, steady_ms() + SAVE_EVERY_MS
            text, loop = f"{cluster_id} {self._index}", asyncio.get_running_loop()
            self._saving = loop.run_in_executor(None, _try_write_durably, self._file, text)


def bind(folder: Path, cluster_id: str) -> None:
    """Record in a data directory that its node may serve only the ledger `cluster_id`.

    Raises `OSError`.
    """
    write_atomically(folder / LEDGER_ID_FILE, f"{cluster_id}\n".encode())


def _try_write_durably(path: Path, line: str) -> None:
    """Atomically replace a file with one line and sync it, ignoring I/O errors."""
    with suppress(OSError):  # a full disk must not stop payments
        write_atomically(path, f"{line}\n".encode())
