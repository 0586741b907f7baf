"""The alarms of an installation.

They cover the caller's files, disk space, stray nodes, unfinished changes, backups and retention.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from coordinator.runtime.settings import path_addresses
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms.acquirer import acquirer_differences
from deploy.operations.alarms.backup import backup_alarms
from deploy.operations.alarms.retention import retention_alarms
from deploy.operations.alarms.types import Alarm
from deploy.operations.unapplied_edits import unapplied_edits
from deploy.topology import Topology
from deploy.topology.changes import Edit, describe_edits
from deploy.topology.model import PLAIN

DISK_LOW_FRACTION: Final = 0.05
"""As in the Prometheus rule KessaiDiskAlmostFull."""

LOCAL_DISK_LOW_BYTES: Final = 1_000_000_000
"""A local cluster shares a workstation's disk, so it must also have less than this free."""


def refusal_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield a "certificate-rejected" alarm if the nodes refuse our TLS certificate."""
    if cluster.is_locked_out:
        reason = Counter(cluster.refusals.values()).most_common(1)[0][0]
        yield Alarm(
            "certificate-rejected",
            f"the state of {cluster.topology.cluster} is unknown: its nodes are reachable "
            f"({', '.join(cluster.refusals)}), but {reason}",
        )


def topology_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if a reconfiguration is unfinished, or the nodes run another topology."""
    if change := cluster.records.reconfiguration if cluster.records else None:
        yield Alarm(
            "reconfiguration-unfinished",
            f"a reconfiguration by {change.by} is unfinished, at step {change.done + 1} of "
            f"{len(change.steps)}: if `kessai reconfigure` has exited, run it again",
        )
    elif differences := describe_edits(_mismatched_keys(cluster)) or "; ".join(
        _settings_differences(cluster)
    ):
        yield Alarm("topology-mismatch", f"this is not the running topology: {differences}")


def _mismatched_keys(cluster: ClusterStatus) -> Iterator[Edit]:
    """Yield the unapplied edits, except that a caller may keep its certificate in any folder."""
    for edit in unapplied_edits(cluster):
        if edit.key != "tls" or PLAIN in (edit.old, edit.new):
            yield edit


def _settings_differences(cluster: ClusterStatus) -> Iterator[str]:
    """Yield the differences in members and routes, which a node reports from its own settings.

    They cover a node that has no installed topology, such as one of an earlier release.
    """
    if (node := _reference_node(cluster)) is None:
        return
    topology = cluster.topology
    ours, theirs = topology.terminal_endpoints, {m.node: m.terminals for m in node.members}
    for name, address in theirs.items():
        if name not in ours:
            yield f"the cluster also has {name} at {address}"
        elif address != ours[name]:
            yield f"{name} is at {address}, not {ours[name]}"
    yield from (f"the cluster has no {name}" for name in ours if name not in theirs)
    yield from acquirer_differences(topology, node)
    if topology.hosts and topology.etcd:  # a local cluster may reach etcd through proxies
        known = {at for each in topology.etcd for at in path_addresses(each.client, each.paths)}
        if known != set(node.etcd_endpoints):
            yield f"etcd is at {', '.join(sorted(node.etcd_endpoints))}"


def _reference_node(cluster: ClusterStatus) -> NodeStatus | None:
    """Return the leader or, without one, a node with the most common list of members.

    A replaced node that still runs has an outdated list. Nodes of earlier releases have none.
    """
    if cluster.leader and cluster.leader.members and not cluster.topology.postgres:
        return cluster.leader
    nodes = [each for each in cluster.statuses.values() if each and each.members]
    votes = Counter(frozenset(each.members) for each in nodes)
    return max(nodes, key=lambda each: votes[frozenset(each.members)], default=None)


def host_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield alarms for low disk space, rejected peers, bad config files, backups, retention."""
    nodes = {name: each for name, each in cluster.statuses.items() if each}
    for name, node in nodes.items():
        if is_disk_low(cluster.topology, node) and not node.disk_full:
            yield Alarm(
                "disk-low", f"the disk of {name} is almost full: {describe_free(node)} free", name
            )
    rejected = {peer.node: peer.reason for node in nodes.values() for peer in node.rejected_peers}
    for name, reason in rejected.items():
        yield Alarm("node-rejected", f"a process that runs as {name} is rejected: {reason}", name)
    for name, node in nodes.items():
        if node.settings_error:
            text = f"{name} could not restart with its settings file: {node.settings_error}"
            yield Alarm("settings-invalid", text, name)
    yield from backup_alarms(cluster)
    yield from retention_alarms(cluster)


def is_disk_low(topology: Topology, node: NodeStatus) -> bool:
    """Whether a node's data volume is almost full. False if the node does not report it."""
    return node.disk_free_bytes < DISK_LOW_FRACTION * node.disk_size_bytes and (
        bool(topology.hosts) or node.disk_free_bytes < LOCAL_DISK_LOW_BYTES
    )


def describe_free(node: NodeStatus) -> str:
    """Formats the free space of a node that reports it, as in `1.2 GB (4%)`."""
    percent = 100 * node.disk_free_bytes // node.disk_size_bytes
    return f"{node.disk_free_bytes / 1e9:.1f} GB ({percent}%)"
