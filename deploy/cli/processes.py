"""`kessai stop` and `kessai restart`: single processes of a running cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import click

from coordinator.runtime.clocks import wall_ms
from deploy.cli.actions import confirm, dry_run_option, record_action, yes_option
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, cluster_of, topology_option
from deploy.cli.status import await_recovery
from deploy.clusters import ClusterError, etcd_health
from deploy.clusters.interface import Cluster
from deploy.clusters.live import process_names
from deploy.clusters.node_client import WRITER, leader_of
from deploy.clusters.waiting import wait_for_process
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.operations.alarms import fresh
from deploy.operations.damage import require_disk_space, require_undamaged
from deploy.operations.rolling_restart import restart_order
from deploy.topology import Topology

_REJOIN_TIMEOUT_S: Final = 120.0


@click.command()
@topology_option
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
@json_option
def stop(topology: Topology, names: tuple[str, ...], as_json: bool) -> None:
    """Stop nodes, etcd members, coordinators or test acquirers gracefully.

    A leader hands over first. `kessai restart NODE` or `kessai up` starts them again.
    """
    with cli_errors():
        cluster = started_cluster(topology, names, as_json)
        running = [name for name in names if name in cluster.running()]
        if running:
            record_action(topology, "stop-requested", ", ".join(running))
        for name in names:
            cluster.stop([name])
            text = f"stopped {name}" if name in running else f"{name} was not running"
            click.echo(text, err=as_json)
    print_result(as_json, {"stopped": running})


@click.command()
@topology_option
@click.argument("names", metavar="[NODE]...", nargs=-1)
@click.option("--rolling", is_flag=True, help="Restart without downtime; by default every process.")
@dry_run_option
@yes_option
@json_option
def restart(
    topology: Topology, names: Sequence[str], rolling: bool, dry_run: bool, yes: bool, as_json: bool
) -> None:
    """Restart nodes, etcd members, coordinators or test acquirers, one at a time.

    A process that was healthy must be healthy again (a node: in sync) before the next one is
    stopped. A process that is not running is started.

    --rolling also chooses the order (standby site, followers, leader, coordinators, etcd) and
    requires the whole cluster to be healthy before each step.
    """
    if not names and not rolling:
        raise click.UsageError("Missing argument 'NODE...' (or --rolling).")
    with cli_errors():
        cluster = started_cluster(topology, names, as_json)
        if rolling:
            services = [each for host in topology.hosts for each in host.services]
            groups = (topology.nodes, topology.coordinators, topology.etcd, services)
            names = restart_order(
                cluster.view(), names or [each.name for group in groups for each in group]
            )
        preview = f"restart order: {', '.join(names)}"
        if dry_run:
            print_result(as_json, {"dry_run": True, "processes": names}, preview)
            return
        confirm([preview], skip=yes or as_json or not rolling)
        if isinstance(cluster, ProcessCluster):
            cluster.choose_etcd(names)
        record_action(topology, "restart-requested", ", ".join(names))
        members = [name for name in names if _is_member(cluster, name)]
        for name in _when_safe(topology, names) if rolling else names:
            was_running = name in cluster.running()
            cluster.stop([name])
            cluster.start([name])
            require_disk_space(cluster, [name])
            require_undamaged(cluster, [name])
            if name in members:
                _await_rejoin(cluster, name)
            elif name in topology.programs and name not in cluster.running():
                raise ClusterError(f"{name} did not start")
            click.echo(f"{'restarted' if was_running else 'started'} {name}", err=as_json)
    print_result(as_json, {"dry_run": False, "processes": names})


def _when_safe(topology: Topology, names: Sequence[str]) -> Iterator[str]:
    """Yields the processes of a rolling restart one by one, each once the cluster is healthy.

    The order is recomputed each time, as the leader may move.
    """
    while names := restart_order(await_recovery(topology, _REJOIN_TIMEOUT_S), names):
        yield names[0]
        names = names[1:]


def started_cluster(topology: Topology, names: Sequence[str], as_json: bool) -> Cluster:
    """Returns the cluster that `kessai up` started. Raises if a process name is unknown."""
    cluster = cluster_of(topology, as_json)
    if not topology.hosts and not Folder(cluster.root).has_topology(cluster.topology):
        raise ClusterError(
            f"`kessai up` started {topology.cluster} from a different topology: use that one, "
            "or apply the new one with `kessai down` and `kessai up`"
        )
    known = process_names(topology)
    for name in names:
        if name not in known:
            raise ClusterError(f"unknown process {name!r}; expected one of {', '.join(known)}")
    return cluster


def _is_member(cluster: Cluster, name: str, since_ms: int = 0) -> bool:
    """Whether the process `name` is a working member of the cluster.

    That means a healthy etcd member, an in-sync node that follows the leader, or a coordinator that
    has reported after `since_ms`.
    """
    if any(each.name == name for each in cluster.topology.coordinators):
        return any(each.source == name and each.at_ms > since_ms for each in fresh(cluster.view()))
    for member in cluster.topology.etcd:
        if member.name == name:
            return etcd_health.healthy(member.client, cluster.topology.credentials(), timeout_s=3.0)
    statuses = cluster.statuses(timeout_s=3.0)
    leader, node = leader_of(statuses), statuses.get(name)
    if leader is None or node is None:
        return False
    if node.role == WRITER:
        return node.serving
    return node.leader == leader.node and node.replica in leader.in_sync + leader.standby_in_sync


def _await_rejoin(cluster: Cluster, name: str) -> None:
    """Waits until a restarted process has rejoined the cluster. Raises `ClusterError`."""
    restarted_ms = wall_ms()
    exited = f"{name} exited after its restart: see `kessai logs {name}`"
    wait_for_process(
        lambda: _is_member(cluster, name, restarted_ms),
        describe_exit=lambda: "" if name in cluster.running() else exited,
        timeout_message=(
            f"{name} has not rejoined after {_REJOIN_TIMEOUT_S:.0f} s: see `kessai status`"
        ),
        timeout_s=_REJOIN_TIMEOUT_S,
        poll_interval_s=0.2,
    )
