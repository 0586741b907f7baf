"""The archiver: stores the ledger's old records, then has the ledger delete them (A1 to A7).

A pass checks the archive, and copies the old records from a follower to scratch space. It stores
those that may go, `PART_ROWS` at a time, and reads each object back. It then raises the horizon,
and has the ledger delete the stored records in log entries of about `ORDER_ROWS`.

A first pass takes up to eight dates at a time, or one if they are large.
"""

import math
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError, PassSkipped, archive_policy
from deploy.backup.archive import Archive, Row
from deploy.backup.archive_check import ArchiveCheck, RecordsLost
from deploy.backup.keys import Encryptor
from deploy.backup.layout import LABEL, Catalogue
from deploy.backup.metrics import ArchiveMetrics
from deploy.backup.repository import Repository
from deploy.backup.scratch import OldRows, scratch_database
from deploy.backup.shipping import Log
from deploy.backup.source import ClusterSource, NodeError
from deploy.plurals import count_of
from deploy.state import STATE
from deploy.topology import Endpoint, Retention
from kessai_wire.control_pb2 import RetainReply
from node.ledger.commands import POLICY_FORMAT, RETENTION_FORMAT
from node.ledger.horizon import Horizon, add_days, round_up_to_date
from node.ledger.retention import Order, is_follow_up
from node.ledger.retention_plan import (
    ORDER_ROWS,
    Step,
    copy_old_rows,
    old_records,
    plan,
    survey_staying,
)
from node.ledger.retention_policy import ArchiveOrigin, Policy
from node.ledger.tables import Table, business_date_of, decode_closing, decode_record
from node.storage.export import closing_fields, record_fields

PART_ROWS: Final = 20_000
"""The rows that are planned, archived and deleted together. They are held in memory."""

