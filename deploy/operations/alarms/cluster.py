"""Derives alarms from a cluster's status, most urgent first."""

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import takewhile
from typing import Final

from coordinator.configuration import majority
from coordinator.records import NO_RESPONSE, Reach
from coordinator.tls.identity import EXPIRY_WARNING
from deploy.clusters import etcd_health
from deploy.clusters.cluster_status import ClusterStatus, strip_disk_ids
from deploy.clusters.database import DatabaseStatus
from deploy.clusters.node_client import NodeStatus
from deploy.japan_time import local
from deploy.operations.alarms.acquirer import acquirer_alarms, urgent_acquirer_alarms
from deploy.operations.alarms.catch_up import catch_up_alarms
from deploy.operations.alarms.clocks import clock_skew_alarms, ledger_time_alarms
from deploy.operations.alarms.database import (
    INDEX_ALARM,
    database_alarms,
    outage_alarms,
    revocation_alarms,
)
from deploy.operations.alarms.deployment import (
    host_alarms,
    refusal_alarms,
    topology_alarms,
)
from deploy.operations.alarms.disk import ballast_alarms, full_disk_alarms, rebuild_space_alarms
from deploy.operations.alarms.etcd_disk import etcd_disk_alarms
from deploy.operations.alarms.network import explain_silence, late_acquirer_alarms, network_alarms
from deploy.operations.alarms.next_failure import next_failure_alarms
from deploy.operations.alarms.slow_site import slow_site_alarms
from deploy.operations.alarms.types import Alarm
from deploy.operations.coordinator_reports import QUIET_ALARM_MS, fresh, hidden_leaders
from deploy.operations.failovers import unrecovered_failover
from deploy.operations.outlook.rules import diagnose
from deploy.operations.outlook.text import describe_cancellation
from node.ledger.commands import Service

LAG_ALARM: Final = 1000
"""Entries behind the leader."""

EVICTIONS_ALARM: Final = 3
"""Evictions of one replica within five minutes. A restart causes one."""

HANDSHAKE_ALARM_COUNT: Final = 200
"""Connections that wait for their TLS handshake with one node."""

LAST_SITE_RUNBOOK: Final = "last-site"

_MISSED_BATCHES: Final = 3
_MIN_STANDBY_SILENCE_MS: Final = 5_000


def faults(cluster: ClusterStatus) -> list[Alarm]:
    """Return the active alarms that indicate a failure, leaving out the advisory ones."""
    return [alarm for alarm in alarms(cluster) if not alarm.type.advisory]


def alarms(cluster: ClusterStatus) -> list[Alarm]:
    """The cluster's active alarms; empty if it is healthy."""
    if cluster.is_locked_out:  # every other alarm would be a guess
        return list(refusal_alarms(cluster))
    database = cluster.database
    ledger = list(_postgres_alarms(cluster, database) if database else _embedded_alarms(cluster))
    critical = len(list(takewhile(lambda alarm: alarm.type.severity == "critical", ledger)))
    return [
        *full_disk_alarms(cluster),  # these two first: they may explain the others
        *topology_alarms(cluster),
        *ledger[:critical],
        *urgent_acquirer_alarms(cluster),
        *ledger_time_alarms(cluster),
        *ledger[critical:],
        *late_acquirer_alarms(cluster),
        *acquirer_alarms(cluster),
        *host_alarms(cluster),
        *rebuild_space_alarms(cluster),
        *ballast_alarms(cluster),
    ]


def _embedded_alarms(cluster: ClusterStatus) -> list[Alarm]:
    """Return the alarms of a cluster with the embedded engine."""
    network = list(network_alarms(cluster))
    has_link_fault = any(alarm.kind.startswith("link-") for alarm in network)
    return [
        *_lost_data_alarms(cluster),
        *_availability_alarms(cluster),
        *_cluster_id_mismatch_alarms(cluster),
        *_etcd_alarms(cluster),
        *slow_site_alarms(cluster),
        *_overload_alarms(cluster),
        *_limited_services_alarms(cluster),
        *_standby_down(cluster),
        *network,  # before the alarms that it causes on healthy processes
        *_standby_out_of_sync_alarms(cluster),
        *_asynchronous_standby(cluster),
        *_failover_proposal_alarms(cluster),
        *_repeated_eviction_alarms(cluster),
        *catch_up_alarms(cluster),
        *_nodes(cluster),
        *_slow_node_alarms(cluster),
        *_page_checksum_alarms(cluster),
        *_etcd_member_alarms(cluster, has_link_fault=has_link_fault),
        *etcd_disk_alarms(cluster),
        *_coordinator_alarms(cluster),
        *next_failure_alarms(cluster),
        *clock_skew_alarms(cluster),
        *_certificate_expiry_alarms(cluster),
        *_reference_number_alarms(cluster),
        *_failover_paused_alarms(cluster),
    ]


