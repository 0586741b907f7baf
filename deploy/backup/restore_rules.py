"""What a restore may do: whether it may reach acquirers, and which reference numbers it reuses."""

from __future__ import annotations

from dataclasses import dataclass

from deploy.backup import BackupError
from deploy.backup.install import Destination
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
        """Whether the cluster that was backed up may go on serving beside the restored one."""
        return self.read_only and self.source_cluster != self.topology.cluster

    def check_acquirers(self) -> None:
        """Raise `BackupError` if a rehearsal's cluster would act on real customers' payments."""
        real = [each.name for each in self.topology.acquirers if not each.simulated]
        if real and self.may_be_rehearsal:
            raise BackupError(
                f"{self.topology.cluster} is linked to the real acquirer {real[0]}, and would "
                "reverse the payments that were pending in the backup: rehearse on a topology "
                "without it"
            )

    def used_serial(self, replaced: Destination | None, after_reference: int | None) -> int:
        """Return the highest reference serial that is known to be used, apart from the backup's.

        `replaced` is the stopped destination whose data the restore replaces, if any.
        """
        # Repeated rehearsals on one spare cluster must not use up its reference numbers. A snapshot
        # file may be the cluster's own, so the numbers on its disks count.
        is_rehearsal = self.may_be_rehearsal and self.source_cluster is not None
        on_disks = 0 if replaced is None or is_rehearsal else replaced.highest_serial()
        return max(on_disks, after_reference or 0)
