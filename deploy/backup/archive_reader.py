"""Finds, exports and verifies archived records. What cannot be read is always an error."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import msgspec

from deploy.backup import BackupError, ObjectCold, ObjectDamaged
from deploy.backup.archive import (
    COUNTED_FORMAT,
    Archive,
    ArchiveObject,
    Row,
    accepted_loss,
    end_line,
    meta_line,
)
from deploy.backup.keys import Decryptor
from deploy.backup.scratch import scratch_database
from node.ledger.retention_policy import date_of_object
from node.ledger.tables import business_date_of


class _RowName(msgspec.Struct, gc=False):
    """What identifies a row of the archive."""

    kind: str
    key: str


_decode_name = msgspec.json.Decoder(_RowName).decode


AskLedger = Callable[[str, int], Mapping[str, int]]
"""Takes an archive's cluster id and a date, and returns that date's rows of table ARCHIVED."""


class ArchiveReader:
    """Reads each key once, in its newest version. Methods raise `BackupError`."""

    def __init__(self, archive: Archive) -> None:
        if not archive.exists():
            raise ObjectDamaged(f"{archive.url} holds no archive")
        self._archive = archive
        self.catalogue = archive.catalogue()  # first, so that listings have all that it counts
        self.cold_objects = 0
        """The objects that `verify` could not read because of their storage class."""
        self._expected: dict[int, dict[str, int]] = defaultdict(dict)
        self.expect(self.catalogue.objects)

    def expect(self, objects: Mapping[str, int]) -> None:
        """Also require the objects that a ledger lists in table ARCHIVED."""
        for key, records in objects.items():
            self._expected[date_of_object(key)][key] = records

    def dates(self) -> list[int]:
        """List the dates that have objects, or should have."""
        return sorted({*self._archive.dates(), *self.catalogue.records, *self._expected})

    def objects(self, date: int) -> list[ArchiveObject]:
        """List a date's objects, oldest first. Raises `ObjectDamaged` for an unaccepted loss."""
        found = self._usable_objects(date)
        accounted = self.catalogue.accepted.union(each.key for each in found)
        expected = self._expected.get(date, {})
        lost = max(
            sum(records for key, records in expected.items() if key not in accounted),
            self.catalogue.records.get(date, 0) - sum(each.records for each in found),
        )
        if lost:
            raise ObjectDamaged(
                f"objects of {date} with {lost:,} records are missing from {self._archive.url}, "
                "or damaged"
            )
        return found

    def _usable_objects(self, date: int) -> list[ArchiveObject]:
        """List a date's objects, without those that the service found damaged and still are."""
        return [
            each
            for each in self._archive.objects(date)
            if each.key not in self.catalogue.damaged or not self._archive.is_damaged(each)
        ]

    def require_all_deleted(self) -> None:
        """Raise `ObjectDamaged` if a catalogue of format 1 counts more deletions than records."""
        catalogue = self.catalogue
        if catalogue.format != COUNTED_FORMAT:
            return
        expected = catalogue.removed - catalogue.missing
        # The catalogue may count too few, so only a listing can show a shortfall.
        if expected > sum(catalogue.records.values()) and (
            (lacking := expected - sum(map(self._archive.count, self._archive.dates()))) > 0
        ):
            raise ObjectDamaged(
                f"{self._archive.url} lacks {lacking:,} records that the ledger has deleted: "
                "a service may have archived them to another target"
            )

    def require_complete(self, date: int) -> None:
        """Raise `BackupError` unless the archive has every deleted record of a date."""
        url, catalogue = self._archive.url, self.catalogue
        if date >= catalogue.horizon:
            raise BackupError(f"{url} has not archived {date} yet: ask the ledger")
        if date < catalogue.incomplete_before:
            raise ObjectDamaged(
                f"{url} lacks {catalogue.missing:,} records from before "
                f"{catalogue.incomplete_before}, which may be of {date}"
            )
        if date in map(date_of_object, catalogue.accepted):
            raise ObjectDamaged(f"{url} lacks records of {date}, whose loss was accepted")
        self.require_all_deleted()

    def _may_grow(self, date: int) -> bool:
        """Whether the ledger may have deleted records of a date since the catalogue was written.

        Format 1 does not record that, and is taken to be current.
        """
        catalogue = self.catalogue
        return catalogue.format != COUNTED_FORMAT and (
            date >= catalogue.final_before or date in catalogue.open_dates
        )

    def find(self, key: str, keys: Decryptor, ask_ledger: AskLedger) -> list[Row]:
        """Return a key's record and those of its approved follow-ups, or [] if none was deleted.

        This may be an older copy of the archive, so only the ledger knows a date that may grow.
        """
        date = business_date_of(key)
        if (record := self._find_record(key, keys)) is None:
            self.require_complete(date)
            if self._may_grow(date):
                self.expect(ask_ledger(self.catalogue.cluster_id, date))
                record = self._find_record(key, keys)
        if record is None:
            return []
        found = [record]
        for each in record.get("follow_ups", ()):
            if (follow_up := self._find_record(each, keys)) is None:
                raise ObjectDamaged(f"{self._archive.url} lacks {each}, a follow-up of {key}")
            found.append(follow_up)
        return found

    def export(
        self, date: int, keys: Decryptor, scratch: Path, *, partial: bool = False
    ) -> Iterator[bytes]:
        """Yield a date's rows as the JSON lines of an export, once all objects have been read.

        With `partial`, the date may be one whose loss of records has been accepted.
        """
        if not partial or date >= self.catalogue.horizon:
            self.require_complete(date)
        if not (objects := self.objects(date)):
            raise BackupError(
                f"{self._archive.url} has no record of {date}. The ledger may still have some"
            )
        with scratch_database(scratch) as rows:
            rows.execute("CREATE TABLE rows (kind, key, line, PRIMARY KEY (kind DESC, key))")
            for stored in objects:
                rows.executemany("REPLACE INTO rows VALUES (?, ?, ?)", self._rows(stored, keys))
            yield meta_line(date)
            count = 1
            for (line,) in rows.execute("SELECT line FROM rows ORDER BY kind DESC, key"):
                yield line
                count += 1
            yield end_line(count)

    def verify(
        self, keys: Decryptor, scratch: Path, removed: int, report: Callable[[ObjectDamaged], None]
    ) -> int:
        """Read every object, report damage, and return the number of different records.

        `removed` is the number of records that the ledger is known to have deleted.
        """
        total = 0
        unread = accepted_loss(self.catalogue)[0]
        for date in self.dates():
            try:
                self.objects(date)
            except ObjectDamaged as problem:
                report(problem)
            with scratch_database(scratch) as seen:
                seen.execute("CREATE TABLE seen (key PRIMARY KEY) WITHOUT ROWID")
                for stored in self._usable_objects(date):
                    try:
                        rows = self._rows(stored, keys)
                    except ObjectCold:
                        self.cold_objects += 1
                        unread += stored.records
                        continue
                    except ObjectDamaged as problem:
                        report(problem)
                        continue
                    records = [(key,) for kind, key, _ in rows if kind == "record"]
                    seen.executemany("REPLACE INTO seen VALUES (?)", records)
                total += seen.execute("SELECT count(*) FROM seen").get
        removed = max(removed, self.catalogue.removed)
        if total + unread < removed:
            text = f"the ledger has deleted {removed:,} records, but the archive holds {total:,}"
            report(ObjectDamaged(text))
        return total

    def _find_record(self, key: str, keys: Decryptor) -> Row | None:
        """Return the newest version of a record, or None."""
        quoted = msgspec.json.encode(key)
        for stored in reversed(self.objects(business_date_of(key))):
            for line in self._archive.read(stored, keys):
                if quoted in line and self._name_of(stored, line) == _RowName("record", key):
                    record: Row = msgspec.json.decode(line)
                    return record
        return None

    def _rows(self, stored: ArchiveObject, keys: Decryptor) -> list[tuple[str, str, bytes]]:
        """Return the kind, key and line of each row of an object."""
        names = ((self._name_of(stored, line), line) for line in self._archive.read(stored, keys))
        return [(name.kind, name.key, line) for name, line in names]

    def _name_of(self, stored: ArchiveObject, line: bytes) -> _RowName:
        """Decode the kind and key of a line."""
        try:
            return _decode_name(line)
        except ValueError as problem:
            where = f"{self._archive.url}/{stored.path}"
            raise ObjectDamaged(f"{where} is corrupt: {problem}") from problem
