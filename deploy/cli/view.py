"""A cluster's state for people and for programs: what `kessai status` shows."""

from __future__ import annotations

from collections.abc import Container, Iterator

import msgspec
from rich.table import Table
from rich.text import Text

from deploy.clusters.cluster_status import ClusterStatus, SiteStatus, strip_disk_ids
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms import alarms


def headline(sight: ClusterStatus) -> str:
    """One line: who leads where, and how settlements are replicated."""
    leader = sight.leader
    who = f"{leader.node} leads epoch {leader.epoch}" if leader else "no leader"
    where = f" in site {leader.site}" if leader and len(sight.topology.sites) > 1 else ""
    how = "standby in batches" if sight.mode == "batches" else sight.mode
    return f"{sight.topology.cluster}: {who}{where}" + (f", {how}" if how else "")


def sites(sight: ClusterStatus) -> Table:
    """One row a site."""
    made = _table("site", "role", "replication", "in sync", "replicas")
    for site in sight.sites():
        made.add_row(
            site.name,
            site.role or "?",
            _replication(sight, site),
            f"{len(site.in_sync)} of {len(site.nodes)}",
            " ".join(replica.partition("/")[0] for replica in site.in_sync) or "-",
        )
    return made


def _replication(sight: ClusterStatus, site: SiteStatus) -> str | Text:
    if site.role == "active":
        return "settles" if sight.leader else Text("settles nothing", "red")
    if not site.role:
        return "?"
    if sight.mode == "batches":
        return f"a batch every {sight.batch_every_ms(site.name) / 1000:g} s"
    return "in sync" if sight.mode == "in sync" else Text("not in sync", "red")


def table(sight: ClusterStatus) -> Table:
    """One row a node."""
    leader = sight.leader
    peers = {peer.node: peer for peer in leader.peers} if leader else {}
    synced = {replica for site in sight.sites() for replica in site.in_sync}
    made = _table("node", "site", "role", "epoch", "in sync")
    for name in ("commit", "applied", "lag"):
        made.add_column(name, no_wrap=True, justify="right")
    made.add_column("feed", no_wrap=True)
    made.add_column("settled", no_wrap=True, justify="right")
    for name, each in sight.statuses.items():
        if each is None:
            made.add_row(name, sight.topology.site_of(name), Text("no answer", "red"))
            continue
        peer = peers.get(name)
        made.add_row(
            name,
            each.site,
            _role(each, leader),
            str(each.epoch),
            "" if leader is None else _counts(sight, each, synced),
            str(each.commit_index),
            str(each.applied_index),
            str(peer.lag) if peer else "-",
            peer.feed or "-" if peer else "-",
            str(each.settled),
        )
    return made


def _counts(sight: ClusterStatus, status: NodeStatus, synced: Container[str]) -> str | Text:
    if status.replica in synced:
        return "yes"
    return "never" if sight.batch_every_ms(status.site) else Text("no", "red")


def _role(status: NodeStatus, leader: NodeStatus | None) -> str | Text:
    if status is leader:
        return Text("leader", "bold")
    return "leader, not serving" if status.role == "leader" else status.role


def coordinators(sight: ClusterStatus) -> Table:
    """One row a coordinator: what it last reported."""
    made = _table("coordinator", "place", "reported", "mode", "etcd")
    made.add_column("sees")
    for each in sight.topology.coordinators:
        report = sight.report_of(each.place)
        if report is None:
            made.add_row(each.name, each.place, Text("never", "red"))
            continue
        made.add_row(
            each.name,
            each.place,
            f"{max(0, sight.at_ms - report.at_ms) / 1000:.1f} s ago",
            report.mode,
            report.etcd,
            report.says or _seen(report.active_site, report.unserved_ms),
        )
    return made


def _seen(active_site: str, unserved_ms: int) -> str:
    if unserved_ms:
        return f"site {active_site} has served nobody for {unserved_ms} ms"
    return f"site {active_site} serves"


def reasons(sight: ClusterStatus) -> Iterator[str]:
    """What is under way, what was done last, and what each node says that neither leads nor
    follows. What the others say is old: `kessai events` has it with its time."""
    leader = sight.leader
    if leader is not None and leader.manoeuvre:
        yield f"under way  {strip_disk_ids(leader.manoeuvre)}"
    if leader is not None and leader.last_set_change:
        yield f"last set change  {strip_disk_ids(leader.last_set_change)}"
    for name, each in sight.statuses.items():
        if each is None or (leader is not None and each.role in ("leader", "follower")):
            continue
        if each.reason:
            yield f"{name}  {strip_disk_ids(each.reason)}"


def document(sight: ClusterStatus) -> bytes:
    """All of it for programs, as one JSON document."""
    leader = sight.leader
    made = {
        "cluster": sight.topology.cluster,
        "leader": leader.node if leader else None,
        "epoch": leader.epoch if leader else None,
        "active_site": sight.active_site,
        "mode": sight.mode,
        "in_sync": leader.in_sync if leader else [],
        "standby_in_sync": leader.standby_in_sync if leader else [],
        "manoeuvre": leader.manoeuvre if leader else "",
        "last_set_change": leader.last_set_change if leader else "",
        "given_up": sorted(sight.given_up()),
        "sites": sight.sites(),
        "nodes": sight.statuses,
        "etcd": sight.etcd,
        "etcd_alarms": sight.etcd_alarms,
        "coordinators": [
            {"name": each.name, "place": each.place, "report": sight.report_of(each.place)}
            for each in sight.topology.coordinators
        ],
        "alarms": [each.sentence for each in alarms(sight)],
    }
    return msgspec.json.format(msgspec.json.encode(made), indent=2)


def _table(*columns: str) -> Table:
    made = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        made.add_column(column, no_wrap=True)
    return made
