"""`kessai stop` and `kessai restart`: single processes of a running cluster."""

from __future__ import annotations

import time
from typing import Final

import click

from coordinator.clocks import wall_ms
from deploy.cli.options import cluster_of, told, topology_option
from deploy.clusters import ClusterError, etcd_health
from deploy.clusters.node_client import leader_of
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.operations.alarms import fresh
from deploy.topology import Topology

_REJOIN_TIMEOUT_S: Final = 120.0


@click.command()
@topology_option
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
def stop(topology: Topology, names: tuple[str, ...]) -> None:
    """Stop nodes, etcd members or coordinators gracefully.

    A leader hands over first. `kessai restart NODE` or `kessai up` starts them again.
    """
    with told():
        cluster = _local_cluster(topology, names)
        for name in names:
            was_running = name in cluster.running()
            cluster.stop([name])
            click.echo(f"stopped {name}" if was_running else f"{name} was not running")


@click.command()
@topology_option
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
def restart(topology: Topology, names: tuple[str, ...]) -> None:
    """Restart nodes, etcd members or coordinators, one at a time.

    A process that was healthy must be healthy again (a node: in sync) before the next one is
    stopped. A process that is not running is started.
    """
    with told():
        cluster = _local_cluster(topology, names)
        members = [name for name in names if _is_member(cluster, name)]
        for name in names:
            was_running = name in cluster.running()
            cluster.stop([name])
            cluster.start([name])
            if name in members:
                _await_rejoin(cluster, name)
            click.echo(f"{'restarted' if was_running else 'started'} {name}")


def _local_cluster(topology: Topology, names: tuple[str, ...]) -> ProcessCluster:
    """The cluster that `up` started. Checks every name before anything is stopped."""
    cluster = cluster_of(topology)
    if Folder(cluster.root).topology() != cluster.topology:
        raise ClusterError(f"`kessai up` started {topology.cluster} from a different topology")
    known = [name for place in topology.places() for name in topology.at(place)]
    for name in names:
        if name not in known:
            raise ClusterError(f"unknown process {name!r}; expected one of {', '.join(known)}")
    return cluster


def _is_member(cluster: ProcessCluster, name: str, since_ms: int = 0) -> bool:
    """Whether `name` is a healthy etcd member, an in-sync node that follows the leader, or a
    coordinator that has reported after `since_ms`."""
    if any(each.name == name for each in cluster.topology.coordinators):
        return any(each.source == name and each.at_ms > since_ms for each in fresh(cluster.view()))
    for member in cluster.topology.etcd:
        if member.name == name:
            return etcd_health.healthy(member.client, cluster.topology.credentials(), timeout_s=3.0)
    statuses = cluster.statuses(timeout_s=3.0)
    leader, node = leader_of(statuses), statuses.get(name)
    if leader is None or node is None:
        return False
    return node.leader == leader.node and node.replica in leader.in_sync + leader.standby_in_sync


def _await_rejoin(cluster: ProcessCluster, name: str) -> None:
    deadline = time.monotonic() + _REJOIN_TIMEOUT_S
    restarted_ms = wall_ms()
    while not _is_member(cluster, name, restarted_ms):
        if name not in cluster.running():
            raise ClusterError(f"{name} exited after its restart: see `kessai logs {name}`")
        if time.monotonic() >= deadline:
            raise ClusterError(
                f"{name} has not rejoined after {_REJOIN_TIMEOUT_S:.0f} s: see `kessai status`"
            )
        time.sleep(0.2)
