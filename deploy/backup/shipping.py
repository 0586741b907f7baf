"""Uploads a cluster's new log entries, and decides when a new timeline starts.

All state is in the target and is read again for each upload. A restarted or second service thus
continues where the last upload ended, without a lock.
"""

from collections.abc import Callable
from contextlib import suppress

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError, ObjectDamaged
from deploy.backup.keys import Encryptor
from deploy.backup.layout import Head, Timeline
from deploy.backup.repository import Repository
from deploy.backup.source import ClusterSource, LogBatch, LogGap
from node.ledger.clock import corrected_time_in
from node.storage.log_table import newest_stamp

Log = Callable[[str, str], None]
"""Logs an event's kind and description."""


class LogShipper:
    """Extends the newest timeline of `cluster`."""

    def __init__(self, cluster: str, repository: Repository, keys: Encryptor, log: Log) -> None:
        self._cluster = cluster
        self._repository = repository
        self._keys = keys
        self._log = log
        self._has_uploaded = False
        self.owns_target = False
        """Whether the last `ship` found this cluster's backup there. If not, nothing may expire."""
        self.ledger_ms = 0
        """The ledger's time when `ship` last reached the cluster."""
        self.clock_ahead_ms = 0
        """How far this machine's clock was ahead of that time."""

    def ship(self, source: ClusterSource) -> tuple[Timeline, Head]:
        """Uploads all committed log entries that the backup lacks. Raises `BackupError`."""
        repository, self.owns_target = self._repository, False
        if not self._has_uploaded:  # if the label disappears later, the target was unmounted
            repository.create(self._cluster)
        if (owner := repository.label().cluster) != self._cluster:
            raise BackupError(f"{repository.url} holds backups of {owner}, not {self._cluster}")
        newest = max(repository.timelines(), default=None)
        source.discover()
        self.ledger_ms = source.ledger_ms
        self.clock_ahead_ms = wall_ms() - source.ledger_ms
        reason = self._reason_to_fork(newest, source) if newest else "first backup"
        self.owns_target = True
        if newest and not reason:
            try:
                return newest, self._extend(newest, repository.head(newest), source)
            except (LogGap, ObjectDamaged) as problem:
                reason = str(problem)
        batch, number = source.read_log(None), newest.number + 1 if newest else 1
        timeline = Timeline(number, batch.committed, *source.lineage, self._keys.fingerprint)
        try:
            head = self._upload(timeline, batch, source, None)
        except BackupError:
            with suppress(BackupError):
                if repository.target.get(timeline.head) is None:  # or each retry would add one
                    repository.target.delete_folder(timeline.path)
            raise
        self._log("timeline", f"timeline {number} starts at entry {head.index}: {reason}")
        return timeline, head

    def _reason_to_fork(self, newest: Timeline, source: ClusterSource) -> str:
        """Returns why uploads must go to a new backup folder, such as a restore; else ""."""
        url, (cluster_id, discarded) = self._repository.url, source.lineage
        if cluster_id != newest.cluster_id:
            # Otherwise a cluster that was wiped and started empty would supersede its own backup.
            if self._repository.restores().get(cluster_id, 0) <= newest.start_index:
                raise BackupError(
                    f"{url} holds backups of cluster id {newest.cluster_id}, and {cluster_id} was "
                    "not restored from them: restore the cluster, or use another target"
                )
            return "the cluster was restored"
        if discarded < newest.discarded and source.leader is None:
            raise BackupError("only nodes that a forced failover has discarded are reachable")
        if self._keys.fingerprint != newest.keys:
            if self._has_uploaded:
                raise BackupError(f"a service with other recipients has taken over {url}")
            return "the recipients changed"
        return "forced failover" if discarded != newest.discarded else ""

    def _extend(self, timeline: Timeline, head: Head, source: ClusterSource) -> Head:
        """Uploads log batches until the backup has caught up with the cluster's committed log."""
        batch = source.read_log(head)
        goal = batch.committed
        while True:
            head = self._upload(timeline, batch, source, head)
            if head.index >= min(goal, batch.committed):
                return head
            batch = source.read_log(head)

    def _upload(
        self, timeline: Timeline, batch: LogBatch, source: ClusterSource, before: Head | None
    ) -> Head:
        """Uploads one log batch with its revocation list, and returns the new upload position."""
        repository, keys, last = self._repository, self._keys, batch.entries[-1]
        if len(batch.entries) > 1:
            repository.put_segment(timeline, batch.entries, keys)
        # No snapshot supersedes a corrupt list, and the service cannot read it to check.
        is_first = not self._has_uploaded
        revocations = repository.put_revocations(
            timeline, batch.revocations, keys, overwrite=is_first
        )
        corrections = dict(before.corrections) if before else {}
        for entry in batch.entries:
            if to_ms := corrected_time_in(entry.payload):
                corrections[entry.index] = to_ms
        at_ms = newest_stamp(reversed(batch.entries), before.at_ms if before else 0)
        if source.leader is not None and last.index >= source.leader.commit_index:
            # An idle ledger's backup stays current. A time in the future would never be corrected.
            at_ms = max(at_ms, min(source.leader.wall_ms, wall_ms()))
        head = Head(last.index, last.hash, at_ms, keys.recipients, revocations, corrections)
        repository.put_head(timeline, head)
        self._has_uploaded = True
        return head
