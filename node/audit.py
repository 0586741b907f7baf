"""Async wrappers that run the store's audits and exports off the event loop."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Final

import msgspec

from kessai_wire.control_pb2 import AuditReply
from node.engine import AuditUnavailable, StorageDown
from node.ledger.commands import WITHOUT_RECORD, Command, decode_batch
from node.replication.log import Entry
from node.storage import (
    AuditFailed,
    AuditJob,
    IndexPassed,
    SnapshotFailed,
    Storage,
    Store,
    StoreClosed,
    StoreFailed,
    selection,
)
from node.storage.record_source import StoredRecords
from node.storage.selection import Selection

EXPORT_LINES: Final = 500
"""Lines per streamed export chunk."""

LOG_BYTES: Final = 4_194_304
"""How much of the log is read at a time."""

EXPORT_IDLE_TIMEOUT_S: Final = 30.0
"""An export is aborted if its client reads nothing for this long."""

_POSSIBLE_FIELDS: Final = (
    *("key", "terminal", "merchant"),
    *("service", "type", "amount_minor", "currency"),
)


class _Line(msgspec.Struct, frozen=True):
    """The fields by which `export_since` filters export lines."""

    kind: str
    index: int = 0
    original_rrn: str = ""


async def audit(store: Storage, node: str, at_index: int, incremental: bool = False) -> AuditReply:
    """Audit the store at `at_index` in the background, and return the report as a reply."""
    job, prune_index = AuditJob(incremental=incremental), store.prune_index
    try:
        with _store_errors():
            report = await asyncio.wrap_future(store.audit(at_index, job))
    finally:
        job.cancel()  # gRPC cancels this task when the caller cancels or disconnects
    fields = msgspec.structs.asdict(report)
    return AuditReply(
        node=node, rederived=not report.incremental, prune_index=prune_index, **fields
    )


async def export(
    store: Storage, at_index: int, patience_s: float = EXPORT_IDLE_TIMEOUT_S
) -> AsyncIterator[list[str]]:
    """Yield the store's export in chunks. Raises `AuditUnavailable` if the reader stalls."""
    loop = asyncio.get_running_loop()
    ended = False
    with _store_errors():
        lines = await asyncio.wrap_future(store.export(at_index))

    def close_stalled_export() -> None:
        """Mark the export as ended and close its generator of lines."""
        nonlocal ended
        ended = True
        lines.close()

    reading: asyncio.Future[list[str]] | None = None
    try:
        while True:
            with _store_errors(), store.bulk_read():
                reading = loop.run_in_executor(None, lambda: list(islice(lines, EXPORT_LINES)))
                chunk = await asyncio.shield(reading)
            if not chunk:
                return
            # While they are open, the write-ahead log grows with all that is settled.
            ending = loop.call_later(patience_s, close_stalled_export)
            try:
                with store.bulk_read():
                    yield chunk
            finally:
                ending.cancel()
            if ended:
                raise AuditUnavailable(
                    f"the export timed out after {patience_s:g} s without a read: start it again"
                )
    finally:
        # Not left to the garbage collector: open lines hold up every flush, audit and snapshot.
        if reading is None or reading.done():
            lines.close()
        else:
            reading.add_done_callback(lambda _: lines.close())


async def export_selection(store: Store, wanted: Selection) -> AsyncIterator[list[str]]:
    """Yield the export of a selection in chunks. Nothing stays open between two of them."""
    chunks = selection.export_selection(StoredRecords(store), wanted, store.node)
    with _store_errors(), store.bulk_read():
        while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
            yield chunk


async def export_since(store: Storage, after_index: int) -> AsyncIterator[list[str]]:
    """Yield the ledger records after `after_index`, then the requests of unknown outcome.

    Those are the logged but unapplied commands, and the payments that are pending at an acquirer.
    """
    applied = after_index
    pending: list[str] = []
    async for lines in export(store, 0):
        found: list[str] = []
        for line in lines:
            read = msgspec.json.decode(line, type=_Line)
            if read.kind == "meta":
                applied = read.index
            elif read.kind == "record" and read.index > after_index:
                found.append(line)
            elif read.kind == "outbox" and not read.original_rrn:
                pending.append(_possible_line(msgspec.json.decode(line), applied))
        if found:
            yield found
    # An isolated replica cannot know whether the tail of its log was committed.
    first = max(applied, after_index) + 1
    while True:
        with _store_errors():
            entries = await asyncio.to_thread(store.read_log, first, LOG_BYTES)
        if not entries:
            break
        yield [line for entry in entries for line in unapplied_command_lines(entry)]
        first = entries[-1].index + 1
    # Even if it was pending by `after_index`, a later entry may hold the result a terminal got.
    if pending and first > after_index + 1:
        yield pending


@contextmanager
def _store_errors() -> Iterator[None]:
    """Convert the store's errors to `AuditUnavailable` or `StorageDown`."""
    try:
        yield
    except IndexPassed as problem:
        raise AuditUnavailable(str(problem)) from problem
    except (AuditFailed, SnapshotFailed, StoreFailed, StoreClosed) as problem:
        raise StorageDown(str(problem)) from problem


def unapplied_command_lines(entry: Entry) -> Iterator[str]:
    """Yield one JSON export line per command of a log entry that is not yet in the ledger.

    The lines have the kind "possible".
    """
    if not entry.payload:
        return
    for command in decode_batch(entry.payload).commands:
        if command.type not in WITHOUT_RECORD:  # for a result, the caller lists its payment
            yield possible_command_line(command, entry.index)


def possible_command_line(command: Command, index: int) -> str:
    """Return the JSON line for a request that was logged by `index`, and may have been settled."""
    return _possible_line(msgspec.structs.asdict(command), index)


def _possible_line(command: Mapping[str, object], index: int) -> str:
    """Encode a command's fields as a line of kind "possible"."""
    fields = {name: command[name] for name in _POSSIBLE_FIELDS}
    return msgspec.json.encode({"kind": "possible", **fields, "index": index}).decode()