def _postgres_alarms(cluster: ClusterStatus, database: DatabaseStatus) -> Iterator[Alarm]:
    """Yield the alarms of a cluster whose ledger is in PostgreSQL."""
    yield from outage_alarms(cluster)
    yield from _cluster_id_mismatch_alarms(cluster)
    if cluster.topology.patroni:  # its failover depends on this etcd
        yield from (*_etcd_alarms(cluster), *_etcd_member_alarms(cluster))
    else:
        yield from revocation_alarms(cluster)
    yield from _overload_alarms(cluster)
    yield from database_alarms(cluster, database)
    yield from clock_skew_alarms(cluster)
    yield from _certificate_expiry_alarms(cluster)


def _lost_data_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if no leader can be elected because etcd or all the nodes have no data."""
    nodes = [each for each in cluster.statuses.values() if each]
    if site := cluster.unfinished_takeover:  # a leader could only be one of the earlier etcd
        text = (
            f"etcd has no configuration, because the takeover by site {site} is unfinished: with "
            f"the other site and the witness off, run `kessai site switch --to {site} --last-site`"
        )
        if cluster.can_cancel_takeover:
            cancel = describe_cancellation(cluster.cancellation_needs)
            text += f", which may lose payments. Otherwise, {cancel.en}"
        yield Alarm("configuration-missing", text, specific_runbook=LAST_SITE_RUNBOOK)
    if site or cluster.leader is not None or cluster.records is None or not nodes:
        return
    configuration, has_all = cluster.records.configuration, len(nodes) == len(cluster.statuses)
    restore = "after a loss of all data, `kessai backup restore` recovers the ledger"
    if configuration is not None:
        members = set(map(str, configuration.members))
        if has_all and all(each.disk_id and each.replica not in members for each in nodes):
            yield Alarm("ledger-missing", f"no node has one of the in-sync disks: {restore}")
    elif cluster.records.revision and cluster.records.awaits_configuration:
        text = "etcd's configuration was copied from an earlier etcd: finish restoring etcd"
        yield Alarm("configuration-missing", text)
    elif cluster.records.revision:
        return  # the configuration exists, but this release cannot read it
    elif holders := ", ".join(each.node for each in nodes if each.cluster_id):
        yield Alarm(
            "configuration-missing",
            f"etcd has no configuration, but the ledger is still on {holders}: restore etcd, and "
            "keep those disks",
        )
    elif has_all and all(each.role == "unconfigured" for each in nodes):
        yield Alarm(
            "ledger-missing",
            f"neither the nodes nor etcd hold a ledger: {restore}; Kessai cannot tell that from a "
            "new cluster, which needs `kessai init`",
        )


def _availability_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if the cluster cannot accept payments."""
    statuses = cluster.statuses
    if cluster.leader is None:
        nodes = [each for each in statuses.values() if each and each.reason]
        reasons = sorted({"the disk is full" if each.disk_full else each.reason for each in nodes})
        if not any(statuses.values()):
            # No word of a restore: nodes also restart when their disks fill. `up` can tell.
            reasons = ["no node is reachable; `kessai up` starts them, or says why it cannot"]
        text = "; ".join(reasons) or "no leader is serving"
        if cluster.waiting_site:
            text = f"site {cluster.waiting_site} has restarted, and waits for the other site"
        if hidden := ", ".join(sorted(hidden_leaders(cluster))):
            text = (
                f"this host cannot reach {hidden}, which a coordinator saw serving within 5 s; if "
                "this lasts, payments continue, and either it or this host's network is slow"
            )
        outlook = diagnose(cluster)
        runbook = outlook.runbook if outlook else ""
        yield Alarm("unavailable", f"payments unavailable: {text}", specific_runbook=runbook)


