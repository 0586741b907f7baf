"""Lists the payments that a restore leaves out, in the format of a forced failover's list."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path

import msgspec

from deploy.backup import BackupError
from deploy.backup.keys import Decryptor
from deploy.backup.layout import Timeline
from deploy.backup.repository import Repository
from deploy.backup.restore import BackupReader, Restored
from deploy.operations import forced_promotion
from deploy.operations.forced_promotion import LossReport
from node.audit import possible_command_line, unapplied_command_lines
from node.ledger.commands import Type, decode_batch
from node.replication.log import Entry
from node.storage import StoreRefused
from node.storage.comparison import LedgerFile, open_ledger
from node.storage.export import record_fields


class LeftOut:
    """Compares a restored ledger with the rest of its backup, and with the disks that it replaces.

    A source that cannot be read never stops the restore. It is named in `gaps` instead.
    """

    def __init__(self, restored: Restored, backup: tuple[Repository, Decryptor] | None) -> None:
        self.gaps: list[str] = []
        self._restored = restored
        self._backup = backup
        self._listed: dict[str, set[tuple[str, int]]] = {}
        """By key, the reference number and time of each listed record."""
        self._possible: dict[str, str] = {}

    def write(self, disks: Sequence[Path], path: Path) -> LossReport:
        """Writes the payments that a backup restore would lose to `path`, if there are any.

        `disks` are stopped nodes' databases.
        """
        image, index = self._restored.image, self._restored.index
        with self._noting_gaps("the list was not written"), open_ledger(image) as kept:
            sources = self._from_backup(kept), self._from_disks(kept, disks), self._uncertain()
            lines = chain(*sources)
            if first := next(lines, None):
                return forced_promotion.write(index, chain([first], lines), path)
        return LossReport(index, 0, 0)

    def _from_backup(self, kept: LedgerFile) -> Iterator[str]:
        """Yields the backed-up payments that the restored ledger lacks, as JSON lines."""
        if self._backup is None or self._restored.timeline is None:
            return
        repository, keys = self._backup
        for timeline in repository.timelines():
            if timeline >= self._restored.timeline:
                with self._noting_gaps(f"timeline {timeline.number}"):
                    yield from self._from_timeline(kept, repository, keys, timeline)

    def _from_timeline(
        self, kept: LedgerFile, repository: Repository, keys: Decryptor, timeline: Timeline
    ) -> Iterator[str]:
        """Yields the payments in one of the backup's log histories that the restore lacks."""
        reader = BackupReader(repository, keys, self._add_gap, lambda line: None)
        segments, snapshots = repository.segments(timeline), repository.snapshots(timeline)
        end = max([0, *(s.last for s in segments), *(s.last_index for s in snapshots)])
        compared = self._restored.index if timeline == self._restored.timeline else 0
        reader.head(timeline)  # raises for a wrong key
        if snapshots and compared < end:
            folder = self._restored.image.parent / "later"
            folder.mkdir(exist_ok=True)
            with self._noting_gaps(f"timeline {timeline.number}"):
                with reader.rebuild(snapshots[::-1], None, folder) as image:
                    file, index = image.file, image.meta.applied_index
                yield from self._missing_records(kept, file)
                compared = max(compared, index)
        # Entries after a gap in the log cannot be replayed, so their outcome is unknown.
        for segment in segments:
            if segment.last > compared:
                with reader.reporting():
                    entries = repository.read_segment(segment, keys)
                    self._add_possible(kept, (each for each in entries if each.index > compared))

    def _from_disks(self, kept: LedgerFile, disks: Sequence[Path]) -> Iterator[str]:
        """Yields the payments that exist only on the node disks that the restore replaces.

        Reads the disk with the newest log, or else the next one.
        """
        ends = {}
        for file in disks:
            with self._noting_gaps("a replaced disk"), open_ledger(file) as ledger:
                ends[file] = ledger.log_end()
        for file in sorted(ends, key=ends.__getitem__, reverse=True):
            with self._noting_gaps("a replaced disk"):
                yield from self._missing_records(kept, file)
                return

    def _missing_records(self, kept: LedgerFile, file: Path) -> Iterator[str]:
        """Yields as JSON the payments in database `file` that the restored database lacks.

        Each payment is yielded only once, even across files.
        """
        with open_ledger(file) as ledger:
            if (horizon := ledger.horizon).start_ms > self._restored.last_entry_ms:
                self._add_gap(
                    f"business dates before {horizon.date} are archived, so their payments after "
                    "the restored point are not listed: see `kessai backup archive export`"
                )
            for record in ledger.records_missing_from(kept):
                receipt = record.receipt
                listed = self._listed.setdefault(receipt.key, set())
                if (receipt.rrn, receipt.settled_at_ms) not in listed:
                    listed.add((receipt.rrn, receipt.settled_at_ms))
                    yield msgspec.json.encode(record_fields(record)).decode()
            pending = ledger.pending_payments
            for key in sorted(
                pending.keys() - kept.pending_payments.keys() - set(kept.known_keys(pending))
            ):
                self._possible[key] = possible_command_line(pending[key], ledger.applied_index)
            self._add_possible(kept, ledger.unapplied_entries())

    def _add_possible(self, kept: LedgerFile, entries: Iterable[Entry]) -> None:
        """Remembers the payment requests in log `entries` that the restored database lacks.

        They may have settled, so they are reported as possibly lost. That includes a payment which
        is still pending in the restored database, if an entry holds its acquirer's result.
        """
        for entry in entries:
            lines = {
                msgspec.json.decode(line)["key"]: line for line in unapplied_command_lines(entry)
            }
            if entry.payload:
                for command in decode_batch(entry.payload).commands:
                    payment = kept.pending_payments.get(command.original_key)
                    if payment is not None and command.type == Type.RESOLVE:
                        lines[payment.key] = possible_command_line(payment, entry.index)
            known = kept.known_keys(lines)
            self._possible.update((key, line) for key, line in lines.items() if key not in known)

    def _uncertain(self) -> Iterator[str]:
        """Yields a JSON line per backed-up request whose outcome is unknown.

        Requests that are already listed as lost payments are skipped.
        """
        yield from (line for key, line in self._possible.items() if key not in self._listed)

    def _add_gap(self, problem: object) -> None:
        """Records a reason why the list of omitted payments may be incomplete."""
        if str(problem) not in self.gaps:
            self.gaps.append(str(problem))

    @contextmanager
    def _noting_gaps(self, source: str) -> Iterator[None]:
        """Catches a read failure in the block, and notes that the lost payments list is partial."""
        try:
            yield
        except (BackupError, StoreRefused, OSError) as problem:
            self._add_gap(f"{source}: {problem}")
