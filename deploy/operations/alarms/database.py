"""The alarms of the PostgreSQL engine."""

from collections.abc import Iterator
from textwrap import shorten
from typing import Final

from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.database import DatabaseStatus
from deploy.operations.alarms.types import Alarm

INDEX_ALARM: Final = 0.8
"""The used fraction of the batch index range."""

NODE_REPORTED: Final = (
    "database-damaged",
    "database-rolled-back",
    "database-checksums-off",
    "database-standby-unsafe",
    "database-grant-missing",
    "database-warning",
)
"""The codes that nodes report in their status, most urgent first."""

_REASON_WIDTH: Final = 1000  # a reason has one cause for every server of the DSN


def outage_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield the alarms that explain why a PostgreSQL-backed cluster cannot take payments.

    The nodes share one database, so one of their reasons stands for all.
    """
    if not cluster.serving:
        reasons = [each.reason for each in cluster.statuses.values() if each]
        reason = min(reasons, key=len, default="no node is reachable; `kessai up` starts them")
        yield Alarm(
            "database-unavailable", f"payments unavailable: {shorten(reason, _REASON_WIDTH)}"
        )


def database_alarms(cluster: ClusterStatus, database: DatabaseStatus) -> Iterator[Alarm]:
    """Yield the alarms about the state of the PostgreSQL servers.

    Most urgent first. The nodes share one database, so each code is reported once.
    """
    nodes = filter(None, cluster.statuses.values())
    reported = {alarm.code: alarm.message for node in nodes for alarm in node.database_alarms}
    yield from (Alarm(code, reported[code]) for code in NODE_REPORTED if code in reported)
    if database.mode == "degraded":
        text = f"degraded: no synchronous standby is outside site {database.site}"
        for site in cluster.topology.sites:
            if not any(cluster.statuses.get(node.name) for node in site.nodes):
                text = f"no node of site {site.name} responds; {text}"
        yield Alarm(
            "database-degraded", f"{text}, so new payments are stored only there", database.site
        )
    for name, node in cluster.statuses.items():
        if node is None:
            yield Alarm("node-unreachable", f"{name} is unreachable", name)
        elif cluster.leader and not node.serving:
            reason = shorten(node.reason, _REASON_WIDTH)
            yield Alarm("database-unreachable", f"{name} is not serving: {reason}", name)
    for name, member in database.members.items():
        if not (member and member.healthy):
            yield Alarm(
                "database-server-down", f"Patroni member {name}: {database.role_of(name)}", name
            )
    if cluster.leader and cluster.leader.index_used >= INDEX_ALARM:
        text = f"{cluster.leader.index_used:.0%} of the batch indexes are used"
        yield Alarm("database-index-low", f"{text}; payments stop when they run out")


def revocation_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if etcd, which stores revoked certificates, is down or has lost a member.

    With the user's database, etcd holds only revocations and events.
    """
    if cluster.etcd_problem or cluster.etcd_alarms:
        reason = cluster.etcd_problem or max(cluster.etcd_alarms.values())
        text = f"etcd is unavailable, so certificates cannot be revoked: {reason}"
        yield Alarm("revocation-unavailable", text)
    elif down := ", ".join(name for name, healthy in cluster.etcd.items() if not healthy):
        yield Alarm("etcd-member-down", f"etcd member down: {down}", down)