SKEW_MAX_MS: Final = 15 * 60_000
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
        self._policy: Policy | None = None
        """What each order carries; None while the cluster's log format cannot store it."""
        self._version_ms = 0
        """The latest time in an object's name. It keeps rising if the ledger's time goes back."""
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
                    self.run_once(is_service=True)
            except BackupError as problem:
                if not self._stop.is_set():
                    self.metrics.errors.inc()
                    self._log("error", f"retention: {problem}")

    def cancel(self) -> None:
        """Stop from another thread. A storage call in progress completes."""
        self._stop.set()
        self._source.close()

    def run_once(self, *, is_service: bool = False) -> Horizon:
        """Note the date, and archive and delete all that may go. Raises `BackupError`."""
        with closing(ClusterSource(self._endpoints)) as self._source:
            self._source.discover()
            if (leader := self._source.leader) is None:
                raise PassSkipped("reached no leader")
            if leader.log_format < RETENTION_FORMAT:
                raise BackupError("upgrade every node, then run `kessai upgrade finish`")
            wanted = Policy(self._retention.days, self._archive.url)
            self._policy = wanted if leader.log_format >= POLICY_FORMAT else None
            horizon = self._read_horizon()
            if horizon.policy:
                self._policy = archive_policy.agree_policy(horizon.policy, wanted)
                if (days := horizon.policy.days) < wanted.days:
                    self._log("retention", f"raising the days from {days:,} to {wanted.days:,}")
            self._check_clock()
            found = self._read_own_catalogue(horizon)
            if not horizon.policy:
                self._require_may_start(horizon, found, is_service)
            try:
                horizon = self._make_pass(horizon, found)
            except RecordsLost as loss:
                if self._policy:
                    self._send(Order(report=replace(horizon.report, missing=loss.missing)))
                raise
        self.metrics.last_pass.set(self._stamp_ms / 1000)
        return horizon

    def _read_own_catalogue(self, horizon: Horizon) -> Catalogue | None:
        """Read the catalogue, if any. Raises `BackupError` if the target is another ledger's."""
        url = self._archive.url
        has_label = self._repository.target.get(LABEL) is not None
        if has_label and (owner := self._repository.label().cluster) != self._cluster:
            raise BackupError(f"{url} holds backups of {owner}, not {self._cluster}")
        found = self._archive.find_catalogue()
        if found is None or archive_policy.is_archive_of(horizon, found):
            return found
        cluster_id = self._source.lineage[0]
        if cluster_id not in (found.cluster_id, *self._repository.restores()):
            raise BackupError(
                f"{url} holds the archive of cluster id {found.cluster_id}, and {cluster_id} "
                "was not restored from it: use another target"
            )
        return found

    def _require_may_start(
        self, horizon: Horizon, found: Catalogue | None, is_service: bool
    ) -> None:
        """Raise `PassSkipped` if the ledger's first policy must come from an operator.

        The service may turn retention on by itself while no record is old enough to be deleted.
        """
        days = self._retention.days
        if horizon.date:
            is_safety_copy = not is_service and archive_policy.is_copy(found, self._archive.url)
            may_start = not is_safety_copy and archive_policy.continues_archive(
                horizon, found, days
            )
        else:
            first = self._calendar.horizon_at(add_days(self._today, -days))
            may_start = is_service and not any(old_records(self._read, first))
        if not may_start:
            raise PassSkipped(
                f"the ledger has no retention policy. To keep {count_of(days, 'day')} with the "
                f"archive in this target, run {archive_policy.set_command(self._archive.url)}"
            )

    def _make_pass(self, horizon: Horizon, found: Catalogue | None) -> Horizon:
        """Check the archive and extend it, unless nothing has changed since the last pass."""
        if self._policy and not horizon.archive:
            horizon = self._adopt_archive(found)
        if horizon.date > self._today:
            raise BackupError(
                f"the horizon {horizon.date} is in the future: lower it with "
                f"{archive_policy.set_command(self._archive.url)}"
            )
        noted = horizon.advance(self._retention.days, 0, self._calendar, self._stamp_ms)
        goal, is_idle = archive_policy.choose_horizon(self._read, noted, self._retention)
        # A restore changes the ledger's row, and an older copy of the archive has another count.
        is_finished = horizon == self._finished and found and found.removed == horizon.removed
        if is_finished and noted == horizon and horizon.date == goal:
            return horizon
        self._finished = None
        self._archive.put_catalogue(self._check_archive())
        self._repository.create(self._cluster)  # last: the target may be an empty mount point
        self._note_date()
        first = horizon.date
        if is_finished and first:
            first = min(goal, add_days(first, 1))
        self._finish(self._advance(first, goal), is_idle)
        self._finished = self._read_horizon()
        return self._finished

    def _adopt_archive(self, found: Catalogue | None) -> Horizon:
        """Store the policy, and have the ledger list the objects of its earlier deletions."""
        self._send(Order())  # first, so that the service of an earlier release deletes no more
        horizon = self._read_horizon()
        check = self._start_check(horizon)
        counted = check.compare_counts()
        objects = list(check.stored.values()) if horizon.removed else []
        for start in range(0, len(objects), ORDER_ROWS):
            part = objects[start : start + ORDER_ROWS]
            self._send(Order(adopted={each.key: each.records for each in part}))
        cluster_id = (found or counted).cluster_id
        origin = ArchiveOrigin(cluster_id, counted.missing, counted.incomplete_before)
        self._send(Order(archive=origin))
        return self._read_horizon()

    def _start_check(self, horizon: Horizon) -> ArchiveCheck:
        """List the archive, and note its latest object."""
        check = ArchiveCheck(self._archive, horizon, self._source.lineage[0], self._accepted)
        self._version_ms = max((each.stamp_ms for each in check.stored.values()), default=0)
        return check

    def _check_archive(self) -> Catalogue:
        """Return a current catalogue. Raises `BackupError` unless the archive is complete."""
        horizon = self._read_horizon()
        if not horizon.archive:
            return self._start_check(horizon).compare_counts()
        objects = self._call(self._source.read_archive_objects)
        return self._start_check(horizon).compare_objects(objects, self._today)

    def _finish(self, kept: Counter[str], is_idle: bool) -> None:
        """Record what a pass has left in the ledger, for the archive's readers and the status."""
        self.metrics.set_kept(kept)
        horizon = self._read_horizon()
        if not horizon.archive:
            self._archive.register((), horizon, dict(kept))
            return
        # Before the objects are read: those then include the last ones of each date that has gone.
        dates, report = survey_staying(partial(self._read, is_current=True), horizon)
        checked = self._check_archive()
        self._archive.put_catalogue(
            replace(checked, kept=dict(kept), final_before=horizon.date, open_dates=dates)
        )
        self._send(Order(report=replace(report, is_idle=is_idle)))

    def _advance(self, date: int, goal: int) -> Counter[str]:
        """Archive up to `date`, then up to `goal` a few dates at a time. Returns what stays."""
        dates = 0
        while True:
            kept = self._archive_before(date, goal)
            if date >= goal:
                return kept
            dates = min(dates + 1, _DATES_AT_ONCE) if self._rows_read < _FEW_ROWS else 1
            date = min(goal, add_days(round_up_to_date(self._next_date), dates))

    def _archive_before(self, date: int, goal: int) -> Counter[str]:
        """Archive and delete what a horizon at `date` allows. Returns what stays, by reason."""
        horizon = self._calendar.horizon_at(date)
        stamp_ms, kept, archived, removed = self._stamp_ms, Counter[str](), 0, 0
        self._version_ms = max(self._version_ms + 1, stamp_ms)
        self._rows_read, self._next_date = 0, goal

        def read(table: Table, after: str, end: str) -> Mapping[str, bytes]:
            """Read some rows from a follower, and watch for the next date that has records."""
            rows = self._read(table, after, end)
            self._pause(0)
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
                    objects = self._store(steps, date)
                    archived += sum(len(step.records) for step in steps)
                    if not is_raised:
                        self._note_date(date)
                        is_raised = True
                    removed += sum(self._delete(_deletion(step, objects)) for step in steps)
        if date:
            staying = "".join(f"; {count:,} stay: {why}" for why, count in sorted(kept.items()))
            done = f"{archived:,} records stored, {removed:,} deleted"
            self._log("archived", f"before {date}: {done}{staying}")
        return kept

    def _store(self, steps: Sequence[Step], date: int) -> dict[int, str]:
        """Archive the rows of `steps` for a horizon at `date`. Returns each date's new digest."""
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
        objects = {}
        for each, rows in by_date.items():
            self._pause(0)
            objects[each] = self._archive.put(each, self._version_ms, rows, self._keys).digest
        if not self._policy:
            self._archive.register(by_date, replace(self._read_horizon(), date=date))
        return objects

    def _delete(self, order: Order) -> int:
        """Have the ledger delete archived rows, and return how many records it did delete."""
        started = time.monotonic()
        removed: int = self._send(order if self._policy else Order(groups=order.groups)).removed
        self.metrics.deleted.inc(removed)
        records = sum(len(group.records) for group in order.groups)
        self._pause(self._pace.weigh(records, time.monotonic() - started))
        return removed

    @property
    def _today(self) -> int:
        """The business date at the ledger's time, as it was last read."""
        return self._calendar.date_at(self._stamp_ms)

    def _check_clock(self) -> None:
        """Read the ledger's time. Raises `BackupError` if this machine's clock differs."""
        self._stamp_ms = self._call(lambda: self._source.retain(Order())).stamp_ms
        if abs(skew_ms := self._stamp_ms - wall_ms()) > SKEW_MAX_MS:
            raise BackupError(
                f"the ledger's time is {abs(skew_ms) // 60_000:,} minutes "
                f"{'ahead of' if skew_ms > 0 else 'behind'} this machine's clock, so nothing is "
                "archived or deleted"
            )

    def _note_date(self, horizon: int = 0) -> None:
        """Have the ledger note its date and raise its `horizon`, unless its clock is in doubt."""
        self._check_clock()
        self._noted_date = self._calendar.date_at(wall_ms())
        self._stamp_ms = self._send(Order(self._retention.days, horizon, self._calendar)).stamp_ms

    def _send(self, order: Order) -> RetainReply:
        """Have the ledger commit an order under this archiver's policy."""
        return self._call(lambda: self._source.retain(replace(order, policy=self._policy)))

    def _read(
        self, table: Table, after: str, end: str, *, is_current: bool = False
    ) -> Mapping[str, bytes]:
        """Read some rows at a limited rate: from the leader if `is_current`, else a follower."""
        read = self._source.read_current if is_current else self._source.read_range
        rows = self._call(lambda: read(table, after, end))
        self._wait(len(rows) / _READ_SPEED)
        return rows

    def _read_horizon(self) -> Horizon:
        """Read the horizon from the leader."""
        return self._call(self._source.read_horizon)

    def _wait(self, records: float) -> None:
        """Wait as long as deleting `records` may take. Raises `BackupError` after `cancel`."""
        if self._stop.wait(records / self._retention.records_per_s):
            raise BackupError("the service is stopping")

    def _pause(self, records: float) -> None:
        """Wait between two steps of archiving. A pass can last days, so note new dates."""
        self._wait(records)
        if self._calendar.date_at(wall_ms()) != self._noted_date:
            self._note_date()

    def _call[T](self, call: Callable[[], T]) -> T:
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


def _deletion(step: Step, objects: Mapping[int, str]) -> Order:
    """Build the order that deletes a step's rows, which are in the `objects` of their dates."""
    dates = map(business_date_of, step.records)
    return Order(groups=step.groups, objects={date: objects[date] for date in dates})
