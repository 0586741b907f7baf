"""Measures the disk space that a replica's ledger and log take, and what is left for them."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import apsw
import msgspec

from node.storage import errors
from node.storage.log_table import last_index
from node.storage.pages import PAGE_BYTES
from node.storage.schema import read_meta

_SAMPLES: Final = 64
_ENTRY_BYTES: Final = 50
"""What a log entry takes beside its payload."""


class Space(msgspec.Struct, frozen=True):
    """The sizes of a ledger with its index and of a log; all are 0 until they are measured.

    `free_bytes` includes the unused pages of the database, whose file never shrinks.
    """

    ledger_bytes: int = 0
    log_bytes: int = 0
    free_bytes: int = 0


def measure(connection: apsw.Connection, folder: Path) -> Space:
    """Measure a database inside a read transaction, in a time that does not grow with its size.

    The log's share is estimated from evenly spaced entries.
    """
    meta = read_meta(connection)
    count = last_index(connection, meta) - meta.prune_index
    sample = [meta.prune_index + 1 + count * number // _SAMPLES for number in range(_SAMPLES)]
    select = f"SELECT avg(length(payload)) FROM log WHERE idx IN ({','.join('?' * _SAMPLES)})"
    ((payload_bytes,),) = connection.execute(select, sample)
    log_bytes = int(count * ((payload_bytes or 0) + _ENTRY_BYTES))
    unused = PAGE_BYTES * connection.pragma("freelist_count")
    used = PAGE_BYTES * connection.pragma("page_count") - unused
    return Space(max(0, used - log_bytes), log_bytes, errors.free_bytes(folder) + unused)
