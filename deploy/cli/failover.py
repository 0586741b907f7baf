"""`kessai pause` and `kessai resume`: automatic site failover."""

import click

from coordinator import pause as failover
from coordinator.runtime.clocks import new_event_stamp
from deploy.cli import params
from deploy.cli.actions import operator
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, topology_option
from deploy.clusters.cluster_status import with_etcd
from deploy.topology import Topology


@click.command()
@topology_option
@click.option("--reason", type=params.TEXT, default="", help="Shown in status and events.")
@json_option
@changes_cluster(check_with="status")
def pause(topology: Topology, reason: str, as_json: bool) -> None:
    """Pause automatic site failover until `kessai resume`.

    Coordinators then only propose a failover. Leader election within the active site and
    `kessai site switch` keep working. The pause is stored in etcd and survives restarts.
    """
    if len(topology.sites) == 1:
        raise click.ClickException(f"{topology.cluster} has one site, so it has no site failover")
    with cli_errors():
        changed = with_etcd(
            topology,
            lambda etcd: failover.pause(
                etcd, topology.cluster, operator(), reason, new_event_stamp()
            ),
        )
    text = f"automatic site failover {'is' if changed else 'was already'} paused"
    print_result(as_json, {"paused": True, "changed": changed}, text)


@click.command()
@topology_option
@json_option
@changes_cluster(check_with="status")
def resume(topology: Topology, as_json: bool) -> None:
    """Resume automatic site failover.

    If the active site is down, coordinators fail over immediately.
    """
    with cli_errors():
        changed = with_etcd(
            topology,
            lambda etcd: failover.resume(etcd, topology.cluster, operator(), new_event_stamp()),
        )
    text = f"{'resumed' if changed else 'not paused'}; site failover is {topology.switching.mode}"
    print_result(as_json, {"paused": False, "changed": changed}, text)
