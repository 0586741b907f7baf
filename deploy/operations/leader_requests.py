"""Requests that the leader carries out with a write to etcd of its own.

The leader tries for less than a second, because payments may be waiting. Its write can still commit
after it has given up. A command therefore asks again until the goal is reached or its time is up,
and never concludes from an aborted attempt that nothing has changed.
"""

import time
from typing import Final

from deploy.clusters import ClusterError, ClusterNotReady, patience
from deploy.clusters.clock import Clock
from deploy.clusters.cluster_status import poll_nodes
from deploy.clusters.node_client import Control, NodeStatus, leader_of
from deploy.topology import Topology

REPEAT_DELAY_S: float = 1.0
"""Lets payments flow between two attempts, each of which holds them up."""

_STATUS_TIMEOUT_S: Final = 1.0
_POLL_S: Final = 0.05


class Attempts:
    """The time in which a command may ask the leader again. Outside `patiently`, there is none."""

    def __init__(self) -> None:
        self._deadline = time.monotonic() + patience.current().timeout_s

    @property
    def remaining_s(self) -> float:
        """How long the command may go on asking."""
        return max(0.0, self._deadline - time.monotonic())

    def wait_for_next(self, reason: str) -> bool:
        """Say why the command asks again, and pause. Return False at once if time is up."""
        if self.remaining_s <= REPEAT_DELAY_S:
            return False
        patience.current().report(f"trying again: {reason}")
        time.sleep(REPEAT_DELAY_S)
        return True


def was_busy(topology: Topology, before: NodeStatus) -> bool:
    """Whether a leader that has refused a request was in another change, so that it may accept now.

    `before` is its status from before the request.
    """
    endpoint = {before.node: topology.control_endpoints[before.node]}
    now = poll_nodes(endpoint, _STATUS_TIMEOUT_S)[before.node]
    if now is None or not now.serving or now.manoeuvre or before.manoeuvre:
        return True
    return (now.epoch, now.configuration_revision) != (before.epoch, before.configuration_revision)


def await_leader(topology: Topology, within_s: float) -> NodeStatus | None:
    """Return the serving leader, as soon as there is one."""

    def find() -> NodeStatus | None:
        return leader_of(poll_nodes(topology.control_endpoints, _STATUS_TIMEOUT_S))

    return Clock().wait(find, within_s, _POLL_S)


def finish_upgrade(topology: Topology, leader: NodeStatus) -> int:
    """Have the leader enable the newest log format, and return that. Raises `ClusterError`."""
    attempts = Attempts()
    patience.begin_change()
    while True:
        with Control(topology.control_endpoints[leader.node]) as control:
            reply = control.finish_upgrade()
        if not reply.refused:
            return int(reply.log_format)
        problem = f"the upgrade is not finished: {reply.refused}"
        if not was_busy(topology, leader):
            raise ClusterError(problem)
        if not attempts.wait_for_next(reply.refused):
            raise ClusterNotReady(problem)
        leader = await_leader(topology, attempts.remaining_s) or leader
