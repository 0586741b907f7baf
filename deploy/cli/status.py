"""`kessai status`."""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import click
import msgspec
from rich.console import Group
from rich.table import Table
from rich.text import Text
lazy from rich.live import Live

from coordinator.records import ReportRecord
from deploy.cli import params, status_json, view
from deploy.cli.errors import CannotRunError
from deploy.cli.identity import record_observed_id
from deploy.cli.json_output import json_option
from deploy.cli.options import cli_errors, topology_option
from deploy.cli.terminal import plain_console
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status
from deploy.clusters.node_client import Control, ControlError
from deploy.japan_time import local
from deploy.local import started
from deploy.operations.alarms import alarms, faults, fresh
from deploy.operations.command_text import aim_quoted_commands
from deploy.topology import Topology
from node.ledger.windows import Window, decode_windows

_EXIT_CODES: Final = {"healthy": 0, "degraded": 1, "down": 2}
_POLL_INTERVAL_S: Final = 0.5
_REPORT_WAIT_S: Final = 3.0
"""How long `--wait` lets the coordinators' reports catch up. One may never reach the leader."""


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
@click.option(
    "--watch",
    "watch_s",
    type=params.Duration(min=0.1, max=86_400),
    is_flag=False,
    flag_value="2s",
    help="Refresh at this interval (2 s if none is given) until interrupted. "
    "With --json, print one object per line.",
)
@click.option(
    "--verbose", "-v", is_flag=True, help="Always show each node's build, CAs and free disk space."
)
@json_option
def status(
    topology: Topology,
    check: bool,
    wait_s: float | None,
    watch_s: float | None,
    verbose: bool,
    as_json: bool,
) -> None:
    """Show whether payments are served, recent failovers, alarms and every process.

    Without --check or --wait, exits with 0 if a leader is serving and 1 if not.
    """
    if watch_s is not None:
        if check or wait_s is not None:
            raise click.UsageError("--watch cannot be combined with --check or --wait.")
        with suppress(KeyboardInterrupt):  # the normal end
            _watch(topology, watch_s, verbose, as_json)
        return
    try:
        with cli_errors():
            cluster = await_recovery(topology, wait_s or 0.0, _REPORT_WAIT_S)
            _check_access(cluster)
            windows = _fetch_active_windows(cluster)
    except click.ClickException as problem:
        if check or wait_s is not None:  # exit status 1 would mean "degraded, but serving"
            raise CannotRunError(problem.message) from problem
        raise
    record_observed_id(topology, cluster.leader)
    if as_json:
        click.echo(status_json.document(cluster, windows))
    else:
        _print_status(cluster, windows, verbose)
    timed_out = wait_s is not None and faults(cluster)
    if timed_out:
        click.echo(f"timed out after {wait_s:g} s", err=True)
    if check or timed_out:
        sys.exit(_EXIT_CODES[view.health(cluster, windows)])
    sys.exit(0 if cluster.leader else 1)


def await_recovery(topology: Topology, timeout_s: float, reports_s: float = 0.0) -> ClusterStatus:
    """Poll until the cluster has no faults or the timeout passes. Return the last status.

    Once the faults are gone, wait up to `reports_s` more for every coordinator to see it serve.
    """
    faulty_at = time.monotonic()
    deadline = faulty_at + timeout_s
    while True:
        cluster = fetch_status(topology)
        now = time.monotonic()
        if faults(cluster):
            faulty_at = now
        elif all(map(_reports_no_outage, fresh(cluster))) or now >= faulty_at + reports_s:
            return cluster
        if now >= deadline:
            return cluster
        time.sleep(_POLL_INTERVAL_S)


def _reports_no_outage(report: ReportRecord) -> bool:
    """Whether a coordinator's assessment, which is a round older than its figures, is normal."""
    return report.says.endswith("needs no failover")


def _check_access(cluster: ClusterStatus) -> None:
    """Raise `ClusterError` if the nodes refuse our certificate, so that their state is unknown."""
    if cluster.is_locked_out:
        raise ClusterError(alarms(cluster)[0].sentence)


def _watch(topology: Topology, interval_s: float, verbose: bool, as_json: bool) -> None:
    """Print the status forever: in place on a terminal, and otherwise one after another."""
    polls = _poll(topology, interval_s)
    console = plain_console()
    if as_json:
        for cluster, windows in polls:
            click.echo(msgspec.json.format(status_json.document(cluster, windows), indent=-1))
    elif sys.stdout.isatty() and console.is_interactive:
        with Live(console=console, auto_refresh=False) as live:
            for cluster, windows in polls:
                live.update(
                    Group(_timestamp(cluster), *_render(cluster, windows, verbose)), refresh=True
                )
    else:
        for cluster, windows in polls:
            click.echo(_timestamp(cluster))
            _print_status(cluster, windows, verbose)


def _poll(topology: Topology, interval_s: float) -> Iterator[tuple[ClusterStatus, list[Window]]]:
    """Yield the cluster's status and its active service windows once per interval."""
    while True:
        due = time.monotonic() + interval_s
        with cli_errors():
            cluster = fetch_status(topology)
            _check_access(cluster)
            windows = _fetch_active_windows(cluster)
        yield cluster, windows
        time.sleep(max(0.0, due - time.monotonic()))


def _timestamp(cluster: ClusterStatus) -> str:
    """Format the line that precedes each status of `--watch`."""
    return local(cluster.at_ms, "--- %Y-%m-%d %H:%M:%S JST")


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


def _print_status(cluster: ClusterStatus, windows: Sequence[Window], verbose: bool = False) -> None:
    """Prints `kessai status` as text."""
    console = plain_console(width=None if sys.stdout.isatty() else 160)
    for part in _render(cluster, windows, verbose):
        console.print(part, soft_wrap=isinstance(part, Text))


def _render(
    cluster: ClusterStatus, windows: Sequence[Window], verbose: bool = False
) -> Iterator[Text | Table]:
    """Yield the lines and tables of `kessai status`."""
    is_temporary = started.is_temporary(cluster.topology, started.CLUSTERS)
    for line in (*view.summary(cluster, windows), *view.risks(cluster)):
        if is_temporary:
            line.plain = aim_quoted_commands(line.plain, cluster.topology.cluster)
        yield line
    for table in view.tables(cluster, verbose=verbose):
        yield Text()
        yield table
    if notes := [*view.etcd_versions(cluster), *view.horizon(cluster), *view.reasons(cluster)]:
        yield Text()
        yield Text("\n".join(notes), "dim")
