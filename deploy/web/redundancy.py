"""Works out which further failures a cluster tolerates, and the expected downtime of each."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from coordinator.configuration import majority
from coordinator.monitor.settings import Mode
from coordinator.records import EventRecord
from deploy.bilingual import BilingualText, same
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms import fresh
from deploy.state import STATE
from deploy.topology import Topology

Row = tuple[BilingualText, BilingualText, BilingualText, str]
"""Failed component, downtime, note, and CSS class ("", amber or bad)."""

NONE: Final = same("")
_FAILOVER_QUORUM: Final = 2  # coordinators that must agree on a site failover


class ReplicaCounts:
    """The number of in-sync replicas per site, and the failures that they tolerate."""

    def __init__(self, cluster: ClusterStatus) -> None:
        sites = {site.role: len(site.in_sync) for site in cluster.sites()}
        self.active, self.standby = sites.get("active", 0), sites.get("standby", 0)
        configuration = cluster.records.configuration if cluster.records else None
        known = configuration.copies_min if configuration else cluster.topology.copies_min
        self.least = cluster.leader.copies_min if cluster.leader else known

    @property
    def copies(self) -> int:
        """How many replicas must store a payment before it is acknowledged: a majority per site."""
        return majority(self.active) + majority(self.standby)

    def survives(self, *, active: int = 0, standby: int = 0) -> bool:
        """Whether the cluster can commit after losing this many replicas in each site."""
        left, beside = self.active - active, self.standby - standby
        return left > 0 and majority(left) + majority(beside) >= self.least

    @property
    def can_switch(self) -> bool:
        """Whether the standby site has enough in-sync replicas to take over on its own."""
        return self.standby > 0 and majority(self.standby) >= self.least


def can_elect_leader(cluster: ClusterStatus, without: str = "") -> bool:
    """Whether a majority of etcd servers is healthy, not counting those at location `without`."""
    left = [
        each
        for each in cluster.topology.etcd
        if cluster.etcd.get(each.name) and each.place != without
    ]
    return cluster.records is not None and len(left) >= majority(len(cluster.topology.etcd))


def tolerates_site_loss(cluster: ClusterStatus, counts: ReplicaCounts) -> bool:
    """Whether the cluster recovers automatically from the loss of either site."""
    active = cluster.active_site
    coordinators = [report for report in fresh(cluster) if report.place != active]
    return (
        counts.can_switch
        and counts.survives(standby=counts.standby)
        and cluster.topology.switching.mode is Mode.AUTOMATIC
        and len(coordinators) >= _FAILOVER_QUORUM
        and all(can_elect_leader(cluster, site.name) for site in cluster.topology.sites)
    )


def forecast_failure_impact(
    cluster: ClusterStatus, events: Sequence[EventRecord] = ()
) -> Iterator[Row]:
    """Yields a console row per possible failure, with the downtime that it would cause now."""
    counts, leader = ReplicaCounts(cluster), cluster.leader
    if leader is None:
        return
    stops = BilingualText("until repaired", "復旧まで")
    recovers = counts.survives(active=1) and can_elect_leader(cluster)
    yield _row(
        cluster, BilingualText("the leader", "リーダー"), "leader-crash" if recovers else "", stops
    )
    if min(site.switches for site in cluster.topology.sites) > 1:
        yield _row(
            cluster, BilingualText("a network switch", "スイッチ 1 台"), "switch-down", stops
        )
    if len(cluster.topology.sites) > 1:
        link = BilingualText("the inter-site link", "サイト間回線")
        if counts.standby:
            yield _row(
                cluster,
                link,
                "intersite-cut" if counts.survives(standby=counts.standby) else "",
                stops,
            )
        yield _site_loss_row(cluster, leader, counts, events)
    if cluster.topology.external_etcd:  # its members are unknown
        return
    left = sum(cluster.etcd.values()) - 1 >= majority(len(cluster.topology.etcd))
    more = (
        NONE
        if left
        else BilingualText("leader election becomes impossible", "以後リーダー交代不可")
    )
    yield (
        BilingualText("an etcd member", "etcd 1 台"),
        BilingualText("0 s", "0 秒"),
        more,
        "" if left else "amber",
    )


def _row(cluster: ClusterStatus, what: BilingualText, drill: str, stops: BilingualText) -> Row:
    """Build the console's row for one possible failure, with the downtime that a drill measured.

    If `drill` is empty, the row shows `stops` instead.
    """
    if not drill:
        return what, stops, NONE, "bad"
    gap_ms = measured_downtime_ms(drill, cluster.topology)
    if gap_ms is None:
        return what, BilingualText("not measured", "未訓練"), same(f"kessai drill run {drill}"), ""
    return what, BilingualText(f"{gap_ms / 1000:.1f} s", f"{gap_ms / 1000:.1f} 秒"), NONE, ""


def _site_loss_row(
    cluster: ClusterStatus, leader: NodeStatus, counts: ReplicaCounts, events: Sequence[EventRecord]
) -> Row:
    """Build the console's row with the downtime and data loss if the active site failed."""
    site = leader.active_site
    what = BilingualText(f"all of site {site}", f"サイト {site} 全体")
    if counts.can_switch:
        if tolerates_site_loss(cluster, counts):
            return _row(cluster, what, "site-loss", NONE)
        return what, BilingualText("until manual failover", "運用者の切替まで"), NONE, "amber"
    lost = NONE
    if (missing := _entries_missing_from_standby(cluster, leader, events)) is None:
        lost = BilingualText("recent payments may be lost", "直近の決済を失うおそれ")
    elif missing:
        lost = BilingualText(f"{missing:,} entries may be lost", f"{missing:,} 件を失うおそれ")
    return what, BilingualText("until forced failover", "運用者の判断まで"), lost, "bad"


