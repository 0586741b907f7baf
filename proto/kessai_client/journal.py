"""A terminal's write-ahead journal, which allocates STANs and makes requests safe to retry.

Processes and threads may share it: each operation holds an exclusive lock, and each line is synced
before its method returns. No lock is held while a request is in flight. Requests are stored as
given, so validate them first.

A full file is archived as PATH.1, PATH.2 and so on. Its successor starts with a checkpoint and the
pending and recent requests, which bounds memory use and the time to open the journal.
"""

import fcntl
import os
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from kessai_client.exceptions import JournalError
from kessai_client.line_file import append_line, open_for_append, sync_directory
from kessai_client.records import ARCHIVED, DISMISSED, SETTLED, Intent, Result, ResultRecord
from kessai_client.request import REVERSIBLE, STAN_MAX, Request, Type

_LINE_START: Final = b'{"kind":'
ROTATE_AFTER_LINES: Final = 4000
RECENT_KEYS: Final = 200
_FAILED: Final = (Result.DECLINED, Result.REFUSED)
_ENABLING: Final = (Type.CAPTURE, Type.ADVICE)


class _Checkpoint(msgspec.Struct, tag="checkpoint", tag_field="kind"):
    """The first line of a rotated journal. `used` has inclusive STAN ranges by business date."""

    archives: int = 0
    carried_lines: int = 0
    last_stan: int = 0
    used: dict[int, list[tuple[int, int]]] = {}

    def is_used(self, date: int, stan: int) -> bool:
        """Whether a transaction sequence number (STAN) is already taken on a business date."""
        return any(first <= stan <= last for first, last in self.used.get(date, ()))

    def use(self, date: int, stan: int) -> None:
        """Mark a transaction sequence number (STAN) as taken on a business date."""
        if not self.is_used(date, stan):
            ranges = self.used.setdefault(date, [])
            first = ranges.pop()[0] if ranges and ranges[-1][1] == stan - 1 else stan
            ranges.append((first, stan))
            self.last_stan = stan

    def succeeds(self, earlier: _Checkpoint) -> bool:
        """Whether this journal header is a later version of `earlier`, written by file rotation.

        It must count more archives, and cover all sequence numbers that `earlier` has used.
        """
        return self.archives > earlier.archives and all(
            any(start <= first and last <= end for start, end in self.used.get(date, ()))
            for date, ranges in earlier.used.items()
            for first, last in ranges
        )


class _KeyHistory(NamedTuple):
    """What the journal has recorded for one idempotency key."""

    calls: list[tuple[Request, Result]]
    is_reversed: bool
    refusal: ResultRecord | None
    conflicts: dict[Request, ResultRecord]


_Line = Intent | ResultRecord | _Checkpoint
_decode: Final = msgspec.json.Decoder(_Line).decode


