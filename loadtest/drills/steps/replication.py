"""The drill steps that wait for replicas to reach a state."""

from contextlib import suppress
from typing import Final

from deploy.clusters.interface import Cluster
from deploy.local.folder import Folder
from loadtest.drills.steps.base import Step, StepContext, wait_if_required
from loadtest.evidence.events import (
    Injected,
    RedundancyRestored,
    parse_process_log,
)
from loadtest.runs.memory import peak_memory_mib
from loadtest.runs.watch import (
    POLL_INTERVAL_S,
    DrillFailed,
    StepCheckTimedOut,
    WaitTimeout,
    all_caught_up,
    describe_leader,
    replication_gaps,
)
lazy from deploy.clusters.node_client import NodeStatus
lazy from deploy.local.processes import ProcessCluster
lazy from node.storage.database import DATABASE
lazy from node.storage.recovery import DISK

_CYCLE_POLL_S: Final = 0.05  # a batch that is noticed late adds to the loss


_TIMEOUT_CYCLES: Final = 3


_MIN_TIMEOUT_S: Final = 10.0


class AwaitInSync(Step, frozen=True, tag="whole"):
    """Wait until all healthy nodes are in sync and all faulty ones have left the in-sync set.

    Either site may be active. With `required` false, a timeout is logged and the drill continues.
    With `all_nodes`, nodes with an active fault must be in sync too.
    """

    within_s: float = 60.0
    required: bool = True
    all_nodes: bool = False

    def __call__(self, context: StepContext) -> None:
        """Wait until the replicas are in sync, ignoring faulted nodes unless `all_nodes`."""
        topology = context.cluster.topology
        down = () if self.all_nodes else context.nemesis.down()

        def wait() -> None:
            """Wait until the cluster is fully replicated, and log its state."""
            leader = context.observer.await_leader(
                self.within_s, lambda leader: replication_gaps(leader, topology, down)
            )
            context.log.note("replicas in sync", describe_leader(leader))

        wait_if_required(self.required, context, wait)


class Await(Step, frozen=True, tag="await"):
    """Wait until the leader reports all of the given values.

    `mode`: "in sync", "degraded", "batches" or "one site". `active`: the active site, as
    "initial-active-site", "initial-standby-site" or a name. `in_sync`, `standby_in_sync`: the exact
    size of the active and the standby site's in-sync set, with all members caught up.
    """

    mode: str = ""
    active: str = ""
    within_s: float = 30.0
    in_sync: int | None = None
    standby_in_sync: int | None = None

    def __call__(self, context: StepContext) -> None:
        """Wait until the leader reports the expected site, in-sync set sizes and mode."""
        active = self.active and context.resolve_site(self.active)

        def unmet_condition(leader: NodeStatus) -> str:
            """Name what is still awaited (active site, replica count or mode), or return ""."""
            if active not in ("", leader.active_site):
                return f"site {active} to be active"
            for site, size, replicas in (
                ("active", self.in_sync, leader.in_sync),
                ("standby", self.standby_in_sync, leader.standby_in_sync),
            ):
                if size is not None and (size != len(replicas) or not all_caught_up(leader)):
                    return f"{size} caught-up replicas in the {site} site's in-sync set"
            return "" if self.mode in ("", leader.mode) else f"the mode {self.mode!r}"

        context.log.note(
            "state reached",
            describe_leader(context.observer.await_leader(self.within_s, unmet_condition)),
        )


class AwaitMidCycle(Step, frozen=True, tag="mid-cycle"):
    """Wait until halfway between two batches to an asynchronous standby, if there is one.

    The loss of the active site at that moment loses the average number of payments.
    """

    def __call__(self, context: StepContext) -> None:
        """Wait until the standby's log grows, and then for half of its replication interval."""
        standby = max(context.cluster.topology.sites, key=lambda site: site.batch_every_ms)
        cycle_s = standby.batch_every_ms / 1000
        if not cycle_s:
            return
        first_indexes: dict[str, int] = {}

        def has_new_batch() -> bool:
            """Whether a standby node's log has grown since that node first responded."""
            for name, status in context.observer.statuses().items():
                if status and status.site == standby.name:
                    first_indexes.setdefault(name, status.last_index)
                    if status.last_index > first_indexes[name]:
                        return True
            return False

        within_s = max(_MIN_TIMEOUT_S, _TIMEOUT_CYCLES * cycle_s)
        if not context.cluster.wait(has_new_batch, within_s, _CYCLE_POLL_S):
            raise DrillFailed(f"site {standby.name} received no batch within {within_s:g} s")
        context.log.note(f"site {standby.name} received a batch")
        context.load.hold(cycle_s / 2)


class AwaitPruned(Step, frozen=True, tag="pruned"):
    """Wait until the leader has pruned the log entries that the killed node needs next.

    The log is pruned about a thousand entries at a time, so this can be slow.
    """

    within_s: float = 120.0

    def __call__(self, context: StepContext) -> None:
        """Wait until the leader has pruned its log past the absent node's last index."""
        last = context.nemesis.absent_index

        def unmet_condition(leader: NodeStatus) -> str:
            """Return "" once the leader has pruned its log far enough, else what is awaited."""
            begins = f"the log of {leader.node}, which begins after {leader.prune_index},"
            return "" if leader.prune_index > last else f"{begins} to begin after {last}"

        try:
            leader = context.observer.await_leader(self.within_s, unmet_condition)
        except WaitTimeout as problem:  # too little load, which is not the cluster's failure
            raise DrillFailed(str(problem)) from problem
        context.log.note("pruned", f"{leader.node} has nothing before {leader.prune_index + 1}")


class SnapshotTaken(Step, frozen=True, tag="snapshot-taken"):
    """Require that the most recently healed node catches up by installing a snapshot."""

    within_s: float = 30.0

    def __call__(self, context: StepContext) -> None:
        """Wait until the restarted node logs that it has installed a snapshot."""
        node, from_byte = context.nemesis.returned
        cluster = context.cluster
        index = cluster.wait(
            lambda: last_snapshot_index(cluster.read_log(node, from_byte)),
            self.within_s,
            POLL_INTERVAL_S,
        )
        if not index:
            raise StepCheckTimedOut(f"{node} installed no snapshot within {self.within_s:.0f} s")
        context.log.note(f"{node} installs a snapshot", f"as of index {index}")


def last_snapshot_index(log: bytes) -> int:
    """The index of the latest snapshot installation in a node's log, or 0.

    Polling the status would miss a small snapshot.
    """
    return max((int(each.facts.get("installing", 0)) for each in parse_process_log(log)), default=0)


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
