"""`kessai new-disk`."""

from __future__ import annotations

from typing import Final

import click

from coordinator.installation import doc_path
from deploy.cli.actions import record_action
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import (
    cli_errors,
    topology_option,
)
from deploy.cli.processes import started_cluster
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status
from deploy.clusters.interface import Cluster
from deploy.clusters.live import resolve_names
from deploy.clusters.node_client import leader_of
from deploy.topology import Topology

_OUTAGE_RUNBOOK = doc_path("operations/two-nodes-lost.md")
_ELECTION_WAIT_S: Final = 10.0


@click.command("new-disk")
@topology_option
@click.argument("node")
@click.option("--force", is_flag=True, help="Also if payments may depend on this replica.")
@json_option
def new_disk(topology: Topology, node: str, force: bool, as_json: bool) -> None:
    """Reinitialise NODE with an empty data directory, and archive the old one.

    Use it when a node rejects its data at startup, or after a forced failover discarded its data.
    The node rejoins the in-sync set as a new replica once it has caught up.
    """
    with cli_errors():
        resolve_names(topology, [node])
        cluster = started_cluster(topology, [node], as_json)
        if node not in topology.terminal_endpoints:
            raise ClusterError(f"{node} is not a settlement node")
        current = fetch_status(topology)
        status = current.statuses.get(node)
        in_sync = {replica for site in current.sites() for replica in site.in_sync}
        if status is not None and status.replica in in_sync:
            raise ClusterError(
                f"reinitialising {node} would remove an in-sync replica of site {status.site}. "
                "If its disk is faulty, stop the node first: "
                f"`kessai stop {node}`"
                + ("" if current.leader else f". But no leader serves: see {_OUTAGE_RUNBOOK}")
            )
        if not force:
            _refuse_needed_replica(cluster, current, node)
        record_action(topology, "reinit-requested", node)
        cluster.stop([node])
        cluster.replace_disk(node)
        cluster.start([node])
        status = cluster.statuses()[node]
    result = {"node": node, "replica": status.replica if status else None}
    print_result(as_json, result, f"reinitialised {node}; `kessai status` shows its catch-up")


def _refuse_needed_replica(cluster: Cluster, current: ClusterStatus, node: str) -> None:
    """Refuses to replace the disk of a replica that the cluster may need.

    Without a serving leader, an in-sync disk may hold the only copy of a payment.
    """
    if current.leader or cluster.topology.postgres:
        return
    configuration = current.records.configuration if current.records else None
    if configuration and node not in {each.node for each in configuration.members}:
        return
    if current.statuses.get(node) and configuration:
        return  # it reports a disk that is not the member
    if cluster.has_empty_disk(node):
        return
    if not cluster.wait(lambda: leader_of(cluster.statuses()), _ELECTION_WAIT_S, 0.2):
        raise ClusterError(
            f"no leader is serving, and the disk of {node} may be the copy that the cluster needs. "
            f"An empty replica cannot end the outage: see {_OUTAGE_RUNBOOK}. "
            "--force archives the disk anyway"
        )
