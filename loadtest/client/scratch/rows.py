"""A sequence whose rows stay in a file, and are decoded one block at a time."""

import operator
import os
import weakref
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import chain
from typing import IO, Final, overload

_CACHED_BLOCKS: Final = 32  # enough for the path of a binary search


class SharedFile:
    """An open file, which is closed when nothing refers to it any more."""

    def __init__(self, file: IO[bytes]) -> None:
        self.file = file
        weakref.finalize(self, file.close)

    def read(self, offset: int, size: int) -> bytes:
        """Read a block, from any thread. Raises `OSError` if the file has become shorter."""
        block = os.pread(self.file.fileno(), size, offset)
        if len(block) != size:
            raise OSError(f"{self.file.name} was truncated while it was being read")
        return block


class FileRows[T](Sequence[T]):
    """The rows in some blocks of a file. It can be read like a tuple."""

    def __init__(self, file: SharedFile, decode: Callable[[bytes], list[T]]) -> None:
        def load(offset: int, size: int) -> list[T]:
            """Read and decode one block."""
            return decode(file.read(offset, size))

        self._file = file
        self._load = load
        self._offsets = array("q")
        self._sizes = array("q")
        self._starts = array("q", [0])  # the number of rows before each block, then of all rows

    @cached_property
    def _load_cached(self) -> Callable[[int, int], list[T]]:
        """Built at the first access by index, as most rows are only ever iterated over."""
        return lru_cache(_CACHED_BLOCKS)(self._load)

    def add_block(self, offset: int, size: int, rows: int) -> None:
        """Append the `rows` that are encoded in `size` bytes of the file."""
        self._offsets.append(offset)
        self._sizes.append(size)
        self._starts.append(self._starts[-1] + rows)

    def __len__(self) -> int:
        return self._starts[-1]

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(map(self._load, self._offsets, self._sizes, strict=True))

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> tuple[T, ...]: ...

    def __getitem__(self, index: int | slice) -> T | tuple[T, ...]:
        if isinstance(index, slice):
            return tuple(self[each] for each in range(len(self))[index])
        position = range(len(self))[index]
        block = bisect_right(self._starts, position) - 1
        rows = self._load_cached(self._offsets[block], self._sizes[block])
        return rows[position - self._starts[block]]

    def __add__(self, other: Iterable[T]) -> tuple[T, ...]:
        return (*self, *other)

    def __radd__(self, other: Iterable[T]) -> tuple[T, ...]:
        return (*other, *self)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, FileRows | tuple) or len(self) != len(other):
            return False
        if isinstance(other, FileRows) and all(
            map(operator.eq, self._blocks(), other._blocks(), strict=False)
        ):
            return True
        return all(map(operator.eq, self, other, strict=True))

    def _blocks(self) -> Iterator[bytes]:
        """Yield the blocks without decoding them."""
        return map(self._file.read, self._offsets, self._sizes, strict=True)
