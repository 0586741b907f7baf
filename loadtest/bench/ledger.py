"""Pre-populates replicas with a large ledger, for `kessai bench --settled`.

The real ledger rules produce the rows, which are then written directly to the database.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from loadtest.stress.closed_loop import BUSINESS_DATE, PRELOADED_TERMINALS, preloaded_terminal
from node.ledger.apply import apply_payload
from node.ledger.commands import Command, Service, Type, encode_batch, idempotency_key
from node.ledger.tables import MemoryStorage, Table
from node.replication.log import GENESIS_HASH, Entry, chain_hash
from node.storage import schema
from node.storage.database import DATABASE, Database
from node.storage.schema import LEDGER_INDEX, TABLE_NUMBER, Tally, row_crc
from node.storage.transaction_plan import TransactionPlan

_BATCH: Final = 250
_EPOCH: Final = 1  # no cluster's leader has a lower one
_STAMP_MS: Final = 1_700_000_000_000
_CACHE_KIB: Final = 262_144


def log(payments: int) -> Iterator[Entry]:
    """Yield generated log entries with `payments` card sales, to preload a ledger."""
    chain = GENESIS_HASH
    for index, first in enumerate(range(0, payments, _BATCH), 1):
        sales = tuple(map(sale, range(first, min(first + _BATCH, payments))))
        payload = encode_batch(_STAMP_MS + index, sales)
        chain = chain_hash(chain, index, _EPOCH, payload)
        yield Entry(index, _EPOCH, payload, chain)


def sale(number: int) -> Command:
    """Build the command for the sale with this number in the preloaded ledger."""
    before, place = divmod(number, PRELOADED_TERMINALS)
    terminal, stan = preloaded_terminal(place), before + 1
    return Command(
        key=idempotency_key(terminal, BUSINESS_DATE, stan, Type.SALE),
        fingerprint=number.to_bytes(16, "big"),
        merchant="BENCH-0001",
        terminal=terminal,
        service=Service.CREDIT,
        brand="VISA",
        type=Type.SALE,
        amount_minor=1200,
        currency="JPY",
        business_date=BUSINESS_DATE,
        stan=stan,
        card_token="bench-card-4f6a9b",
        card_last4="4242",
    )


def fill(disks: Sequence[Path], payments: int) -> None:
    """Write a ledger of `payments` generated sales (at least one) to stopped nodes' disks.

    The log is pruned. Each disk keeps its identity and promised epoch.
    """
    before = []
    for disk in disks:
        database = Database(disk)
        before.append(database.meta)
        database.close(tidy=True)
    filled = disks[0] / DATABASE
    last, tallies = _create_ledger_database(filled, payments)
    for disk, meta in zip(disks, before, strict=True):
        if disk != disks[0]:
            shutil.copyfile(filled, disk / DATABASE)
        database = Database(disk)
        becomes = msgspec.structs.replace(
            meta.with_prune_point(last, _STAMP_MS + last.index),
            promised=max(meta.promised, last.epoch),
            applied_index=last.index,
            tallies=tallies,
        )
        database.commit(TransactionPlan(becomes, last, last.index))
        database.set_high_water(becomes.promised, last.index, last.hash)
        database.close(tidy=True)


def _create_ledger_database(file: Path, payments: int) -> tuple[Entry, dict[str, Tally]]:
    """Fill a new SQLite ledger with generated sales; return the last log entry and row counts.

    The counts are one `Tally` per table, with the sum of its rows' checksums.
    """
    file.unlink()
    schema.create(file, disk_id="")
    rows = _Rows(file)
    connection = rows.connection
    for statement in ("PRAGMA journal_mode = OFF", "PRAGMA synchronous = OFF"):
        connection.execute(statement).fetchall()
    with connection:
        connection.execute("DROP INDEX ledger_key").fetchall()
        for entry in log(payments):
            apply_payload(rows, entry.index, entry.payload)
        for table in Table:
            if in_memory := list(rows.scan(table)):
                rows.write(table, in_memory)
        connection.execute(LEDGER_INDEX).fetchall()
    connection.execute("PRAGMA journal_mode = WAL").fetchall()
    connection.close()
    return entry, rows.tallies


class _Rows(MemoryStorage):
    """A ledger store for bulk loading: records are written straight out and never read."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.connection = schema.connect(file, None, _CACHE_KIB)
        self.tallies: dict[str, Tally] = {}

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the in-memory rows for `keys`; always empty for the table of payment records."""
        return {} if table is Table.RECORD else super().get(table, keys)

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Write payment records to the database, and keep other rows in memory."""
        if table is Table.RECORD:
            self.write(table, rows)
        else:
            super().put(table, rows)

    def write(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Insert ledger rows into SQLite, and update the table's row count and checksum sum."""
        crcs = [row_crc(table, key, value) for key, value in rows]
        self.connection.executemany(
            "INSERT INTO ledger (tab, key, value, crc) VALUES (?, ?, ?, ?)",
            [(TABLE_NUMBER[table], *row, crc) for row, crc in zip(rows, crcs, strict=True)],
        )
        tally = self.tallies.get(table, Tally())
        self.tallies[table] = Tally(tally.rows + len(rows), tally.crc_sum + sum(crcs))
