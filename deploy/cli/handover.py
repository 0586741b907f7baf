"""`kessai handover`."""

import click

from deploy.cli.actions import record_action
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, topology_option
from deploy.operations.handover import check_handover, hand_over
from deploy.topology import Topology


@click.command()
@topology_option
@click.argument("target", default="")
@json_option
@changes_cluster(check_with="status")
def handover(topology: Topology, target: str, as_json: bool) -> None:
    """Transfer leadership within the active site.

    TARGET is an in-sync node; by default the leader picks the most up-to-date one.
    """
    with cli_errors():
        before = after = check_handover(topology, target)
        if target == before.node:
            text = f"{target} is already the leader"
        else:
            detail = f"{before.node} to {target or 'any node'}"
            record_action(topology, "handover-requested", detail)
            after = hand_over(topology, before, target)
            text = f"{before.node} (epoch {before.epoch}) -> {after.node} ({after.epoch})"
    result = {"previous": before.node, "leader": after.node, "epoch": after.epoch}
    print_result(as_json, result, text)
