"""Implements the API server's `Engine` on PostgreSQL. Every node accepts payments."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractContextManager, aclosing
from pathlib import Path
from time import perf_counter
from typing import Any

import msgspec

from kessai_wire.control_pb2 import (
    AuditReply,
    CorrectTimeReply,
    CourseReply,
    FinishUpgradeReply,
    NodeStatus,
    WindowsReply,
)
from node.api.retention import add_horizon
from node.api.shedding import AdmissionQueue
from node.command_queue import Answer
from node.engine import (
    RECENT_BATCHES_KEPT,
    AuditUnavailable,
    EngineError,
    InquiryResult,
    StorageDown,
    recent_batches_reply,
)
from node.ledger import apply, windows
from node.ledger.admission import Refusal
from node.ledger.commands import Command, Receipt, count_settled, newest_format
from node.ledger.contracts import interim_refusal
from node.ledger.horizon import read_horizon
from node.ledger.tables import LedgerStorage, Table
from node.postgres import sales, schema, snapshot_worker
from node.postgres.alarms import DAMAGED, Alarms
from node.postgres.committer import Committer, damaged
from node.postgres.connection import check_dsn
from node.postgres.damage import identify_damaged_rows
from node.postgres.durability import parse_standbys
from node.postgres.errors import DatabaseError, DataDamaged
from node.postgres.metrics import DatabaseMetrics
from node.postgres.numbering import MAX_INDEX
from node.postgres.scans import TableScanner
from node.postgres.writer import Transaction, Writer
from node.settings import Postgres, Settings
from node.stages import BatchTiming
from node.storage.sales import MerchantDay
from node.storage.selection import Selection
from node.telemetry import Telemetry
from node.time_correction import submit_correction
from node.window_keeper import WindowKeeper


class PostgresLedger:
    """Serves payments, reads and operator calls while `committer.run` runs. Event loop only."""

    def __init__(
        self,
        settings: Settings,
        database: Postgres,
        record: Callable[[str, str], None],
        *,
        telemetry: Telemetry,
        extend_status: Callable[[NodeStatus], None],
    ) -> None:
        """`record(kind, detail)` logs an event. Raises `DatabaseError` for a malformed DSN."""
        self._loop = asyncio.get_running_loop()
        self._settings = settings
        self._database = database
        check_dsn(database.dsn)
        self._record = record
        self._alarms = Alarms(record)
        folder = Path(settings.folder) if settings.folder else None
        self._writer = Writer(database, settings.cluster, settings.node, folder, self._alarms)
        self.committer = Committer(
            settings,
            self._writer,
            on_batch=telemetry.metrics.record_batch,
            on_answers=telemetry.payments.observe_commit,
            on_commit=self._on_commit,
            on_failure=self._on_failure,
        )
        self.admission: AdmissionQueue[Any] = AdmissionQueue(
            settings.limits, self.committer.is_backlogged
        )
        self.table_scanner = TableScanner(database.timeout_ms)
        self.metrics = DatabaseMetrics(self.status)
        self._stages = telemetry.stages
        self._latency_histogram = telemetry.metrics.latency_bucket_counts
        self._extend_status = extend_status
        self._last: Transaction | None = None
        self._reported: deque[str] = deque(maxlen=16)  # the problems of the current outage
        self._settled = 0
        self._recent_batches: deque[tuple[int, int, int]] = deque(maxlen=RECENT_BATCHES_KEPT)
        self._window_keeper = WindowKeeper(
            submit=self.submit,
            read_windows=self.read_windows,
            record=record,
            logged_ms=lambda: self._last.stamp_ms if self._last else 0,
            # Every commit marks the boundary, so a mark on a damaged row would repeat unpaced.
            retries_failed_marks=False,
        )
        self._audits: dict[object, int] = {}

    def submit(self, command: Command) -> asyncio.Future[Answer]:
        """Queue a command for the next transaction, and return a future of its result."""
        return self.committer.submit(command)

    async def read_rows(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the committed rows of a ledger table that exist among `keys`."""
        storable = [key for key in keys if "\0" not in key]  # a NUL would fail the whole batch
        seen = await self.committer.fetch(lambda rows, _: rows.get(table, storable))
        return seen.rows.get(table, storable)

    async def read_range(self, table: Table, after: str, end: str, limit: int) -> dict[str, bytes]:
        """Return the first `limit` rows with keys between `after` and `end`."""
        dsn = self._writer.primary_dsn
        try:
            return await self.table_scanner.read_range(dsn, table, after, end, limit)
        except DatabaseError as problem:
            raise StorageDown(str(problem)) from problem

    async def find_open_outboxes(self) -> list[str]:
        """List the terminals with unanswered acquirer messages."""
        return await self._find_keys(Table.OUTBOX)

    async def list_decisions(self) -> list[str]:
        """List the keys of table DECISION."""
        return await self._find_keys(Table.DECISION)

    async def _find_keys(self, table: Table) -> list[str]:
        """Scan a table outside the payment transactions. Raises `StorageDown`."""
        # Without acquirers, the next sweep is a minute away.
        dsn, sweeps_often = self._writer.primary_dsn, bool(self._settings.acquirers)
        try:
            return await self.table_scanner.find(dsn, table, stays_connected=sweeps_often)
        except DatabaseError as problem:
            raise StorageDown(str(problem)) from problem

    async def require_current(self) -> None:
        """Commit an empty transaction, which a deposed primary cannot do."""
        await self.committer.fetch()

    async def inquire(self, key: str) -> InquiryResult:
        """Look up an idempotency key in a committed transaction."""
        await self.committer.wait_for_key(key)  # what is in flight here must not be denied (C5)

        def look_up(rows: LedgerStorage, stamp_ms: int, index: int = 0) -> InquiryResult:
            """Read the key's record and the horizon from fetched rows."""
            return InquiryResult(apply.inquire(rows, key), index, read_horizon(rows))

        seen = await self.committer.fetch(look_up)
        return self._decode(seen, lambda: look_up(seen.rows, seen.stamp_ms, seen.index))

    async def read_interim_totals(self, terminal: str, service: int) -> apply.Interim | Refusal:
        """Return a terminal's totals since its last daily close, unless maintenance blocks it."""

        def read_totals(
            rows: LedgerStorage, stamp_ms: int, index: int = 0
        ) -> apply.Interim | Refusal:
            """Read a terminal's running totals from fetched rows, unless maintenance blocks it."""
            return interim_refusal(rows, terminal, service, stamp_ms) or apply.Interim(
                apply.read_interim_totals(rows, terminal, service),
                index,
                stamp_ms,
                apply.read_terminal_owner(rows, terminal),
            )

        seen = await self.committer.fetch(read_totals)
        return self._decode(seen, lambda: read_totals(seen.rows, seen.stamp_ms, seen.index))

    def _decode[T](self, seen: Transaction, read: Callable[[], T]) -> T:
        """Run a read on a transaction's rows. Raises `StorageDown` if one is damaged."""
        try:
            with identify_damaged_rows(seen.rows.fetched):
                return read()
        except DataDamaged as problem:
            self._alarms.report(DAMAGED, str(problem))
            raise damaged() from problem

    async def read_windows(self, refused: str = "") -> WindowsReply:
        """Return the service window schedule and the ledger's current time."""
        seen = await self.committer.fetch()
        text = windows.encode_windows(windows.read_schedule(seen.rows))
        return WindowsReply(windows=text, now_ms=seen.stamp_ms, refused=refused)

    async def replace_windows(self, text: bytes) -> WindowsReply:
        """Replace the service windows, or reply with the reason for rejecting them."""
        seen = await self.committer.fetch()
        current = windows.read_schedule(seen.rows)
        return await self._window_keeper.replace(text, current, seen.stamp_ms, seen.meta.log_format)

    async def correct_time(self, caller_ms: int) -> CorrectTimeReply:
        """Set the ledger's time to the wall clock, if the caller's clock agrees with that (C3)."""
        seen = await self.committer.fetch()
        clocks_ms = {self._settings.node: seen.wall_ms, "the database": seen.position.clock_ms}
        return await submit_correction(
            self.submit, clocks_ms, caller_ms=caller_ms, log_format=seen.meta.log_format
        )

    async def finish_upgrade(self, copies_min: int = 0) -> FinishUpgradeReply:
        """Switch the ledger to the newest log format, if every node has run this release.

        `copies_min` is ignored: each node has it in its settings.
        """
        nodes, behind = [peer.node for peer in self._settings.others], []
        if await self._log_format() < newest_format():
            try:
                dsn = self._writer.primary_dsn
                behind = await asyncio.to_thread(schema.raise_log_format, dsn, nodes)
            except DatabaseError as problem:
                raise StorageDown(str(problem)) from problem
        refused = "; ".join(f"{node} has not run this release yet: upgrade it" for node in behind)
        return FinishUpgradeReply(log_format=await self._log_format(), refused=refused)

    async def _log_format(self) -> int:
        """Read the ledger's current log format from the database."""
        return (await self.committer.fetch()).meta.log_format

    async def recent_batches(self, after_index: int) -> CourseReply:
        """Return statistics of the recent batches after an index, and the latency histogram."""
        return recent_batches_reply(self._recent_batches, after_index, self._latency_histogram())

    async def audit(self, at_index: int, incremental: bool = False) -> AuditReply:
        """Run a full audit in a child process. This engine has no incremental audit."""
        _reject_historical_index(at_index)
        node = self._settings.node
        job = snapshot_worker.run("audit", self._writer.primary_dsn, node)
        self._audits[job] = 0
        try:
            async for message in job:
                if report := message.report:
                    fields = msgspec.structs.asdict(report)
                    return AuditReply(node=node, prune_index=report.index, **fields)
                self._audits[job] = message.percent
        finally:
            del self._audits[job]
            await job.aclose()
        raise StorageDown("the audit process exited without a report")

    async def export(self, at_index: int) -> AsyncIterator[list[str]]:
        """Stream the current ledger as chunks of JSON lines, from a child process."""
        _reject_historical_index(at_index)
        job = snapshot_worker.run("export", self._writer.primary_dsn, self._settings.node)
        async with aclosing(job):
            async for message in job:
                yield message.lines

    async def export_selection(self, wanted: Selection) -> AsyncIterator[list[str]]:
        """Stream a selection of the records as chunks of JSON lines, from a standby if possible."""
        dsn, primary_dsn = self._database.dsn, await self._find_primary()
        job = snapshot_worker.export_selection(dsn, primary_dsn, wanted, self._settings.node)
        async with aclosing(job):
            async for lines in job:
                yield lines

    def open_sales_day(self, merchant: str, day: int) -> AbstractContextManager[MerchantDay]:
        """Open a merchant's business day, from a standby if possible. Raises `DatabaseError`.

        It blocks, and is the only method that must be called from another thread.
        """
        search = asyncio.run_coroutine_threadsafe(self._find_primary(), self._loop)
        try:
            primary_dsn = search.result(self._database.timeout_ms / 1000)
        except EngineError, TimeoutError:
            primary_dsn = ""
        return sales.open_day(self._database.dsn, primary_dsn, merchant, day)

    async def _find_primary(self) -> str:
        """Return the DSN of the server on which a commit succeeds now. Raises `EngineError`."""
        await self.require_current()
        return self._writer.primary_dsn

    def status(self) -> NodeStatus:
        """Build this node's status, including its database alarms."""
        now = self._loop.time()
        status = NodeStatus(
            node=self._settings.node,
            site=self._settings.site,
            engine="postgres",
            role="writer",
            serving=not self.committer.problem,
            reason=self.committer.problem,
            copies_min=self._database.copies_min,
            log_format_max=newest_format(),
            settled=self._settled,
            shed=self.admission.shed,
            overloaded=self.admission.is_overloaded(now),
            queue_delay_ms=round(1000 * self.admission.delay_s(now)),
            audit_progress=", ".join(f"full {percent}%" for percent in self._audits.values()),
        )
        for code, message in self._alarms.active():
            status.database_alarms.add(code=code, message=message)
        if self._last is not None:
            self._add_database_status(status, self._last)
        self._extend_status(status)
        return status

    def _add_database_status(self, status: NodeStatus, last: Transaction) -> None:
        """Fill a node's status with the ledger's versions, indexes, primary and standbys."""
        status.cluster_id = last.meta.cluster_id
        status.log_format = last.meta.log_format
        status.schema_version = last.meta.schema_version
        status.commit_index = status.applied_index = last.index
        status.last_index = status.prune_index = last.index
        add_horizon(status, read_horizon(last.rows))
        status.index_used = max(last.index, last.position.highest_index) / MAX_INDEX
        if status.serving:
            _, standbys = parse_standbys(last.position.synchronous_standby_names)
            status.database_primary = self._writer.server
            status.database_standbys.extend(standbys)
            status.ledger_skew_ms = last.stamp_ms - last.wall_ms
            status.open_windows.extend(windows.read_schedule(last.rows).open_at(last.stamp_ms))

    def _on_failure(self, problem: str) -> None:
        """Count a database failure, and log each distinct problem of an outage once."""
        self.metrics.failures += 1
        self._window_keeper.forget_boundary()
        if problem not in self._reported:
            self._reported.append(problem)
            self._record("database", f"not serving: {problem}")

    def _on_commit(self, transaction: Transaction, seconds: float) -> None:
        """Update metrics and batch statistics, and log maintenance events, after a commit."""
        self.metrics.transactions.observe(seconds)
        resumed, self._last = self._last is None or bool(self._reported), transaction
        if resumed:
            self._reported.clear()
            self._record("serving", f"connected to the primary at {self._writer.server}")
        schedule = windows.read_schedule(transaction.rows)
        applied = [a for a in transaction.answers if isinstance(a, Receipt) and not a.replayed]
        if applied:
            settled = count_settled(applied)
            self._settled += settled
            self._recent_batches.append((transaction.index, transaction.stamp_ms, settled))
            if self._stages:  # the rules run before the commit here
                commit_s = self._writer.last_commit_s
                apply_s = self._writer.last_prepare_s
                timing = BatchTiming(commit_s, apply_s, completed_at=perf_counter())
                self._stages.record_batch(applied[0].index, len(applied), timing)
        if windows.is_control_entry(applied):
            changed = Table.WINDOWS in transaction.rows.changed
            self._window_keeper.record_events(schedule, applied[0].key, changed=changed)
        self._window_keeper.mark_boundary(schedule, transaction.stamp_ms)


def _reject_historical_index(at_index: int) -> None:
    """Raise `AuditUnavailable` if a log index is given: PostgreSQL has only the current ledger."""
    if at_index:
        raise AuditUnavailable(
            "the PostgreSQL engine reads only the current ledger: omit the index"
        )
