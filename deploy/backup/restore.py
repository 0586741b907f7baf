"""Rebuilds the ledger and the revocation list from a backup."""

import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

from coordinator.runtime.clocks import wall_ms
from coordinator.tls.revocations import UNREADABLE, RevocationList
from deploy.backup import BackupError, ObjectDamaged
from deploy.backup.keys import Decryptor
from deploy.backup.layout import Head, Segment, Snapshot, Timeline
from deploy.backup.repository import Repository
from deploy.japan_time import local
from node.ledger.horizon import Horizon
from node.ledger.references import failover_offset
from node.ledger.tables import Table
from node.replication.log import Entry
from node.storage import StoreFull, StoreRefused
from node.storage.log_table import newest_stamp
from node.storage.restore import LedgerImage


def format_time(at_ms: int) -> str:
    """Formats a timestamp as `--until` accepts it, or 0 as "an unknown time".

    The time is 0 if no leader or payment gave one.
    """
    if not at_ms:
        return "an unknown time"
    return local(at_ms, f"%Y-%m-%d %H:%M:%S.{at_ms % 1000:03d} JST")


@dataclass(frozen=True, slots=True)
class Restored:
    """The first state of the new cluster `cluster_id`: the old one's ledger at `index`.

    The new log starts at `start_index`.
    """

    image: Path
    revoked: RevocationList
    cluster_id: str
    index: int
    last_entry_ms: int
    records: int
    start_index: int
    horizon: Horizon
    lacks_payment_times: bool
    timeline: Timeline | None = None


def from_snapshot_file(file: Path, folder: Path, used_serial: int = 0) -> Restored:
    """Create a new cluster's ledger in `folder` from an unencrypted snapshot file.

    New reference numbers are above `used_serial` (node/ledger/references.py). Raises
    `StoreRefused`, `OSError`.
    """
    try:
        with closing(LedgerImage(shutil.copyfile(file, folder / "ledger.db"))) as image:
            return _assign_new_identity(image, used_serial, image.meta.prune_stamp_ms, {})
    except StoreFull:
        raise
    except StoreRefused as problem:
        raise StoreRefused(file, problem.problem) from problem


def _assign_new_identity(
    image: LedgerImage, used_serial: int, end_ms: int, revoked: RevocationList
) -> Restored:
    """Writes a new cluster id into a restored database, and skips used payment reference numbers.

    `end_ms` is the newest time that the restore's source knows, or 0.
    """
    old = image.meta
    horizon = image.horizon()
    lacks_payment_times = image.lacks_payment_times()
    image.fork(used_serial, wall_ms() - end_ms if end_ms else 0)
    records = tally.rows if (tally := old.tallies.get(Table.RECORD)) else 0
    return Restored(
        image=image.file,
        revoked=revoked,
        cluster_id=image.meta.cluster_id,
        index=old.applied_index,
        last_entry_ms=old.prune_stamp_ms,
        records=records,
        start_index=image.meta.applied_index,
        horizon=horizon,
        lacks_payment_times=lacks_payment_times,
    )


