"""`kessai new-disk`."""

from typing import Final

import click

from deploy.cli.actions import record_request
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, topology_option
from deploy.cli.processes import started_cluster
from deploy.clusters.live import resolve_names
from deploy.operations.new_disk import (
    check_discardable,
    check_repairable,
    reinitialise,
    repair_checksums,
)
from deploy.topology import Topology

_ELECTION_WAIT_S: Final = 10.0


@click.command("new-disk")
@topology_option
@click.argument("node")
@click.option("--force", is_flag=True, help="Also if payments may depend on this replica.")
@click.option(
    "--repair-checksums",
    "repair",
    is_flag=True,
    help="Keep the data if only its page checksums are wrong, as after the sqlite3 shell.",
)
@json_option
@changes_cluster(check_with="status")
def new_disk(topology: Topology, node: str, force: bool, repair: bool, as_json: bool) -> None:
    """Reinitialise NODE with an empty data directory, and archive the old one.

    Use it when a node rejects its data at startup, or after a forced failover discarded its data.
    The node rejoins the in-sync set as a new replica once it has caught up.

    With --repair-checksums, the new directory has a verified copy of the old data instead, and the
    node remains the same replica. Any other damage is refused.
    """
    if repair and force:
        raise click.UsageError("--force does not apply to --repair-checksums")
    if repair:
        _repair(topology, node, as_json)
        return
    with cli_errors():
        resolve_names(topology, [node])
        cluster = started_cluster(topology, [node], as_json)
        check_discardable(cluster, node, force=force, election_wait_s=_ELECTION_WAIT_S)
        record_request(topology, "reinit-requested", node)
        status = reinitialise(cluster, node)
    result = {"node": node, "replica": status.replica if status else None}
    print_result(as_json, result, f"reinitialised {node}; `kessai status` shows its catch-up")


def _repair(topology: Topology, node: str, as_json: bool) -> None:
    """Repair the page checksums of a node's disk, and print where the original is kept."""
    with cli_errors():
        resolve_names(topology, [node])
        cluster = started_cluster(topology, [node], as_json)
        check_repairable(cluster, node)
        record_request(topology, "repair-requested", node)
        status, archive = repair_checksums(cluster, node)
    result = {"node": node, "replica": status.replica if status else None, "archive": archive}
    print_result(as_json, result, f"verified and repaired {node}; its old files are in {archive}")
