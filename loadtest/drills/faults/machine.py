"""What may be done to the machines that nodes run on: their disks and clocks."""

from __future__ import annotations

from collections.abc import Sequence

from deploy.clusters.interface import Ability, Cluster
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind
from node.storage.faults import DiskFault


class SlowDisk(Fault, frozen=True, tag="slow-disk"):
    """Every sync of a node's disk takes `delay_ms` longer."""

    delay_ms: int

    needs = frozenset({Ability.DISK_FAULTS})
    target_kinds = (TargetKind.NODE,)
    words = ("disk of {} slow", "{} ディスク遅延")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        for name in names:
            cluster.set_disk(name, DiskFault(slow_sync_ms=self.delay_ms))

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        _mend(cluster, names)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        return cluster.disk_fault_hit(name)


class FullDisk(Fault, frozen=True, tag="full-disk"):
    """No room is left on a node's disk: every write is refused (ENOSPC)."""

    needs = frozenset({Ability.DISK_FAULTS})
    target_kinds = (TargetKind.NODE,)
    words = ("disk of {} full", "{} ディスク満杯")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        for name in names:
            cluster.set_disk(name, DiskFault(full=True))

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        _mend(cluster, names)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        return cluster.disk_fault_hit(name)


class FailingDisk(Fault, frozen=True, tag="failing-disk"):
    """A node's disk fails every write and sync (EIO)."""

    needs = frozenset({Ability.DISK_FAULTS, Ability.NEW_DISK})
    target_kinds = (TargetKind.NODE,)
    words = ("disk of {} fails", "{} ディスク障害")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        for name in names:
            cluster.set_disk(name, DiskFault(io_error=True))

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """A node whose disk failed vouches for nothing until it is started anew. Its disk is
        replaced, as the runbook has it: it comes back as another replica."""
        cluster.stop(names)
        for name in names:
            cluster.replace_disk(name)
        _mend(cluster, names)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        return cluster.disk_fault_hit(name)


class WrongClock(Fault, frozen=True, tag="wrong-clock"):
    """A node's wall clock jumps by `offset_s` (its monotonic clock does not)."""

    offset_s: int

    needs = frozenset({Ability.CLOCK})
    target_kinds = (TargetKind.NODE,)
    words = ("clock of {} wrong", "{} 時刻ずれ")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        for name in names:
            cluster.set_clock(name, self.offset_s)

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        for name in names:
            cluster.set_clock(name, 0)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        return self.offset_s != 0 and cluster.clock_is_offset(name, self.offset_s)


def _mend(cluster: Cluster, names: Sequence[str]) -> None:
    """The disks are well, and whoever ended meanwhile is started."""
    for name in names:
        cluster.set_disk(name, None)
    cluster.start(names)
