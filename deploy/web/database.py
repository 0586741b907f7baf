"""The parts of the console's status page that describe the PostgreSQL engine."""

from typing import Any, Final

from deploy.bilingual import BilingualText, same
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.database import DatabaseStatus
from deploy.operations.alarms import faults
from deploy.topology import Site
from deploy.web.next_failure import NONE

_UNREACHABLE: Final = BilingualText("unreachable", "応答なし")
_SERVING: Final = BilingualText("serving", "決済中")
_NOT_SERVING: Final = BilingualText("not serving", "決済停止中")
_SERVER_ROLES: Final = {
    "primary": BilingualText("primary", "DB 主系"),
    "standby": BilingualText("standby", "待機"),
    "sync standby": BilingualText("sync", "同期"),
    "async standby": BilingualText("async", "非同期"),
}


def banner(cluster: ClusterStatus, database: DatabaseStatus) -> dict[str, Any]:
    """Builds the console's status banner for a PostgreSQL cluster that is serving payments."""
    serving, total = len(cluster.serving), len(cluster.statuses)
    standbys = ", ".join(database.synchronous)
    healthy = not faults(cluster)
    return {
        "level": "good" if healthy else "amber",
        "word": BilingualText("Serving", "稼働中"),
        "reserve": BilingualText("on PostgreSQL", "PostgreSQL で稼働")
        if healthy
        else BilingualText("degraded", "縮退運転"),
        "facts": [
            (
                BilingualText("nodes serving", "稼働ノード"),
                BilingualText(f"{serving} of {total}", f"{total} 台中 {serving} 台"),
                NONE,
            ),
            (BilingualText("database primary", "DB プライマリ"), same(database.primary), NONE),
            (
                BilingualText("synchronous standbys", "同期スタンバイ"),
                (standbys or "none", standbys or "なし"),
                NONE,
            ),
        ],
    }


def site(cluster: ClusterStatus, database: DatabaseStatus, of: Site) -> dict[str, Any]:
    """Builds the console's template data for one site of a PostgreSQL cluster."""
    reachable = [status for node in of.nodes if (status := cluster.statuses.get(node.name))]
    if any(each.serving for each in reachable):
        kind, role = "settles", _SERVING
    else:
        kind, role = ("behind", _NOT_SERVING) if reachable else ("lost", _UNREACHABLE)
    nodes = [_node(cluster, database, node.name) for node in of.nodes]
    return {"name": of.name, "kind": kind, "role": role, "nodes": nodes}


def _node(
    cluster: ClusterStatus, database: DatabaseStatus, name: str
) -> tuple[str, str, BilingualText, BilingualText]:
    """A node's name, CSS class, state and database role on the cluster map."""
    status, role = cluster.statuses.get(name), database.role_of(name)
    server = (
        _SERVER_ROLES.get(role, BilingualText("DB fault", "DB 異常")) if database.members else NONE
    )
    if status is None:
        return name, "silent", _UNREACHABLE, NONE
    if not status.serving:
        return name, "lagging", BilingualText("waiting", "待機中"), server
    return name, "leader" if name == database.primary else "synced", _SERVING, server
