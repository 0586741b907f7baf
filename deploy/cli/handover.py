"""`kessai handover`."""

from __future__ import annotations

import time

import click

from deploy.cli.actions import record_action
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import (
    cli_errors,
    cluster_of,
    topology_option,
)
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import fetch_status
from deploy.clusters.etcd_health import describe_alarm
from deploy.clusters.node_client import Control, leader_of
from deploy.topology import Topology


@click.command()
@topology_option
@click.argument("target", default="")
@json_option
def handover(topology: Topology, target: str, as_json: bool) -> None:
    """Transfer leadership within the active site.

    TARGET is an in-sync node; by default the leader picks the most up-to-date one.
    """
    names = [node.name for node in topology.nodes]
    if target and target not in names:
        raise click.ClickException(f"unknown node {target!r}; expected one of {', '.join(names)}")
    cluster = cluster_of(topology)
    with cli_errors():
        current = fetch_status(topology)
        if current.etcd_alarms:
            raise ClusterError(describe_alarm(max(current.etcd_alarms.values())))
        before = current.leader
        if before is None:
            raise ClusterError("there is no leader to hand over: see `kessai status`")
        result = {"previous": before.node, "leader": before.node, "epoch": before.epoch}
        if target == before.node:
            print_result(as_json, result, f"{target} is already the leader")
            return
        if target and (site := topology.site_of(target)) != before.site:
            raise ClusterError(f"{target} is in site {site}: use `kessai site switch --to {site}`")
        record_action(topology, "handover-requested", f"{before.node} to {target or 'any node'}")
        with Control(topology.control_endpoints[before.node]) as control:
            begun = control.handover(target)
        if not begun.started:
            raise ClusterError(f"{before.node} rejected the handover: {begun.reason}")
        deadline = time.monotonic() + 10.0
        while time.monotonic() < deadline:
            now = leader_of(cluster.statuses())
            if now is not None and now.epoch > before.epoch:
                text = f"{before.node} (epoch {before.epoch}) -> {now.node} ({now.epoch})"
                print_result(as_json, result | {"leader": now.node, "epoch": now.epoch}, text)
                return
            time.sleep(0.05)
        raise ClusterError(f"{before.node} began a handover to {begun.target}, but still leads")
