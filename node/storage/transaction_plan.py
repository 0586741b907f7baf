"""Merges queued writes into one storage transaction."""

from collections.abc import Callable

import msgspec

from node.replication.interface import Write
from node.replication.log import Entry
from node.storage.errors import InvalidWrite
from node.storage.requests import AppliedEntry
from node.storage.schema import Meta


class TransactionPlan(msgspec.Struct):
    """Queued writes merged into one storage transaction.

    It truncates the log after `cut`, appends `rows` and replaces `meta`. `end` is the resulting
    last entry, and `number` the last write included. `applied_entries` lead up to `applied`.
    """

    meta: Meta
    end: Entry
    applied: int
    cut: Entry | None = None
    rows: list[Entry] = msgspec.field(default_factory=list)
    applied_entries: list[AppliedEntry] = msgspec.field(default_factory=list)
    number: int | None = None
    size: int = 0

    def add_write(self, write: Write, entry_at: Callable[[int], Entry]) -> None:
        """Merge a log write into this transaction.

        Raises `InvalidWrite` if it lowers the promise, drops applied entries or leaves a gap.
        """
        if write.promised < self.meta.promised:
            raise InvalidWrite(
                f"promise {write.promised} is below {self.meta.promised}, the one on disk"
            )
        if write.truncate_after is not None and write.truncate_after < self.end.index:
            self._truncate_after(write.truncate_after, entry_at)
        for entry in write.entries:
            if entry.index != self.end.index + 1:
                raise InvalidWrite(
                    f"entry {entry.index} does not follow {self.end.index}, the last one"
                )
            self.rows.append(entry)
            self.size += len(entry.payload)
            self.end = entry
        revision = max(self.meta.configuration_revision, write.configuration_revision)
        if (write.promised, revision) != (self.meta.promised, self.meta.configuration_revision):
            self.meta = msgspec.structs.replace(
                self.meta, promised=write.promised, configuration_revision=revision
            )
        self.number = write.number

    def add_applied(self, entry: AppliedEntry) -> None:
        """Add the next applied entry. Raises `InvalidWrite` if it is out of order or unlogged."""
        if entry.index != self.applied + 1:
            raise InvalidWrite(
                f"entry {entry.index} does not follow {self.applied}, the applied one"
            )
        if entry.index > self.end.index:
            raise InvalidWrite(
                f"entry {entry.index} is beyond {self.end.index}, the end of the log"
            )
        self.applied_entries.append(entry)
        self.applied = entry.index

    def _truncate_after(self, after: int, entry_at: Callable[[int], Entry]) -> None:
        """Plan to drop the log entries after `after`. Raises `InvalidWrite` if one is applied."""
        if after < self.applied:
            raise InvalidWrite(f"dropping what follows {after}, but {self.applied} is applied")
        while self.rows and self.rows[-1].index > after:
            self.rows.pop()
        if self.rows:
            self.end = self.rows[-1]
        else:
            self.end = self.cut = entry_at(after)
