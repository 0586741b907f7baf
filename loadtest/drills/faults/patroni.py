"""Faults of a local Patroni cluster."""

from collections.abc import Sequence

from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability, Cluster
from deploy.topology import Topology
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind
lazy from deploy.local.postgres.cluster import PatroniCluster
lazy from deploy.local.postgres.server import PatroniServer


class KillPatroni(Fault, frozen=True, tag="kill-patroni"):
    """Kill only Patroni on a node's host, so that nothing demotes its PostgreSQL server."""

    needs = frozenset({Ability.KILL})
    target_kinds = (TargetKind.NODE,)
    words = ("Patroni of {} killed", "{} の Patroni 強制停止")

    def missing(self, topology: Topology) -> str:
        """Return an error message if the topology has no PostgreSQL settings, or ""."""
        return "" if topology.postgres else "the cluster has no Patroni"

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Kill each target node's Patroni process, leaving PostgreSQL running."""
        for name in names:
            _server(cluster, name).patroni.kill()

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Restart the killed Patroni processes."""
        cluster.start(names)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether Patroni has exited while its PostgreSQL server is still running."""
        server = _server(cluster, name)
        return not server.patroni.running() and bool(server.postmasters())


def _server(cluster: Cluster, name: str) -> PatroniServer:
    """Return a node's Patroni-managed server. Raises `ClusterError` if it has none."""
    if not isinstance(cluster, PatroniCluster):
        raise ClusterError(f"Kessai runs no Patroni for {cluster.topology.cluster}")
    return cluster.servers[name]
