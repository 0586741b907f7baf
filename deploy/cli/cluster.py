"""Commands that start, stop, inspect and maintain one cluster."""

from __future__ import annotations

import itertools
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from coordinator.event_log import events as recorded
from coordinator.installation import doc_path
from coordinator.keyvalue import EtcdRequestError
from coordinator.records import EventRecord
from coordinator.tls import CertificateError, Role
from deploy.cli import extras, options, params
from deploy.cli.actions import confirm, is_interactive, record_action, yes_option
from deploy.cli.bundle import plan as upgrade_plan
from deploy.cli.identity import cluster_with_record, new_ledger_option, record_observed_id
from deploy.cli.json_output import json_option, print_json, print_result, progress_printer
from deploy.cli.options import (
    cli_errors,
    cluster_of,
    connect_to_leader,
    topology_option,
    topology_or_default,
    topology_or_none,
)
from deploy.cli.processes import started_cluster
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status, with_etcd
from deploy.clusters.etcd_client import admin
from deploy.clusters.etcd_health import describe_alarm
from deploy.clusters.interface import Cluster
from deploy.clusters.live import resolve_names
from deploy.clusters.node_client import Control, leader_of
from deploy.hosts.cluster import SshCluster
from deploy.local import started
from deploy.local.etcd_startup import EtcdDegraded
from deploy.local.folder import Folder
from deploy.local.migrations import move_legacy_folder
from deploy.local.ports import PortBusy
from deploy.local.processes import ProcessCluster
from deploy.operations import etcd_auth
from deploy.operations.damage import require_undamaged
from deploy.operations.etcd_advisories import access_control_warning
from deploy.operations.initialisation import RecordedCluster, initialise_database, initialise_etcd
from deploy.operations.service_windows import local
from deploy.topology import Topology
from node.ledger.commands import newest_format

_FOLLOW_INTERVAL_S: Final = 0.5
_OUTAGE_RUNBOOK = doc_path("operations/two-nodes-lost.md")
_ELECTION_WAIT_S: Final = 10.0


@click.command()
@options.topology_or_database
@json_option
@click.option(
    "--etcd-auth/--no-etcd-auth",
    "auth",
    default=None,
    help="Enable etcd authentication and create missing users. Default: with [[hosts]].",
)
@new_ledger_option
def init(topology: Topology, auth: bool | None, new_ledger: bool, as_json: bool) -> None:
    """Write a running cluster's initial configuration to etcd. `kessai up` does this too.

    With PostgreSQL, create or migrate the database schema instead. With a `dsn` and without
    etcd authentication, the cluster need not be running.

    A cluster that has had a ledger is not initialised again without --new-ledger.
    """
    if auth and not etcd_auth.applies(topology):
        raise click.UsageError(
            "--etcd-auth needs TLS and the cluster's own [[etcd]] members, without Patroni"
        )
    if auth is None:
        auth = bool(topology.hosts)
    if topology.hosts and (auth or not topology.postgres):
        options.require_reachable(topology)
    with cli_errors():
        cluster = cluster_with_record(topology, as_json)
        if new_ledger:
            cluster.allow_new_ledger()
        result, text = _init_schema(cluster) if topology.postgres else _init_etcd(cluster)
        if auth and etcd_auth.applies(topology):
            etcd_auth.enable(topology)
            text += "\netcd authentication is enabled, and its users are up to date"
            if warning := access_control_warning(admin(topology).version()):
                click.echo(warning, err=True)
    print_result(as_json, result, text)


def _init_schema(cluster: RecordedCluster) -> tuple[dict[str, object], str]:
    """Creates or migrates the PostgreSQL schema, and returns the result as JSON and as text."""
    cluster_id = initialise_database(cluster)
    if cluster.topology.hosts:  # locally, `init` also tries out a DSN, and `up` makes the record
        cluster.record_id(cluster_id)
    text = f"the database schema of {cluster.topology.cluster} is up to date"
    return {"cluster_id": cluster_id}, text


