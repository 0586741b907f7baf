"""Working storage in temporary files: an external merge sort, and a partitioned hash join.

Both hold either one partition, or one block of every partition. These are of equal size, so memory
grows with the square root of the input: 36,000 rows are held of ten million.
The files have no names, so none is left behind however the process ends.
"""

import heapq
import math
import shutil
import tempfile
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from pathlib import Path
from types import GenericAlias
from typing import Any, Final, Self
from zlib import crc32

import msgspec

from loadtest.client.scratch import Scratch
from loadtest.client.scratch.rows import FileRows, SharedFile

_BLOCK_ROWS: Final = 128


class ScratchError(OSError):
    """A temporary file cannot be written; the message names its directory."""


class _TemporaryFile(SharedFile):
    """A temporary file with blocks of rows of one type."""

    def __init__(self, directory: Path, kind: object) -> None:
        super().__init__(tempfile.TemporaryFile(dir=directory, buffering=0))  # noqa: SIM115
        self.decode = msgspec.msgpack.Decoder(GenericAlias(list, (kind,))).decode
        self._directory = directory
        self._size = 0

    def append(self, rows: Sequence[object]) -> tuple[int, int]:
        """Write a block, and return its offset and size. Raises `ScratchError`."""
        offset = self._size
        try:
            block = msgspec.msgpack.encode(rows)
            while (written := self._size - offset) < len(block):
                self._size += self.file.write(block[written:])
        except (OSError, OverflowError) as problem:
            message = f"cannot write a temporary file in {self._directory}: {problem}"
            raise ScratchError(message) from problem
        return offset, len(block)


class RowWriter[T]:
    """Appends rows to a sequence on disk. Several writers can share a file."""

    def __init__(self, file: _TemporaryFile, block_rows: int) -> None:
        self._file = file
        self._block_rows = block_rows
        self._block: list[T] = []
        self._rows: FileRows[T] = FileRows(file, file.decode)

    def append(self, row: T) -> None:
        """Add one row."""
        self._block.append(row)
        if len(self._block) >= self._block_rows:
            self._flush()

    def finish(self, last_rows: Iterable[T] = ()) -> FileRows[T]:
        """Add `last_rows`, and return all rows."""
        remaining = iter(last_rows)
        while True:
            self._block += islice(remaining, self._block_rows)
            if not self._block:
                return self._rows
            self._flush()

    def _flush(self) -> None:
        """Write the rows that are still in memory."""
        self._rows.add_block(*self._file.append(self._block), len(self._block))
        self._block.clear()


class _SortedSet(Container[Any]):
    """Tests membership by a binary search of sorted rows."""

    def __init__(self, rows: Sequence[Any]) -> None:
        self._rows = rows

    def __contains__(self, row: Any) -> bool:
        position = bisect_left(self._rows, row)
        return position < len(self._rows) and self._rows[position] == row


class DiskScratch(Scratch):
    """A `Scratch` in `directory`, for tables of about `rows` rows. Methods raise `OSError`."""

    def __init__(self, directory: Path, rows: int, block_rows: int = _BLOCK_ROWS) -> None:
        self.directory = directory
        self._block_rows = block_rows
        self._partitions = 1 + math.isqrt(rows // block_rows)

    @classmethod
    def near(cls, folder: Path, rows: int, needed_bytes: int) -> Self | None:
        """Use `folder`, or else `TMPDIR`. Return None if both are read-only or too full.

        `TMPDIR` comes second because it is often held in memory.
        """
        for candidate in (folder, None):
            with suppress(OSError), tempfile.TemporaryFile(dir=candidate):
                directory = candidate or Path(tempfile.gettempdir())
                if shutil.disk_usage(directory).free >= needed_bytes:
                    return cls(directory, rows)
        return None

    def writer(self, kind: object) -> RowWriter[Any]:
        """Begin a sequence in a file of its own."""
        return RowWriter(_TemporaryFile(self.directory, kind), self._block_rows)

    def store[T](self, rows: Iterable[T], kind: object) -> Sequence[T]:
        """Write rows to a file."""
        return self.writer(kind).finish(rows)

    def sort[T](
        self,
        rows: Iterable[T],
        kind: object,
        key: Callable[[T], Any] | None = None,
        *,
        reverse: bool = False,
    ) -> Sequence[T]:
        """Sort rows in memory, a batch at a time, and merge the runs that this gives.

        The end of each batch is sorted again with the next. So rows that are nearly in order, as
        most times are, make a single run.
        """
        file = _TemporaryFile(self.directory, kind)
        remaining = iter(rows)
        batch_rows = self._partitions * self._block_rows
        writers: list[RowWriter[Any]] = []
        batch: list[Any] = list(islice(remaining, batch_rows // 2))
        last: Any = None
        while batch := batch + list(islice(remaining, batch_rows)):
            batch.sort(key=key, reverse=reverse)
            if not writers or sorted((last, batch[0]), key=key, reverse=reverse)[0] is not last:
                writers.append(RowWriter(file, self._block_rows))
            writers[-1].finish(batch[:batch_rows])
            last = batch[:batch_rows][-1]
            del batch[:batch_rows]
        runs = [writer.finish() for writer in writers]
        if len(runs) == 1:
            return runs[0]
        return self.store(heapq.merge(*runs, key=key, reverse=reverse), kind)

    def partition[T](
        self, rows: Iterable[T], kind: object, key: Callable[[T], str]
    ) -> Sequence[Sequence[T]]:
        """Divide rows by a hash of their keys, which is the same in every process."""
        writers = self._partition_writers(kind)
        for row in rows:
            writers[self._partition_of(key(row))].append(row)
        return [each.finish() for each in writers]

    def look_up[T](
        self, keys: Iterable[str], table: Iterable[tuple[str, T]], kind: Any
    ) -> Sequence[T | None]:
        """Look up the keys of one partition at a time, and put the values back in order."""
        keys = self.store(keys, str)
        if not keys:
            return ()
        values = [
            iter(writer.finish(map(dict(pairs).get, wanted)))
            for writer, wanted, pairs in zip(
                self._partition_writers(kind | None),
                self.partition(keys, str, str),
                self.partition(table, GenericAlias(tuple, (str, kind)), itemgetter(0)),
                strict=True,
            )
        ]
        return self.store((next(values[self._partition_of(key)]) for key in keys), kind | None)

    def to_set[T](self, rows: Iterable[T], kind: object) -> Container[T]:
        """Sort rows for binary searches."""
        return _SortedSet(self.sort(rows, kind))

    def _partition_of(self, key: str) -> int:
        """Return the number of a key's partition."""
        return crc32(key.encode()) % self._partitions

    def _partition_writers(self, kind: object) -> list[RowWriter[Any]]:
        """Return a writer for each partition, all in one file."""
        file = _TemporaryFile(self.directory, kind)
        return [RowWriter(file, self._block_rows) for _ in range(self._partitions)]
