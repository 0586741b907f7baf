"""Proves that an archive has all that its ledger has deleted, before more is deleted (A7)."""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from msgspec.structs import replace

from deploy.backup import ObjectDamaged
from deploy.backup.archive import COUNTED_FORMAT, FORMAT, Archive, ArchiveObject, accepted_loss
from deploy.backup.layout import Catalogue
from node.ledger.horizon import Calendar, Horizon, date_after
from node.ledger.retention_policy import date_of_object

REREAD_DATES: Final = 90
"""Each object is read again once in this many dates."""


class RecordsLost(ObjectDamaged):
    """An archive lacks `missing` records from before a date."""

    def __init__(self, url: str, missing: int, before: int) -> None:
        super().__init__(
            f"the archive in {url} lacks {missing:,} records from before {before}: "
            "it is not mounted, it is an older or partial copy, or objects were lost or damaged"
        )
        self.missing = missing


class ArchiveCheck:
    """Compares the archive, as it is when this is created, with a ledger that was read earlier.

    The archive may lack `accepted` records. Methods raise `RecordsLost` if it lacks more.
    """

    def __init__(self, archive: Archive, horizon: Horizon, cluster_id: str, accepted: int) -> None:
        self._archive = archive
        self._horizon = horizon
        self._target = horizon.policy.target if horizon.policy else ""
        self._cluster_id = cluster_id
        self._accepted = accepted
        found = archive.find_catalogue()
        self._has_catalogue = found is not None
        self._known = found or Catalogue(FORMAT, cluster_id)
        self.stored = {each.key: each for date in archive.dates() for each in archive.objects(date)}

    def compare_counts(self) -> Catalogue:
        """Check a ledger that has only counted its deletions, and return a catalogue for it."""
        known = self._known
        counts: Counter[int] = Counter()
        for each in self.stored.values():
            counts[each.date] += each.records
        lost = Counter(known.records) - counts
        missing = known.missing + lost.total()
        before = max(known.incomplete_before, date_after(lost))
        unexplained = self._horizon.removed - counts.total()
        if self._has_catalogue and known.horizon < self._horizon.date:
            # An older copy, since a horizon is registered first. Duplicates must not hide its loss.
            unexplained = max(unexplained, missing + self._horizon.removed - known.removed)
        if unexplained > missing:
            missing = unexplained
            before = max(before, self._horizon.date)
        if missing > max(known.missing, self._accepted):
            raise RecordsLost(self._archive.url, missing, before)
        return Catalogue(
            COUNTED_FORMAT,
            self._cluster_id,
            records=dict(counts),
            horizon=known.horizon,
            removed=known.removed,
            kept=known.kept,
            missing=missing,
            incomplete_before=before,
            has_backup=self._archive.has_backup(),
            target=self._archive.url,
        )

    def compare_objects(self, objects: dict[str, int], today: int) -> Catalogue:
        """Check that the `objects` of table ARCHIVED are stored, and return a catalogue with them.

        A loss is written to the catalogue before it is raised, so that readers know of it.
        """
        known = self._known
        origin = self._horizon.archive
        assert origin, "the ledger lists objects only once it has adopted the archive"
        present = {key: each for key, each in self.stored.items() if key in objects}
        damaged = self._find_damaged(present, today)
        lost = (objects.keys() - present.keys()) | damaged
        # After a restore, a date that had left the ledger can be back in it.
        changed = {date_of_object(key) for key, _ in known.objects.items() ^ objects.items()}
        catalogue = Catalogue(
            FORMAT,
            origin.cluster_id,
            horizon=max(self._horizon.date, date_after(map(date_of_object, self.stored))),
            removed=self._horizon.removed,
            kept=known.kept,
            missing=origin.missing,
            incomplete_before=origin.incomplete_before,
            has_backup=self._archive.has_backup(),
            objects=objects,
            damaged=damaged,
            accepted=lost,
            final_before=min(known.final_before, self._horizon.date),
            open_dates=known.open_dates | changed,
            reread_date=today,
            target=self._target,
        )
        missing, before = accepted_loss(catalogue)
        if lost <= known.accepted or missing <= self._accepted:
            return catalogue
        if self._has_catalogue:  # otherwise this may be a mount point without its disk
            self._archive.put_catalogue(replace(catalogue, accepted=lost & known.accepted))
        raise RecordsLost(self._archive.url, missing, before)

    def _find_damaged(self, present: Mapping[str, ArchiveObject], today: int) -> set[str]:
        """Read a sample of the objects, and the whole archive if that shows new damage."""

        def damaged_among(keys: Collection[str]) -> set[str]:
            """Return the keys of those objects whose content has changed."""
            return {key for key in keys if self._archive.is_damaged(present[key])}

        sample = self._choose_sample(present, today)
        damaged = damaged_among(sample)
        if damaged - self._known.damaged:
            damaged |= damaged_among(present.keys() - sample)
        return damaged

    def _choose_sample(self, present: Mapping[str, ArchiveObject], today: int) -> set[str]:
        """Choose the objects that were damaged, the newest one, and today's share of the others.

        An archive that was copied from another target is read in full.
        """
        known = self._known
        if known.target not in ("", self._target):
            return set(present)
        sample = present.keys() & known.damaged
        if present:
            sample.add(max(present, key=lambda key: present[key].stamp_ms))
        if known.reread_date != today:
            turn = Calendar().start_of(today) // Calendar().day_ms % REREAD_DATES
            sample.update(
                key for key, each in present.items() if int(each.digest, 16) % REREAD_DATES == turn
            )
        return sample