def _init_etcd(cluster: RecordedCluster) -> tuple[dict[str, object], str]:
    """Creates the cluster configuration in etcd if missing. Returns the result as JSON and text."""
    configuration, is_new = initialise_etcd(cluster)
    state = "was created" if is_new else "already exists and is unchanged"
    members = sorted(map(str, configuration.members))
    text = f"the configuration of {cluster.topology.cluster} {state}; in sync: {', '.join(members)}"
    return {"changed": is_new, "in_sync": members}, text


@click.command()
@topology_or_default
@json_option
@new_ledger_option
def up(topology: Topology, new_ledger: bool, as_json: bool) -> None:
    """Start etcd, nodes and coordinators in the background.

    Starts only the processes that are not running. Other commands then default to this cluster,
    unless it is installed on hosts.

    A cluster that has lost all its data is refused: use `kessai backup restore`.
    """
    if topology.hosts:
        _up_on_hosts(topology, new_ledger, as_json)
        return
    cluster = cluster_of(topology, as_json)
    with cli_errors():
        move_legacy_folder(cluster.root, progress_printer(as_json))
    cut_over = (cluster.root / started.CUT_OVER).exists()
    if cut_over and not Folder(cluster.root).has_topology(cluster.topology):
        raise click.ClickException(
            f"a cutover or reconfiguration has changed {topology.cluster}: "
            f"`kessai up -t {topology.cluster}` starts it as it is now"
        )
    started.mark_dead_clusters_down(options.CLUSTERS, but=topology.cluster)
    others = [root.name for root in started.started(options.CLUSTERS) if root != cluster.root]
    running = cluster.running()
    with cli_errors():
        try:
            _start_local_cluster(cluster, new_ledger)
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
    new = [name for name in cluster.running() if name not in running]
    if running and new:
        record_action(topology, "started", ", ".join(new))
    with cli_errors():
        require_undamaged(cluster, new)
    if as_json:
        print_json(_up_result_json(topology, cluster.root, new))
        return
    already = "" if new else " already, and nothing was started"
    click.echo(f"\n{topology.cluster} is up{already}; data and logs are in {cluster.root}\n")
    for node in topology.nodes:
        click.echo(
            f"  {node.name}  terminals {node.terminals}  control {node.peers}  "
            f"metrics {'https' if topology.secured else 'http'}://{node.metrics}/metrics"
        )
    click.echo(f"  etcd  {', '.join(topology.etcd_endpoints)}")
    if topology.secured:
        click.echo(f"  gateway certificate  {topology.certificate(Role.GATEWAY)}")
    if topology.patroni:
        click.echo(f"  PostgreSQL  {topology.database_dsn}")
    if topology.coordinators:
        names = ", ".join(f"{each.name} ({each.place})" for each in topology.coordinators)
        click.echo(f"  coordinators  {names}; site failover is {topology.switching.mode}")
    click.echo("")
    click.echo("Next: kessai status, kessai pay, kessai load. To stop: kessai down")


def _start_local_cluster(cluster: ProcessCluster | SshCluster, new_ledger: bool) -> None:
    if not new_ledger:
        cluster.start()
        return
    former_id = cluster.recorded_id()
    cluster.allow_new_ledger()
    cluster.start()
    if former_id and cluster.recorded_id() == former_id:
        click.echo("Warning: the ledger still exists, so --new-ledger changed nothing", err=True)
    elif former_id:
        record_action(cluster.topology, "ledger-abandoned", f"cluster id {former_id}")


