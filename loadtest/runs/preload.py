"""Pre-populates replicas with a large ledger, for `--settled` of benchmarks and drills.

The real ledger rules produce the rows, which are then written directly to the database.
"""

import itertools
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
from node.storage.schema import LEDGER_INDEX, TABLE_NUMBER, Meta, Tally, row_crc
from node.storage.transaction_plan import TransactionPlan

OLD_DATE: Final = 20231115
"""The business date on which the generated entries are stamped."""

_BATCH: Final = 250
_EPOCH: Final = 1  # no cluster's leader has a lower one
_STAMP_MS: Final = 1_700_000_000_000
_CACHE_KIB: Final = 262_144


def log(payments: int, *, archivable: bool = False) -> Iterator[Entry]:
    """Yield generated log entries with `payments` card sales, to preload a ledger.

    If `archivable`, they are of `OLD_DATE`, and every terminal then closes.
    """
    chain, date = GENESIS_HASH, OLD_DATE if archivable else BUSINESS_DATE
    closes = map(_close, range(min(payments, PRELOADED_TERMINALS) if archivable else 0))
    commands = itertools.chain((sale(number, date) for number in range(payments)), closes)
    for index, batch in enumerate(iter(lambda: tuple(itertools.islice(commands, _BATCH)), ()), 1):
        payload = encode_batch(_STAMP_MS + index, batch)
        chain = chain_hash(chain, index, _EPOCH, payload)
        yield Entry(index, _EPOCH, payload, chain)


def sale(number: int, date: int = BUSINESS_DATE) -> Command:
    """Build the command for the sale with this number in the preloaded ledger."""
    before, place = divmod(number, PRELOADED_TERMINALS)
    terminal, stan = preloaded_terminal(place), before + 1
    return Command(
        key=idempotency_key(terminal, date, stan, Type.SALE),
        fingerprint=number.to_bytes(16, "big"),
        merchant="BENCH-0001",
        terminal=terminal,
        service=Service.CREDIT,
        brand="VISA",
        type=Type.SALE,
        amount_minor=1200,
        currency="JPY",
        business_date=date,
        stan=stan,
        card_token="bench-card-4f6a9b",
        card_last4="4242",
    )


def _close(number: int) -> Command:
    """Build the daily close of the terminal with this number, on `OLD_DATE`."""
    first = sale(number, OLD_DATE)
    key = idempotency_key(first.terminal, OLD_DATE, first.stan, Type.CLOSE)
    return msgspec.structs.replace(first, key=key, type=Type.CLOSE, service=0, amount_minor=0)


def copy_to(disks: Sequence[Path], file: Path) -> None:
    """Replace the ledger on stopped nodes' disks with the one that `create` wrote to `file`.

    The log is pruned. Each disk keeps its identity and promised epoch.
    """
    for disk in disks:
        database = Database(disk)
        meta = database.meta
        database.close(tidy=True)
        shutil.copyfile(file, disk / DATABASE)
        database = Database(disk)
        filled, last = database.meta, database.meta.base
        becomes = msgspec.structs.replace(
            meta.with_prune_point(last, filled.prune_stamp_ms),
            promised=max(meta.promised, last.epoch),
            applied_index=last.index,
            tallies=filled.tallies,
        )
        database.commit(TransactionPlan(becomes, last, last.index))
        database.set_high_water(becomes.promised, last.index, last.hash)
        database.close(tidy=True)


def create(file: Path, payments: int, *, archivable: bool = False) -> None:
    """Create a SQLite ledger of `payments` generated sales (at least one), for `copy_to`."""
    schema.create(file, disk_id="")
    rows = _Rows(file)
    connection = rows.connection
    for statement in ("PRAGMA journal_mode = OFF", "PRAGMA synchronous = OFF"):
        connection.execute(statement).fetchall()
    with connection:
        connection.execute("DROP INDEX ledger_key").fetchall()
        for entry in log(payments, archivable=archivable):
            apply_payload(rows, entry.index, entry.payload)
        for table in Table:
            if in_memory := list(rows.scan(table)):
                rows.write(table, in_memory)
        connection.execute(LEDGER_INDEX).fetchall()
        meta = Meta("", applied_index=entry.index, tallies=rows.tallies)
        connection.execute(*meta.with_prune_point(entry, _STAMP_MS + entry.index).update())
    connection.execute("PRAGMA journal_mode = WAL").fetchall()
    connection.close()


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
