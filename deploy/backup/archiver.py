"""The archiver: stores the ledger's old records, then has the ledger delete them (A1, A3)."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError
from deploy.backup.archive import Archive, Row
from deploy.backup.keys import Encryptor
from deploy.backup.layout import LABEL
from deploy.backup.metrics import ArchiveMetrics
from deploy.backup.repository import Repository
from deploy.backup.scratch import OldRows, scratch_database
from deploy.backup.shipping import Log
from deploy.backup.source import ClusterSource, NodeError
from deploy.state import STATE
from deploy.topology import Endpoint, Retention
from node.ledger.commands import RETENTION_FORMAT
from node.ledger.horizon import Horizon, add_days, round_up_to_date
from node.ledger.retention import Order, is_follow_up
from node.ledger.retention_plan import ORDER_ROWS, Step, copy_old_rows, plan
from node.ledger.tables import Table, business_date_of, decode_closing, decode_record
from node.storage.export import closing_fields, record_fields

T = TypeVar("T")

PART_ROWS: Final = 20_000
"""The rows that are planned, archived and deleted together. They are held in memory."""

_SKEW_MAX_MS: Final = 15 * 60_000
_PASSES_PER_DATE: Final = 144
_FAILOVER_S: Final = 60.0
_RETRY_S: Final = 0.25
_READ_SPEED: Final = 20
"""How many times faster than `Retention.records_per_s` rows are read."""
_DATES_AT_ONCE: Final = 8
_FEW_ROWS: Final = 1_000_000
"""After a copy of fewer rows, the next one takes more dates, up to `_DATES_AT_ONCE`."""
_YIELD_FACTOR: Final = 10
_SLOWDOWN_MAX: Final = 5


class DeletionPace:
    """Slows deletion down while the cluster is busy, so that payments keep its capacity.

    An order that takes longer than the fastest one so far has queued behind payments. The pause
    after it grows by `_YIELD_FACTOR` times that delay, up to `_SLOWDOWN_MAX` times its length.
    """

    def __init__(self, records_per_s: int) -> None:
        self._records_per_s = records_per_s
        self._fastest_s = math.inf

    def weigh(self, records: int, took_s: float) -> float:
        """Return as how many records an order counts against the rate limit."""
        if 2 * records >= ORDER_ROWS:  # a small order is faster for another reason
            self._fastest_s = min(self._fastest_s, took_s)
        yielded = _YIELD_FACTOR * max(0.0, took_s - self._fastest_s) * self._records_per_s
        return min(records + yielded, _SLOWDOWN_MAX * records)


class Archiver:
    """Applies `retention` to the cluster at `endpoints`, with its archive in `repository`.

    It keeps no state that a restart or a second service would need. `accepted` is the number of
    records that the archive may lack.
    """

    def __init__(
        self,
        cluster: str,
        endpoints: Mapping[str, Endpoint],
        repository: Repository,
        keys: Encryptor,
        retention: Retention,
        log: Log,
        scratch: Path | None = None,
        accepted: int = 0,
    ) -> None:
        self.metrics = ArchiveMetrics()
        self._cluster = cluster
        self._endpoints = endpoints
        self._repository = repository
        self._archive = Archive(repository)
        self._keys = keys
        self._retention = retention
        self._calendar = retention.calendar
        self._log = log
        self._scratch = scratch or STATE / "runs"
        self._accepted = accepted
        self._pace = DeletionPace(retention.records_per_s)
        self._stop = threading.Event()
        self._source = ClusterSource({})
        self._interval_s = max(self._calendar.day_ms / 1000 / _PASSES_PER_DATE, _RETRY_S)
        self._noted_date = self._stamp_ms = 0
        self._finished: Horizon | None = None
        """The ledger's horizon when the last pass had deleted all that it allows."""
        self._rows_read = self._next_date = 0
        """Of the last copy: its size, and the first date of the records that were too recent."""

    def run(self, may_start: Callable[[], bool] = lambda: True) -> None:
        """Run passes until `cancel`, each only if `may_start`. Failures are logged and retried."""
        delay_s = 0.0
        while not self._stop.wait(delay_s):
            delay_s = _RETRY_S
            try:
                if may_start():
                    delay_s = self._interval_s
                    self.run_once()
            except BackupError as problem:
                if not self._stop.is_set():
                    self.metrics.errors.inc()
                    self._log("error", f"retention: {problem}")

    def cancel(self) -> None:
        """Stop from another thread. A storage call in progress completes."""
        self._stop.set()
        self._source.close()

    def run_once(self) -> Horizon:
        """Note the date, and archive and delete all that may go. Raises `BackupError`."""
        with closing(ClusterSource(self._endpoints)) as self._source:
            self._source.discover()
            if self._source.leader is None:
                raise BackupError("reached no leader")
            if self._source.leader.log_format < RETENTION_FORMAT:
                raise BackupError("upgrade every node, then run `kessai upgrade finish`")
            self._note_date()
            horizon, days = self._read_horizon(), self._retention.days
            today = self._calendar.date_at(wall_ms())
            goal = max(horizon.date, min(horizon.highest_for(days), add_days(today, -days)))
            finished = self._finished
            # A restore can bring deleted records back, without changing the horizon's date.
            is_finished = bool(
                finished and finished.date == horizon.date and finished.removed <= horizon.removed
            )
            if not is_finished or horizon.date < goal:
                self._finished = None
                self._claim_archive(horizon)
                self._advance(add_days(horizon.date, 1) if is_finished else horizon.date, goal)
                self._finished = horizon = self._read_horizon()
        self.metrics.last_pass.set(self._stamp_ms / 1000)
        return horizon

    def _claim_archive(self, horizon: Horizon) -> None:
        """Raise `BackupError` unless the target holds this ledger's whole archive."""
        has_label = self._repository.target.get(LABEL) is not None
        if has_label and (owner := self._repository.label().cluster) != self._cluster:
            raise BackupError(f"{self._archive.url} holds backups of {owner}, not {self._cluster}")
        self._archive.claim(self._source.lineage[0], horizon, self._accepted)
        self._repository.create(self._cluster)  # last: the target may be an empty mount point

    def _advance(self, date: int, goal: int) -> None:
        """Archive up to `date`, then up to `goal` a few dates at a time to bound the copy."""
        dates = 0
        while True:
            kept = self._archive_before(date, goal)
            if date >= goal:
                self.metrics.set_kept(kept)
                return
            dates = min(dates + 1, _DATES_AT_ONCE) if self._rows_read < _FEW_ROWS else 1
            date = min(goal, add_days(round_up_to_date(self._next_date), dates))

    def _archive_before(self, date: int, goal: int) -> Counter[str]:
        """Archive and delete what a horizon at `date` allows. Returns what stays, by reason."""
        horizon = Horizon(date, self._calendar.start_of(date) if date else 0)
        stamp_ms, kept, archived, removed = self._stamp_ms, Counter[str](), 0, 0
        self._rows_read, self._next_date = 0, goal

        def read(table: Table, after: str, end: str) -> Mapping[str, bytes]:
            """Read some rows from a follower, and watch for the next date that has records."""
            rows = self._call(lambda: self._source.read_range(table, after, end))
            self._pause(len(rows) / _READ_SPEED)
            if table is Table.RECORD:
                dates = [business_date_of(key) for key in rows if Horizon(goal).covers(key)]
                self._rows_read += sum(each < date for each in dates)
                self._next_date = min([self._next_date, *(each for each in dates if each >= date)])
            return rows

        with scratch_database(self._scratch) as connection:
            copy = OldRows(connection, self._scratch, horizon)
            copy_old_rows(read, date, copy)
            is_raised = False
            for _ in copy.parts(PART_ROWS):
                self._pause(0)
                steps = list(plan(copy, horizon, stamp_ms, kept))
                if steps or not is_raised:
                    archived += self._store(steps, date, stamp_ms)
                    if not is_raised:
                        self._note_date(date)
                        is_raised = True
                    removed += sum(map(self._delete, steps))
        self._archive.register((), self._read_horizon(), dict(kept))
        if date:
            staying = "".join(f"; {count:,} stay: {why}" for why, count in sorted(kept.items()))
            done = f"{archived:,} records stored, {removed:,} deleted"
            self._log("archived", f"before {date}: {done}{staying}")
        return kept

    def _store(self, steps: Sequence[Step], date: int, stamp_ms: int) -> int:
        """Archive and verify the rows of `steps` for a horizon at `date`, and count the records."""
        by_date: dict[int, list[Row]] = defaultdict(list)
        for step in steps:
            for group in step.groups:
                first, *others = group.records
                for key in group.records:
                    row = record_fields(record := decode_record(step.records[key]))
                    if others and not is_follow_up(record):
                        row["follow_ups"] = others
                    by_date[business_date_of(key)].append(row)
                for key in group.closings:
                    row = closing_fields(key, decode_closing(step.closings[key]))
                    by_date[business_date_of(first)].append(row)
        for each, rows in by_date.items():
            self._pause(0)
            self._archive.put(each, stamp_ms, rows, self._keys)
        self._archive.register(by_date, replace(self._read_horizon(), date=date))
        return sum(len(step.records) for step in steps)

    def _delete(self, step: Step) -> int:
        """Have the ledger delete archived rows, and return how many records it did delete."""
        started = time.monotonic()
        removed: int = self._call(lambda: self._source.retain(Order(groups=step.groups))).removed
        self.metrics.deleted.inc(removed)
        self._pause(self._pace.weigh(len(step.records), time.monotonic() - started))
        return removed

    def _note_date(self, horizon: int = 0) -> None:
        """Have the ledger note its date and raise its `horizon`, unless its clock is in doubt."""
        self._stamp_ms = self._call(lambda: self._source.retain(Order())).stamp_ms
        now_ms = wall_ms()
        if abs(skew_ms := self._stamp_ms - now_ms) > _SKEW_MAX_MS:
            raise BackupError(
                f"the ledger's time is {abs(skew_ms) // 60_000:,} minutes "
                f"{'ahead of' if skew_ms > 0 else 'behind'} this machine's clock, so nothing is "
                "archived or deleted"
            )
        order = Order(self._retention.days, horizon, self._calendar)
        self._stamp_ms = self._call(lambda: self._source.retain(order)).stamp_ms
        self._noted_date = self._calendar.date_at(now_ms)

    def _read_horizon(self) -> Horizon:
        """Read the horizon from the leader."""
        return self._call(self._source.read_horizon)

    def _pause(self, records: float) -> None:
        """Wait as long as deleting `records` may take. A pass can last days, so note new dates."""
        if self._stop.wait(records / self._retention.records_per_s):
            raise BackupError("the service is stopping")
        if self._calendar.date_at(wall_ms()) != self._noted_date:
            self._note_date()

    def _call(self, call: Callable[[], T]) -> T:
        """Make an idempotent call, and repeat it during a failover."""
        deadline, source = time.monotonic() + _FAILOVER_S, self._source
        lineage, has_failed = source.lineage, False
        while True:
            try:
                if has_failed:
                    source.discover()
                if source.lineage != lineage:
                    raise BackupError("the cluster's history changed during the pass")
                return call()
            except NodeError:
                if time.monotonic() > deadline or self._stop.wait(_RETRY_S):
                    raise
                has_failed = True
