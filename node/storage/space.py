"""Measures the disk space that a replica's ledger and log take, and what is left for them.

Free space means the same everywhere: what the file system has available, as `df` shows it.
"""

from pathlib import Path
from typing import Final

import apsw
import msgspec

from node.storage import errors
from node.storage.log_table import last_index
from node.storage.pages import PAGE_BYTES
from node.storage.schema import read_meta

BLOCK_BYTES: Final = 512
"""The unit of `st_blocks`."""

_SAMPLES: Final = 64
_ENTRY_BYTES: Final = 50
"""What a log entry takes beside its payload."""


class Space(msgspec.Struct, frozen=True):
    """The sizes of a ledger with its index and of a log; all are 0 until they are measured.

    `unreturned_bytes` is the space of the database's free pages, and `snapshot_bytes` that of the
    temporary snapshot files. `schema_version` changes when a snapshot is installed.
    """

    ledger_bytes: int = 0
    log_bytes: int = 0
    free_bytes: int = 0
    unreturned_bytes: int = 0
    snapshot_bytes: int = 0
    schema_version: int = 0


def measure(connection: apsw.Connection, snapshot_bytes: int = 0) -> Space:
    """Measure a database inside a read transaction, in a time that does not grow with its size.

    The log's share is estimated from evenly spaced entries.
    """
    meta = read_meta(connection)
    count = last_index(connection, meta) - meta.prune_index
    sample = [meta.prune_index + 1 + count * number // _SAMPLES for number in range(_SAMPLES)]
    select = f"SELECT avg(length(payload)) FROM log WHERE idx IN ({','.join('?' * _SAMPLES)})"
    ((payload_bytes,),) = connection.execute(select, sample)
    log_bytes = int(count * ((payload_bytes or 0) + _ENTRY_BYTES))
    return Space(
        ledger_bytes=max(0, used_bytes(connection) - log_bytes),
        log_bytes=log_bytes,
        free_bytes=errors.free_bytes(Path(connection.filename).parent),
        unreturned_bytes=unreturned_bytes(connection),
        snapshot_bytes=snapshot_bytes,
        schema_version=connection.pragma("schema_version"),
    )


def used_bytes(connection: apsw.Connection) -> int:
    """Return the size of the pages that a database uses."""
    return PAGE_BYTES * int(connection.pragma("page_count") - connection.pragma("freelist_count"))


def unreturned_bytes(connection: apsw.Connection) -> int:
    """Estimate the disk space that a database's free pages still take."""
    surplus = allocated_bytes(Path(connection.filename)) - used_bytes(connection)
    return max(0, min(surplus, PAGE_BYTES * int(connection.pragma("freelist_count"))))


def allocated_bytes(file: Path) -> int:
    """Return the disk space of a file, without its holes; 0 if it is gone. Raises `OSError`."""
    try:
        return BLOCK_BYTES * file.stat().st_blocks
    except FileNotFoundError:
        return 0
