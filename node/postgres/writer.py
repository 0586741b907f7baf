"""Commits one batch as one PostgreSQL transaction.

1. Take the ledger lock, which payments share. Retention first finds its rows under the shared lock.
2. Lock the batch's terminals and stored-value accounts in a fixed order. A terminal's lock covers
   its payments, totals and receipts.
3. Read the rows, and only then draw the batch index from a sequence.
4. Run the ledger rules in memory. If they touch a row that was not fetched, roll back and start
   again with that row included.
5. Write the changes and the node's `writer` row, and commit.

Transactions that conflict therefore commit in index order, and the ledger equals a serial run of
all batches in that order.

Reads, replays and rejections also update the node's `writer` row. That makes their commit wait for
the standbys, so a deposed primary cannot report state that only it holds.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter
from typing import Final

import msgspec
from psycopg.conninfo import make_conninfo

from coordinator.runtime.clocks import steady_ms, wall_ms
from node.ledger.admission import Refusal
from node.ledger.clock import corrected_time
from node.ledger.commands import Receipt, newest_format
from node.ledger.tables import DELETED, Table
from node.postgres import alarms, numbering, schema
from node.postgres.batch import Work
from node.postgres.binding import HighWaterMark, LedgerBinding
from node.postgres.clock import SUSPECT_GAP_MS, LedgerClock
from node.postgres.connection import SESSION_SETUP, with_defaults
from node.postgres.damage import identify_damaged_rows
from node.postgres.durability import (
    Safeguards,
    check_durability,
    check_standbys,
    check_stats_access,
    missing_standbys,
)
from node.postgres.errors import CommitInDoubt, DatabaseError, DataDamaged
from node.postgres.locks import LEDGER_LOCK, node_lock, row_locks
from node.postgres.payments import Payment, is_payment, to_payment
from node.postgres.position import Position
from node.postgres.registry_cache import RegistryCache, RowsMissing
from node.postgres.rows import Footprint, TransactionRows
from node.postgres.session import Session
from node.settings import Postgres

CONFIRM_DELAYS_S: Final = tuple(2**doublings / 1000 for doublings in range(10))
"""Pauses between the checks for a standby that may lack a commit: about a second in all."""

INSPECT_EVERY_MS: Final = 5000
"""How often a node checks the safeguards whose absence raises an alarm."""

LISTEN_S: Final = 2.0
"""Long enough to see a commit of any other node that serves, even an idle one."""

_STATEMENTS: Final = (
    (Path(__file__).parent / "statements.sql")
    .read_bytes()
    .replace(b"{incarnation}", numbering.INCARNATION)
    .replace(b"{marker}", numbering.READ_MARKER)
)
_GRANT: Final = "run GRANT UPDATE ON SEQUENCE kessai.batch_index for the nodes' role"
_LOCATED_COMMIT: Final = (
    b"SELECT pg_current_wal_insert_lsn(); COMMIT; SELECT pg_current_wal_flush_lsn()"
)
_WRITES: Final = {b"insert_payments": b"'[]'", b"update_payments": b"'[]'", b"write_rows": b"'{}'"}


@dataclass(frozen=True, slots=True)
class Transaction:
    """A batch's answers, and the rows, settings and node's wall clock that it saw."""

    answers: list[Receipt | Refusal]
    rows: TransactionRows
    meta: schema.DatabaseMeta
    position: Position
    stamp_ms: int
    wall_ms: int
    is_correction: bool

    @property
    def index(self) -> int:
        """Return this transaction's batch number, or the last existing one if it wrote nothing."""
        return self.position.index if self.rows.changed else self.position.last_index


_decode_position: Final = msgspec.json.Decoder(Position).decode
_decode_safeguards: Final = msgspec.json.Decoder(Safeguards).decode
_decode_confirmation: Final = msgspec.json.Decoder(tuple[str, list[str]]).decode
_decode_rows: Final = msgspec.json.Decoder(list[tuple[Table, str, str]]).decode


