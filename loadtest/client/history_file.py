"""Reads and writes history files (NDJSON)."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from kessai_client.line_file import append_line, open_for_append
from loadtest.client.history import History, Line, gathered


class HistoryError(ValueError):
    """An invalid history file; the message names the file and line."""


class Recorder:
    """Appends to a history as its only writer. Lines are unbuffered, but not synced."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self.path = path
        self._file = open_for_append(path)
        self._encode = msgspec.json.Encoder(decimal_format="number").encode

    def write(self, line: Line) -> None:
        """Append one line to the request history file. Raises `OSError` if it is cut short."""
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
    """Read request history files into one `History`. Raises `HistoryError` for an invalid line.

    A torn last line is ignored: its writer was killed before acting on it.
    """
    return gathered([line for path in paths for line in _lines(path)])


def _lines(path: Path) -> Iterator[Line]:
    """Yield a history file's decoded lines, ignoring an incomplete last line."""
    decoder = msgspec.json.Decoder(Line)
    with path.open("rb") as file:
        for number, line in enumerate(file, start=1):
            if not line.endswith(b"\n"):
                return
            try:
                if line != b"\n":
                    yield decoder.decode(line)
            except msgspec.MsgspecError as problem:
                raise HistoryError(f"{path}:{number}: {problem}") from problem
