"""The ledger archive in a backup target: its format, and how it is extended (docs/retention.md)."""

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from deploy.backup import BackupError, ObjectCold, ObjectDamaged, layout
from deploy.backup.keys import Decryptor, Encryptor
from deploy.backup.layout import Catalogue
from deploy.backup.repository import Repository
from node.ledger.horizon import Horizon, date_after
from node.ledger.retention_policy import date_of_object, object_key
from node.storage import export

FORMAT: Final = 2
"""Raise it with every incompatible change, and add a fixture to tests/deploy/backup/fixtures."""

COUNTED_FORMAT: Final = 1
"""The catalogue of a ledger before log format 9, which only counts what it deletes."""

_OBJECT_FORMAT: Final = 1
_DATES: Final = "archive/dates"
_CATALOGUE: Final = "archive/catalogue.json"

Row = Mapping[str, Any]
"""A `record` or `closing` of node/storage/export.py."""


class ArchiveObject(NamedTuple):
    """Some rows of one business date, as the ledger had them. A newer copy has a later `stamp_ms`.

    `keys` identifies the recipients, and `digest` the stored bytes.
    """

    date: int
    stamp_ms: int
    records: int
    keys: str
    digest: str

    @classmethod
    def parse(cls, date: int, name: str) -> ArchiveObject | None:
        """Return the object with this name, or None if the name is not an archive object's."""
        pattern = r"(\d{13})-([1-9]\d{0,8})-([\da-f]{8})-([\da-f]{16})\.gz\.age"
        found = re.fullmatch(pattern, name, re.ASCII)
        return cls(date, int(found[1]), int(found[2]), found[3], found[4]) if found else None

    @property
    def key(self) -> str:
        """The object's key in table ARCHIVED."""
        return object_key(self.date, self.digest)

    @property
    def path(self) -> str:
        """The object's path in the backup target."""
        name = f"{self.stamp_ms:013d}-{self.records}-{self.keys}-{self.digest}"
        return f"{_DATES}/{self.date:08d}/{name}.gz.age"


def meta_line(date: int) -> bytes:
    """Build the first line of an object, or of the export of a date."""
    meta = {
        "kind": "meta",
        "format": export.FORMAT,
        "archive": _OBJECT_FORMAT,
        "business_date": date,
    }
    return msgspec.json.encode(meta)


def end_line(lines: int) -> bytes:
    """Build the last line, which follows `lines` others."""
    return msgspec.json.encode({"kind": "end", "lines": lines})


def accepted_loss(catalogue: Catalogue) -> tuple[int, int]:
    """Return how many records were accepted as lost, and the date that they are all before."""
    missing = catalogue.missing + sum(catalogue.objects[key] for key in catalogue.accepted)
    before = date_after(map(date_of_object, catalogue.accepted))
    return missing, max(catalogue.incomplete_before, before)


class Archive:
    """One cluster's archive. Methods raise as those of `Repository` do.

    Objects never change. The catalogue accounts for them, so that a lost one is noticed.
    """

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._target = repository.target
        self.url = repository.url

    def exists(self) -> bool:
        """Whether anything has been archived here."""
        return self._target.get(_CATALOGUE) is not None or bool(self.dates())

    def has_backup(self) -> bool:
        """Whether the target also holds a backup."""
        return bool(self._repository.timelines())

    def find_catalogue(self) -> Catalogue | None:
        """Read the catalogue, if there is one."""
        return None if self._target.get(_CATALOGUE) is None else self.catalogue()

    def catalogue(self) -> Catalogue:
        """Read the catalogue."""
        with self._repository.reading(_CATALOGUE) as content:
            found = layout.decode_record(content, Catalogue)
        if found.format not in (COUNTED_FORMAT, FORMAT):
            raise BackupError(
                f"{self.url}/{_CATALOGUE}: archive format {found.format}, but this release reads "
                f"up to format {FORMAT}"
            )
        return found

    def dates(self) -> list[int]:
        """List the business dates that have a folder."""
        names = self._target.children(_DATES)
        return [int(name) for name in names if re.fullmatch(r"\d{8}", name, re.ASCII)]

    def objects(self, date: int) -> list[ArchiveObject]:
        """List a date's objects, oldest first."""
        names = self._target.children(f"{_DATES}/{date:08d}")
        return [each for name in names if (each := ArchiveObject.parse(date, name))]

    def count(self, date: int) -> int:
        """Count the records in a date's objects. A key that is in two of them counts twice."""
        return sum(each.records for each in self.objects(date))

    def read(self, stored: ArchiveObject, keys: Decryptor) -> list[bytes]:
        """Download and decrypt an object, and return the JSON lines of its rows."""
        with self._repository.reading(stored.path) as content:
            if _digest(content) != stored.digest:
                raise ValueError("its SHA-256 differs from its name")
            try:
                lines = keys.decrypt(content).splitlines()
            except ValueError as problem:
                raise ObjectDamaged(
                    f"none of the given keys decrypts {self.url}/{stored.path}: {problem}"
                ) from problem
            if lines[:1] != [meta_line(stored.date)] or lines[-1] != end_line(len(lines) - 1):
                raise ValueError(f"it is not a complete archive of {stored.date}")
            return lines[1:-1]

    def is_damaged(self, stored: ArchiveObject) -> bool:
        """Whether an object's bytes differ from its name. One in cold storage counts as intact."""
        try:
            return _digest(self._target.get(stored.path) or b"") != stored.digest
        except ObjectCold:
            return False

    def put(self, date: int, stamp_ms: int, rows: Sequence[Row], keys: Encryptor) -> ArchiveObject:
        """Store rows as a new object, then read it back, decrypt it and compare every row."""
        lines = list(map(msgspec.json.encode, rows))
        encryptor, decryptor = keys.with_temporary_key()
        content = encryptor.encrypt(
            b"\n".join([meta_line(date), *lines, end_line(len(lines) + 1), b""])
        )
        records = sum(row["kind"] == "record" for row in rows)
        stored = ArchiveObject(date, stamp_ms, records, keys.fingerprint, _digest(content))
        self._target.put(stored.path, content)
        try:
            if self.read(stored, decryptor) != lines:
                raise ObjectDamaged(f"{self.url}/{stored.path} does not read back as written")
        except ObjectDamaged:
            self._target.delete([stored.path])  # its rows stay in the ledger
            raise
        return stored

    def register(
        self, dates: Iterable[int], horizon: Horizon, kept: dict[str, int] | None = None
    ) -> None:
        """Add the new objects of `dates`, and the ledger's state, to a catalogue of format 1."""
        known = self.catalogue()
        counts = {date: max(self.count(date), known.records.get(date, 0)) for date in dates}
        self.put_catalogue(
            msgspec.structs.replace(
                known,
                records=known.records | counts,
                horizon=max(known.horizon, horizon.date),
                removed=horizon.removed,
                kept=known.kept if kept is None else kept,
            )
        )

    def put_catalogue(self, catalogue: Catalogue) -> None:
        """Replace the catalogue. If a concurrent update is lost, it describes an earlier state."""
        self._target.put(_CATALOGUE, layout.encode_record(catalogue))


def _digest(content: bytes) -> str:
    """Identify the stored bytes of an object."""
    return hashlib.sha256(content).hexdigest()[:16]
