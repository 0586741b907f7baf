"""Proves that a backup can be restored: reads every object, then restores and audits the ledger."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from deploy.backup import ObjectDamaged
from deploy.backup.archive import Archive, accepted_loss
from deploy.backup.archive_reader import ArchiveReader
from deploy.backup.keys import Decryptor
from deploy.backup.layout import Head, Segment, Snapshot
from deploy.backup.repository import Repository
from deploy.backup.restore import BackupReader
from node.ledger.horizon import Horizon

_ATTEMPTS: Final = 3


class Verification(msgspec.Struct):
    """What was read, the ledger that resulted, and the time up to which it is complete.

    `archived` counts the different records in the archive, if one was read. `archive_lacks`
    counts those whose loss an operator has accepted, and `cold_objects` the archive's objects that
    their storage class kept from being read. `archive_elsewhere` is the target that has the
    ledger's archive, if this one does not.
    """

    snapshots: int = 0
    segments: int = 0
    revocations: int = 0
    index: int = 0
    records: int = 0
    until_ms: int = 0
    problems: list[str] = []
    archived: int | None = None
    archive_lacks: int = 0
    cold_objects: int = 0
    archive_elsewhere: str = ""


class Verifier:
    """One run of `kessai backup verify`. It does not write to the target."""

    def __init__(
        self, repository: Repository, keys: Decryptor, report: Callable[[str], None]
    ) -> None:
        self._repository = repository
        self._keys = keys
        self._report = report
        self._reader = BackupReader(repository, keys, self._add_problem, report)
        self._result = Verification()
        self._horizon = Horizon()
        self._objects: dict[str, int] = {}
        """The archive objects that the restored ledger depends on."""

    def run(self, number: int | None, folder: Path, *, with_archive: bool = True) -> Verification:
        """Checks the backup and the archive. Raises `BackupError` if there is nothing to check."""
        archive = Archive(self._repository)
        has_only_archive = with_archive and not self._repository.timelines() and archive.exists()
        if not has_only_archive or archive.catalogue().has_backup:
            self._check_backup(number, folder)
        policy = self._horizon.policy
        if policy and policy.target != archive.url and not archive.exists():
            self._result.archive_elsewhere = policy.target
        elif with_archive and (self._horizon.removed or archive.exists()):
            self._report("reading every object of the archive")
            with self._reader.reporting():
                self._check_archive(ArchiveReader(archive), folder)
        return self._result

    def _check_archive(self, reader: ArchiveReader, folder: Path) -> None:
        """Check the archive for damage, and against the restored ledger."""
        reader.expect(self._objects)
        self._result.archive_lacks = accepted_loss(reader.catalogue)[0]
        self._result.archived = reader.verify(
            self._keys, folder, self._horizon.removed, self._add_problem
        )
        self._result.cold_objects = reader.cold_objects

    def _check_backup(self, number: int | None, folder: Path) -> Verification:
        """Checks the backup for damage. Raises `BackupError` if there is nothing to restore."""
        for _ in range(_ATTEMPTS - 1):
            oldest = self._oldest_objects()
            result = self._attempt(number, folder)
            if not result.problems or self._oldest_objects() == oldest:
                return result
            self._report("old objects expired during the check: starting again")
        return self._attempt(number, folder)

    def _oldest_objects(self) -> list[tuple[list[Snapshot], list[Segment]]]:
        """Returns the oldest snapshot and the oldest log file of each backup folder.

        What retention deletes first. To a check that has listed them, they look lost.
        """
        repository = self._repository
        return [
            (repository.snapshots(each)[:1], repository.segments(each)[:1])
            for each in repository.timelines()
        ]

    def _attempt(self, number: int | None, folder: Path) -> Verification:
        """Makes one verification pass over the backup."""
        reader = self._reader
        result = self._result = Verification()
        newest = reader.choose(number, None)[0]
        if number is None:
            reader.check_no_later_log(newest.timeline)
        timelines = [each for each in self._repository.timelines() if number in (None, each.number)]
        for timeline in timelines:
            if snapshots := self._repository.snapshots(timeline):
                self._report(f"reading every object of timeline {timeline.number}")
                head = reader.head(timeline)
                result.until_ms = head.at_ms if head else 0
                self._check_log(snapshots[0], head.index if head else 0)
                for snapshot in snapshots:
                    self._check_snapshot(snapshot, head, None if snapshot == newest else folder)
        result.revocations = len(reader.revocations_since(timelines[0]))
        with reader.reporting(), reader.rebuild([newest], None, folder) as image:
            self._report("auditing the ledger")
            report = image.audit()
            self._horizon = image.horizon()
            self._objects = image.archive_objects()
            result.index, result.records = report.index, report.records
            result.until_ms = max(result.until_ms, image.meta.prune_stamp_ms)
            if report.problem:
                result.problems.append(f"the audit failed: {report.problem}")
        return result

    def _check_snapshot(self, snapshot: Snapshot, head: Head | None, folder: Path | None) -> None:
        """Checks that every part of a snapshot is intact.

        With a `folder`, it also checks the rows, and that the log continues them.
        """
        self._result.snapshots += 1
        with self._reader.reporting():
            manifest = self._repository.manifest(snapshot)
            if not (head and head.supersedes(snapshot)):
                self._result.until_ms = max(self._result.until_ms, manifest.complete_ms or 0)
            try:
                if folder is not None:
                    self._check_rows(snapshot, folder / "ledger.db")
                    return
            except ObjectDamaged as problem:
                self._add_problem(problem)  # it names only the first damaged part
            for number, digest in enumerate(manifest.parts):
                with self._reader.reporting():
                    self._repository.read_part(snapshot, number, digest, self._keys)

    def _check_rows(self, snapshot: Snapshot, file: Path) -> None:
        """Downloads a snapshot, verifies its rows, and compares its log hash with the backup's."""
        with closing(self._reader.download(snapshot, None, file)) as image:
            base = image.meta.base
        for segment in self._repository.segments(snapshot.timeline):
            if segment.first - 1 <= base.index < segment.last:
                entries = self._repository.read_segment(segment, self._keys)
                if entries[base.index - entries[0].index].hash != base.hash:
                    raise ObjectDamaged(
                        f"{self._repository.url}/{snapshot.path} is corrupt: it does not match the "
                        f"log's hash chain at entry {base.index}"
                    )

    def _check_log(self, oldest: Snapshot, end: int) -> None:
        """Checks a timeline's log segments for gaps and a broken hash chain."""
        timeline, covered, last = oldest.timeline, oldest.last_index, None
        for segment in self._repository.segments(timeline):
            self._result.segments += 1
            self._check_gap(Segment(timeline, covered + 1, segment.first - 1))
            with self._reader.reporting():
                entries = self._reader.continuation(segment, last)
                if segment.last > covered:
                    last = entries[-1]
            covered = max(covered, segment.last)
        self._check_gap(Segment(timeline, covered + 1, end))

    def _check_gap(self, gap: Segment) -> None:
        """Reports a range of log entries as missing from the backup, unless it is empty."""
        if gap.first <= gap.last:
            self._add_problem(self._repository.missing(gap.path))

    def _add_problem(self, problem: ObjectDamaged) -> None:
        """Adds a damaged object's message to the verification result, unless already listed."""
        if str(problem) not in self._result.problems:
            self._result.problems.append(str(problem))
