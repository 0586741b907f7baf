"""Keeps a node from starting again on an empty ledger, where every retry would be a new charge."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from node.postgres.errors import DatabaseError
from node.storage.recovery import DISK, sync_folder

_LEDGER_ID_FILE: Final = "postgres-ledger-id"


class LedgerBinding:
    """Ties a node's data directory to the first ledger in which the node sees a change.

    An empty ledger does not bind, because an import changes its id.
    """

    def __init__(self, folder: Path) -> None:
        self._disk = folder / DISK
        self._file = folder / _LEDGER_ID_FILE
        self._accepted = ""
        self._saved = False

    def check(self, cluster_id: str) -> None:
        """Raise `DatabaseError` if the directory belongs to another ledger than this one."""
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
        """Bind the directory to the ledger that `check` accepted last."""
        if not self._saved:
            self._saved = True
            with suppress(OSError):  # a full disk must not stop payments
                bind(self._file.parent, self._accepted)


def bind(folder: Path, cluster_id: str) -> None:
    """Let the node of this data directory serve only that ledger. Raises `OSError`."""
    part = folder / f"{_LEDGER_ID_FILE}.part"
    with part.open("w") as file:
        print(cluster_id, file=file, flush=True)
        os.fsync(file.fileno())
    part.replace(folder / _LEDGER_ID_FILE)
    sync_folder(folder)
