"""What a backup can restore, according to its unencrypted records."""

import msgspec

from deploy.backup import ObjectDamaged
from deploy.backup.layout import Timeline
from deploy.backup.repository import Repository


class SnapshotSummary(msgspec.Struct, frozen=True):
    """A stored snapshot. It has every payment up to `at_ms`, and was copied at `taken_ms`."""

    index: int
    at_ms: int
    size_bytes: int
    stored_bytes: int
    taken_ms: int = 0
    verified: bool = False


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
    """Lists the backup's timelines with their restorable periods.

    Needs no key. Raises `BackupError` if the target is unavailable.
    """
    found = TimelineSummary(
        timeline.number, timeline.cluster_id, len(repository.segments(timeline))
    )
    try:
        snapshots = repository.snapshots(timeline)
        for each in snapshots:
            manifest = repository.manifest(each)
            sizes = manifest.size_bytes, manifest.stored_bytes
            at_ms = repository.complete_ms(each)
            found.snapshots.append(
                SnapshotSummary(each.last_index, at_ms, *sizes, each.at_ms, manifest.verified)
            )
        if times := [each.at_ms for each in found.snapshots]:
            head = repository.head(timeline)
            found.recipients = head.recipients
            dated = zip(snapshots, times, strict=True)
            later = [at_ms for each, at_ms in dated if not head.supersedes(each)]
            found.from_ms, found.until_ms = min(times), max([head.at_ms, *later])
    except ObjectDamaged as problem:
        found.problem = str(problem)
    return found