class TerminalJournal:
    """The requests of one terminal and their results. Every method may raise `JournalError`.

    Call a `begin` method, send the request of the intent that it returns, then `record` the result.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._reset()

    def begin(self, request: Request) -> Intent:
        """Write to the journal that a request is about to be sent, and return that record.

        The request must need no new sequence number (STAN).

        That is a retry, a read, or a request that has a STAN.
        """
        with self._lock_and_catch_up() as file:
            return self._begin(file, request)

    def begin_new(self, request: Request) -> Intent:
        """Journal a request under its business date's next free sequence number (STAN)."""
        with self._lock_and_catch_up() as file:
            return self._begin(file, self._with_next_stan(request))

    def begin_retry(self, request: Request) -> Intent | ResultRecord:
        """Journal a retry of `request`, or return its earlier refusal if that was final."""
        earlier = self.refusal(request.key)
        with self._lock_and_catch_up() as file:
            return earlier or self._refusal(request.key) or self._begin(file, request)

    def begin_reversal(self, payment: Request) -> Intent:
        """Journal the reversal of a payment, resuming an earlier one unless that failed."""
        reversal = replace(payment, type=Type.REVERSAL, original_key=payment.key, memo="", nonce=0)
        with self._lock_and_catch_up() as file:
            for earlier, result in reversed(self._calls(self._by_original, payment.key)):
                if earlier == replace(reversal, stan=earlier.stan):
                    if result in _FAILED:
                        break
                    return self._begin(file, earlier)
            return self._begin(file, self._with_next_stan(reversal))

    def record(self, line: Intent | ResultRecord) -> None:
        """Append a request or result to the journal, skipping a request that is already in it."""
        with self._lock_and_catch_up() as file:
            if not (isinstance(line, Intent) and line.ask in self._intents):
                self._append(file, line)

    def record_if_only_call(self, record: ResultRecord) -> bool:
        """Write a result only if every other call with its key was refused; return whether so."""
        with self._lock_and_catch_up() as file:
            intents = self._by_key.get(record.key, ())
            if [e.ask for e in intents if self._result(e) is not Result.REFUSED] != [record.ask]:
                return False
            self._append(file, record)
            return True

    def requests(self) -> list[tuple[Request, Result]]:
        """List the current file's requests and results, newest first.

        A call without a recorded result is UNKNOWN.
        """
        with self._lock_and_catch_up():
            return [(each.request, self._result(each)) for each in reversed(self._intents.values())]

    def pending(self, *, with_dismissed: bool = True) -> list[Request]:
        """Return the requests whose outcome is unknown, oldest first.

        A payment with a reversal that has not failed is left out.
        """
        with self._lock_and_catch_up():
            return [
                intents[-1].request
                for key, intents in self._by_key.items()
                if self._is_unknown(key) and not self._reversal_results(key)
                if with_dismissed or not self._is_dismissed(key)
            ]

    def dismiss(self, key: str) -> bool:
        """Mark the ARCHIVED outcomes of a key and its reversals as settled by hand, if it has any.

        They stay unknown, so a dismissed reversal never counts as approved.
        """
        with self._lock_and_catch_up() as file:
            keys = {key, *(each.key for each in self._by_original.get(key, ()))}
            records = filter(None, map(self._last_record, sorted(keys)))
            archived = [each for each in records if each.code == ARCHIVED]
            for record in archived:
                self._append(file, replace(record, resolved=DISMISSED))
            return bool(archived)

    def find(self, key: str) -> Request | None:
        """The request that was settled under `key`, or else the last one sent."""
        sent = self._search(key).calls
        settled = [each for each in sent if each[1] in SETTLED]
        return (settled or sent)[-1][0] if sent else None

    def find_timed_out(self, request: Request, yesterday: int) -> tuple[Request, bool] | None:
        """Find a timed-out request of another date with the STAN and content of `request`.

        Returns `request` with that date, and whether it is certainly a retry. Scripts may use the
        same STANs every day, so only an unresolved request of yesterday is. A wrong guess would
        charge twice, or answer a new sale with an earlier approval.
        """
        requests = self.requests()
        sent = [each for each in requests if each[0].stan == request.stan]
        if not sent:
            return None
        retry = replace(request, business_date=sent[0][0].business_date)
        results = {result for earlier, result in sent if earlier.has_same_content(retry)}
        is_reversed = any(
            (each.type, each.original_key, result) == (Type.REVERSAL, retry.key, Result.OK)
            for each, result in requests
        )
        if retry == request or Result.UNKNOWN not in results or is_reversed:
            return None
        is_recent, is_unresolved = retry.business_date == yesterday, results.isdisjoint(SETTLED)
        return (retry, is_recent and is_unresolved) if is_recent or is_unresolved else None

    def is_reversed(self, key: str) -> bool:
        """Whether a reversal of `key` is approved or pending."""
        return self._search(key).is_reversed

    def refusal(self, key: str) -> ResultRecord | None:
        """Return the last refusal for an idempotency key, if every call with it was refused."""
        return self._search(key).refusal

    def find_conflict(self, request: Request) -> ResultRecord | None:
        """Return the refusal, if any, which showed that another payment has this request's key."""
        conflicts = self._search(request.key).conflicts
        return next((conflicts[each] for each in conflicts if each.has_same_content(request)), None)

    def find_unknown(self, key: str) -> list[Request]:
        """List the requests that may have settled under `key`, unless one is known to have."""
        calls = self._search(key).calls
        if any(result in SETTLED for _, result in calls):
            return []
        return [request for request, result in dict(calls).items() if result is Result.UNKNOWN]

    def may_become_valid(self, intent: Intent) -> bool:
        """Whether a refused request might yet succeed, like a refund whose capture is pending.

        This concerns a delayed attempt of the refused request.

        The prerequisite is pending, or has ended since the call began. Call this before recording
        the call's result.
        """
        with self._lock_and_catch_up():
            began = self._latest_line.get(intent.ask, 0)
            return any(
                self._is_unresolved(other.key) or self._latest_line[other.ask] > began
                for other in self._intents.values()
                if _enables(other.request, intent.request)
            )

    def reversible(self, key: str) -> list[Request]:
        """List the payments sent under `key` that a reversal could undo, the most likely first.

        A refusal leaves the key free, so different requests can have used it. Refused ones come
        last: they only matter if an earlier attempt timed out and is still in the network.
        """
        sent = self._search(key).calls
        settled = [each for each in sent if each[1] in SETTLED]
        ranked = settled or sorted(sent, key=lambda each: each[1] is Result.REFUSED)
        return list(dict.fromkeys(request for request, _ in ranked if request.type in REVERSIBLE))

    def _search(self, key: str) -> _KeyHistory:
        """Look up an idempotency key's calls, reversal and refusal in the journal and archives."""
        with self._lock_and_catch_up():
            sent, is_reversed = self._calls(self._by_key, key), bool(self._reversal_results(key))
            refusal, conflicts = self._refusal(key), self._conflicts(key)
            number = self._checkpoint.archives
        while not sent and number:
            archive = TerminalJournal(self._path_with_suffix(number))
            with (
                archive._as_journal_errors(),
                suppress(FileNotFoundError),
                archive.path.open("rb") as reader,
            ):
                if key.encode() in reader.read():
                    archive._catch_up(reader)
            sent, refusal = archive._calls(archive._by_key, key), archive._refusal(key)
            conflicts = archive._conflicts(key)
            is_reversed |= Result.OK in archive._reversal_results(key)
            number -= 1
        return _KeyHistory(sent, is_reversed, refusal, conflicts)

    def _refusal(self, key: str) -> ResultRecord | None:
        """Return the last result of `key` if every call under it was refused, otherwise None."""
        intents = self._by_key.get(key, [])
        refused = set(map(self._result, intents)) == {Result.REFUSED}
        return self._results[intents[-1].ask] if refused else None

    def _conflicts(self, key: str) -> dict[Request, ResultRecord]:
        """Return the requests that were refused as reusing `key`, and have not settled since."""
        settled = [each for each, result in self._calls(self._by_key, key) if result in SETTLED]
        return {
            intent.request: record
            for intent in self._by_key.get(key, ())
            if (record := self._results.get(intent.ask))
            and record.code == "ALREADY_EXISTS"
            and not any(map(intent.request.has_same_content, settled))
        }

    def _calls(self, index: dict[str, list[Intent]], key: str) -> list[tuple[Request, Result]]:
        """Return the request and result of each call that `index` lists under `key`."""
        return [(intent.request, self._result(intent)) for intent in index.get(key, ())]

    def _result(self, intent: Intent) -> Result:
        """Return the journaled result of a call, or UNKNOWN if it has none."""
        record = self._results.get(intent.ask)
        return record.result if record else Result.UNKNOWN

    def _is_unknown(self, key: str) -> bool:
        """Whether the last call under `key` has an unknown outcome and none has settled."""
        results = [self._result(intent) for intent in self._by_key[key]]
        return results[-1] is Result.UNKNOWN and SETTLED.isdisjoint(results)

    def _last_record(self, key: str) -> ResultRecord | None:
        """Return the result of the last call under `key`, if the current file has one."""
        return self._results.get(self._by_key[key][-1].ask) if key in self._by_key else None

    def _is_dismissed(self, key: str) -> bool:
        """Whether the last call under `key` was dismissed."""
        record = self._last_record(key)
        return record is not None and record.resolved == DISMISSED

    def _is_unresolved(self, key: str) -> bool:
        """Whether the request `key` has an unknown outcome and no approved reversal."""
        return self._is_unknown(key) and Result.OK not in self._reversal_results(key)

    def _reversal_results(self, key: str) -> set[Result]:
        """Return each reversal's settled or else latest result for `key`, omitting failures."""
        calls = sorted(self._calls(self._by_original, key), key=lambda call: call[1] in SETTLED)
        return set(dict(calls).values()).difference(_FAILED)

    def _with_next_stan(self, request: Request) -> Request:
        """Return a copy of the request with its date's next free sequence number (STAN).

        Raises `JournalError` if none is left.
        """
        last_stan = self._checkpoint.last_stan
        for previous in range(last_stan, last_stan + STAN_MAX):
            stan = previous % STAN_MAX + 1
            if not self._checkpoint.is_used(request.business_date, stan):
                return replace(request, stan=stan)
        raise JournalError(f"{request.terminal} has used every STAN of {request.business_date}")

    def _begin(self, file: int, request: Request) -> Intent:
        """Journal that a request is about to be sent, under a new call ID; return that record."""
        now_ms = round(time.monotonic() * 1000.0, 3)
        intent = Intent(f"{request.terminal}/{uuid.uuid4()}", request.key, now_ms, now_ms, request)
        self._append(file, intent)
        return intent

    def _append(self, file: int, line: _Line) -> None:
        """Append and fsync one journal line, and remove it again if the fsync fails."""
        if not self._bytes_read:  # the file and its directory may be new
            for folder in self.path.absolute().parents[:2]:
                sync_directory(folder)
        data = msgspec.json.encode(line)
        append_line(file, data)
        try:
            os.fsync(file)
        except OSError:  # a request reported as not sent must not be resumed later
            os.ftruncate(file, self._bytes_read)
            raise
        self._index_next_line(data + b"\n")  # now, so that the loss of this very line is detected

    @contextmanager
    def _lock_and_catch_up(self) -> Iterator[int]:
        """Lock the file, read the lines added since the last call, and yield its descriptor."""
        with self._as_journal_errors():
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with self._path_with_suffix("lock").open("ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                self.path.touch(0o600)
                file = open_for_append(self.path)
                try:
                    with self.path.open("rb") as reader:
                        self._catch_up(reader)
                    if self._lines_read - self._checkpoint.carried_lines < ROTATE_AFTER_LINES:
                        yield file
                        return
                    self._rotate()
                finally:
                    os.close(file)
        with self._lock_and_catch_up() as file:
            yield file

    @contextmanager
    def _as_journal_errors(self) -> Iterator[None]:
        """Convert an `OSError` in the block to a `JournalError` that names the file."""
        try:
            yield
        except OSError as problem:
            raise JournalError(f"{self.path}: {problem.strerror or problem}") from problem

    def _path_with_suffix(self, suffix: object) -> Path:
        """Return the journal's path with `.suffix` appended."""
        return Path(f"{self.path}.{suffix}")

    def _reset(self) -> None:
        """Clear the in-memory indexes and read position, so that the file is read anew."""
        self._first_line = b""
        self._tail = b""  # from the last record on; its call ID makes it unique
        self._bytes_read = 0
        self._lines_read = 0
        self._checkpoint = _Checkpoint()
        self._intents: dict[str, Intent] = {}  # by call ID
        self._results: dict[str, ResultRecord] = {}
        self._by_key: dict[str, list[Intent]] = {}
        self._by_original: dict[str, list[Intent]] = {}  # reversals only
        self._latest_line: dict[str, int] = {}  # by call ID

    def _catch_up(self, reader: BinaryIO) -> None:
        """Index the lines appended to the journal file since the last read.

        The file must continue what was read so far, or be its rotation.
        """
        reader.seek(0)
        first_line = reader.readline()
        if self._first_line and not first_line:
            raise JournalError(f"{self.path} was deleted or emptied while in use")
        if self._first_line and first_line != self._first_line:
            successor = self._parse(first_line, 1)
            if not (isinstance(successor, _Checkpoint) and successor.succeeds(self._checkpoint)):
                raise self._file_changed_error()
            self._reset()
        reader.seek(self._bytes_read - len(self._tail))
        if reader.read(len(self._tail)) != self._tail:
            raise self._file_changed_error()
        for data in reader:
            self._index_next_line(data)

    def _index_next_line(self, data: bytes) -> None:
        """Parse and index one journal line, and advance the read position past it."""
        if data.strip():
            self._index(self._parse(data, self._lines_read + 1))
            self._tail = b""
        self._tail += data
        self._first_line = self._first_line or data
        self._bytes_read += len(data)
        self._lines_read += 1

    def _file_changed_error(self) -> JournalError:
        """Build the `JournalError` for a journal file that was changed while in use."""
        return JournalError(
            f"{self.path} was shortened, edited or replaced while in use. Put the current file "
            "back, or use a new terminal ID until the next business date"
        )

    def _rotate(self) -> None:
        """Archive the file and replace it atomically. After a crash, this simply runs again."""
        keys = self._keys_to_carry()
        intents = [intent for intent in self._intents.values() if intent.key in keys]
        results = [self._results[each.ask] for each in intents if each.ask in self._results]
        checkpoint = replace(
            self._checkpoint,
            archives=self._checkpoint.archives + 1,
            carried_lines=1 + len(intents) + len(results),
        )
        successor, archive = (
            self._path_with_suffix("new"),
            self._path_with_suffix(checkpoint.archives),
        )
        successor.touch(0o600)
        with successor.open("wb") as file:
            file.write(msgspec.json.Encoder().encode_lines([checkpoint, *intents, *results]))
            file.flush()
            os.fsync(file.fileno())
        archive.unlink(missing_ok=True)
        archive.hardlink_to(self.path)
        successor.replace(self.path)
        sync_directory(self.path.parent)

    def _keys_to_carry(self) -> set[str]:
        """Return the idempotency keys whose records are copied to the new file on rotation.

        They are the recent, unresolved and lately timed-out ones.

        The keys of their reversals are included.
        """
        keys = set(list(self._by_key)[-RECENT_KEYS:])
        recent_dates = sorted(self._checkpoint.used)[-2:]
        for key, intents in self._by_key.items():
            unresolved = self._is_unresolved(key) and not self._is_dismissed(key)
            # `find_timed_out` recognises a retry after midnight by the call that timed out.
            timed_out = Result.UNKNOWN in map(self._result, intents)
            if unresolved or (timed_out and intents[0].request.business_date in recent_dates):
                keys.add(key)
        return keys | {each.key for key in keys for each in self._by_original.get(key, ())}

    def _parse(self, data: bytes, number: int) -> _Line:
        """Decode one journal line, or raise a `JournalError` that names its line `number`."""
        try:
            # Earlier releases appended directly after a torn line. Skip the torn part.
            line: _Line = _decode(data[max(0, data.rfind(_LINE_START)) :])
        except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
            raise JournalError(
                f"{self.path}:{number} is damaged ({problem}). Stop every client of this terminal "
                "before you remove that line. It may have recorded used STANs, so use a new "
                "terminal ID until the next business date"
            ) from problem
        return line

    def _index(self, line: _Line) -> None:
        """Add a checkpoint, intent or result to the in-memory indexes."""
        if isinstance(line, _Checkpoint):
            self._checkpoint = line
            return
        self._latest_line[line.ask] = self._lines_read
        if isinstance(line, ResultRecord):
            self._results[line.ask] = line
        else:
            self._intents[line.ask] = line
            if line.key:
                self._by_key.setdefault(line.key, []).append(line)
                self._checkpoint.use(line.request.business_date, line.request.stan)
            if line.request.type == Type.REVERSAL:
                self._by_original.setdefault(line.request.original_key, []).append(line)


def _enables(other: Request, request: Request) -> bool:
    """Whether `request` may depend on `other` settling first, as a refund does on a capture.

    `other` is the request that settles.

    The relation has no cycles, so two refused requests never keep each other pending.
    """
    if not request.original_key:
        return False
    if other.key == request.original_key:
        return request.type != Type.REVERSAL  # which does not need its original
    return (
        other.original_key == request.original_key
        and other.type in _ENABLING
        and request.type not in _ENABLING
    )
