"""Appends, truncates, prunes and reads log entries in SQLite."""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Final

import apsw

from node.ledger.commands import PayloadError, decode_batch
from node.replication.log import Entry, chain_hash
from node.storage.errors import StoreDamaged
from node.storage.schema import Meta

_INSERT: Final = "INSERT INTO log (idx, epoch, payload, hash) VALUES (?, ?, ?, ?)"
_AFTER: Final = "SELECT idx, epoch, payload, hash FROM log WHERE idx > ? ORDER BY idx LIMIT ?"
_BEFORE: Final = "SELECT idx, epoch, payload, hash FROM log WHERE idx <= ? ORDER BY idx DESC"


def append(connection: apsw.Connection, entries: Iterable[Entry]) -> None:
    """Append entries to the log table."""
    for entry in entries:
        bindings = (entry.index, entry.epoch, entry.payload, entry.hash)
        connection.execute(_INSERT, bindings).fetchall()


def truncate_after(connection: apsw.Connection, after: int) -> None:
    """Delete the log entries after index `after`."""
    connection.execute("DELETE FROM log WHERE idx > ?", (after,)).fetchall()


def prune(connection: apsw.Connection, meta: Meta, to: int) -> Meta:
    """Deletes the entries up to and including `to`, and returns the new meta row.

    Raises `StoreDamaged` when that entry is not there.
    """
    pruned = meta.with_prune_point(entry_at(connection, meta, to), stamp_at(connection, meta, to))
    connection.execute("DELETE FROM log WHERE idx <= ?", (to,)).fetchall()
    return pruned


def stamp_at(connection: apsw.Connection, meta: Meta, index: int) -> int:
    """Return the newest leader timestamp at or before entry `index` (C3)."""
    unverified = _query_entries(connection, _BEFORE, index)
    verified = (entry_at(connection, meta, entry.index) for entry in unverified)
    return newest_stamp(verified, meta.prune_stamp_ms)


def newest_stamp(newest_first: Iterable[Entry], before: int) -> int:
    """Return the timestamp of the newest non-empty log entry, or `before` if there is none.

    It is a lower bound for C3.
    """
    for entry in newest_first:
        if entry.payload:
            with contextlib.suppress(PayloadError):
                return decode_batch(entry.payload).stamp_ms
    return before


def entry_at(connection: apsw.Connection, meta: Meta, index: int) -> Entry:
    """Entry `index`, verified against the hash of the one before it. Raises `StoreDamaged`.

    The entry at the prune point has no payload.
    """
    entry = _read_unverified_entry(connection, meta, index)
    if index == meta.prune_index:
        return entry
    return next(verify_chain([entry], _read_unverified_entry(connection, meta, index - 1)))


def read_verified(
    connection: apsw.Connection, meta: Meta, after: int, last: int, max_bytes: int
) -> tuple[Entry, ...]:
    """Read and verify entries after `after`, up to `last` or `max_bytes`. Raises `StoreDamaged`."""
    if after >= last:
        return ()
    before = _read_unverified_entry(connection, meta, after)
    entries = first_verified(log_after(connection, after, last - after), before, max_bytes)
    if not entries:
        raise StoreDamaged(f"log: entry {after + 1} is missing")
    return entries


def last_index(connection: apsw.Connection, meta: Meta) -> int:
    """The index at which the log ends."""
    ((last,),) = connection.execute("SELECT max(idx) FROM log")
    return last if isinstance(last, int) else meta.prune_index


def _read_unverified_entry(connection: apsw.Connection, meta: Meta, index: int) -> Entry:
    """Read the log entry at `index` without checking its hash. Raises `StoreDamaged` if absent."""
    if index == meta.prune_index:
        return meta.base
    for entry in log_after(connection, index - 1, 1):
        if entry.index == index:
            return entry
    raise StoreDamaged(f"log: entry {index} is missing")


def log_after(connection: apsw.Connection, index: int, limit: int = -1) -> Iterator[Entry]:
    """Entries above `index`, ascending, at most `limit` unless negative. Raises `StoreDamaged`."""
    return _query_entries(connection, _AFTER, index, limit)


def _query_entries(connection: apsw.Connection, select: str, *bindings: int) -> Iterator[Entry]:
    """Yield the log entries that an SQL query selects. Raises `StoreDamaged` on a wrong type."""
    for number, epoch, payload, chain in connection.execute(select, bindings):
        if not (
            isinstance(number, int)
            and isinstance(epoch, int)
            and isinstance(payload, bytes)
            and isinstance(chain, bytes)
        ):
            raise StoreDamaged(f"log: entry {number} has values of the wrong type")
        yield Entry(number, epoch, payload, chain)


def take_within_bytes(entries: Iterable[Entry], first: int, max_bytes: int) -> tuple[Entry, ...]:
    """Take consecutive entries from index `first` up to `max_bytes`, but at least one."""
    found: list[Entry] = []
    for entry in entries:
        max_bytes -= len(entry.payload)
        if entry.index != first + len(found) or (found and max_bytes < 0):
            break
        found.append(entry)
    return tuple(found)


def verify_chain(entries: Iterable[Entry], before: Entry) -> Iterator[Entry]:
    """Yields the entries while verifying their hash chain from `before`. Raises `StoreDamaged`."""
    for entry in entries:
        if entry.index != before.index + 1:
            raise StoreDamaged(
                f"log: entry {before.index + 1} is missing, the next one is {entry.index}"
            )
        if entry.epoch < before.epoch or entry.hash != chain_hash(
            before.hash, entry.index, entry.epoch, entry.payload
        ):
            raise StoreDamaged(f"log: entry {entry.index} has a chain hash mismatch")
        yield entry
        before = entry


def first_verified(entries: Iterable[Entry], before: Entry, max_bytes: int) -> tuple[Entry, ...]:
    """Return the first log entries up to `max_bytes`, verifying their hash chain.

    Raises `StoreDamaged`.
    """
    return take_within_bytes(verify_chain(entries, before), before.index + 1, max_bytes)
