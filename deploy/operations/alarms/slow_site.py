"""The alarm for a site whose disks are much slower than the other site's (H4)."""

from collections.abc import Iterator

from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms.types import Alarm


def slow_site_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if the leader reports a slow site. Without a leader, any node may."""
    statuses = [cluster.leader] if cluster.leader else cluster.statuses.values()
    status = next((each for each in statuses if each and each.slow_site), None)
    if status is None:
        return
    site = status.slow_site
    role = "active" if site == status.active_site else "standby"
    message = f"the disks of {role} site {site} are slow: {status.slow_site_detail}"
    if status.slow_site_failed and site != status.active_site:
        message += "; it counts as failed until they recover"
    yield Alarm("slow-site", message, site)
