"""`kessai reconfigure`: changes the membership or `copies_min` of a running cluster."""

import click
from msgspec.structs import replace

from coordinator.configuration import majority
from coordinator.runtime.installation import docs_epilog
from deploy.cli import options, params
from deploy.cli.actions import (
    confirm,
    dry_run_option,
    operator,
    record_action,
    record_result,
    yes_option,
)
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.cli.options import TopologyFile, cli_errors, cluster_of, topology_option
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import fetch_status
from deploy.hosts.cluster import SshCluster
from deploy.local import started
from deploy.local.folder import Folder
from deploy.local.ports import check_free, check_local
from deploy.operations.reconfiguration.plan import Difference, Plan
from deploy.operations.reconfiguration.runner import Reconfiguration, make_plan
from deploy.operations.reconfiguration.steps import StepRunner
from deploy.topology import Topology, inherit_defaults, with_certificates


@click.command(epilog=docs_epilog("operations/reconfigure.md"))
@topology_option
@click.option("--to", required=True, type=TopologyFile(), help="The topology after the change.")
@click.option(
    "--timeout",
    "timeout_s",
    type=params.Duration(),
    default="30m",
    show_default=True,
    help="Limit of each wait, such as a new node's catch-up.",
)
@click.option("--allow-downtime", is_flag=True, help="Restart nodes even if none can be spared.")
@click.option("--instead", is_flag=True, help="Take over or replace an unfinished change.")
@dry_run_option
@yes_option
@json_option
@changes_cluster(check_with="status")
def reconfigure(
    topology: Topology,
    to: Topology,
    timeout_s: float,
    allow_downtime: bool,
    instead: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Add, remove or move nodes, etcd members and coordinators, or change copies_min, under load.

    Edit a copy of the topology file and pass it as --to. After an interruption, the same command
    resumes.
    """
    new = with_certificates(to, options.CLUSTERS / to.cluster)
    folder = Folder(options.CLUSTERS / new.cluster)
    if new == topology and not new.hosts and not folder.is_compose_twin(new):  # edited in place
        topology = folder.stored_topology() or topology
    new = inherit_defaults(new, topology)
    with cli_errors():
        record = Reconfiguration(topology)
        plan = _plan(record, topology, new, instead=instead, allow_downtime=allow_downtime)
    changes = plan.summary()
    steps = [{"action": s.action, "name": s.name or None} for s in plan.steps[plan.done :]]
    result = {"dry_run": dry_run, "changes": changes, "steps": steps, "skipped": plan.done}
    numbered = [f"{number:3}. {step}" for number, step in enumerate(plan.steps, 1)]
    preview = [*changes, *numbered[plan.done :]] or ["nothing to change"]
    if any(step.copies_min for step in plan.steps):
        _warn_about_small_sites(new)
    if dry_run or not steps:
        print_result(as_json, result, *preview)
        return
    confirm(preview, skip=yes or as_json)
    record_action(plan.current, "reconfigure-requested", "; ".join(changes))
    if not new.hosts and plan.old != new:
        (folder.root / started.CUT_OVER).touch()
    try:
        with cli_errors():
            report = progress_printer(as_json)
            runner = StepRunner(
                cluster_of(plan.current, as_json), timeout_s, allow_downtime, report
            )
            record.run(plan, runner.run, report)
    except click.ClickException, KeyboardInterrupt:
        click.echo("The change is unfinished: the same command resumes it.", err=True)
        raise
    if not new.hosts:
        options.remember_topology_file("to", folder.root)
    record_result(new, "reconfigured", "; ".join(changes))
    print_result(as_json, result, f"{new.cluster} was reconfigured: use the new file from now on")


def _warn_about_small_sites(topology: Topology) -> None:
    """Warns about each site that cannot meet `copies_min` without the other one."""
    for site in topology.sites:
        if majority(len(site.nodes)) < topology.copies_min:
            click.echo(
                f"Warning: site {site.name} cannot meet copies_min {topology.copies_min} alone: "
                "it cannot take over, and payments stop while the other site is unreachable",
                err=True,
            )


def _plan(
    record: Reconfiguration, old: Topology, new: Topology, *, instead: bool, allow_downtime: bool
) -> Plan:
    """Returns the unfinished reconfiguration plan if it leads to `new`, else a new checked one."""
    if unfinished := record.unfinished:
        if not instead and (unfinished.by, unfinished.new) != (operator(), new):
            changes = "; ".join(unfinished.summary())
            raise ClusterError(
                f"{unfinished.by} has an unfinished change ({changes}); if that command has "
                "exited, pass --instead to continue towards your --to"
            )
        if unfinished.new == new:
            return replace(unfinished, by=operator())
        old = unfinished.current
    status = fetch_status(old, timeout_s=5.0)
    status.require_records()
    plan = make_plan(status, new, operator(), allow_downtime=allow_downtime, abandoned=unfinished)
    if plan.steps:
        record.check(plan)
    if any(step.topology for step in plan.steps):
        _check_destination(old, new)
    return plan


def _check_destination(old: Topology, new: Topology) -> None:
    """Checks the new topology's hosts or local addresses before any process is stopped."""
    cluster = cluster_of(new)
    if isinstance(cluster, SshCluster):
        if Difference(old, new).affects_processes:  # a lower copies_min must work with hosts down
            cluster.connect()
        return
    Folder(cluster.root).topology()  # raises unless `kessai up` started the cluster
    check_local(new)
    ours = _labels_by_address(old)
    check_free(
        (label, address)
        for address, label in _labels_by_address(new).items()
        if address not in ours
    )


def _labels_by_address(topology: Topology) -> dict[str, str]:
    """Maps each node and etcd member address in the topology to its label for error messages."""
    groups = (topology.nodes, topology.etcd)
    return {at: label for group in groups for each in group for label, at in each.addresses()}
