"""What the store's write ordering needs of a disk, and what it reports to its owner."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Protocol

from node.replication.interface import HaltCause, Install
from node.replication.log import Entry
from node.storage.hard_state import Mark
from node.storage.ledger_tables import Changes
from node.storage.schema import Meta
from node.storage.transaction_plan import TransactionPlan

Step = partial[None]
"""A call that blocks until the disk has synced something."""


class Listener(Protocol):
    """Callbacks for the store's completed writes and its failure.

    They run on the store's threads, one at a time, and must return quickly without calling it.
    """

    def persisted(self, number: int) -> None:
        """Receive the notice that all writes up to sequence `number` are synced to disk (D2, D5).

        The high-water record is durable too.

        Where it was an installation, the ledger is at the offer's index from now on.
        """
        ...

    def failed(self, reason: str, cause: HaltCause) -> None:
        """Report that the store has halted after an error. This is the last callback."""
        ...


class Disk(Protocol):
    """The durable operations of SQLite or a simulated disk. Each is synced when it returns.

    `set_high_water` may run beside any other operation, on another thread.
    """

    commits: int
    """Transactions since the start."""

    @property
    def commit_seconds(self) -> float:
        """The time that syncing took, of the high-water record too."""
        ...

    @property
    def syncs(self) -> int:
        """Return the number of syncs that `commit_seconds` covers."""
        ...

    @property
    def meta(self) -> Meta:
        """Return the stored disk and cluster ids, epoch, and applied and pruned log indexes."""
        ...

    @property
    def mark(self) -> Mark:
        """Return the epoch and log end last saved in the separate file that detects lost writes."""
        ...

    @property
    def last_index(self) -> int:
        """The index of the last log entry."""
        ...

    def entry_at(self, index: int) -> Entry:
        """Return the log entry at `index`. The entry at the prune point has no payload."""
        ...

    def log_after(self, index: int) -> Iterator[Entry]:
        """The entries that follow `index`, ascending."""
        ...

    def set_high_water(self, promised: int, index: int, chain: bytes) -> None:
        """Save the epoch and log end in a separate file, to detect lost writes at startup."""
        ...

    def commit(self, plan: TransactionPlan) -> None:
        """Atomically truncates the log, appends to it and replaces the meta row."""
        ...

    def flush(self, applied: int, changes: Changes) -> None:
        """Write the ledger's changed rows and the matching applied index."""
        ...

    def prune(self, to: int) -> None:
        """Delete the log up to and including entry `to`."""
        ...

    def install(self, install: Install, file: Path) -> None:
        """Atomically replace the ledger and the log on disk with the contents of a snapshot file.

        See rule M4 in docs/protocol.md.
        """
        ...
