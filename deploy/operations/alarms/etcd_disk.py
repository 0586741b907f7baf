"""The alarm for an etcd member with a slow disk."""

from collections.abc import Iterator

from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms.types import Alarm


def etcd_disk_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each running member that the coordinator beside it has found slow."""
    for coordinator in cluster.topology.coordinators:
        report = cluster.report_of(coordinator.place)
        # A coordinator measures only the first member in its location.
        name = next((e.name for e in cluster.topology.etcd if e.place == coordinator.place), "")
        check = cluster.etcd_checks.get(name)
        if report and report.etcd_slow_sync_ms and check and check.responds:
            text = f"the disk of etcd member {name} is slow"
            yield Alarm(
                "etcd-member-slow", f"{text}: an fsync takes {report.etcd_slow_sync_ms} ms", name
            )
