"""The ledger archive in a backup target: its format, and how it is extended (docs/retention.md)."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from deploy.backup import BackupError, ObjectDamaged, layout
from deploy.backup.keys import Decryptor, Encryptor
from deploy.backup.layout import Catalogue
from deploy.backup.repository import Repository
from node.ledger.horizon import Horizon, round_up_to_date
from node.storage import export

FORMAT: Final = 1
"""Raise it with every incompatible change, and add a fixture to tests/deploy/backup/fixtures."""

_DATES: Final = "archive/dates"
_CATALOGUE: Final = "archive/catalogue.json"

Row = Mapping[str, Any]
"""A `record` or `closing` of node/storage/export.py."""


class ArchiveObject(NamedTuple):
    """Some rows of one business date, as the ledger had them at `stamp_ms`.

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
    def path(self) -> str:
        """The object's path in the backup target."""
        name = f"{self.stamp_ms:013d}-{self.records}-{self.keys}-{self.digest}"
        return f"{_DATES}/{self.date:08d}/{name}.gz.age"


def meta_line(date: int) -> bytes:
    """Build the first line of an object, or of the export of a date."""
    meta = {"kind": "meta", "format": export.FORMAT, "archive": FORMAT, "business_date": date}
    return msgspec.json.encode(meta)


def end_line(lines: int) -> bytes:
    """Build the last line, which follows `lines` others."""
    return msgspec.json.encode({"kind": "end", "lines": lines})


class Archive:
    """One cluster's archive. Methods raise as those of `Repository` do.

    Objects never change. The catalogue counts their records, so that a lost one is noticed.
    """

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._target = repository.target
        self.url = repository.url

    def exists(self) -> bool:
        """Whether anything has been archived here."""
        return self._target.get(_CATALOGUE) is not None or bool(self.dates())

    def catalogue(self) -> Catalogue:
        """Read the catalogue."""
        with self._repository.reading(_CATALOGUE) as content:
            found = layout.decode_record(content, Catalogue)
        if found.format != FORMAT:
            raise BackupError(
                f"{self.url}/{_CATALOGUE}: archive format {found.format}, but this release reads "
                f"format {FORMAT}"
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

    def put(self, date: int, stamp_ms: int, rows: Sequence[Row], keys: Encryptor) -> None:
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

    def claim(self, cluster_id: str, horizon: Horizon, accepted: int) -> None:
        """Check that the archive is this ledger's, and has all that the ledger has deleted.

        It may lack `accepted` records. The catalogue then tells readers which dates they may be of.
        """
        is_new = self._target.get(_CATALOGUE) is None
        known = Catalogue(FORMAT, cluster_id) if is_new else self.catalogue()
        # A ledger that was moved to another engine has a new id, but keeps its horizon.
        is_related = horizon.date or cluster_id in (known.cluster_id, *self._repository.restores())
        if not is_related:
            raise BackupError(
                f"{self.url} holds the archive of cluster id {known.cluster_id}, and {cluster_id} "
                "was not restored from it: use another target"
            )
        counts = {date: count for date in self.dates() if (count := self.count(date))}
        lost = {date: count - counts.get(date, 0) for date, count in known.records.items()}
        lost = {date: count for date, count in lost.items() if count > 0}
        missing, before = known.missing + sum(lost.values()), known.incomplete_before
        if lost:
            before = max(before, round_up_to_date(max(lost) + 1))
        if (unexplained := horizon.removed - sum(counts.values())) > missing:
            missing, before = unexplained, max(before, horizon.date)
        if missing > max(known.missing, accepted):
            raise ObjectDamaged(
                f"the archive in {self.url} lacks {missing:,} records from before {before}: "
                "it is not mounted, objects were lost, or a service archives to another target"
            )
        self._put_catalogue(
            msgspec.structs.replace(
                known,
                cluster_id=cluster_id,
                records=counts,
                missing=missing,
                incomplete_before=before,
                has_backup=bool(self._repository.timelines()),
            )
        )

    def register(
        self, dates: Iterable[int], horizon: Horizon, kept: dict[str, int] | None = None
    ) -> None:
        """Update the catalogue with the new objects of `dates`, and with the ledger's state."""
        known = self.catalogue()
        counts = {date: max(self.count(date), known.records.get(date, 0)) for date in dates}
        self._put_catalogue(
            msgspec.structs.replace(
                known,
                records=known.records | counts,
                horizon=max(known.horizon, horizon.date),
                removed=horizon.removed,
                kept=known.kept if kept is None else kept,
            )
        )

    def _put_catalogue(self, catalogue: Catalogue) -> None:
        """Replace the catalogue. If a concurrent update is lost, it only counts too few records."""
        self._target.put(_CATALOGUE, layout.encode_record(catalogue))


def _digest(content: bytes) -> str:
    """Identify the stored bytes of an object."""
    return hashlib.sha256(content).hexdigest()[:16]
