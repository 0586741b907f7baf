"""Shared by the commands that read or write the record of a cluster's id."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from deploy.cli import options
from deploy.clusters import ClusterError
from deploy.clusters.node_client import NodeStatus
from deploy.hosts.cluster import SshCluster
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.topology import Topology

new_ledger_option: Final = click.option(
    "--new-ledger",
    is_flag=True,
    help="If the cluster has lost all its data, abandon its payments and start an empty ledger.",
)


def cluster_with_record(topology: Topology, as_json: bool) -> ProcessCluster | SshCluster:
    """Returns a local or SSH cluster handle for reading and changing the saved cluster id."""
    if _is_compose(topology):
        return ProcessCluster(topology, _cluster_directory(topology))
    return options.cluster_of(topology, as_json)


def record_observed_id(topology: Topology, leader: NodeStatus | None) -> str:
    """Returns the cluster id that the leader reports, and tries to save it in a local file.

    This protects a cluster that an earlier release has initialised.
    """
    if leader is None or not leader.cluster_id:
        return ""
    folder = Folder(_cluster_directory(topology))
    with suppress(ClusterError):
        # A drill's cluster has the same name as the one in the folder, but other addresses.
        if topology.hosts or folder.topology().terminal_endpoints == topology.terminal_endpoints:
            folder.record_id(topology, leader.cluster_id)
    return leader.cluster_id


def _cluster_directory(topology: Topology) -> Path:
    """Returns a cluster's local state directory, which is separate for Docker Compose."""
    suffix = "-compose" if _is_compose(topology) else ""
    return options.CLUSTERS / f"{topology.cluster}{suffix}"


def _is_compose(topology: Topology) -> bool:
    """Whether the topology describes a cluster that Docker Compose runs."""
    return Folder(options.CLUSTERS / topology.cluster).is_compose_twin(topology)
