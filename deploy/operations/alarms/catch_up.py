"""The alarms of a replica that is catching up, but may never finish."""

from collections.abc import Iterator

from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms.types import Alarm


def catch_up_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each replica that needs snapshots repeatedly, or does not gain ground."""
    leader = cluster.leader
    if leader is None:
        return
    for peer in leader.peers:
        if peer.snapshots > 1:
            yield Alarm(
                "snapshot-repeated",
                f"{peer.node} has needed {peer.snapshots} snapshots in a row: free disk space on "
                f"{leader.node}, so that it can retain its log, or raise limits.snapshot_bytes_s",
                peer.node,
            )
        if peer.falling_behind and peer.replica not in leader.counted:
            yield Alarm(
                "falling-behind",
                f"{peer.node} is {peer.lag} entries behind, and the gap is not shrinking: check "
                "its disk, CPU and link, or raise limits.append_bytes if the link is long",
                peer.node,
            )
