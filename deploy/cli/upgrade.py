"""The `kessai upgrade` commands."""

from __future__ import annotations

import click

from deploy.cli.actions import record_action
from deploy.cli.bundle import plan as upgrade_plan
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import (
    cli_errors,
    connect_to_leader,
    topology_option,
)
from deploy.clusters import ClusterError
from deploy.topology import Topology
from node.ledger.commands import newest_format


@click.group(commands=[upgrade_plan])
def upgrade() -> None:
    """Upgrade a cluster to a new release."""


@upgrade.command()
@topology_option
@json_option
def finish(topology: Topology, as_json: bool) -> None:
    """Enable the newest log format once every node is upgraded.

    Rollback to the old release is impossible afterwards.
    """
    with cli_errors(), connect_to_leader(topology, "finish the upgrade") as control:
        if 0 < (known := control.status().log_format_max) < newest_format():
            raise ClusterError(
                f"the upgrade is not finished: the leader runs an earlier release, which reads "
                f"log format {known}, not {newest_format()}. Upgrade every node first"
            )
        reply = control.finish_upgrade()
        if reply.refused:
            raise ClusterError(f"the upgrade is not finished: {reply.refused}")
    text = f"{topology.cluster} writes log format {reply.log_format}"
    record_action(topology, "upgrade-finished", text)
    print_result(as_json, {"log_format": reply.log_format}, text)
