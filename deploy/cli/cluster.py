"""The commands around one cluster: start, look, hand over, replace a disk, upgrade, stop."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Final

import click
from rich.text import Text

from coordinator.event_log import events as recorded
from coordinator.keyvalue import RegistryError
from coordinator.records import EventRecord
from deploy.cli import options, params, view
from deploy.cli.options import (
    cluster_of,
    leaders_control,
    told,
    topology_option,
    topology_or_default,
    topology_or_none,
)
from deploy.cli.terminal import plain_console
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status, with_etcd
from deploy.clusters.etcd_health import describe_alarm
from deploy.clusters.node_client import Control, leader_of
from deploy.local import started
from deploy.local.etcd_startup import EtcdDegraded
from deploy.local.folder import Folder
from deploy.local.migrations import move_legacy_folder
from deploy.local.ports import PortBusy
from deploy.local.processes import first_configuration
from deploy.operations.alarms import alarms
from deploy.topology import Topology

_FOLLOW_INTERVAL_S: Final = 0.5


@click.command()
@topology_option
def init(topology: Topology) -> None:
    """Make the first configuration of a running cluster (`up` does this too)."""
    with told():
        configuration, is_new = first_configuration(topology)
    words = "made" if is_new else "was there already, and is left as it is"
    members = ", ".join(sorted(map(str, configuration.members)))
    click.echo(f"the configuration of {topology.cluster} {words}; in sync: {members}")


@click.command()
@topology_or_default
def up(topology: Topology) -> None:
    """Start etcd, nodes and coordinators, and leave them running; of some that run, the missing.

    The other commands mean this cluster from now on, unless they are told another.
    """
    cluster = cluster_of(topology)
    with told():
        move_legacy_folder(cluster.root, click.echo)
    cut_over = (cluster.root / started.CUT_OVER).exists()
    if cut_over and cluster.topology != Folder(cluster.root).topology():
        raise click.ClickException(
            f"a cutover has changed {topology.cluster} since: `kessai up -t {topology.cluster}` "
            "starts it as it is now"
        )
    started.forget_the_dead(options.CLUSTERS, but=topology.cluster)
    others = [root.name for root in started.started(options.CLUSTERS) if root != cluster.root]
    running = cluster.running()
    with told():
        try:
            cluster.start()
        except EtcdDegraded:
            started.mark_up(cluster.root)
            raise
        except PortBusy as problem:
            if not others:
                raise
            raise ClusterError(
                f"{others[0]} is up at the same addresses: `kessai down -t {others[0]}` stops it"
            ) from problem
    started.mark_up(cluster.root)
    already = " already, and nothing was started" if cluster.running() == running else ""
    click.echo(f"\n{topology.cluster} is up{already}; data and logs are in {cluster.root}\n")
    for node in topology.nodes:
        click.echo(
            f"  {node.name}  terminals {node.terminals}  control {node.peers}  "
            f"metrics {'https' if topology.secured else 'http'}://{node.metrics}/metrics"
        )
    click.echo(f"  etcd  {', '.join(topology.etcd_endpoints)}")
    if topology.coordinators:
        names = ", ".join(f"{each.name} ({each.place})" for each in topology.coordinators)
        click.echo(f"  coordinators  {names}; switching is {topology.switching.mode}")
    click.echo("")
    click.echo("kessai status: how it is    kessai pay: a payment    kessai down: stop it")


@click.command()
@topology_or_none
def down(topology: Topology | None) -> None:
    """Stop the cluster that `up` started; its data stays."""
    if topology is None:
        click.echo("no cluster is up")
        return
    cluster = cluster_of(topology)
    running = cluster.running()
    with told():
        cluster.stop()
    started.mark_down(cluster.root)
    click.echo(f"stopped {', '.join(running)}" if running else "nothing was running")
    if (cluster.root / started.CUT_OVER).exists():
        click.echo(f"`kessai up -t {topology.cluster}` starts it again, as it is now")


@click.command()
@topology_option
@click.option("--json", "as_json", is_flag=True, help="For programs: one JSON document.")
def status(topology: Topology, as_json: bool) -> None:
    """Sites, nodes and coordinators, and what needs attention. Exit status 0: it settles."""
    sight = fetch_status(topology)
    if as_json:
        click.echo(view.document(sight).decode())
    else:
        _show(sight)
    sys.exit(0 if sight.leader else 1)


def _show(sight: ClusterStatus) -> None:
    """For people: a headline, the sites, the nodes, the coordinators, the alarms."""
    # Without a terminal there is no edge to keep to.
    console = plain_console(width=None if sys.stdout.isatty() else 160)
    console.print(view.headline(sight))
    if len(sight.topology.sites) > 1:
        console.print(view.sites(sight))
    console.print(view.table(sight))
    if sight.topology.coordinators:
        console.print(view.coordinators(sight))
    for line in view.reasons(sight):
        console.print(line, style="dim", soft_wrap=True)
    for alarm in alarms(sight):
        console.print(Text("alarm ", "red"), alarm.sentence, soft_wrap=True)


@click.command()
@topology_or_default
@click.argument("node")
@click.option("--follow", "-f", is_flag=True, help="Go on with what is written from now on.")
@click.option(
    "--lines",
    "-n",
    default=100,
    type=params.Integer(min=0),
    show_default=True,
    help="How many to begin with.",
)
def logs(topology: Topology, node: str, follow: bool, lines: int) -> None:
    """What NODE wrote; an etcd member's or a coordinator's name will do, too."""
    with told():
        path = cluster_of(topology).log(node)
    if not path.exists():
        raise click.ClickException(f"{node} has written nothing yet: there is no {path}")
    tail = ["tail", f"--lines={lines}", str(path)]
    if follow:
        os.execvp(tail[0], [*tail, "-F"])
    click.echo(subprocess.run(tail, stdout=subprocess.PIPE, check=True).stdout, nl=False)


@click.command()
@topology_option
@click.option("--json", "as_json", is_flag=True, help="For programs: one JSON document a line.")
@click.option(
    "--lines",
    "-n",
    type=params.INTEGER,
    default=40,
    show_default=True,
    help="How many, the newest last.",
)
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until interrupted.")
def events(topology: Topology, as_json: bool, lines: int, follow: bool) -> None:
    """Switches, handovers, set changes, alarms and consents: when, where, and why."""
    with told():
        found = _read_events(topology)
    latest = found[-lines:] if lines > 0 else []
    for each in itertools.chain(latest, _new_events(topology, found) if follow else ()):
        click.echo(each.to_json() if as_json else _line(each))


def _read_events(topology: Topology) -> list[EventRecord]:
    return with_etcd(topology, lambda registry: recorded(registry, topology.cluster))


def _new_events(topology: Topology, known: list[EventRecord]) -> Iterator[EventRecord]:
    """Polls etcd forever. An outage is reported once, and retried."""
    reachable = True
    while True:
        time.sleep(_FOLLOW_INTERVAL_S)
        seen = set(known)
        try:
            known = _read_events(topology)
        except RegistryError as problem:
            if reachable:
                click.echo(f"etcd is unavailable, retrying: {problem}", err=True)
            reachable = False
        else:
            reachable = True
            yield from (event for event in known if event not in seen)


def _line(event: EventRecord) -> str:
    """One event in one line, its time as the clock on the wall here shows it."""
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.at_ms / 1000))
    where = f" at {event.site}" if event.site else ""
    facts = [f"epoch {event.epoch}"] if event.epoch else []
    facts += [f"index {event.index}"] if event.index else []
    about = f" ({', '.join(facts)})" if facts else ""
    return f"{at}.{event.at_ms % 1000:03d}  {event.source}{where}  {event.kind}{about}: {event.why}"


@click.command()
@topology_option
@click.argument("target", default="")
def handover(topology: Topology, target: str) -> None:
    """Change the leader as planned, to TARGET or to the replica that the leader chooses."""
    cluster = cluster_of(topology)
    with told():
        sight = fetch_status(topology)
        if sight.etcd_alarms:
            raise ClusterError(describe_alarm(max(sight.etcd_alarms.values())))
        before = sight.leader
        if before is None:
            raise ClusterError("there is no leader that could hand over: see `kessai status`")
        with Control(topology.control_endpoints[before.node]) as control:
            begun = control.handover(target)
        if not begun.started:
            raise ClusterError(f"{before.node} does not hand over: {begun.reason}")
        deadline = time.monotonic() + 10.0
        while time.monotonic() < deadline:
            now = leader_of(cluster.statuses())
            if now is not None and now.epoch > before.epoch:
                click.echo(f"{before.node} (epoch {before.epoch}) -> {now.node} ({now.epoch})")
                return
            time.sleep(0.05)
        raise ClusterError(f"{before.node} began a handover to {begun.target}, but still leads")


@click.command("new-disk")
@topology_option
@click.argument("node")
def new_disk(topology: Topology, node: str) -> None:
    """Let NODE begin with an empty disk, as another replica; its old files are kept aside.

    For a disk that its node refuses at start, or that a promotion with loss gave up. The node
    counts again when it has caught up and the leader has taken it into its site's in-sync set.
    """
    cluster = cluster_of(topology)
    with told():
        cluster.log(node)  # names what is there, if this is not
        sight = fetch_status(topology)
        status = sight.statuses.get(node)
        counted = {replica for site in sight.sites() for replica in site.in_sync}
        if status is not None and status.replica in counted:
            raise ClusterError(
                f"the disk of {node} counts: it is in the in-sync set of site {status.site}; "
                f"a new one would be a copy less. If the disk is bad, stop the node first: "
                f"`kessai stop {node}`"
            )
        cluster.stop([node])
        cluster.replace_disk(node)
        cluster.start([node])
        status = cluster.statuses()[node]
    now = f" it is {status.replica} now" if status else ""
    click.echo(f"{node} begins with an empty disk:{now}; see `kessai status`")


@click.group()
def upgrade() -> None:
    """What a new release needs that nodes cannot do by themselves."""


@upgrade.command()
@topology_option
def finish(topology: Topology) -> None:
    """After all nodes run a new release, let the cluster write the newest log format. There is no
    way back to the old release then."""
    with told(), leaders_control(topology, "change it") as control:
        reply = control.finish_upgrade()
        if reply.refused:
            raise ClusterError(f"the upgrade is not finished: {reply.refused}")
    click.echo(f"{topology.cluster} writes log format {reply.log_format}")
