"""The part of `Cluster` that is the same for every backend with real processes."""

from collections.abc import Iterable

from deploy.clusters import ClusterError, cluster_status, etcd_health
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.interface import SITE, Cluster
from deploy.clusters.node_client import Control, NodeStatus, StatusPoll
from deploy.topology import Topology
from kessai_wire.control_pb2 import MoveReply


def process_names(topology: Topology) -> tuple[str, ...]:
    """Returns the names of the topology's etcd members, nodes, coordinators and host services."""
    return (*topology.programs, *(each.name for host in topology.hosts for each in host.services))


def resolve_names(topology: Topology, names: Iterable[str]) -> list[str]:
    """Validates process names and expands selectors such as "site:a". Raises `ClusterError`."""
    known: dict[str, tuple[str, ...]] = {name: (name,) for name in process_names(topology)}
    known |= {SITE + place: topology.at(place) for place in topology.places()}
    found: dict[str, None] = {}
    for name in names:
        if name not in known:
            raise ClusterError(f"no {name!r} here; expected one of {', '.join(known)}")
        found |= dict.fromkeys(known[name])
    return list(found)


class LiveCluster(Cluster):
    """Queries and commands the nodes and etcd at the addresses in the topology."""

    _poll: StatusPoll | None = None

    def statuses(self, timeout_s: float = 1.0) -> dict[str, NodeStatus | None]:
        """Each node's status; None for an unreachable node."""
        return self._poll_statuses(timeout_s)

    def view(self) -> ClusterStatus:
        """A status snapshot of the nodes and etcd."""
        return cluster_status.fetch_status(self.topology)

    def etcd_leader(self) -> str:
        """Returns the name of the etcd member that is etcd's leader; empty if none reports it."""
        return etcd_health.leader(self.topology.etcd, self.topology.credentials())

    def handover(self, leader: str) -> MoveReply:
        """Asks the leader to transfer leadership within its site."""
        with Control(self.topology.control_endpoints[leader]) as control:
            return control.handover()

    def switch_site(self, leader: str, site: str) -> MoveReply:
        """Asks the leader for a planned switchover to `site`."""
        with Control(self.topology.control_endpoints[leader]) as control:
            return control.switch_site(site)

    def _resolve(self, names: Iterable[str]) -> list[str]:
        """Validates process names, and expands selectors such as "site:a"."""
        return resolve_names(self.topology, names)

    def _poll_statuses(
        self, timeout_s: float, names: Iterable[str] = ()
    ) -> dict[str, NodeStatus | None]:
        """Requests the status of the named nodes (default: all); None for unreachable ones."""
        return self._status_poll().ask(timeout_s, names)

    def _status_poll(self) -> StatusPoll:
        """The poller that keeps a connection to each node, created on first use."""
        if self._poll is None:
            self._poll = StatusPoll(self.topology.control_endpoints)
        return self._poll

    def _close_poll(self) -> None:
        """Closes the status poller's connections."""
        if self._poll is not None:
            self._poll.close()
            self._poll = None
