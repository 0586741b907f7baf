"""The alarms of retention: it does not run, or old records cannot leave the ledger."""

from collections.abc import Iterator

from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms.types import Alarm
from deploy.topology import Retention
from node.ledger.commands import RETENTION_FORMAT
from node.ledger.horizon import add_days


def retention_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield "retention-stalled" and "retention-blocked" alarms, if `[retention]` is set."""
    retention = cluster.topology.retention
    leader = cluster.leader
    if retention is None or leader is None:
        return
    if cause := _cause_of_stall(leader, retention, cluster.at_ms):
        yield Alarm("retention-stalled", f"retention is behind: {cause}")
    if leader.unclosed_records:
        yield Alarm(
            "retention-blocked",
            f"old records stay for lack of a daily close: {leader.unclosed_records:,}, "
            f"most of them at {', '.join(leader.unclosed_terminals)}",
        )


def _cause_of_stall(leader: NodeStatus, retention: Retention, now_ms: int) -> str:
    """Return why retention is more than a date behind, or "" if it is not."""
    days = leader.retention_days or retention.days
    today = retention.calendar.date_at(now_ms)
    if leader.log_format < RETENTION_FORMAT:
        return "it needs `kessai upgrade finish`"
    if leader.archive_lacks:
        return f"the archive in {leader.archive_target} lacks {leader.archive_lacks:,} records"
    if not leader.noted_date:
        step = "" if leader.retention_days else ", which may need `kessai backup archive set`"
        return f"no backup service has started it{step}"
    if leader.horizon > today:
        return f"the horizon {leader.horizon} is in the future, so current payments are refused"
    if leader.noted_date < add_days(today, -1):
        return f"no backup service has worked on it since {leader.noted_date}"
    if leader.horizon_idle:
        return ""
    if not leader.horizon:
        return "the backup service has not archived anything yet"
    if leader.retained_dates > days + 2:  # the current date, and one being archived
        return f"the ledger holds {leader.retained_dates - 1:,} past dates, not {days}"
    return ""
