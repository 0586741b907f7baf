"""Looks at the cluster of a drill, and waits until its leader says what is wanted."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import NodeStatus, leader_of
from deploy.topology import Topology
from loadtest.evidence.events import LAG_MAX, Admitted, EventLog

LOOK_EVERY_S: Final = 0.25
"""How often the nodes are asked how they are: asking six costs the load something."""

_STATUS_S: Final = 1.0


class DrillFailed(RuntimeError):
    """The drill could not be played as written; the message says which step and why."""


class PromiseBroken(DrillFailed):
    """The cluster did not do what a step demands of it: the drill has failed, whatever follows."""


class NotReached(DrillFailed):
    """What a step waits for did not come in time."""


class Lookout:
    """Looks at `cluster`. Whoever is newly counted as in sync goes into `log`."""

    def __init__(self, cluster: Cluster, log: EventLog) -> None:
        self._cluster = cluster
        self._log = log
        self._counted: frozenset[str] | None = None

    def statuses(self) -> dict[str, NodeStatus | None]:
        """Each node's status, None for a silent one."""
        found = self._cluster.statuses(timeout_s=_STATUS_S)
        leader = leader_of(found)
        if leader is not None:
            self._tell_admitted(leader)
        return found

    def _tell_admitted(self, leader: NodeStatus) -> None:
        """Who counts now and did not before, and how far it is behind."""
        counted, before = frozenset(leader.counted), self._counted
        self._counted = counted
        if before is not None:
            lags = {peer.replica: peer.lag for peer in leader.peers}
            for replica in sorted(counted - before):
                self._log.add(Admitted(replica, lags.get(replica, 0)))

    def leader(self) -> NodeStatus | None:
        """The status of the node that leads and serves; the highest epoch, if several say so."""
        return leader_of(self.statuses())

    def epoch(self) -> int:
        """The highest epoch that any node has promised."""
        return max((each.epoch for each in self.statuses().values() if each), default=0)

    def reasons(self) -> dict[str, str]:
        """Why nodes that answer do not serve, by node."""
        return {
            each.node: each.reason
            for each in self.statuses().values()
            if each and not each.serving and each.reason
        }

    def await_leader(self, within_s: float, lacks: Callable[[NodeStatus], str]) -> NodeStatus:
        """Wait for a leader that lacks nothing. Raises `NotReached` with what it lacks."""
        until_ms = self._cluster.now_ms() + within_s * 1000
        missing, seen = "a leader", "no leader"
        while self._cluster.now_ms() < until_ms:
            leader = self.leader()
            if leader is not None:
                missing, seen = lacks(leader), in_words(leader)
                if not missing:
                    return leader
            self._cluster.sleep(LOOK_EVERY_S)
        raise NotReached(f"waited {within_s:.0f} s for {missing}; last seen: {seen}")

    def committed(self, nodes: Sequence[str], within_s: float) -> dict[str, int]:
        """The commit index that each of these nodes says first; without those that stay silent."""
        found: dict[str, int] = {}

        def all_said() -> bool:
            for name, status in self._cluster.statuses(timeout_s=_STATUS_S).items():
                if status is not None and name in nodes:
                    found.setdefault(name, status.commit_index)
            return len(found) == len(nodes)

        self._cluster.wait(all_said, within_s, LOOK_EVERY_S)
        return found


def lacking(leader: NodeStatus, topology: Topology, down: Collection[str] = ()) -> str:
    """What is not as it can be while these nodes are `down`, by this leader's word; "": nothing.

    All others of the active site are in sync; those of the other site, too, unless that is sent
    what was settled once in a while only: then they are connected. Nobody who is down counts, and
    whoever counts is close.
    """
    counted = {replica.partition("/")[0] for replica in leader.counted}
    connected = {peer.node for peer in leader.peers if peer.connected}
    found = []
    for site in topology.sites:
        in_batches = site.batch_every_ms > 0 and site.name != leader.active_site
        there, wish = (connected, "connected") if in_batches else (counted, "in sync")
        wanted = {node.name for node in site.nodes if node.name not in down}
        absent = [node.name for node in site.nodes if node.name in wanted - there]
        if absent:
            found.append(f"{', '.join(absent)} {wish}")
    if counted & set(down):
        found.append(f"{', '.join(sorted(counted & set(down)))} taken out of the in-sync sets")
    if not found and not together(leader):
        found.append("all in-sync replicas connected and caught up")
    return "; ".join(found)


def together(leader: NodeStatus) -> bool:
    """Is every counted replica connected and at most a moment behind?

    One that was restarted within the eviction time never left the set, but may still be away.
    """
    return all(
        peer.connected and peer.lag <= LAG_MAX
        for peer in leader.peers
        if peer.replica in leader.counted
    )


def in_words(leader: NodeStatus) -> str:
    """Who leads, who is in sync and how the sites stand, as a line for the record."""
    names = ", ".join(replica.partition("/")[0] for replica in leader.in_sync)
    standby = ", ".join(replica.partition("/")[0] for replica in leader.standby_in_sync)
    return (
        f"{leader.node} leads, {leader.active_site} is active; in sync: {names or 'none'}"
        + (f"; standby: {standby}" if standby else "")
        + (f"; {leader.mode}" if leader.mode else "")
    )
