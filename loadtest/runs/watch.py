"""Polls a drill's cluster, and waits for its leader to report a given state."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final

from deploy.clusters.interface import Cluster
from deploy.topology import Topology
from loadtest.evidence.events import LAG_MAX, Admitted, EventLog
lazy from deploy.clusters.node_client import WRITER, NodeStatus, leader_of

POLL_INTERVAL_S: Final = 0.25
"""Status polling interval. Polling faster would take CPU from the load."""

_STATUS_S: Final = 1.0


class DrillFailed(RuntimeError):
    """The drill could not run as written; the message gives the step and the reason."""


class StepCheckFailed(DrillFailed):
    """The cluster failed a step's check, which fails the drill."""


class StepCheckTimedOut(StepCheckFailed):
    """The cluster did not meet a step's check in time, which measured delay may explain."""


class WaitTimeout(DrillFailed):
    """A step timed out waiting for a cluster state."""


class ClusterObserver:
    """Polls the status of a drill's nodes, and logs replicas that join the in-sync set."""

    def __init__(self, cluster: Cluster, log: EventLog) -> None:
        self._cluster = cluster
        self._log = log
        self._counted: frozenset[str] | None = None
        self.last_leader = ""
        """The node that served at the latest poll, if any."""

    def statuses(self) -> dict[str, NodeStatus | None]:
        """Each node's status; None if it is unreachable."""
        found = self._cluster.statuses(timeout_s=_STATUS_S)
        leader = leader_of(found)
        self.last_leader = leader.node if leader else ""
        if leader is not None:
            self._log_admitted(leader)
        return found

    def _log_admitted(self, leader: NodeStatus) -> None:
        """Log each replica that joined the in-sync set since the last poll, with its lag."""
        counted, before = frozenset(leader.counted), self._counted
        self._counted = counted
        if before is not None:
            lags = {peer.replica: peer.lag for peer in leader.peers}
            for replica in sorted(counted - before):
                self._log.add(Admitted(replica, lags.get(replica, 0)))

    def leader(self) -> NodeStatus | None:
        """Return the serving leader's status; the one with the highest epoch if several."""
        statuses = self.statuses()
        leader = leader_of(statuses)
        if leader is None or leader.role != WRITER:
            return leader
        # On the user's database there are no replicas to watch, so serving counts as in sync.
        serving = [each for each in statuses.values() if each and each.serving]
        return replace(
            leader,
            active_site=leader.site,
            in_sync=tuple(each.replica for each in serving),
            settled=sum(each.settled for each in serving),
        )

    def epoch(self) -> int:
        """Return the highest leader epoch (election term) that a reachable node reports."""
        return max((each.epoch for each in self.statuses().values() if each), default=0)

    def reasons(self) -> dict[str, str]:
        """Return each reachable node's reason for not serving payments."""
        return {
            each.node: each.reason
            for each in self.statuses().values()
            if each and not each.serving and each.reason
        }

    def await_leader(
        self, within_s: float, unmet_condition: Callable[[NodeStatus], str]
    ) -> NodeStatus:
        """Poll until the leader's status meets a condition, and return that status.

        `unmet_condition(leader)` is empty once it does. Raises `WaitTimeout` with its value.
        """
        until_ms = self._cluster.now_ms() + within_s * 1000
        missing, seen = "a leader", "no leader"
        while self._cluster.now_ms() < until_ms:
            leader = self.leader()
            if leader is not None:
                missing, seen = unmet_condition(leader), describe_leader(leader)
                if not missing:
                    return leader
            self._cluster.sleep(POLL_INTERVAL_S)
        raise WaitTimeout(f"waited {within_s:.0f} s for {missing}; last seen: {seen}")

    def committed(self, nodes: Sequence[str], within_s: float) -> dict[str, int]:
        """Poll the nodes for their commit indexes, omitting any that do not respond in time."""
        found: dict[str, int] = {}

        def all_reported() -> bool:
            """Poll once, and return whether every node has reported its commit index."""
            for name, status in self._cluster.statuses(timeout_s=_STATUS_S).items():
                if status is not None and name in nodes:
                    found.setdefault(name, status.commit_index)
            return len(found) == len(nodes)

        self._cluster.wait(all_reported, within_s, POLL_INTERVAL_S)
        return found


def replication_gaps(leader: NodeStatus, topology: Topology, down: Collection[str] = ()) -> str:
    """Return the conditions still unmet for full replication, such as "a2 in sync", or "".

    Every other node must be in sync and caught up, or just connected if it is an asynchronous
    standby. No node in `down` may be in an in-sync set.
    """
    counted = {replica.partition("/")[0] for replica in leader.counted}
    in_sync = set(leader.in_sync_nodes)
    connected = {peer.node for peer in leader.peers if peer.connected}
    found = []
    for site in topology.sites:
        in_batches = site.batch_every_ms > 0 and site.name != leader.active_site
        there, wish = (connected, "connected") if in_batches else (in_sync, "in sync")
        wanted = {node.name for node in site.nodes if node.name not in down}
        absent = [node.name for node in site.nodes if node.name in wanted - there]
        if absent:
            found.append(f"{', '.join(absent)} {wish}")
    if counted & set(down):
        found.append(f"{', '.join(sorted(counted & set(down)))} taken out of the in-sync sets")
    if not found and not all_caught_up(leader):
        found.append("all in-sync replicas connected and caught up")
    return "; ".join(found)


def all_caught_up(leader: NodeStatus) -> bool:
    """Whether every in-sync replica is connected and caught up.

    A node restarted within the eviction timeout never left the set, but may still be down.
    """
    return all(
        peer.connected and peer.lag <= LAG_MAX
        for peer in leader.peers
        if peer.replica in leader.counted
    )


def describe_leader(leader: NodeStatus) -> str:
    """Return a log line with the leader, the replicas that it commits with, and an unusual mode."""
    replicas = (*leader.in_sync, *leader.standby_in_sync)
    names = ", ".join(replica.partition("/")[0] for replica in replicas)
    text = f"{leader.node} leads in site {leader.active_site}, and commits on {names or 'none'}"
    return text if leader.mode in ("", "in sync", "one site") else f"{text}; {leader.mode}"