def _entries_missing_from_standby(
    cluster: ClusterStatus, leader: NodeStatus, events: Sequence[EventRecord]
) -> int | None:
    """How many entries the standby's most complete node lacks; None if that is not known."""
    standby = [peer for peer in leader.peers if peer.site != leader.active_site]
    lag = min((peer.lag for peer in standby), default=0)
    if not lag or lag < leader.last_index:
        return lag
    # This leader has never heard from the standby, and so reports the whole log as its lag.
    if any(cluster.batch_every_ms(peer.site) for peer in standby):
        return None
    in_sync_index, serving_site = 0, ""
    for event in events:
        if event.kind == "serving":
            if serving_site not in ("", event.site):
                in_sync_index = event.index
            serving_site = event.site
        elif any(_has_evicted(event, peer.node) for peer in standby):
            in_sync_index = event.index
    return leader.last_index - in_sync_index if in_sync_index else None


def _has_evicted(event: EventRecord, node: str) -> bool:
    """Whether an event completed a node's eviction. Up to 0.3.0, only its text says so."""
    if event.facts:
        return node in str(event.facts.get("evicted_nodes", "")).split()
    return event.why.startswith("completed: evict") and f" {node}/" in event.why


def measured_downtime_ms(drill: str, topology: Topology) -> float | None:
    """Read the downtime in the latest conclusive local run of `drill` on this topology, if any."""
    wanted = [[node.name for node in site.nodes] for site in topology.sites]
    for folder in sorted((STATE / "evidence").glob(f"*-{drill}"), reverse=True):
        with suppress(OSError, ValueError, KeyError, TypeError):
            tested = json.loads((folder / "topology.json").read_bytes())
            if tested.get("postgres"):  # the same node names, but another engine
                continue
            sealed = json.loads((folder / "verdict.json").read_bytes())
            named = json.loads((folder / "drill.json").read_bytes())["name"]
            nodes = [[node["name"] for node in site["nodes"]] for site in tested["sites"]]
            if (named, nodes) == (drill, wanted) and sealed["ruling"] != "inconclusive":
                return float(sealed["figures"]["longest_gap_ms"])
    return None