def _cluster_id_mismatch_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if the nodes' data belongs to different clusters."""
    statuses = cluster.statuses
    identities = {each.cluster_id for each in statuses.values() if each and each.cluster_id}
    if len(identities) > 1:
        text = ", ".join(sorted(identities))
        yield Alarm("cluster-mismatch", f"nodes of different clusters: {text}")


def _overload_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each node that sheds load, or whose handshake queue is long or off."""
    for name, status in cluster.statuses.items():
        if status is not None and status.overloaded:
            yield Alarm("overloaded", f"{name} is overloaded and is shedding load", name)
        if status is not None and status.waiting_handshakes >= HANDSHAKE_ALARM_COUNT:
            text = f"{name} has {status.waiting_handshakes:,} connections waiting for a handshake"
            yield Alarm("handshake-backlog", text, name)
        if status is not None and status.handshake_queue_off:
            text = f"{name} cannot queue new connections with its version of grpcio"
            yield Alarm("handshake-queue-off", text, name)


def _limited_services_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if the active site offers only some of the payment services."""
    if cluster.leader is not None:
        offered = cluster.topology.site(cluster.leader.site).services
        refused = [each.name for each in Service if offered and each.name not in offered]
        if refused:
            yield Alarm(
                "services-limited",
                f"site {cluster.leader.site} is active and offers {', '.join(offered)} only; "
                f"refused: {', '.join(refused)}",
                cluster.leader.site,
            )


def _reference_number_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if most of the payment reference numbers have been used."""
    if cluster.leader and cluster.leader.index_used >= INDEX_ALARM:
        yield Alarm(
            "reference-numbers-low",
            f"{cluster.leader.index_used:.0%} of the reference numbers are used; when they run "
            "out, restores are refused and new numbers have 13 digits",
        )


def _failover_paused_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if an operator has paused automatic site failover."""
    if pause := cluster.pause:
        text = f"automatic site failover was paused by {pause.by} at {local(pause.at_ms)}"
        yield Alarm(
            "failover-paused", f"{text}: {pause.reason}" if pause.reason else text, pause.by
        )


