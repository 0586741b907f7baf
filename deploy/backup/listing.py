"""What a backup can restore, according to its unencrypted records."""

from __future__ import annotations

import msgspec

from deploy.backup import ObjectDamaged
from deploy.backup.layout import Timeline
from deploy.backup.repository import Repository


class SnapshotSummary(msgspec.Struct, frozen=True):
    """A complete snapshot."""

    index: int
    at_ms: int
    size_bytes: int
    stored_bytes: int


class TimelineSummary(msgspec.Struct):
    """A timeline, which restores any time from `from_ms` to `until_ms` if it has a snapshot."""

    timeline: int
    cluster_id: str
    segments: int
    snapshots: list[SnapshotSummary] = []
    recipients: tuple[str, ...] = ()
    from_ms: int | None = None
    until_ms: int | None = None
    problem: str = ""


def summarise(repository: Repository, timeline: Timeline) -> TimelineSummary:
    """Needs no key. Raises `BackupError` if the target is unavailable."""
    found = TimelineSummary(
        timeline.number, timeline.cluster_id, len(repository.segments(timeline))
    )
    try:
        for each in repository.snapshots(timeline):
            manifest = repository.manifest(each)
            sizes = manifest.size_bytes, manifest.stored_bytes
            found.snapshots.append(SnapshotSummary(each.last_index, each.at_ms, *sizes))
        if times := [each.at_ms for each in found.snapshots]:
            head = repository.head(timeline)
            found.recipients = head.recipients
            found.from_ms, found.until_ms = min(times), max(head.at_ms, *times)
    except ObjectDamaged as problem:
        found.problem = str(problem)
    return found