class BackupReader:
    """Reads a backup with its private keys. Methods raise `BackupError`.

    `on_damage` is called where data may be lost. It raises to stop; if it returns, the reader goes
    on without the object. `report` receives progress.
    """

    def __init__(
        self,
        repository: Repository,
        keys: Decryptor,
        on_damage: Callable[[ObjectDamaged], None],
        report: Callable[[str], None],
    ) -> None:
        repository.label()
        self.repository = repository
        self._keys = keys
        self._on_damage = on_damage
        self._report = report

    def restore(
        self,
        number: int | None,
        until_ms: int | None,
        folder: Path,
        *,
        used_serial: int = 0,
    ) -> Restored:
        """Restore a backup's snapshot and log into `folder`, as a ledger with a new cluster id.

        Its reference numbers are above all that the backup knows of, and above `used_serial`.
        """
        snapshots = self.choose(number, until_ms)
        if number is None and until_ms is None:
            self.check_no_later_log(snapshots[0].timeline)
        revoked = self.revocations_since(snapshots[0].timeline)
        with self.rebuild(snapshots, until_ms, folder) as image:
            serial, end_ms = self._high_water()
            restored = _assign_new_identity(image, max(serial, used_serial), end_ms, revoked)
        return replace(restored, timeline=snapshots[0].timeline)

    def choose(self, number: int | None, until_ms: int | None) -> list[Snapshot]:
        """Lists the backup snapshots from which a restore could start, newest first.

        They are those up to `until_ms` in the newest timeline that has any.
        """
        timelines = self.repository.timelines()
        for timeline in reversed(timelines):
            if number not in (None, timeline.number):
                continue
            snapshots = self.repository.snapshots(timeline)
            complete_ms = self.repository.complete_ms
            if found := [s for s in snapshots if until_ms is None or complete_ms(s) <= until_ms]:
                return found[::-1]
            if not snapshots:
                self._report(f"Warning: timeline {timeline.number} has no complete snapshot")
        where = "" if number is None else f" in timeline {number}"
        when = "" if until_ms is None else f" from before {format_time(until_ms)}"
        raise BackupError(
            f"{self.repository.url} has no complete snapshot{where}{when}: see `kessai backup list`"
        )

    def check_no_later_log(self, chosen: Timeline) -> None:
        """Reports an error for each log in the backup that is newer than the one being restored.

        Such a log has no complete snapshot, so its payments cannot be restored.
        """
        for timeline in self.repository.timelines():
            if timeline > chosen and self.repository.segments(timeline):
                url = f"{self.repository.url}/{timeline.path}"
                self._on_damage(ObjectDamaged(f"{url} has a later log, but no complete snapshot"))

    def head(self, timeline: Timeline) -> Head | None:
        """Read the record of how far one timeline's log was uploaded, unless it is damaged.

        Raises `BackupError` if the keys are the wrong ones.
        """
        if problem := self._describe_key_mismatch(timeline):
            raise BackupError(problem)
        with self.reporting():
            return self.repository.head(timeline)
        return None

    @contextmanager
    def rebuild(
        self, snapshots: list[Snapshot], until_ms: int | None, folder: Path
    ) -> Iterator[LedgerImage]:
        """Replay the log up to `until_ms` onto the first intact snapshot, in `folder`."""
        timeline = snapshots[0].timeline
        head = self.head(timeline)
        if head is not None and until_ms is not None:
            end_ms = max(head.at_ms, self.repository.complete_ms(snapshots[0]))
            if until_ms > end_ms:
                self._report(f"Warning: timeline {timeline.number} ends at {format_time(end_ms)}")
        with closing(
            self._download_first_intact_snapshot(snapshots, until_ms, folder / "ledger.db")
        ) as image:
            self._report(f"replaying the log after entry {image.meta.applied_index}")
            end = max(head.index if head else 0, snapshots[0].last_index)
            entries = self._entries(timeline, image.meta.base, end)
            if until_ms is not None:
                entries = self._entries_until(entries, until_ms, head.corrections if head else {})
            image.replay(entries)
            yield image

    def _entries_until(
        self, entries: Iterator[Entry], until_ms: int, corrections: Mapping[int, int]
    ) -> Iterator[Entry]:
        """Yield the log up to a time. What precedes a correction is older, whatever its stamp."""
        indexes = (index for index, at_ms in corrections.items() if at_ms <= until_ms)
        corrected = max(indexes, default=0)
        stamped_later = 0
        for entry in entries:
            if newest_stamp([entry], 0) > until_ms:
                if entry.index > corrected:
                    break
                stamped_later += 1
            yield entry
        if stamped_later:
            self._report(
                f"Warning: entry {corrected} set the ledger's time back, so earlier entries are "
                f"restored even if they are stamped after --until ({stamped_later:,} in all)"
            )

    def revocations_since(self, first: Timeline) -> dict[str, datetime]:
        """Returns the revoked certificates in the backup, each with its revocation time.

        Only the lists of timeline `first` and later ones are read.
        Restoring to an earlier time must not readmit a stolen terminal.
        """
        merged: dict[str, datetime] = {}
        timelines = [each for each in self.repository.timelines() if each >= first]
        for timeline in timelines:
            if problem := self._describe_key_mismatch(timeline):
                if timeline == first:
                    raise BackupError(problem)
                self._on_damage(ObjectDamaged(f"cannot read a later revocation list: {problem}"))
                continue
            names = set(self.repository.revocation_lists(timeline))
            if self.repository.snapshots(timeline) and (head := self.head(timeline)):
                names.add(head.revocations)
            newest = self._newest_revocation_list(timeline)
            for name in sorted(names):
                with self.reporting():
                    for key, cutoff in self.repository.read_revocations(name, self._keys).items():
                        # An unreadable time blocks a name only until it is corrected.
                        if cutoff != UNREADABLE or (timeline, name) == (timelines[-1], newest):
                            merged[key] = max(cutoff, merged.get(key, cutoff))
        return merged

    def _describe_key_mismatch(self, timeline: Timeline) -> str:
        """Returns an error message if no private key matches the timeline's recipients, or ""."""
        with suppress(ObjectDamaged):
            recipients = self.repository.head(timeline).recipients
            if set(recipients).isdisjoint(self._keys.recipients):
                return (
                    f"wrong key: timeline {timeline.number} of {self.repository.url} is encrypted "
                    f"for {', '.join(recipients)}, but --identity has the private key of "
                    f"{', '.join(self._keys.recipients)}"
                )
        return ""

    def _high_water(self) -> tuple[int, int]:
        """Returns upper bounds for the payment reference numbers and timestamps in the backup.

        The first is a serial number that covers every timeline and every recorded restore.
        """
        repository = self.repository
        serials, times = [0, *repository.restores().values()], [0]
        for timeline in repository.timelines():
            snapshots = repository.snapshots(timeline)
            indexes = [timeline.start_index, *(each.last_index for each in snapshots)]
            indexes += (each.last for each in repository.segments(timeline))
            serials.append(max(indexes) + failover_offset(timeline.discarded))
            with suppress(ObjectDamaged):
                head = repository.head(timeline)
                times.append(head.at_ms)
                snapshots = [each for each in snapshots if not head.supersedes(each)]
            times += (each.at_ms for each in snapshots)
        return max(serials), max(times)

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Catches a damaged-object error in the `with` block, and passes it to `on_damage`."""
        try:
            yield
        except ObjectDamaged as problem:
            self._on_damage(problem)

    def _newest_revocation_list(self, timeline: Timeline) -> str:
        """Returns the file name of the latest backed-up list of revoked certificates, or "".

        The name comes from the timeline's head record, and is empty if that is unreadable.
        """
        with suppress(ObjectDamaged):
            return self.repository.head(timeline).revocations
        return ""

    def _download_first_intact_snapshot(
        self, snapshots: list[Snapshot], until_ms: int | None, file: Path
    ) -> LedgerImage:
        """Downloads the first undamaged backup snapshot, and warns of those that it skips."""
        for snapshot in snapshots[:-1]:
            try:
                return self.download(snapshot, until_ms, file)
            except ObjectDamaged as problem:
                self._report(f"Warning: {problem}; using an older snapshot")
        return self.download(snapshots[-1], until_ms, file)

    def download(self, snapshot: Snapshot, until_ms: int | None, file: Path) -> LedgerImage:
        """Decrypts a snapshot into `file` and checks every row. Raises `ObjectDamaged`."""
        manifest, url = self.repository.manifest(snapshot), f"{self.repository.url}/{snapshot.path}"
        self._report(f"reading {url} ({manifest.size_bytes:,} bytes)")
        try:
            with file.open("wb") as output:
                for number, digest in enumerate(manifest.parts):
                    output.write(self.repository.read_part(snapshot, number, digest, self._keys))
            image = LedgerImage(file)
        except OSError as problem:
            raise BackupError(f"cannot write {file}: {problem.strerror}") from problem
        except StoreFull:
            raise
        except StoreRefused as problem:
            raise ObjectDamaged(f"{url} is corrupt: {problem.problem}") from problem
        except ValueError as problem:  # such as a key that is no longer UTF-8
            raise ObjectDamaged(f"{url} is corrupt: {problem}") from problem
        if until_ms is not None and image.meta.prune_stamp_ms > until_ms:
            image.close()
            raise ObjectDamaged(f"{url} holds payments after --until")
        return image

    def _entries(self, timeline: Timeline, last: Entry, end: int) -> Iterator[Entry]:
        """Yields the backed-up log entries after a given entry, up to the first gap.

        Reports a gap as damage, also if the entries stop before index `end`.
        """
        damage = None
        for segment in self.repository.segments(timeline):
            if segment.first > last.index + 1:
                end = segment.first - 1
                break
            if segment.last <= last.index:
                continue
            end = max(end, segment.last)
            try:
                entries = self.continuation(segment, last)
            except ObjectDamaged as problem:
                damage = problem  # a second service's segments may cover the same entries
                continue
            yield from entries
            last, damage = entries[-1], None
        if last.index < end:
            gap = Segment(timeline, last.index + 1, end)
            self._on_damage(damage or self.repository.missing(gap.path))

    def continuation(self, segment: Segment, last: Entry | None) -> list[Entry]:
        """Reads the entries of a backup log segment that come after a given entry.

        Returns all of its new entries if it does not include `last`.
        """
        entries = self.repository.read_segment(segment, self._keys)
        if last is None or not entries[0].index <= last.index <= segment.last:
            return entries[1:]
        overlap, *rest = entries[last.index - entries[0].index :]
        if overlap.hash != last.hash:
            raise ObjectDamaged(
                f"{self.repository.url}/{segment.path} is corrupt: it does not continue the hash "
                f"chain at entry {last.index}"
            )
        return rest