def _up_on_hosts(topology: Topology, new_ledger: bool, as_json: bool) -> None:
    """Runs `kessai up` for a topology whose processes run on remote hosts."""
    if topology.postgres:
        extras.require("postgres")
    cluster = cluster_of(topology, as_json)
    with cli_errors():
        running = cluster.running()
        _start_local_cluster(cluster, new_ledger)
        new = [name for name in cluster.running() if name not in running]
    if new:
        record_action(topology, "started", ", ".join(new))
    with cli_errors():
        require_undamaged(cluster, new)
    gateway = topology.certificate(Role.GATEWAY)
    print_result(
        as_json,
        _up_result_json(topology, cluster.root, new),
        f"{topology.cluster} is up; started {', '.join(new) or 'nothing'}",
        *(f"  {host.name}  {', '.join(host.processes)}" for host in topology.hosts),
        *([f"  gateway certificate  {gateway}"] if gateway else []),
    )


def _up_result_json(topology: Topology, root: Path, new: list[str]) -> dict[str, object]:
    return {
        "cluster": topology.cluster,
        "directory": str(root),
        "started": new,
        "endpoints": topology.terminal_endpoints,
        "gateway_certificate": topology.certificate(Role.GATEWAY) or None,
    }


@click.command()
@topology_or_none
@yes_option
@json_option
def down(topology: Topology | None, yes: bool, as_json: bool) -> None:
    """Stop the cluster that `kessai up` started. Its data is kept.

    A cluster on hosts needs confirmation, or --yes.
    """
    if topology is None:
        print_result(as_json, {"stopped": []}, "no cluster is up")
        return
    if topology.hosts and not yes:
        hosts = ", ".join(host.name for host in topology.hosts)
        warning = f"This stops all payments of {topology.cluster} on {hosts}."
        if not is_interactive():
            raise click.UsageError(f"{warning} Confirm with --yes.")
        confirm([warning])
    if not topology.hosts:
        topology = _as_started(topology)
    cluster = cluster_of(topology, as_json)
    with cli_errors():
        running = cluster.running()
        if running:
            with suppress(CertificateError):  # stopping needs no certificate
                record_observed_id(topology, leader_of(cluster.statuses()))
        if topology.hosts and running:
            record_action(topology, "stop-requested", ", ".join(running))
        cluster.stop()
    if not topology.hosts:
        started.mark_down(cluster.root)
    lines = [f"stopped {', '.join(running)}" if running else "nothing was running"]
    if (cluster.root / started.CUT_OVER).exists():
        lines.append(f"`kessai up -t {topology.cluster}` starts it again, as it is now")
    print_result(as_json, {"stopped": running}, *lines)


def _as_started(topology: Topology) -> Topology:
    """Returns the topology that the local cluster was started with, or else `topology`.

    An edited file may lack some of the cluster's processes.
    """
    folder = Folder(options.CLUSTERS / topology.cluster)
    with cli_errors():
        folder.check_owner(topology)
    try:
        return folder.topology()
    except ClusterError:
        return topology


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
    """Show the log of a node, etcd member or coordinator.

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
    return with_etcd(topology, lambda etcd: recorded(etcd, topology.cluster))


def _new_events(topology: Topology, known: list[EventRecord]) -> Iterator[EventRecord]:
    """Yields cluster events as they are recorded.

    Polls etcd forever. An outage is reported once, and retried.
    """
    reachable = True
    while True:
        time.sleep(_FOLLOW_INTERVAL_S)
        seen = set(known)
        try:
            known = _read_events(topology)
        except EtcdRequestError as problem:
            if reachable:
                click.echo(f"etcd is unavailable, retrying: {problem}", err=True)
            reachable = False
        else:
            reachable = True
            yield from (event for event in known if event not in seen)


def _format_event(event: EventRecord) -> str:
    """Formats a cluster event as one line for `kessai events`."""
    at = local(event.at_ms, f"%Y-%m-%d %H:%M:%S.{event.at_ms % 1000:03d} JST")
    where = f" at {event.site}" if event.site else ""
    facts = [f"epoch {event.epoch}"] if event.epoch else []
    facts += [f"index {event.index}"] if event.index else []
    about = f" ({', '.join(facts)})" if facts else ""
    return f"{at}  {event.source}{where}  {event.kind}{about}: {event.why}"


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
