"""Whether the cluster was whole before and after a load test (`cluster-health.json`)."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.evidence import bundle

CLUSTER_HEALTH: Final = "cluster-health.json"
_NEW_SITE: Final = BilingualText(
    "the cluster began the load in site {}, and ended it in site {}",
    "稼働系は、負荷の開始時はサイト {}、終了時はサイト {} でした",
)
_NEW_LEADER: Final = BilingualText(
    "the cluster began the load with the leader {}, and ended it with {}",
    "リーダーは、負荷の開始時は {}、終了時は {} でした",
)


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
    epoch: int = 0

    def describe(self) -> str:
        """Say in a few words whether the cluster is whole, and what it lacks."""
        return self.wording.en

    @property
    def wording(self) -> BilingualText:
        """The description in both languages."""
        if self.unknown:
            return BilingualText("of unknown health ({})", "状態不明（{}）").fill(self.unknown)
        labels = []
        for code in dict.fromkeys(fault.code for fault in self.faults):
            subjects = ", ".join(fault.subject for fault in self.faults if fault.code == code)
            labels.append(f"{code} ({subjects})" if subjects else code)
        if labels:
            return BilingualText("degraded: {}", "縮退（{}）").fill(", ".join(labels))
        return BilingualText("healthy", "正常")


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
        return self._describe_failover().en

    def _describe_failover(self) -> BilingualText:
        before, after = self.before, self.after or self.before
        for clause, old, new in (
            (_NEW_SITE, before.active_site, after.active_site),
            (_NEW_LEADER, before.leader, after.leader),
        ):
            if old and new and old != new:
                return clause.fill(old, new)
        return same("")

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
        return self.wording.en

    @property
    def wording(self) -> BilingualText:
        """The description in both languages."""
        before, after = self.before.wording, (self.after or self.before).wording
        if self.after is None:
            form = "before the load, the cluster was {0}", "負荷の前、クラスタは{0}でした"
        elif self.failover and before == after:
            form = "{2}; before and after, it was {0}", "{2}。その前後は{0}でした"
        elif self.failover:
            form = "{2}; before, it was {0}; after, {1}", "{2}。負荷の前は{0}、後は{1}でした"
        elif before != after:
            form = (
                "before the load, the cluster was {0}; after it, {1}",
                "クラスタは、負荷の前は{0}、後は{1}でした",
            )
        elif self.has_changed:
            form = (
                "the cluster was {0}, but its in-sync sets changed during the load",
                "クラスタは{0}でしたが、負荷中に同期レプリカの構成が変わりました",
            )
        else:
            form = "the cluster was {0}", "クラスタは{0}でした"
        return BilingualText(*form).fill(before, after, self._describe_failover())


def read_cluster_health(folder: Path) -> ClusterHealth | None:
    """Read a load test's record; None if it has none. Raises `EvidenceError`."""
    path = folder / CLUSTER_HEALTH
    return bundle.read_json(path, ClusterHealth) if path.exists() else None
