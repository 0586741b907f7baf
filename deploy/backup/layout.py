"""The object names and JSON records of the backup format (docs/backup.md). No I/O."""

import re
import zlib
from typing import Final, NamedTuple

import msgspec

FORMAT: Final = 1
"""Raise it with every incompatible change, and add a fixture to tests/deploy/backup/fixtures."""

LABEL: Final = "kessai-backup.json"
TIMELINES: Final = "timelines"
RESTORES: Final = "restores"


class Label(msgspec.Struct, frozen=True):
    """Identifies a target as the backup of one cluster."""

    format: int
    cluster: str = ""


class Timeline(NamedTuple):
    """An unbroken history: the log after `start_index`, and snapshots along it.

    `discarded` counts the ranges of reference numbers that the log skips: one per replica that a
    forced failover has given up (N2), and those below its start (N5). While it and `cluster_id`
    stay the same, all nodes agree on every committed entry. `keys` identifies the recipients.
    """

    number: int
    start_index: int
    cluster_id: str
    discarded: int
    keys: str

    @classmethod
    def parse(cls, name: str) -> Timeline | None:
        """Parses a backup folder name as a timeline (one unbroken log history), or returns None."""
        found = re.fullmatch(r"(\d{6})-(\d{12})-([\w-]+)-(\d{1,9})-([\da-f]{8})", name, re.ASCII)
        if found is None:
            return None
        return cls(int(found[1]), int(found[2]), found[3], int(found[4]), found[5])

    @property
    def path(self) -> str:
        """Returns the backup folder that holds this timeline (one unbroken log history)."""
        position = f"{self.number:06d}-{self.start_index:012d}"
        return f"{TIMELINES}/{position}-{self.cluster_id}-{self.discarded}-{self.keys}"

    @property
    def head(self) -> str:
        """The path of the backup object that records how far the log was uploaded."""
        return f"{self.path}/head.json"


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """The end of a timeline, written after the objects that it covers.

    The log is complete up to the time `at_ms`. `revocations` names the newest revocation list.
    `corrections` has the new time that each correction of the ledger's time set, by its log index.
    """

    index: int
    hash: bytes
    at_ms: int
    recipients: tuple[str, ...]
    revocations: str
    corrections: dict[int, int] = {}

    def supersedes(self, snapshot: Snapshot) -> bool:
        """Whether a snapshot adds nothing to this log, and may bear a time that was corrected."""
        return bool(self.corrections) and snapshot.last_index <= self.index


class Segment(NamedTuple):
    """Log entries `first` to `last`. Segments of concurrent services may overlap."""

    timeline: Timeline
    first: int
    last: int

    @classmethod
    def parse(cls, timeline: Timeline, name: str) -> Segment | None:
        """The log segment with this object name; None if the name is not a segment's."""
        found = re.fullmatch(r"(\d{12})-(\d{12})\.gz\.age", name, re.ASCII)
        return cls(timeline, int(found[1]), int(found[2])) if found else None

    @property
    def path(self) -> str:
        """The log segment's path in the backup target."""
        return f"{self.timeline.path}/log/{self.first:012d}-{self.last:012d}.gz.age"


class Snapshot(NamedTuple):
    """The ledger at `last_index`, taken at `at_ms`. `upload` tells concurrent uploads apart.

    Its node may have been behind. The time up to which it is complete is in the `Manifest`.
    """

    timeline: Timeline
    last_index: int
    at_ms: int
    upload: str

    @classmethod
    def parse(cls, timeline: Timeline, name: str) -> Snapshot | None:
        """The snapshot with this folder name; None if the name is not a snapshot's."""
        found = re.fullmatch(r"(\d{12})-(\d{13})-([\da-f]{8})", name, re.ASCII)
        return cls(timeline, int(found[1]), int(found[2]), found[3]) if found else None

    @property
    def path(self) -> str:
        """The snapshot's folder in the backup target."""
        name = f"{self.last_index:012d}-{self.at_ms:013d}-{self.upload}"
        return f"{self.timeline.path}/snapshots/{name}"

    @property
    def incomplete(self) -> str:
        """The path of the backup object that marks this snapshot as partly uploaded or deleted.

        Exists during an upload or a deletion, when missing parts are not damage.
        """
        return f"{self.path}/incomplete"

    @property
    def manifest(self) -> str:
        """The path of the snapshot's manifest."""
        return f"{self.path}/manifest.json"

    def part(self, number: int) -> str:
        """The path of the snapshot's part with this number."""
        return f"{self.path}/{number:06d}.gz.age"


class Manifest(msgspec.Struct, frozen=True):
    """A snapshot's size before and after compression, and the SHA-256 of each stored part.

    It holds every payment up to `complete_ms`, and is `verified` if the service checked its
    content before storing this record. Release 9fc186a writes neither field, and ignores both.
    """

    size_bytes: int
    stored_bytes: int
    parts: tuple[str, ...]
    complete_ms: int | None = None
    verified: bool = False


class Catalogue(msgspec.Struct, frozen=True):
    """What the archive must hold, and the ledger's state when that was last read.

    Dates before `horizon` may have been deleted. `removed` counts the deleted records, and `kept`
    the old ones that stay, by reason. `has_backup` is false for a ledger in PostgreSQL.

    Format 1 has the least number of `records` in each date's objects. Under that format, an
    operator has accepted that `missing` records from before `incomplete_before` are not here.

    Format 2 has the `objects` of table ARCHIVED, of which some were `damaged` when they were read
    in `target`, last on `reread_date`. The loss of those in `accepted` is known to an operator.
    The ledger had no record left of the dates before `final_before`, except the `open_dates`.
    """

    format: int
    cluster_id: str
    records: dict[int, int] = {}
    horizon: int = 0
    removed: int = 0
    kept: dict[str, int] = {}
    missing: int = 0
    incomplete_before: int = 0
    has_backup: bool = False
    objects: dict[str, int] = {}
    damaged: set[str] = set()
    accepted: set[str] = set()
    final_before: int = 0
    open_dates: set[int] = set()
    reread_date: int = 0
    target: str = ""


class _Envelope(msgspec.Struct, frozen=True):
    crc32: int
    record: msgspec.Raw


def encode_record(record: Head | Manifest | Catalogue) -> bytes:
    """Encode a head record, snapshot manifest or archive catalogue as JSON with a checksum.

    Records are not encrypted, because the service has to read them.
    """
    content = msgspec.json.encode(record)
    return msgspec.json.encode(_Envelope(zlib.crc32(content), msgspec.Raw(content)))


def decode_record[T](content: bytes, kind: type[T]) -> T:
    """Decodes the result of `encode_record`. Raises `ValueError`."""
    envelope = msgspec.json.decode(content, type=_Envelope)
    if zlib.crc32(envelope.record) != envelope.crc32:
        raise ValueError("checksum mismatch")
    return msgspec.json.decode(envelope.record, type=kind)
