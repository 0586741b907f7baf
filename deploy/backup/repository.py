"""Reads and writes the objects of `layout` in a target."""

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Final

import msgspec

from deploy.backup import BackupError, ObjectDamaged, layout
from deploy.backup.keys import Decryptor, Encryptor
from deploy.backup.layout import Head, Label, Manifest, Segment, Snapshot, Timeline
from deploy.backup.target import Target
from node.replication.log import Entry
from node.storage.errors import StoreDamaged
from node.storage.log_table import verify_chain

_LINES_UNCHANGED: Final = b"lines unchanged\n"


class Repository:
    """One cluster's backups. Listings are oldest first.

    Methods raise `ObjectDamaged` for a missing or corrupt object, and `BackupError` if the target
    is unavailable.
    """

    def __init__(self, target: Target) -> None:
        self.target = target
        self.url = target.url

    def create(self, cluster: str) -> None:
        """Writes the backup format marker to the target, unless it has one."""
        if self.target.get(layout.LABEL) is None:
            self.target.put(layout.LABEL, msgspec.json.encode(Label(layout.FORMAT, cluster)))

    def label(self) -> Label:
        """Reads the file with the backup's format version; raises if it is unsupported."""
        with self.reading(layout.LABEL) as content:
            label = msgspec.json.decode(content, type=Label)
        if label.format != layout.FORMAT:
            raise BackupError(
                f"{self.url}/{layout.LABEL}: backup format {label.format}, but this release reads "
                f"format {layout.FORMAT}"
            )
        return label

    def missing(self, name: str) -> ObjectDamaged:
        """Returns an `ObjectDamaged` exception saying that the backup file `name` is missing."""
        return ObjectDamaged(f"{self.url}/{name} is missing")

    def timelines(self) -> list[Timeline]:
        """Lists the backup's timelines (unbroken runs of log history), oldest first."""
        return sorted(filter(None, map(Timeline.parse, self.target.children(layout.TIMELINES))))

    def head(self, timeline: Timeline) -> Head:
        """Reads the record of how far a timeline's log was uploaded."""
        with self.reading(timeline.head) as content:
            return layout.decode_record(content, Head)

    def put_head(self, timeline: Timeline, head: Head) -> None:
        """Stores the record of how far a timeline's log was uploaded."""
        self.target.put(timeline.head, layout.encode_record(head))

    def segments(self, timeline: Timeline) -> list[Segment]:
        """Lists a timeline's log segments."""
        names = self.target.children(f"{timeline.path}/log")
        return [each for name in names if (each := Segment.parse(timeline, name))]

    def put_segment(self, timeline: Timeline, entries: Sequence[Entry], keys: Encryptor) -> None:
        """Encrypts and uploads a log segment.

        `entries` start with the one before the segment, which anchors the hash chain.
        """
        segment = Segment(timeline, entries[1].index, entries[-1].index)
        self.target.put(segment.path, keys.encrypt(msgspec.msgpack.encode(entries)))

    def read_segment(self, segment: Segment, keys: Decryptor) -> list[Entry]:
        """Downloads and decrypts a log segment's entries, and verifies their hash chain."""
        with self.reading(segment.path) as content:
            entries = decode_entries(keys.decrypt(content))
            if (entries[0].index + 1, entries[-1].index) != (segment.first, segment.last):
                raise ValueError(f"it holds entries {entries[0].index + 1} to {entries[-1].index}")
            return entries

    def snapshots(self, timeline: Timeline, *, incomplete: bool = False) -> list[Snapshot]:
        """Lists a timeline's finished snapshots or, with `incomplete`, its unfinished ones.

        An unfinished snapshot is being uploaded or deleted.
        """
        found = []
        for name in self.target.children(f"{timeline.path}/snapshots"):
            snapshot = Snapshot.parse(timeline, name)
            if snapshot is None:
                continue
            if incomplete != self._is_finished(snapshot):
                found.append(snapshot)
        return found

    def manifest(self, snapshot: Snapshot) -> Manifest:
        """Reads a snapshot's manifest."""
        with self.reading(snapshot.manifest) as content:
            return layout.decode_record(content, Manifest)

    def complete_ms(self, snapshot: Snapshot) -> int:
        """Returns the timestamp before which every payment is included in this snapshot.

        If the manifest does not say, the snapshot's own time counts as far as the head confirms it.
        """
        with suppress(ObjectDamaged):
            if (recorded := self.manifest(snapshot).complete_ms) is not None:
                return recorded
        with suppress(ObjectDamaged):
            return min(snapshot.at_ms, self.head(snapshot.timeline).at_ms)
        return snapshot.at_ms

    def is_verified(self, snapshot: Snapshot) -> bool:
        """Whether a snapshot was verified when it was uploaded, and all its parts still exist."""
        with suppress(ObjectDamaged):
            return self.manifest(snapshot).verified and self.has_all_parts(snapshot)
        return False

    def check_parts(self, snapshot: Snapshot) -> None:
        """Compares the SHA-256 of each snapshot part with the manifest's. Needs no key."""
        for number, digest in enumerate(self.manifest(snapshot).parts):
            with self.reading(snapshot.part(number)) as content:
                _check_digest(content, digest)

    def has_all_parts(self, snapshot: Snapshot) -> bool:
        """Whether a snapshot's manifest is intact and its parts exist. They are not read."""
        stored = {f"{snapshot.path}/{name}" for name in self.target.children(snapshot.path)}
        with suppress(ObjectDamaged):
            return stored.issuperset(map(snapshot.part, range(len(self.manifest(snapshot).parts))))
        return False

    def put_snapshot(
        self,
        snapshot: Snapshot,
        parts: Iterable[bytes],
        keys: Encryptor,
        verify: Callable[[], tuple[int, bool]] = lambda: (0, False),
    ) -> Manifest:
        """Encrypts and uploads a snapshot part by part, and tries to delete it on failure.

        `verify` runs after the last part. It returns the manifest's `complete_ms` and `verified`,
        or raises to reject the snapshot.
        """
        size, stored, digests = 0, 0, list[str]()
        try:
            self.target.put(snapshot.incomplete, b"")
            for part in parts:
                content = keys.encrypt(part)
                self.target.put(snapshot.part(len(digests)), content)
                digests.append(hashlib.sha256(content).hexdigest())
                size, stored = size + len(part), stored + len(content)
            manifest = Manifest(size, stored, tuple(digests), *verify())
            self.target.put(snapshot.manifest, layout.encode_record(manifest))
        except BaseException:
            with suppress(BackupError):
                self.delete_snapshot(snapshot)
            raise
        with suppress(BackupError):  # a target that forbids deletion can still hold a backup
            self.target.delete([snapshot.incomplete])
        return manifest

    def read_part(self, snapshot: Snapshot, number: int, digest: str, keys: Decryptor) -> bytes:
        """Downloads a snapshot part, checks its SHA-256 and decrypts it."""
        with self.reading(snapshot.part(number)) as content:
            _check_digest(content, digest)
            return keys.decrypt(content)

    def delete_snapshot(self, snapshot: Snapshot) -> None:
        """Deletes a snapshot from the backup, marking it incomplete first in case of a crash."""
        with suppress(BackupError):  # a full target must not prevent a deletion
            self.target.put(snapshot.incomplete, b"")
        self.target.delete([snapshot.manifest])
        names = [f"{snapshot.path}/{name}" for name in self.target.children(snapshot.path)]
        self.target.delete([name for name in names if name != snapshot.incomplete])
        self.target.delete_folder(snapshot.path)

    def revocation_lists(self, timeline: Timeline) -> list[str]:
        """The object names of every version of the revocation list."""
        folder = f"{timeline.path}/revocations"
        return [f"{folder}/{each}" for each in self.target.children(folder) if each.endswith("age")]

    def put_revocations(
        self, timeline: Timeline, content: bytes, keys: Encryptor, *, overwrite: bool = False
    ) -> str:
        """Upload a revocation list if it is new or `overwrite` is set, and return its name."""
        name = f"{timeline.path}/revocations/{hashlib.sha256(content).hexdigest()[:16]}.gz.age"
        if overwrite or self.target.get(name) is None:
            self.target.put(name, keys.encrypt(content))
        return name

    def read_revocations(self, name: str, keys: Decryptor) -> dict[str, datetime]:
        """Downloads and decrypts a certificate revocation list from the backup."""
        with self.reading(name) as content:
            return msgspec.json.decode(keys.decrypt(content), type=dict[str, datetime])

    def restores(self) -> dict[str, int]:
        """Returns the first log index of each cluster restored from this backup, by cluster id."""
        names = self.target.children(layout.RESTORES)
        found = (re.fullmatch(r"(\d{12})-(\w+)", name, re.ASCII) for name in names)
        return {each[2]: int(each[1]) for each in found if each}

    def record_restore(self, cluster_id: str, index: int, *, takes_lines: bool = True) -> None:
        """Record a restored cluster's id, and the log index at which it starts.

        `takes_lines` says that it may have taken the real acquirers over from the earlier ledgers.
        The record then says how far the backup had got.
        """
        content = self._describe_end() if takes_lines else _LINES_UNCHANGED
        self.target.put(_restore_name(cluster_id, index), content)

    def current_ledgers(self) -> set[str]:
        """Return the ids of the ledgers that no other one has superseded.

        A ledger supersedes the earlier ones once it is backed up, or if its restore took the lines.
        The empty record of an earlier release may mean that too. If an earlier ledger's backup has
        grown since, either may be serving, and none is current.
        """
        if not (timelines := self.timelines()):
            return set()
        current = {timelines[-1].cluster_id}
        is_contested = False
        for cluster_id, index in sorted(self.restores().items(), key=lambda each: each[1]):
            if index <= timelines[-1].start_index:
                continue
            content = self.target.get(_restore_name(cluster_id, index))
            if content != _LINES_UNCHANGED:
                current.clear()
                is_contested = content not in (b"", self._describe_end())
            current.add(cluster_id)
        return set() if is_contested else current

    def _describe_end(self) -> bytes:
        """Name the backup's last entry for the record of a restore. Empty if that is unknown."""
        if timelines := self.timelines():
            with suppress(ObjectDamaged):
                return b"lines taken after %d\n" % self.head(timelines[-1]).index
        return b""

    def _is_finished(self, snapshot: Snapshot) -> bool:
        """Whether the snapshot's upload completed and its deletion has not begun."""
        if not self.target.children(snapshot.path):
            return False  # a directory can exist before its first object, and after its last
        if self.target.get(snapshot.incomplete) is None:
            return True
        with suppress(ObjectDamaged):
            return self.manifest(snapshot).complete_ms is not None and self.has_all_parts(snapshot)
        return False

    @contextmanager
    def reading(self, name: str) -> Iterator[bytes]:
        """Downloads a backup file for a `with` block; raises if it is missing or unparsable."""
        content = self.target.get(name)
        if content is None:
            raise self.missing(name)
        try:
            yield content
        except ValueError as problem:
            raise ObjectDamaged(f"{self.url}/{name} is corrupt: {problem}") from problem


def _restore_name(cluster_id: str, index: int) -> str:
    """Return the name of the object that records a restore."""
    return f"{layout.RESTORES}/{index:012d}-{cluster_id}"


def _check_digest(content: bytes, digest: str) -> None:
    """Raises `ValueError` unless the SHA-256 of `content` equals the manifest's `digest`."""
    if hashlib.sha256(content).hexdigest() != digest:
        raise ValueError("its SHA-256 differs from the manifest's")


def decode_entries(content: bytes) -> list[Entry]:
    """Decodes one or more log entries, and verifies their hash chain. Raises `ValueError`."""
    base, *rest = msgspec.msgpack.decode(content, type=list[Entry])
    try:
        return [base, *verify_chain(rest, base)]
    except StoreDamaged as problem:
        raise ValueError(str(problem)) from problem
