"""What an operator should look at, the worst first: one sentence each, with what helps."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from coordinator.configuration import majority
from coordinator.identity import EXPIRY_WARNING
from coordinator.records import ReportRecord
from deploy.clusters import etcd_health
from deploy.clusters.cluster_status import ClusterStatus, strip_disk_ids
from deploy.clusters.node_client import NodeStatus
from node.ledger.commands import Service

LAG_ALARM: Final = 1000
"""Entries behind the leader."""

QUIET_ALARM_MS: Final = 5000
"""A coordinator that has not reported for so long is silent."""


@dataclass(frozen=True, slots=True)
class Alarm:
    """`kind` is a fixed word, `about` whom it names, if anybody."""

    kind: str
    sentence: str
    about: str = ""


def alarms(sight: ClusterStatus) -> list[Alarm]:
    """Empty when all is well."""
    return [
        *_settling(sight),
        *_etcd_alarms(sight),
        *_overload(sight),
        *_services(sight),
        *_standby(sight),
        *_proposals(sight),
        *_nodes(sight),
        *_losses(sight),
        *_etcd_members(sight),
        *_coordinators(sight),
        *_certificates(sight),
    ]


def fresh(sight: ClusterStatus) -> list[ReportRecord]:
    """What coordinators have said just now."""
    reports = sight.records.reports if sight.records else ()
    return [report for report in reports if sight.at_ms - report.at_ms <= QUIET_ALARM_MS]


def _settling(sight: ClusterStatus) -> Iterator[Alarm]:
    statuses = sight.statuses
    if sight.leader is None:
        said = sorted({each.reason for each in statuses.values() if each and each.reason})
        if not any(statuses.values()):
            said = ["no node answers; `kessai up` starts those that do not run"]
        words = "; ".join(said) or "no leader is serving"
        yield Alarm("nobody-settles", f"nobody settles: {words}")
    identities = {each.cluster_id for each in statuses.values() if each and each.cluster_id}
    if len(identities) > 1:
        words = ", ".join(sorted(identities))
        yield Alarm("wrong-place", f"nodes of different clusters: {words}")


def _overload(sight: ClusterStatus) -> Iterator[Alarm]:
    for name, status in sight.statuses.items():
        if status is not None and status.overloaded:
            yield Alarm("overloaded", f"{name} is overloaded and is shedding load", name)


def _services(sight: ClusterStatus) -> Iterator[Alarm]:
    if sight.leader is not None:
        offered = sight.topology.site(sight.leader.site).services
        refused = [each.name for each in Service if offered and each.name not in offered]
        if refused:
            yield Alarm(
                "services",
                f"site {sight.leader.site} settles and offers {', '.join(offered)} only; refused: "
                f"{', '.join(refused)}",
                sight.leader.site,
            )


def _standby(sight: ClusterStatus) -> Iterator[Alarm]:
    if sight.mode != "degraded":
        return
    for site in sight.sites():
        if site.role == "standby":
            because = strip_disk_ids(sight.leader.last_set_change) if sight.leader else ""
            yield Alarm(
                "degraded",
                f"degraded: standby site {site.name} is not in sync, what is settled now is only "
                f"in site {sight.active_site}" + (f" ({because})" if because else ""),
                site.name,
            )


def _proposals(sight: ClusterStatus) -> Iterator[Alarm]:
    for proposal in sorted({report.proposal for report in fresh(sight)} - {""}):
        yield Alarm("proposed", f"proposed: {proposal}")


def _nodes(sight: ClusterStatus) -> Iterator[Alarm]:
    """One alarm a node, about what keeps it from counting; then those that lag."""
    leader, given_up = sight.leader, sight.given_up()
    silent_s = {peer.node: peer.silent_ms / 1000 for peer in leader.peers} if leader else {}
    counted = {replica.partition("/")[0] for site in sight.sites() for replica in site.in_sync}
    for name, each in sight.statuses.items():
        by_design = sight.batch_every_ms(sight.topology.site_of(name)) > 0
        out = leader is not None and name not in counted and not by_design
        if each is None:
            since = f" (silent for {silent_s[name]:.0f} s)" if silent_s.get(name, 0) >= 1 else ""
            also = ", and is not in sync" if out else ""
            yield Alarm("silent", f"{name} does not answer{since}{also}", name)
        elif each.replica in given_up:
            yield Alarm(
                "given-up",
                f"the disk of {name} was given up and never counts again: "
                f"`kessai new-disk {name}` keeps its files aside and takes the node back",
                name,
            )
        elif each.role == "halted":
            why = each.reason or "no reason given"
            yield Alarm("halted", f"{name} has halted: {why}", name)
        elif out and leader is not None:
            yield Alarm("not-in-sync", f"{name} is not in sync{_how(each, leader)}", name)
    for peer in leader.peers if leader else ():
        answers = sight.statuses.get(peer.node) is not None  # else its lag is not known
        if answers and peer.lag >= LAG_ALARM and peer.feed != "in batches":
            yield Alarm("not-in-sync", f"{peer.node} is {peer.lag} entries behind", peer.node)


def _how(status: NodeStatus, leader: NodeStatus) -> str:
    """What is being done about a node that is not in sync."""
    if status.snapshot:
        return f": {status.snapshot}"
    feed = next((peer.feed for peer in leader.peers if peer.node == status.node), "")
    return f" ({feed})" if feed else ""


def _losses(sight: ClusterStatus) -> Iterator[Alarm]:
    """What one more loss would do: to settling, and to a switch."""
    leader = sight.leader
    if leader is None:
        return
    active, standby, least = len(leader.in_sync), len(leader.standby_in_sync), leader.copies_min
    if majority(active - 1) + majority(standby) < least:
        count = active + standby
        words = f"{count} in sync, copies_min {least}"
        yield Alarm("next-loss", f"one more loss stops settling: {words}")
    if standby and majority(active) < least:
        yield Alarm(
            "next-loss",
            f"the loss of the standby site stops settling: {active} in sync in the active one, "
            f"copies_min {least}",
        )
    if standby and majority(standby) < least:
        words = f"{standby} in sync in the standby site, copies_min {least}"
        yield Alarm("next-loss", f"no switch is possible: {words}")
    elif standby and majority(standby - 1) < least:
        yield Alarm(
            "next-loss",
            f"one more loss in the standby site makes a switch impossible: {standby} in sync "
            f"there, copies_min {least}",
        )


def _etcd_alarms(sight: ClusterStatus) -> Iterator[Alarm]:
    for alarm in sorted(set(sight.etcd_alarms.values())):
        kind = "etcd-full" if alarm == etcd_health.NOSPACE else "etcd-faulty"
        yield Alarm(kind, etcd_health.describe_alarm(alarm))


def _etcd_members(sight: ClusterStatus) -> Iterator[Alarm]:
    if sight.records is None and not sight.etcd_alarms:
        if sight.etcd_problem:
            words = "etcd is unreachable, so failover is impossible now"
            yield Alarm("etcd-away", f"{words}: {sight.etcd_problem}")
        return
    down = [name for name, ok in sight.etcd.items() if not ok and name not in sight.etcd_alarms]
    if down:
        names = ", ".join(down)
        words = f"etcd member{'s' * (len(down) > 1)} down: {names}"
        spare = len(sight.etcd) - len(down) - majority(len(sight.etcd))
        if spare < 0:
            words += "; without a quorum, failover is impossible now"
        elif spare == 0 and not sight.etcd_alarms:
            words += "; another failure loses quorum and disables failover"
        yield Alarm("etcd-member", words, names)


def _coordinators(sight: ClusterStatus) -> Iterator[Alarm]:
    if sight.records is None or sight.etcd_alarms:  # they report through etcd
        return
    for coordinator in sight.topology.coordinators:
        report = sight.report_of(coordinator.place)
        where = f"coordinator {coordinator.name} at {coordinator.place}"
        if report is None:
            yield Alarm(
                "coordinator", f"{where} has not reported: is it running?", coordinator.name
            )
        elif sight.at_ms - report.at_ms > QUIET_ALARM_MS:
            silent_s = (sight.at_ms - report.at_ms) / 1000
            words = f"{where} has been silent for {silent_s:.0f} s"
            yield Alarm("coordinator", words, coordinator.name)


def _certificates(sight: ClusterStatus) -> Iterator[Alarm]:
    soon_ms = sight.at_ms + EXPIRY_WARNING.total_seconds() * 1000
    nodes = [each for each in sight.statuses.values() if each]
    for what, expiries in (
        ("the TLS certificate of", {each.node: each.certificate_expires_ms for each in nodes}),
        ("a CA certificate trusted by", {each.node: each.ca_expires_ms for each in nodes}),
    ):
        if due := {name: at_ms for name, at_ms in expiries.items() if 0 < at_ms < soon_ms}:
            names, first = ", ".join(due), datetime.fromtimestamp(min(due.values()) / 1000, UTC)
            yield Alarm("certificate", f"{what} {names} expires on {first:%Y-%m-%d}", names)
    if (leader := sight.leader) and leader.expiring_clients:
        yield Alarm(
            "certificate",
            f"client certificates with under {EXPIRY_WARNING.days} days left: "
            f"{leader.expiring_clients}, starting with {leader.first_expiring_client}",
            leader.first_expiring_client,
        )
