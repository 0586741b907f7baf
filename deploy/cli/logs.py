"""`kessai logs` and `kessai events`."""

import itertools
import os
import subprocess
import time
from collections.abc import Iterator
from typing import Final

import click

from coordinator.event_log import read_events
from coordinator.keyvalue import EtcdRequestError
from coordinator.records import EventRecord
from deploy.cli import params
from deploy.cli.options import (
    cli_errors,
    cluster_of,
    topology_option,
    topology_or_default,
)
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import with_etcd
from deploy.hosts.cluster import SshCluster
from deploy.japan_time import local
from deploy.topology import Topology
from deploy.topology.rules import WITNESS

_FOLLOW_INTERVAL_S: Final = 0.5


@click.command()
@topology_or_default
@click.argument("node")
@click.option("--follow", "-f", is_flag=True, help="Keep printing new lines until interrupted.")
@click.option(
    "--lines",
    "-n",
    default=100,
    type=params.Integer(min=0),
    show_default=True,
    help="Number of lines.",
)
def logs(topology: Topology, node: str, follow: bool, lines: int) -> None:
    """Show the log of a node, etcd member, coordinator or test acquirer.

    NODE.db names the log of the local Patroni and PostgreSQL beside a node.
    """
    cluster = cluster_of(topology)
    with cli_errors():
        if isinstance(cluster, SshCluster):
            journalctl = cluster.log_command(node, lines, follow=follow)
            if subprocess.run(journalctl, stdin=subprocess.DEVNULL, check=False).returncode:
                raise ClusterError(f"cannot read the journal of {node}")
            return
        path = cluster.log(node)
    if not path.exists():
        raise click.ClickException(f"{node} has no log yet: there is no {path}")
    tail = ["tail", f"--lines={lines}", str(path)]
    if follow:
        os.execvp(tail[0], [*tail, "-F"])
    click.echo(subprocess.run(tail, stdout=subprocess.PIPE, check=True).stdout, nl=False)


@click.command()
@topology_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@click.option(
    "--lines",
    "-n",
    type=params.INTEGER,
    default=40,
    show_default=True,
    help="Number of events; the newest is last.",
)
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until interrupted.")
def events(topology: Topology, as_json: bool, lines: int, follow: bool) -> None:
    """List failovers, membership changes, alarms and operator actions."""
    with cli_errors():
        found = _read_events(topology)
    latest = found[-lines:] if lines > 0 else []
    try:
        for each in itertools.chain(latest, _new_events(topology, found) if follow else ()):
            click.echo(each.to_json() if as_json else _format_event(each))
    except KeyboardInterrupt:  # the normal end of --follow: no error object among the events
        raise SystemExit(1) from None


def _read_events(topology: Topology) -> list[EventRecord]:
    """Reads the cluster's event log from etcd."""
    return with_etcd(topology, lambda etcd: read_events(etcd, topology.cluster))


def _new_events(topology: Topology, known: list[EventRecord]) -> Iterator[EventRecord]:
    """Yields cluster events as they are recorded.

    Polls etcd forever. An outage is reported once, and retried.
    """
    reachable = True
    while True:
        time.sleep(_FOLLOW_INTERVAL_S)
        seen = {event.to_json() for event in known}
        try:
            known = _read_events(topology)
        except EtcdRequestError as problem:
            if reachable:
                click.echo(f"etcd is unavailable, retrying: {problem}", err=True)
            reachable = False
        else:
            reachable = True
            yield from (event for event in known if event.to_json() not in seen)


def _format_event(event: EventRecord) -> str:
    """Formats a cluster event as one line for `kessai events`."""
    at = local(event.at_ms, f"%Y-%m-%d %H:%M:%S.{event.at_ms % 1000:03d} JST")
    where = f" in site {event.site}" if event.site not in ("", WITNESS) else ""
    facts = [f"epoch {event.epoch}"] if event.epoch else []
    facts += [f"index {event.index}"] if event.index else []
    about = f" ({', '.join(facts)})" if facts else ""
    return f"{at}  {event.source}{where}  {event.kind}{about}: {event.why}"
