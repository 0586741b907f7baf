"""The drill step that measures the time until a replaced or restarted node is in sync again."""

from __future__ import annotations

from contextlib import suppress

from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import NodeStatus
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from loadtest.drills.steps import Step, StepContext
from loadtest.evidence.events import Injected, RedundancyRestored, parse_process_log
from loadtest.runs.memory import peak_memory_mib
from loadtest.runs.watch import DrillFailed, WaitTimeout, replication_gaps
from node.storage.database import DATABASE
from node.storage.recovery import DISK


class AwaitRedundancy(Step, frozen=True, tag="redundant"):
    """Wait until all nodes are in sync, and report the time since a node's fault.

    That is the node healed last. Its snapshots, ledger size and peak memory are reported too.
    """

    within_s: float = 60.0

    def __call__(self, context: StepContext) -> None:
        """Wait for full redundancy and log the result, or fail after `within_s`."""
        cluster, (node, from_byte) = context.cluster, context.nemesis.returned
        faults = [e for e in context.log.events if isinstance(e, Injected) and node in e.targets]
        if not faults:
            raise DrillFailed("a `redundant` step must follow the `heal` of a fault on a node")

        def unmet_condition(leader: NodeStatus) -> str:
            """Name what full redundancy still lacks, or return ""."""
            if gaps := replication_gaps(leader, cluster.topology):
                return gaps
            # Just after a fault, the leader may still count the node's previous disk.
            status = context.observer.statuses().get(node)
            known = {leader.replica, *(peer.replica for peer in leader.peers)}
            return "" if status and status.replica in known else f"{node} to rejoin"

        def count_snapshots() -> int:
            """Count the snapshots that the node has begun to install since it was healed."""
            entries = parse_process_log(cluster.read_log(node, from_byte))
            return sum("installing" in each.facts for each in entries)

        try:
            context.observer.await_leader(self.within_s, unmet_condition)
        except WaitTimeout as problem:
            raise WaitTimeout(
                f"redundancy was not regained (snapshots: {count_snapshots()}): {problem}"
            ) from problem
        took_ms = round(cluster.now_ms() - faults[-1].at_ms)
        context.log.add(
            RedundancyRestored(node, took_ms, count_snapshots(), *_measure_node(cluster, node))
        )


def _measure_node(cluster: Cluster, node: str) -> tuple[int | None, float | None]:
    """Return the bytes of a local node's database files, and its process's peak memory in MiB."""
    size_bytes = peak_mib = None
    if isinstance(cluster, ProcessCluster):
        with suppress(OSError):
            file = Folder(cluster.root).data(node) / DISK / DATABASE
            size_bytes = file.stat().st_size
            peak_mib = peak_memory_mib(filter(None, [cluster.pid(node)]))
    return size_bytes, peak_mib