class Writer:
    """Runs a node's transactions, one at a time. It connects on demand and after any failure."""

    def __init__(
        self,
        settings: Postgres,
        cluster: str,
        node: str,
        folder: Path | None = None,
        active_alarms: alarms.Alarms | None = None,
    ) -> None:
        """`folder` is the node's data directory, in which it remembers its ledger."""
        self.alarms = active_alarms or alarms.Alarms()
        self.last_prepare_s = self.last_commit_s = 0.0
        """How long the last transaction took to lock, read and run the rules, and to commit."""
        self._settings = settings
        self._cluster = cluster
        self._node = node
        self._binding = LedgerBinding(folder) if folder else None
        self._high_water = HighWaterMark(folder)
        self._clock = LedgerClock(self.alarms.log)
        self._session: Session | None = None
        self._registry = RegistryCache()
        self._inspect_at_ms = 0.0

    @property
    def server(self) -> str:
        """The primary's address, or "" while not connected."""
        return self._session.server if self._session else ""

    @property
    def primary_dsn(self) -> str:
        """Return a connection string for only the connected server, or else the configured one.

        Another server may be a deposed primary.
        """
        route = self._session.route if self._session else {}
        return make_conninfo(with_defaults(self._settings.dsn), **route)

    def close(self) -> None:
        """Disconnect. Must not be called while `commit` is waiting."""
        if self._session is not None:
            self._session.close()
            self._session = None

    async def commit(self, work: Work) -> Transaction:
        """Run a batch in one transaction, and return once its outcome is durable.

        Raises `CommitInDoubt`; after any other `DatabaseError`, nothing was written.
        """
        try:
            outcome = await self._run_transaction(self._session or await self._connect(), work)
        except BaseException:
            self.close()
            raise
        if isinstance(outcome, DataDamaged):
            raise outcome
        self._update_high_water(outcome)
        return outcome

    async def _run_transaction(self, session: Session, work: Work) -> Transaction | DataDamaged:
        """Prepare and commit one batch, and return the transaction or the data damage found.

        Damage is returned, not raised, because the session stays usable.
        """
        if steady_ms() >= self._inspect_at_ms:
            await self._check_safeguards(session)
        try:
            started = perf_counter()
            transaction = await self._prepare(session, work)
            prepared = perf_counter()
            await self._make_durable(session, transaction)
            self.last_prepare_s, self.last_commit_s = prepared - started, perf_counter() - prepared
        except DataDamaged as problem:
            await session.execute(b"ROLLBACK")
            return problem
        return transaction

    def _update_high_water(self, transaction: Transaction) -> None:
        """Remember the highest batch number seen, and raise an alarm if the database lost batches.

        Also raise or clear the alarm for a role that lacks the privilege to skip batch numbers.
        """
        if self._binding and transaction.index:
            self._binding.save()
        cluster_id, position = transaction.meta.cluster_id, transaction.position
        marker, seen = position.marker, self._high_water.get(cluster_id)
        if marker.has_skipped(seen):
            self.alarms.report(
                alarms.ROLLED_BACK,
                f"the ledger went back from index {seen} or later to {marker.resumed_after}, as "
                "after a restore: reconcile the payments in between from the terminals' journals",
            )
        self._high_water.advance(cluster_id, max(transaction.index, marker.floor))
        unable = f"this role cannot skip indexes, so a restore could repeat RRNs: {_GRANT}"
        self.alarms.report(alarms.GRANT_MISSING, "" if position.may_skip else unable)

    async def _connect(self) -> Session:
        """Open a session to the primary, and verify its schema, privileges and settings."""
        timeout_ms = self._settings.timeout_ms
        self._registry = RegistryCache()  # a failover may have lost what an unconfirmed batch read
        self._inspect_at_ms = 0.0
        self._session = session = await Session.open(
            self._settings.dsn, timeout_ms, self._on_warning
        )
        *_, has_meta = await session.execute(
            SESSION_SETUP.encode(),
            # These two release the locks of a node that is frozen or partitioned.
            b"SET idle_in_transaction_session_timeout = %d" % timeout_ms,
            b"SET tcp_user_timeout = %d" % timeout_ms,
            # Otherwise abandoned sessions would queue for a lock until no connections are left.
            b"SET lock_timeout = %d" % max(1, timeout_ms * 2 // 3),
            schema.HAS_META,
        )
        if has_meta != b"t":
            raise DatabaseError(schema.NOT_INITIALISED)
        meta = self._check_meta(*await session.execute(schema.READ_META))
        await session.execute(_STATEMENTS)
        # Report a missing privilege or a reset sequence now, and not only at the next payment.
        empty_writes = (b"EXECUTE %b(%b)" % each for each in _WRITES.items())
        trial = (b"BEGIN", *empty_writes, b"EXECUTE read_position(true)", b"ROLLBACK")
        (position_text,) = await session.execute(*trial)
        position = self._check_position(position_text, meta)
        if not self._clock.has_reference:
            self._clock.set_reference(await _current_time_ms(session, position))
        return session

    def _on_warning(self, sqlstate: str, message: str) -> None:
        """Raise an alarm for a PostgreSQL warning, unless it only announces a shutdown."""
        if sqlstate.startswith("57"):  # a shutdown or crash, which the lost connection reports
            return
        code = alarms.DAMAGED if sqlstate in ("XX001", "XX002") else alarms.SERVER_WARNING
        self.alarms.report(code, f"PostgreSQL warns: {message}")

    async def _check_safeguards(self, session: Session) -> None:
        """Raise or clear the alarms for disabled checksums and unsafe standbys."""
        self._inspect_at_ms = steady_ms() + INSPECT_EVERY_MS
        if self._settings.durability == "checked":
            safeguards = _decode_safeguards(*await session.execute(b"EXECUTE read_safeguards"))
            self.alarms.report(alarms.CHECKSUMS_OFF, safeguards.checksum_problem())
            self.alarms.report(alarms.STANDBY_UNSAFE, safeguards.standby_problem())

    async def _prepare(self, session: Session, work: Work) -> Transaction:
        """Begin a transaction, lock and read a batch's rows, and run its commands on them.

        Starts again if the commands needed rows that were not foreseen.
        """
        footprint, begin = work.predict_footprint(), b"BEGIN"
        read_position = b"EXECUTE read_position(%r)" % bool(work.commands)
        corrected_ms = corrected_time(work.commands)
        while True:
            *_, meta_text, fetched, position_text = await session.execute(
                begin,
                *self._lock_statements(footprint),
                b"EXECUTE read_meta",
                _read_statement(session, footprint),
                read_position,
            )
            begin, meta = b"ROLLBACK AND CHAIN", self._check_meta(meta_text)
            position = self._check_position(position_text, meta)
            seen = self._high_water.get(meta.cluster_id)
            if position.may_skip and position.may_be_restored(seen):
                if not footprint.exclusive:  # no other node may draw an index during the skip
                    footprint.exclusive = True
                    continue
                marker = position.next_marker(seen, wall_ms())
                *_, position_text = await session.execute(
                    b"EXECUTE skip_indexes(%d)" % marker.floor, marker.to_sql(), read_position
                )
                position = self._check_position(position_text, meta)
            found = ((tab, key, bytes.fromhex(value)) for tab, key, value in _decode_rows(fetched))
            rows = TransactionRows(footprint, found)
            now_ms = wall_ms()
            stamp_ms = self._clock.limit(position.stamp_ms(now_ms), position.last_stamp_ms)
            stamp_ms = corrected_ms or stamp_ms
            try:
                with identify_damaged_rows(rows.fetched):
                    registry = self._registry.view(rows)
                    answers = work.run(
                        rows,
                        registry,
                        position.index,
                        stamp_ms,
                        meta.log_format,
                        may_delete=position.may_delete,
                    )
            except RowsMissing:
                continue
            if rows.is_complete:
                return Transaction(
                    answers,
                    rows,
                    meta,
                    position,
                    stamp_ms,
                    now_ms,
                    is_correction=bool(corrected_ms),
                )
            # An order has now found its other rows, without having held up any other node for it.
            footprint.exclusive |= bool(work.archive_orders)

    def _lock_statements(self, footprint: Footprint) -> Iterator[bytes]:
        """Yield the SQL statements that take a transaction's advisory locks, in order."""
        first = (node_lock(self._node), LEDGER_LOCK)
        if footprint.exclusive:
            yield b"EXECUTE lock_all('{%d,%d}')" % first
        else:
            yield b"EXECUTE lock_shared(%d, %d)" % first
            locks = b",".join(b"%d" % lock for lock in row_locks(footprint.keys))
            yield b"EXECUTE lock_all('{%b}')" % locks

    def _check_meta(self, text: bytes) -> schema.DatabaseMeta:
        """Decode the ledger's metadata row, and check that this node may serve that ledger."""
        meta = schema.decode_meta(text)
        meta.check_owner(self._cluster)
        meta.check_ready()
        if self._binding:
            self._binding.check(meta.cluster_id)
        return meta

    def _check_position(self, text: bytes, meta: schema.DatabaseMeta) -> Position:
        """Parse and return the database's state; raise if writing to it would be unsafe.

        It is unsafe if the durability settings are too weak, or if batch numbers would repeat.
        """
        position = _decode_position(text)
        check_durability(position, self._settings)
        check_stats_access(position, self._settings, is_granted=position.may_see_standbys)
        check_standbys(position, position.connected, self._settings)
        seen, highest = self._high_water.get(meta.cluster_id), position.highest_index
        if position.may_skip and position.may_be_restored(seen):
            return position  # `_prepare` skips
        if seen > highest:
            raise DatabaseError(
                f"the ledger went back from index {seen} to {highest}, as after a restore, so RRNs "
                f"would repeat: {_GRANT}"
            )
        if 0 < position.index <= highest:
            raise DatabaseError(
                "the sequence kessai.batch_index is behind the ledger, so RRNs would repeat: "
                f"run SELECT setval('kessai.batch_index', {highest})"
            )
        return position

    async def _make_durable(self, session: Session, transaction: Transaction) -> None:
        """Commit a transaction and wait until the synchronous standbys have confirmed it.

        A reload can release a waiting COMMIT without its standbys. An empty transaction then checks
        the new settings, and its commit covers all earlier ones.
        """
        committed = False
        try:
            while True:
                bounds = await self._send_commit(session, transaction)
                committed = True
                if not bounds or await _wait_for_standbys(session, transaction.position, *bounds):
                    return
                transaction = await self._prepare(session, Work())
        except DatabaseError as problem:
            if isinstance(problem, DataDamaged) and not committed:
                raise
            raise CommitInDoubt(f"a commit was not confirmed: {problem}") from problem

    async def _send_commit(self, session: Session, transaction: Transaction) -> list[bytes]:
        """Write a transaction's changed rows and commit it.

        Returns the WAL positions around the commit, if durability is checked.
        """
        row = (session.literal(self._node), transaction.index, transaction.stamp_ms)
        with identify_damaged_rows(transaction.rows.fetched):
            writes = list(_write_statements(session, transaction.rows))
        if transaction.is_correction:
            writes.append(b"EXECUTE correct_time(%d)" % transaction.stamp_ms)
        bounds = await session.execute(
            *writes,
            b"EXECUTE advance(%b, %d, %d, %d)" % (*row, newest_format()),
            _LOCATED_COMMIT if self._settings.durability == "checked" else b"COMMIT",
        )
        if session.doubts:  # a cancelled wait for the standbys is a success with a warning
            raise DatabaseError(f"PostgreSQL: {session.doubts[0]}")
        return bounds


async def _current_time_ms(session: Session, position: Position) -> int:
    """Return the current time at startup, preferring timestamps that other nodes are writing.

    It is the ledger's time if other nodes commit, or else that of the clocks.
    """
    if position.last_stamp_ms and position.stamp_ms(wall_ms()) > (
        position.last_stamp_ms + SUSPECT_GAP_MS
    ):
        await asyncio.sleep(LISTEN_S)
        later = _decode_position(*await session.execute(b"EXECUTE read_position(false)"))
        if later.last_stamp_ms != position.last_stamp_ms:
            return later.last_stamp_ms
        position = later
    return max(position.clock_ms, wall_ms())


async def _wait_for_standbys(
    session: Session, position: Position, before: bytes, after: bytes
) -> bool:
    """Wait for the synchronous standbys to confirm a commit; False if the settings were reloaded.

    The commit lies between the WAL positions `before` and `after`.
    Sessions report a new setting at once, but COMMIT waits only after the checkpointer has read it,
    which a checkpoint in progress can delay. Raises `DatabaseError`.
    """
    delays = iter(CONFIRM_DELAYS_S)
    while True:
        # In its own round trip, because a session notices a reload only between messages.
        (confirmation,) = await session.execute(b"EXECUTE confirm('%b', '%b')" % (before, after))
        configured_at, reached = _decode_confirmation(confirmation)
        if configured_at != position.configured_at:
            return False
        if not (missing := missing_standbys(position, reached)):
            return True
        if (delay_s := next(delays, None)) is None:
            raise DatabaseError(f"synchronous standby {min(missing)} has not acknowledged it")
        await asyncio.sleep(delay_s)


def _read_statement(session: Session, footprint: Footprint) -> bytes:
    """Build the SQL statement that fetches the ledger rows that a transaction needs."""
    records = footprint.keys[Table.RECORD]
    payments = {key for key in records if is_payment(Table.RECORD, key)}
    others = {**footprint.keys, Table.RECORD: records - payments}
    return b"EXECUTE read_rows(%b, %b)" % (session.literal(payments), session.literal(others))


def _write_statements(session: Session, rows: TransactionRows) -> Iterator[bytes]:
    """Yield the SQL statements that write a transaction's changed rows."""
    inserted: list[Payment] = []
    updated: list[Payment] = []
    others: dict[Table, dict[str, str]] = {}
    for table, changed in rows.changed.items():
        deleted_payments: list[str] = []
        deleted_others: list[str] = []
        for key, value in changed.items():
            if value == DELETED:
                (deleted_payments if is_payment(table, key) else deleted_others).append(key)
            elif is_payment(table, key):
                (updated if key in rows.fetched[table] else inserted).append(to_payment(key, value))
            else:
                others.setdefault(table, {})[key] = value.hex()
        if deleted_payments:
            yield b"EXECUTE delete_payments(%b)" % session.literal(deleted_payments)
        if deleted_others:
            arguments = session.literal(table.value), session.literal(deleted_others)
            yield b"EXECUTE delete_rows(%b, %b)" % arguments
    for statement, argument in zip(_WRITES, (inserted, updated, others), strict=True):
        if argument:
            yield b"EXECUTE %b(%b)" % (statement, session.literal(argument))