def _standby_down(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if no node of the standby site can be reached.

    If only the link between the sites has failed, a coordinator still reaches the standby.
    """
    if cluster.leader is None or cluster.mode != "degraded":
        return
    reachable = {name for name, status in cluster.statuses.items() if status} | {
        node.node
        for each in fresh(cluster)
        for node in each.nodes
        if node.reach is not Reach.SILENT and node.reason != NO_RESPONSE
    }
    for site in cluster.sites():
        if site.role == "standby" and reachable.isdisjoint(site.nodes):
            text = "neither this host nor any coordinator reaches its nodes"
            text += explain_silence(cluster, site.nodes)
            if unrecovered_failover(cluster):
                text = f"it was the active site until the failover, and {text}"
            yield Alarm("standby-down", f"standby site {site.name} is down: {text}", site.name)


def _standby_out_of_sync_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if payments are committed without the standby site."""
    if cluster.mode != "degraded":
        return
    for site in cluster.sites():
        if site.role == "standby":
            because = strip_disk_ids(cluster.leader.last_set_change) if cluster.leader else ""
            yield Alarm(
                "standby-out-of-sync",
                f"degraded: standby site {site.name} is not in sync, new payments are stored only "
                f"in site {cluster.active_site}" + (f" ({because})" if because else ""),
                site.name,
            )


def _asynchronous_standby(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if an asynchronous standby has stopped receiving batches.

    Its recovery point is a time, so it is monitored in seconds instead of log entries.
    """
    peers = cluster.leader.peers if cluster.leader else ()
    for site in cluster.sites():
        interval_ms = cluster.batch_every_ms(site.name)
        silent_ms = min((each.silent_ms for each in peers if each.node in site.nodes), default=0)
        if interval_ms and silent_ms > max(_MISSED_BATCHES * interval_ms, _MIN_STANDBY_SILENCE_MS):
            yield Alarm(
                "standby-stalled",
                f"asynchronous standby site {site.name} is not receiving batches "
                f"(no heartbeat for {silent_ms / 1000:.0f} s)",
                site.name,
            )


def _failover_proposal_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield one alarm for a proposed site failover, which each coordinator words differently."""
    if proposal := max((report.proposal for report in fresh(cluster)), default=""):
        yield Alarm("failover-proposed", f"proposed: {proposal}")


def _nodes(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield alarms for nodes that are unreachable, halted, discarded, out of sync or lagging."""
    leader, given_up = cluster.leader, cluster.given_up()
    silent_s = {peer.node: peer.silent_ms / 1000 for peer in leader.peers} if leader else {}
    for name, each in cluster.statuses.items():
        by_design = cluster.batch_every_ms(cluster.topology.site_of(name)) > 0
        # Only a node that responds reports its disk id.
        in_sync = leader and (
            each.replica in leader.counted if each else name in leader.in_sync_nodes
        )
        out = leader is not None and not in_sync and not by_design
        if each is None:
            since = (
                f" (no heartbeat for {silent_s[name]:.0f} s)" if silent_s.get(name, 0) >= 1 else ""
            )
            also = ", and is not in sync" if out else ""
            why = explain_silence(cluster, [name])
            yield Alarm("node-unreachable", f"{name} is unreachable{since}{also}{why}", name)
        elif cluster.awaits_loss_listing(name):
            yield Alarm(
                "replica-discarded",
                f"the data of {name} was discarded when the last site took over: "
                "`kessai site rejoin` lists its lost payments and rejoins the node",
                name,
                specific_runbook=LAST_SITE_RUNBOOK,
            )
        elif each.replica in given_up:
            yield Alarm(
                "replica-discarded",
                f"the data of {name} was discarded by a forced failover: "
                f"`kessai new-disk {name}` archives it and rejoins the node",
                name,
            )
        elif each.disk_full:
            continue  # see `full_disk_alarms`: the runbook of a halt would replace the data
        elif each.role == "halted":
            why = each.reason or "no reason given"
            yield Alarm("node-halted", f"{name} has halted: {why}", name)
        elif out and leader is not None:
            yield Alarm("not-in-sync", f"{name} is not in sync{_catch_up(each, leader)}", name)
    if not leader:
        return
    for peer in leader.peers:
        answers = cluster.statuses.get(peer.node) is not None  # else its lag is not known
        if answers and peer.lag >= LAG_ALARM and peer.feed != "in batches":
            yield Alarm("not-in-sync", f"{peer.node} is {peer.lag} entries behind", peer.node)


def _slow_node_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each node that reports itself as slow."""
    for name, status in cluster.statuses.items():
        if status is not None and status.slow_cause:
            yield Alarm("slow-node", f"{name} is slow: {status.slow_detail}", name)


def _repeated_eviction_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each running replica that the leader keeps evicting, or keeps out."""
    if not cluster.leader:
        return
    for peer in cluster.leader.peers:
        is_repeated = peer.evictions >= EVICTIONS_ALARM
        if cluster.statuses.get(peer.node) and (is_repeated or peer.held_out):
            facts = [f"evictions in five minutes: {peer.evictions}"]
            if peer.held_out:
                facts.append("it is kept out of sync until it replies in time")
            yield Alarm(
                "replica-unstable",
                f"{peer.node} is running, but often replies late ({'; '.join(facts)}); Kessai "
                "cannot tell whether its link, disk or CPU is the cause, unless another alarm does",
                peer.node,
            )


def _catch_up(status: NodeStatus, leader: NodeStatus) -> str:
    """Return text on how a lagging node is catching up, to append to an alarm; or ""."""
    if status.snapshot:
        return f": {status.snapshot}"
    feed = next((peer.feed for peer in leader.peers if peer.node == status.node), "")
    return f" ({feed})" if feed else ""


def _etcd_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each alarm that etcd itself has raised, such as NOSPACE."""
    for alarm in sorted(set(cluster.etcd_alarms.values())):
        kind = "etcd-full" if alarm == etcd_health.NOSPACE else "etcd-faulty"
        yield Alarm(kind, etcd_health.describe_alarm(alarm))


def _etcd_member_alarms(cluster: ClusterStatus, *, has_link_fault: bool = False) -> Iterator[Alarm]:
    """Yield an alarm if etcd is unreachable, or some of its members are down or cut off.

    While a link is faulty, only a refused connection shows that a member is down.
    """
    if cluster.records is None and not cluster.etcd_alarms:
        if cluster.etcd_problem:
            text = "etcd is unreachable, so failover is impossible now"
            yield Alarm("etcd-unavailable", f"{text}: {cluster.etcd_problem}")
        return
    if left_out := ", ".join(sorted(cluster.left_out)):
        yield Alarm(
            "etcd-member-down",
            f"etcd has been without {left_out} since the last site took over: "
            "run `kessai site rejoin` when a lost host is back",
            left_out,
            specific_runbook=LAST_SITE_RUNBOOK,
        )
    elif cluster.records and (takeover := cluster.records.last_site):
        text = f"not every node has rejoined since site {takeover.site} took over"
        text += ", so lost payments may be unlisted: run `kessai site rejoin`"
        other = next(site.name for site in cluster.topology.sites if site.name != takeover.site)
        yield Alarm("replica-discarded", text, other, specific_runbook=LAST_SITE_RUNBOOK)
    members = [name for name in cluster.etcd if name not in cluster.left_out]
    failed = [name for name in members if not (cluster.etcd[name] or name in cluster.etcd_alarms)]
    spare = len(members) - len(failed) - majority(len(members))
    risk = ""
    if spare < 0:
        risk = "; without a quorum, failover is impossible now"
    elif spare == 0 and not cluster.etcd_alarms:
        risk = "; another failure loses quorum and disables failover"
    checks = {name: check for name, check in cluster.etcd_checks.items() if name in failed}
    running = [name for name, check in checks.items() if check.responds]
    silent = [name for name, check in checks.items() if not (check.responds or check.is_refused)]
    cut_off = running + silent if has_link_fault else running
    for name in cut_off:
        text = (
            "is running, but gets no answer from a quorum in time: Kessai cannot tell "
            "whether the network or its disk is the cause"
            if name in running
            else "does not respond while a link is faulty: Kessai cannot tell whether it is running"
        )
        yield Alarm("etcd-member-cut-off", f"etcd member {name} {text}{risk}", name)
    if down := [name for name in failed if name not in cut_off]:
        names = ", ".join(down)
        text = f"etcd member{'s' if len(down) > 1 else ''} down: {names}{risk}"
        if set(down) & set(silent):
            text += "; Kessai cannot tell a hung member from one that this host cannot reach"
        yield Alarm("etcd-member-down", text, names)


def _coordinator_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield alarms for coordinators that have not reported recently."""
    if cluster.records is None or cluster.etcd_alarms:  # they report through etcd
        return
    for coordinator in cluster.topology.coordinators:
        report = cluster.report_of(coordinator.place)
        where = f"coordinator {coordinator.name} at {coordinator.place}"
        if report is None:
            yield Alarm(
                "coordinator-down", f"{where} has not reported: is it running?", coordinator.name
            )
        elif cluster.at_ms - report.at_ms > QUIET_ALARM_MS:
            silent_s = (cluster.at_ms - report.at_ms) / 1000
            text = f"{where} has not reported for {silent_s:.0f} s"
            text += "; Kessai cannot tell whether it has stopped or is cut off from etcd"
            yield Alarm("coordinator-down", text, coordinator.name)


def _page_checksum_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each node whose database has no page checksums."""
    for name, status in cluster.statuses.items():
        if status and status.page_checksums_off:
            text = f"{name} has no page checksums: free space for a copy of its data and restart it"
            yield Alarm("page-checksums-off", text, name)


def _certificate_expiry_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield alarms for node, CA and client certificates that expire soon."""
    soon_ms = cluster.at_ms + EXPIRY_WARNING.total_seconds() * 1000
    nodes = [each for each in cluster.statuses.values() if each]
    for what, expiries in (
        ("the TLS certificate of", {each.node: each.certificate_expires_ms for each in nodes}),
        ("a CA certificate trusted by", {each.node: each.ca_expires_ms for each in nodes}),
    ):
        if due := {name: at_ms for name, at_ms in expiries.items() if 0 < at_ms < soon_ms}:
            names, first = ", ".join(due), datetime.fromtimestamp(min(due.values()) / 1000, UTC)
            yield Alarm(
                "certificate-expiring", f"{what} {names} expires on {first:%Y-%m-%d} (UTC)", names
            )
    if leader := next((each for each in cluster.serving if each.expiring_clients), None):
        yield Alarm(
            "certificate-expiring",
            f"client certificates with under {EXPIRY_WARNING.days} days left: "
            f"{leader.expiring_clients}, starting with {leader.first_expiring_client}",
            leader.first_expiring_client,
        )
