"""A terminal's write-ahead journal, which allocates STANs and makes requests safe to retry.

The file is a history (`loadtest.client.history_file`). Several processes and threads may share
it: each operation holds an exclusive lock, and each line is synced before its method returns. No
lock is held while a request is in flight. Requests are stored as given, so validate them first.
"""

from __future__ import annotations

import fcntl
import os
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from loadtest.client.history import SETTLED, Heard, Intent, Line, Result
from loadtest.client.history_file import append_line, open_for_append
from loadtest.client.request import REVERSIBLE, STAN_MAX, Request, Type

_LINE_START: Final = b'{"kind":'
_decode: Final = msgspec.json.Decoder(Line).decode


class JournalError(Exception):
    """The journal cannot be read or written, or has no free STAN."""


class TerminalJournal:
    """The requests of one terminal and their results. Every method may raise `JournalError`.

    Call a `begin` method, send the request of the intent that it returns, then `record` the result.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._bytes_read = 0
        self._lines_read = 0
        self._intents: dict[str, Intent] = {}
        self._results: dict[str, Result] = {}
        self._used: set[tuple[int, int]] = set()  # business date and STAN
        self._last_stan = 0

    def begin(self, request: Request) -> Intent:
        """Journal a request as it is: a retry, a read, or one whose STAN the caller chose."""
        with self._locked() as file:
            return self._begin(file, request)

    def begin_new(self, request: Request) -> Intent:
        """Journal a request under the next free STAN of its business date."""
        with self._locked() as file:
            return self._begin(file, self._numbered(request))

    def begin_reversal(self, payment: Request) -> Intent:
        """Journal the reversal of a payment, resuming an earlier one unless that failed."""
        reversal = replace(payment, type=Type.REVERSAL, original_key=payment.key, memo="")
        with self._locked() as file:
            for earlier, result in self._newest_first():
                if earlier == replace(reversal, stan=earlier.stan):
                    if result in (Result.DECLINED, Result.REFUSED):
                        break
                    return self._begin(file, earlier)
            return self._begin(file, self._numbered(reversal))

    def record(self, line: Line) -> None:
        """Append a line. An intent that is already in the journal is not written again."""
        with self._locked() as file:
            if not (isinstance(line, Intent) and line.ask in self._intents):
                self._append(file, line)

    def requests(self) -> list[tuple[Request, Result]]:
        """Every request and retry with its result, newest first. No recorded result is UNKNOWN."""
        with self._locked():
            return list(self._newest_first())

    def reversible(self, key: str) -> list[Request]:
        """The payments that the ledger may hold under `key`, the most likely first.

        A refusal leaves the key free, so different requests can have used it. Refused ones come
        last: they only matter if an earlier attempt timed out and is still in the network.
        """
        sent = [each for each in reversed(self.requests()) if each[0].key == key]
        settled = [each for each in sent if each[1] in SETTLED]
        ranked = settled or sorted(sent, key=lambda each: each[1] is Result.REFUSED)
        return list(dict.fromkeys(request for request, _ in ranked if request.type in REVERSIBLE))

    def _newest_first(self) -> Iterator[tuple[Request, Result]]:
        for intent in reversed(self._intents.values()):
            yield intent.request, self._results.get(intent.ask, Result.UNKNOWN)

    def _numbered(self, request: Request) -> Request:
        for previous in range(self._last_stan, self._last_stan + STAN_MAX):
            stan = previous % STAN_MAX + 1
            if (request.business_date, stan) not in self._used:
                return replace(request, stan=stan)
        raise JournalError(f"{request.terminal} has used every STAN of {request.business_date}")

    def _begin(self, file: int, request: Request) -> Intent:
        now_ms = round(time.monotonic() * 1000.0, 3)
        intent = Intent(f"{request.terminal}/{uuid.uuid4()}", request.key, now_ms, now_ms, request)
        self._append(file, intent)
        return intent

    def _append(self, file: int, line: Line) -> None:
        if not self._bytes_read:  # the file and its directory may be new
            for folder in self.path.absolute().parents[:2]:
                _sync_directory(folder)
        append_line(file, msgspec.json.encode(line))
        os.fsync(file)

    @contextmanager
    def _locked(self) -> Iterator[int]:
        """Lock the file, read the lines added since the last call, and yield its descriptor."""
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self.path.touch(0o600)
            with self.path.open("r+b") as reader:
                fcntl.flock(reader, fcntl.LOCK_EX)
                file = open_for_append(self.path)
                try:
                    reader.seek(self._bytes_read)
                    for data in reader:
                        if data.strip():
                            self._index(self._parse(data))
                        self._bytes_read += len(data)
                        self._lines_read += 1
                    yield file
                finally:
                    os.close(file)
        except OSError as problem:
            raise JournalError(f"{self.path}: {problem.strerror or problem}") from problem

    def _parse(self, data: bytes) -> Line:
        try:
            # Earlier releases appended directly after a torn line. Skip the torn part.
            line: Line = _decode(data[max(0, data.rfind(_LINE_START)) :])
        except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
            raise JournalError(
                f"{self.path}:{self._lines_read + 1} is damaged ({problem}). Remove that line, and "
                "send the next request with a STAN above the last one used"
            ) from problem
        return line

    def _index(self, line: Line) -> None:
        if isinstance(line, Heard):
            self._results[line.ask] = line.result
        elif isinstance(line, Intent):
            self._intents[line.ask] = line
            number = (line.request.business_date, line.request.stan)
            if line.key and number not in self._used:
                self._used.add(number)
                self._last_stan = line.request.stan


def _sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
