"""Selects the coordinators' reports that are recent enough to rely on. No I/O."""

from typing import Final

from coordinator.records import Reach, ReportRecord
from deploy.clusters.cluster_status import ClusterStatus

QUIET_ALARM_MS: Final = 5000
"""A coordinator counts as down after this long without a report."""

_MIN_WITNESSES: Final = 2
"""A single coordinator that has lost the leader may itself be cut off."""


def fresh(cluster: ClusterStatus) -> list[ReportRecord]:
    """Return the failover coordinators' health reports, leaving out stale ones."""
    reports = cluster.records.reports if cluster.records else ()
    return [report for report in reports if cluster.at_ms - report.at_ms <= QUIET_ALARM_MS]


def hidden_leaders(cluster: ClusterStatus) -> dict[str, str]:
    """Map each unreachable node that a coordinator sees serving to that coordinator's location."""
    return {
        node.node: report.place
        for report in fresh(cluster)
        for node in report.nodes
        if node.reach is Reach.SERVES
        and not cluster.statuses.get(node.node)
        and not _has_failed_since(cluster, node.node, report.at_ms)
    }


def _has_failed_since(cluster: ClusterStatus, leader: str, seen_ms: int) -> bool:
    """Whether several coordinators saw `leader` stop serving after `seen_ms`.

    A coordinator that is lost with its site leaves a last report in which the leader still serves.
    """
    witnesses = [
        report
        for report in fresh(cluster)
        for node in report.nodes
        if node.node == leader
        and node.reach is not Reach.SERVES
        and report.at_ms - node.for_ms >= seen_ms
    ]
    return len(witnesses) >= _MIN_WITNESSES
