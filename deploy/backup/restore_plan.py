"""A restore in two steps: `plan_restore` checks and rebuilds, and `RestorePlan.apply` installs."""

import dataclasses
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from deploy.backup import BackupError
from deploy.backup.install import Destination, OnDamage
from deploy.backup.keys import Decryptor
from deploy.backup.left_out import LeftOut
from deploy.backup.repository import Repository
from deploy.backup.restore import BackupReader, Restored, from_snapshot_file
from deploy.backup.restore_rules import RestoreRules
from deploy.backup.retained import RetainedState
from deploy.clusters import ClusterError
from deploy.local.line_record import LineRecord, LineRecordFile
from deploy.operations import original_time
from deploy.operations.forced_promotion import LossReport
from deploy.topology import Topology
from node.storage import StoreRefused
from node.storage.restore import snapshot_cluster_id

Source = tuple[Repository, Decryptor] | Path
"""A backup with its private keys, or a snapshot file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions:
    """The options of `kessai backup restore` that have the same names."""

    until: datetime | None
    timeline: int | None
    replace: bool
    out: Path | None
    read_only: bool
    after_reference: int | None
    allow_real_acquirers: bool
    send_original_time: bool
    dry_run: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RestorePlan:
    """A ledger that is rebuilt in a scratch folder, and what installing it means.

    Attributes:
        repository: The backup that it came from. None for a snapshot file.
        lines: Its record of its acquirers, for `lines_file`.
        loss: The later payments that it leaves out.
        gaps: Why that list may be incomplete.
        refusal: Why the destination cannot take it. Only the plan of a dry run can have one.
    """

    options: RestoreOptions
    repository: Repository | None
    destination: Destination
    restored: Restored
    state: RetainedState
    lines: LineRecord
    lines_file: LineRecordFile
    loss: LossReport
    gaps: list[str]
    refusal: str

    @property
    def may_drop_payments(self) -> bool:
        """Whether it replaces a cluster's data, and leaves out approved payments or cannot tell."""
        return self.options.replace and bool(self.loss.approved or self.loss.possible or self.gaps)

    def apply(self) -> None:
        """Record the restore, and install the ledger. Raises `StartFailed` if it is installed."""
        assert not self.options.dry_run
        restored = self.restored
        if self.repository is not None and not self.options.read_only:
            try:
                self.repository.record_restore(
                    restored.cluster_id,
                    restored.start_index,
                    takes_lines=self.options.allow_real_acquirers,
                )
            except BackupError as problem:
                raise BackupError(
                    f"{problem}; --read-only restores without this record"
                ) from problem
        if self.options.out is None:
            self.lines_file.write(self.lines)
        self.destination.install(restored.image, self.state)


def plan_restore(
    source: Source,
    topology: Topology,
    destination: Destination,
    options: RestoreOptions,
    *,
    cluster_root: Path,
    scratch: Path,
    on_damage: OnDamage,
    report: Callable[[str], None],
) -> RestorePlan:
    """Run every safety check, rebuild the ledger in `scratch`, and list what it leaves out.

    Neither the backup nor a node's data changes. The checks that need no download come first.
    Raises `BackupError`, `ClusterError` or `StoreRefused`.
    """
    backup = None if isinstance(source, Path) else source
    repository = backup[0] if backup else None
    rules = RestoreRules(
        topology, repository.label().cluster if repository else None, options.read_only
    )
    refusal = _check(destination, options.dry_run)
    lines_file = LineRecordFile(cluster_root, topology)
    lines = rules.lines_after(
        lines_file.read(),
        is_in_place=destination.former_id() in _current_ledgers(source),
        is_allowed=options.allow_real_acquirers,
    )
    state = destination.retained_state(on_damage, start_etcd=not options.dry_run)
    replaced = destination if options.replace and not refusal else None
    used_serial = rules.used_serial(replaced, options.after_reference)
    if isinstance(source, Path):
        restored = from_snapshot_file(source, scratch, used_serial)
    else:
        until_ms = round(options.until.timestamp() * 1000) if options.until else None
        reader = BackupReader(*source, on_damage, report)
        restored = reader.restore(options.timeline, until_ms, scratch, used_serial=used_serial)
    if restored.lacks_payment_times and not options.send_original_time:
        original_time.check_restore(topology)
    state.add_revocations(restored.revoked)
    restored = dataclasses.replace(restored, revoked=state.revoked)
    left_out = LeftOut(restored, backup)
    path = _list_path(options.out or cluster_root / "given-up", options.dry_run)
    loss = _list_left_out(left_out, destination, path, report)
    return RestorePlan(
        options=options,
        repository=repository,
        destination=destination,
        restored=restored,
        state=state,
        lines=lines,
        lines_file=lines_file,
        loss=loss,
        gaps=left_out.gaps,
        refusal=refusal,
    )


def _current_ledgers(source: Source) -> set[str]:
    """Return the ids of the ledgers that a restore from `source` may replace in place."""
    if isinstance(source, Path):
        return {snapshot_cluster_id(source)} - {""}
    repository, _ = source
    return repository.current_ledgers()


def _check(destination: Destination, dry_run: bool) -> str:
    """Raise if the destination is in use. A preview returns the reason instead."""
    try:
        destination.check()
    except (ClusterError, StoreRefused) as problem:
        if not dry_run:
            raise
        return str(problem)
    return ""


def _list_path(folder: Path, dry_run: bool) -> Path:
    """Return a path for the list of lost payments that overwrites no earlier list."""
    stem = time.strftime("restore-%Y%m%d-%H%M%S")
    suffix = "-preview.jsonl" if dry_run else ".jsonl"
    while (folder / f"{stem}{suffix}").exists():
        stem += "+"
    return folder / f"{stem}{suffix}"


def _list_left_out(
    left_out: LeftOut, destination: Destination, path: Path, report: Callable[[str], None]
) -> LossReport:
    """Writes a file that lists the payments made after the point that a backup is restored to."""
    report("looking for later payments")
    disks = destination.replaced_disks()
    if disks is None:
        left_out.gaps.append("the nodes' disks were not read: they are in use or on other hosts")
    loss = left_out.write(disks or [], path)
    report(f"Left out: {loss.words()}" if loss.path else "No later payment was found.")
    return loss
