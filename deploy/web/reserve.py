"""What a cluster can still lose, and how long nobody could pay then."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from coordinator.configuration import majority
from coordinator.monitor.settings import Mode
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms import fresh
from deploy.state import STATE
from deploy.topology import Topology
from deploy.web.course import Pair

Row = tuple[Pair, Pair, Pair, str]
"""What, how long, more words, and the tone: "", amber or bad."""

NONE: Final = ("", "")
_AGREE: Final = 2  # places that must see it before a site is left


class Counts:
    """How many replicas count, and what is left of settling after a loss."""

    def __init__(self, sight: ClusterStatus) -> None:
        sites = {site.role: len(site.in_sync) for site in sight.sites()}
        self.active, self.standby = sites.get("active", 0), sites.get("standby", 0)
        configuration = sight.records.configuration if sight.records else None
        known = configuration.copies_min if configuration else 1
        self.least = sight.leader.copies_min if sight.leader else known

    @property
    def copies(self) -> int:
        """Disks that hold a settlement before it is approved."""
        return majority(self.active) + majority(self.standby)

    def settles(self, *, active: int = 0, standby: int = 0) -> bool:
        """Would it go on without so many of each?"""
        left, beside = self.active - active, self.standby - standby
        return left > 0 and majority(left) + majority(beside) >= self.least

    @property
    def can_switch(self) -> bool:
        """Could the standby go on alone, without loss?"""
        return self.standby > 0 and majority(self.standby) >= self.least


def takes_over(sight: ClusterStatus, without: str = "") -> bool:
    """Could another leader follow by itself, also if everything at a place was lost?"""
    left = [
        each for each in sight.topology.etcd if sight.etcd.get(each.name) and each.place != without
    ]
    return sight.records is not None and len(left) >= majority(len(sight.topology.etcd))


def loses_a_site(sight: ClusterStatus, counts: Counts) -> bool:
    """May a whole site be lost, whichever it is, and payments go on by themselves?"""
    active = sight.active_site
    watchers = [report for report in fresh(sight) if report.place != active]
    return (
        counts.can_switch
        and counts.settles(standby=counts.standby)
        and sight.topology.switching.mode is Mode.AUTOMATIC
        and len(watchers) >= _AGREE
        and all(takes_over(sight, site.name) for site in sight.topology.sites)
    )


def next_losses(sight: ClusterStatus) -> Iterator[Row]:
    """What the next loss would cost, as long as somebody settles."""
    counts, leader = Counts(sight), sight.leader
    if leader is None:
        return
    stops = ("until repaired", "復旧まで")
    goes_on = counts.settles(active=1) and takes_over(sight)
    yield _row(sight, ("the leader", "リーダー"), "leader-crash" if goes_on else "", stops)
    if min(site.switches for site in sight.topology.sites) > 1:
        yield _row(sight, ("a network switch", "スイッチ 1 台"), "switch-down", stops)
    if len(sight.topology.sites) > 1:
        link = ("the link between the sites", "サイト間回線")
        if counts.standby:
            yield _row(
                sight,
                link,
                "intersite-cut" if counts.settles(standby=counts.standby) else "",
                stops,
            )
        yield _whole_site(sight, leader, counts)
    left = sum(sight.etcd.values()) - 1 >= majority(len(sight.topology.etcd))
    more = NONE if left else ("but then no leader can follow", "以後リーダー交代不可")
    yield ("an etcd member", "etcd 1 台"), ("0 s", "0 秒"), more, "" if left else "amber"


def _row(sight: ClusterStatus, what: Pair, drill: str, stops: Pair) -> Row:
    """With what the last such drill measured; no drill: it would stop payments."""
    if not drill:
        return what, stops, NONE, "bad"
    gap_ms = measured(drill, sight.topology)
    if gap_ms is None:
        return what, ("not tried", "未訓練"), (f"kessai drill run {drill}",) * 2, ""
    return what, (f"{gap_ms / 1000:.1f} s", f"{gap_ms / 1000:.1f} 秒"), NONE, ""


def _whole_site(sight: ClusterStatus, leader: NodeStatus, counts: Counts) -> Row:
    site = leader.active_site
    what = (f"all of site {site}", f"サイト {site} 全体")
    if counts.can_switch:
        if loses_a_site(sight, counts):
            return _row(sight, what, "site-loss", NONE)
        return what, ("until people switch", "運用者の切替まで"), NONE, "amber"
    lacks = max((peer.lag for peer in leader.peers if peer.site != site), default=0)
    lost = (f"{lacks:,} entries may be lost", f"{lacks:,} 件を失うおそれ") if lacks else NONE
    return what, ("until people decide", "運用者の判断まで"), lost, "bad"


def measured(drill: str, topology: Topology) -> float | None:
    """The longest time without settlement when it was played last on such a cluster here; None: it
    never was."""
    wanted = [[node.name for node in site.nodes] for site in topology.sites]
    for folder in sorted((STATE / "evidence").glob(f"*-{drill}"), reverse=True):
        with suppress(OSError, ValueError, KeyError, TypeError):
            sites = json.loads((folder / "topology.json").read_bytes())["sites"]
            sealed = json.loads((folder / "verdict.json").read_bytes())
            named = json.loads((folder / "drill.json").read_bytes())["name"]
            nodes = [[node["name"] for node in site["nodes"]] for site in sites]
            if (named, nodes) == (drill, wanted) and sealed["ruling"] != "inconclusive":
                return float(sealed["figures"]["longest_gap_ms"])
    return None
