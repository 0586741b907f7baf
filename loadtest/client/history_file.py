"""Reads and writes history files (NDJSON)."""

import os
from collections.abc import Iterable, Iterator
from dataclasses import fields, replace
from operator import attrgetter
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import msgspec

from kessai_client.line_file import append_line, open_for_append
from loadtest.client.history import (
    History,
    Intent,
    Line,
    MachineSample,
    ResultRecord,
    StoredHistory,
    gathered,
)
from loadtest.client.scratch.disk import DiskScratch

BYTES_PER_REQUEST: Final = 900
"""About what a request and its result take in a history file."""

SCRATCH_BYTES_PER_REQUEST: Final = 3_200
"""The most that they take in temporary files while a verdict is computed."""

_MAX_REQUESTS_IN_MEMORY: Final = 100_000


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


def estimate_requests(folder: Path) -> int:
    """Return about how many requests a folder's histories have. Raises `OSError`."""
    return 1 + sum(e.stat().st_size for e in folder.glob("history-*.ndjson")) // BYTES_PER_REQUEST


def scan(folder: Path, scratch: DiskScratch | None = None) -> History:
    """Read a folder's histories like `read`, but keep requests and results in temporary files.

    If the disk is full, a short history stays in memory.
    Raises `HistoryError`, and `OSError`, as can any use of the history.
    """
    paths = sorted(folder.glob("history-*.ndjson"))
    requests = estimate_requests(folder)
    scratch = scratch or DiskScratch.near(folder, requests, requests * SCRATCH_BYTES_PER_REQUEST)
    if scratch is None:
        if requests <= _MAX_REQUESTS_IN_MEMORY:
            return read(paths)
        scratch = DiskScratch(folder, requests)  # most runs need less than the estimate
    intents = scratch.writer(Intent)
    machine = scratch.writer(MachineSample)
    others: list[Line] = []

    def results() -> Iterator[ResultRecord]:
        """Yield the results, and set the other lines aside."""
        for path in paths:
            for line in _lines(path):
                if type(line) is ResultRecord:
                    yield line
                elif type(line) is Intent:
                    intents.append(line)
                elif isinstance(line, MachineSample):
                    machine.append(line)
                else:
                    others.append(line)

    heard = scratch.sort(results(), ResultRecord, attrgetter("heard_ms"))
    rest = gathered(others)
    history = StoredHistory(
        **{e.name: getattr(rest, e.name) for e in fields(rest)}, scratch=scratch
    )
    return replace(history, intents=intents.finish(), heard=heard, machine=machine.finish())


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
