"""Histories on disk."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import msgspec

from loadtest.client.history import History, Line, gathered

_TAIL_BYTES: Final = 4096


class HistoryError(ValueError):
    """A history that cannot be read; the message names file, line and what is wrong."""


def open_for_append(path: Path) -> int:
    """Open a file of lines as its only writer, and remove a last line that a crash left torn."""
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
    try:
        _drop_torn_line(file)
    except OSError:
        os.close(file)
        raise
    return file


def append_line(file: int, data: bytes) -> None:
    """Append `data` and a newline, or nothing. Raises `OSError`."""
    if os.write(file, data + b"\n") <= len(data):
        _drop_torn_line(file)
        raise OSError("a line could not be written completely: is the disk full?")


def _drop_torn_line(file: int) -> None:
    size = end = os.fstat(file).st_size
    while end:
        start = max(0, end - _TAIL_BYTES)
        end = start + os.pread(file, end - start, start).rfind(b"\n") + 1
        if end > start:
            break
    if end < size:
        os.ftruncate(file, end)


class Recorder:
    """Appends to a history as its only writer. Lines are unbuffered, but not synced."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = open_for_append(path)
        self._encode = msgspec.json.Encoder(decimal_format="number").encode

    def write(self, line: Line) -> None:
        """Put one line on record. Raises `OSError` when the disk will not take it whole."""
        append_line(self._file, self._encode(line))

    def close(self) -> None:
        """Close the file; a later `write` raises `OSError`."""
        file, self._file = self._file, -1  # the number may soon be another file's
        os.close(file)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, it: BaseException | None, at: TracebackType | None
    ) -> None:
        self.close()


def read(paths: Iterable[Path]) -> History:
    """Read history files into one. Raises `HistoryError` on a line that is not one of ours.

    The last line of a file may be torn (its writer was killed): it is left out, as if it had not
    been written; whatever it would have said was not acted upon.
    """
    return gathered([line for path in paths for line in _lines(path)])


def _lines(path: Path) -> Iterator[Line]:
    decoder = msgspec.json.Decoder(Line)
    whole, _, _ = path.read_bytes().rpartition(b"\n")
    for number, line in enumerate(whole.split(b"\n"), start=1):
        if not line:
            continue
        try:
            yield decoder.decode(line)
        except msgspec.MsgspecError as problem:
            raise HistoryError(f"{path}:{number}: {problem}") from problem
