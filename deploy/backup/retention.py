"""Deletes what no restore within the retention period needs.

After each snapshot and every hour, the service looks for the newest snapshot that is older than
`--keep`, was verified, and reads back intact. It keeps that snapshot and everything after it, and
deletes the rest. If there is no such snapshot, no complete snapshot or log is deleted, so the last
verified snapshot always remains.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from deploy.backup import ObjectDamaged
from deploy.backup.layout import Snapshot
from deploy.backup.repository import Repository

ABANDONED_MS: Final = 24 * 3600 * 1000
"""The age at which an incomplete snapshot is assumed to have no uploader any more."""


def prune(
    repository: Repository,
    now_ms: int,
    keep_ms: int,
    is_intact: Callable[[Snapshot], bool] | None = None,
) -> list[Snapshot]:
    """Deletes the snapshots and log segments that the retention period no longer needs.

    Keeps the newest verified, intact snapshot older than `keep_ms`, and all that follows it.
    `is_intact` defaults to `read_back`. Returns the snapshots that it deleted. Snapshots go before
    their log, so an interruption leaves no gap. Raises `BackupError`.
    """
    is_intact = is_intact or partial(read_back, repository, lambda damage: None)
    timelines = repository.timelines()
    for timeline in timelines:
        for snapshot in repository.snapshots(timeline, incomplete=True):
            if snapshot.at_ms < now_ms - ABANDONED_MS:
                repository.delete_snapshot(snapshot)
    snapshots = [each for timeline in timelines for each in repository.snapshots(timeline)]
    for oldest_kept in reversed(snapshots):
        if oldest_kept.at_ms > now_ms - keep_ms or not repository.is_verified(oldest_kept):
            continue
        expired = [each for each in snapshots if each < oldest_kept]
        if not expired or is_intact(oldest_kept):
            break
    else:
        return []
    for snapshot in expired:
        repository.delete_snapshot(snapshot)
    for timeline in timelines:
        if timeline < oldest_kept.timeline:
            repository.target.delete_folder(timeline.path)
    # An upload in progress needs the log after its own index. Some S3 servers also list the empty
    # folders of deleted snapshots.
    unfinished = repository.snapshots(oldest_kept.timeline, incomplete=True)
    uploads = [each for each in unfinished if repository.target.children(each.path)]
    index = min(each.last_index for each in (oldest_kept, *uploads))
    segments = repository.segments(oldest_kept.timeline)
    repository.target.delete([each.path for each in segments if each.last <= index])
    return expired


def read_back(
    repository: Repository, on_damage: Callable[[ObjectDamaged], None], snapshot: Snapshot
) -> bool:
    """Whether a stored snapshot's parts still match their checksums. Raises `BackupError`."""
    try:
        repository.check_parts(snapshot)
    except ObjectDamaged as problem:
        on_damage(problem)
        return False
    return True
