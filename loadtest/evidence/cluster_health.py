"""Whether the cluster was whole before and after a load test (`cluster-health.json`)."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from loadtest.evidence import bundle

CLUSTER_HEALTH: Final = "cluster-health.json"


@dataclass(frozen=True, slots=True)
class ClusterFault:
    """An alarm of `kessai status`, or a gap in replication that has raised none."""

    code: str
    subject: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """A cluster at one moment. If `unknown` gives a reason, nothing else is set.

    `revision` is that of the configuration in etcd, which holds the in-sync sets.
    `active_site` and `leader` are empty if there is none, and in evidence up to release 0.6.0.
    """

    mode: str = ""
    in_sync: tuple[str, ...] = ()
    faults: tuple[ClusterFault, ...] = ()
    revision: int | None = None
    unknown: str = ""
    active_site: str = ""
    leader: str = ""

    def describe(self) -> str:
        """Say in a few words whether the cluster is whole, and what it lacks."""
        if self.unknown:
            return f"of unknown health ({self.unknown})"
        labels = []
        for code in dict.fromkeys(fault.code for fault in self.faults):
            subjects = ", ".join(fault.subject for fault in self.faults if fault.code == code)
            labels.append(f"{code} ({subjects})" if subjects else code)
        return f"degraded: {', '.join(labels)}" if labels else "healthy"


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """The cluster around a load test. `after` is None if the run ended early."""

    before: ClusterState
    after: ClusterState | None = None

    @property
    def has_changed(self) -> bool:
        """Whether the in-sync sets changed meanwhile, as when a node fails and returns."""
        if self.after is None or self.before.revision is None or self.after.revision is None:
            return False
        return self.before.revision != self.after.revision

    @property
    def failover(self) -> str:
        """A clause that names the change of active site, or else of leader; "" without one."""
        before, after = self.before, self.after or self.before
        for change, old, new in (
            ("failed over from site {} to site {}", before.active_site, after.active_site),
            ("changed its leader from {} to {}", before.leader, after.leader),
        ):
            if old and new and old != new:
                return f"the cluster {change.format(old, new)} during the load"
        return ""

    @property
    def fault_count(self) -> int | None:
        """The number of different faults seen; None if there is none but a state is unknown."""
        states = [self.before, self.after] if self.after else [self.before]
        seen = {(fault.code, fault.subject) for state in states for fault in state.faults}
        if seen or self.has_changed:
            return max(len(seen), 1)
        if self.after is None or self.before.unknown or self.after.unknown:
            return None
        return 0

    def describe(self) -> str:
        """Say in one clause what was tested."""
        before = self.before.describe()
        if self.after is None:
            return f"before the load, the cluster was {before}"
        after = self.after.describe()
        if self.failover and before == after:
            return f"{self.failover}; before and after, it was {before}"
        if self.failover:
            return f"{self.failover}; before, it was {before}; after, {after}"
        if before != after:
            return f"before the load, the cluster was {before}; after it, {after}"
        if self.has_changed:
            return f"the cluster was {before}, but its in-sync sets changed during the load"
        return f"the cluster was {before}"


def read_cluster_health(folder: Path) -> ClusterHealth | None:
    """Read a load test's record; None if it has none. Raises `EvidenceError`."""
    path = folder / CLUSTER_HEALTH
    return bundle.read_json(path, ClusterHealth) if path.exists() else None
