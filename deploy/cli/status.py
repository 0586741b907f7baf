"""`kessai status`."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Final

import click
from rich.text import Text

from deploy.cli import params, view
from deploy.cli.errors import CannotRunError
from deploy.cli.identity import record_observed_id
from deploy.cli.json_output import json_option
from deploy.cli.language import tr
from deploy.cli.options import cli_errors, topology_option
from deploy.cli.terminal import plain_console
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status
from deploy.clusters.node_client import Control, ControlError
from deploy.operations.alarms import alarms, faults
from deploy.topology import Topology
from node.ledger.windows import Window, decode_windows

_EXIT_CODES: Final = {"healthy": 0, "degraded": 1, "down": 2}
_POLL_INTERVAL_S: Final = 0.5


@click.command()
@topology_option
@click.option("--check", is_flag=True, help="Exit with 0 if healthy, 1 if degraded, 2 if down.")
@click.option(
    "--wait",
    "wait_s",
    type=params.Duration(),
    is_flag=False,
    flag_value="60s",
    help="Wait until every process is up and in sync (60 s if no duration is given). "
    "After a timeout, exit as with --check.",
)
@json_option
def status(topology: Topology, check: bool, wait_s: float | None, as_json: bool) -> None:
    """Show sites, nodes, coordinators, acquirers, installed builds and alarms.

    Without --check or --wait, exits with 0 if a leader is serving and 1 if not.
    """
    try:
        with cli_errors():
            cluster = await_recovery(topology, wait_s or 0.0)
            if cluster.is_locked_out:
                raise ClusterError(alarms(cluster)[0].sentence)
            windows = _fetch_active_windows(cluster)
    except click.ClickException as problem:
        if check or wait_s is not None:  # exit status 1 would mean "degraded, but serving"
            raise CannotRunError(problem.message) from problem
        raise
    record_observed_id(topology, cluster.leader)
    if as_json:
        click.echo(view.document(cluster, windows).decode())
    else:
        _print_status(cluster, windows)
    timed_out = wait_s is not None and faults(cluster)
    if timed_out:
        click.echo(f"timed out after {wait_s:g} s", err=True)
    if check or timed_out:
        sys.exit(_EXIT_CODES[view.health(cluster, windows)])
    sys.exit(0 if cluster.leader else 1)


def await_recovery(topology: Topology, timeout_s: float) -> ClusterStatus:
    """Polls until the cluster has no faults or the timeout passes. Returns the last status."""
    deadline = time.monotonic() + timeout_s
    while faults(cluster := fetch_status(topology)) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
    return cluster


def _fetch_active_windows(cluster: ClusterStatus) -> list[Window]:
    """Fetches the service windows in progress from the leader; empty without a leader."""
    if cluster.leader is None:
        return []
    try:
        with Control(cluster.topology.control_endpoints[cluster.leader.node]) as control:
            reply = control.windows()
    except ControlError as problem:
        click.echo(f"Warning: cannot read the service windows: {problem}", err=True)
        return []
    return [each for each in decode_windows(reply.windows).windows if each.is_open(reply.now_ms)]


def _print_status(cluster: ClusterStatus, windows: Sequence[Window]) -> None:
    """Prints the headline, tables and alarms of `kessai status` as text."""
    console = plain_console(width=None if sys.stdout.isatty() else 160)
    console.print(view.headline(cluster, windows), soft_wrap=True)
    for table in view.tables(cluster):
        console.print(table)
    for line in (*view.etcd_versions(cluster), *view.horizon(cluster), *view.reasons(cluster)):
        console.print(line, style="dim", soft_wrap=True)
    raised = alarms(cluster)
    for alarm in raised:
        colour = "red" if alarm.type.severity == "critical" else "yellow"
        label = Text(tr("alarm ", "警報 "), colour)
        console.print(label, tr(alarm.sentence, alarm.summary_ja), soft_wrap=True)
    for runbook in dict.fromkeys(alarm.runbook_file for alarm in raised):
        console.print(f"{tr('runbook', '手順書')}: {runbook}", soft_wrap=True)
