"""What a restore may do: whether it may reach acquirers, and which reference numbers it reuses."""

from dataclasses import dataclass

from deploy.backup import BackupError
from deploy.backup.install import Destination
from deploy.local.line_record import ALLOW_FLAG, LineRecord
from deploy.topology import Topology


@dataclass(frozen=True, slots=True)
class RestoreRules:
    """The rules for one restore into `topology`.

    Attributes:
        source_cluster: The cluster that was backed up. None for a snapshot file, which names none.
        read_only: The restore is not recorded in the backup.
    """

    topology: Topology
    source_cluster: str | None
    read_only: bool

    @property
    def may_be_rehearsal(self) -> bool:
        """Whether this looks like a rehearsal on a spare cluster of another name."""
        return self.read_only and self.source_cluster != self.topology.cluster

    def lines_after(self, before: LineRecord, *, is_in_place: bool, is_allowed: bool) -> LineRecord:
        """Return the restored ledger's record of its lines.

        `before` is the destination's record, and `is_in_place` says that the destination held the
        backup's current ledger. Only then is the original known not to serve elsewhere.
        Raises `BackupError` or `ClusterError` if the ledger would reach the wrong acquirer.
        """
        topology = self.topology
        is_original = is_in_place and not self.read_only and not before.is_copy
        if topology.real_acquirers and not (is_original or is_allowed):
            raise BackupError(
                f"{topology.cluster} is linked to the real acquirer {topology.real_acquirers[0]}, "
                "and would reverse the payments that were pending in the backup. Rehearse on a "
                "topology without it. If the cluster that was backed up is gone for good, "
                f"pass {ALLOW_FLAG}"
            )
        record = before if is_in_place else LineRecord(is_copy=not is_allowed)
        record.check(topology, is_allowed=is_allowed)
        return record.using(topology)

    def used_serial(self, replaced: Destination | None, after_reference: int | None) -> int:
        """Return the highest reference serial that is known to be used, apart from the backup's.

        `replaced` is the stopped destination whose data the restore replaces, if any.
        """
        # Repeated rehearsals on one spare cluster must not use up its reference numbers. A snapshot
        # file may be the cluster's own, so the numbers on its disks count.
        is_rehearsal = self.may_be_rehearsal and self.source_cluster is not None
        on_disks = 0 if replaced is None or is_rehearsal else replaced.highest_serial()
        return max(on_disks, after_reference or 0)
