"""`kessai bundle` and `kessai upgrade plan`: installing and upgrading a cluster on hosts."""

import shlex
import shutil
import sysconfig
from functools import partial
from pathlib import Path

import click

from coordinator.runtime.installation import doc_path
from deploy.cli.identity import record_observed_id
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.cli.options import (
    CLUSTERS,
    TOPOLOGY_VARIABLE,
    TopologyFile,
    cli_errors,
    topology_option,
)
from deploy.cli.service_commands import check_service_commands
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import fetch_status
from deploy.hosts.bundle import read_bundle, write_bundle
from deploy.hosts.upgrade import check_etcd_step, check_log_format, host_order
from deploy.local import etcd
from deploy.local.etcd_record import EtcdRecord
from deploy.local.folder import Folder
from deploy.local.line_record import LineRecordFile
from deploy.topology import Topology
from deploy.topology.acquirers import likely_mistakes

_EXISTING_FOLDER = click.Path(path_type=Path, exists=True, file_okay=False)


@click.command()
@click.option(
    "--topology",
    "-t",
    type=TopologyFile(),
    required=True,
    envvar=TOPOLOGY_VARIABLE,
    show_envvar=True,
    help="A topology file with [[hosts]].",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default="bundle",
    show_default=True,
    help="A new directory, or an earlier bundle to update.",
)
@json_option
def bundle(topology: Topology, out: Path, as_json: bool) -> None:
    """Build a Debian package, each host's settings and keys, and Ansible playbooks.

    Contacts no host. The bundle contains private keys.
    """
    with cli_errors():
        check_service_commands(click.get_current_context().find_root().command, topology)
        lines = LineRecordFile(CLUSTERS / topology.cluster, topology)
        lines.read().check(topology, is_allowed=False)
        file = Folder(CLUSTERS / topology.cluster).etcd_record(topology)
        record = EtcdRecord(file, partial(click.echo, err=True))
        # This binary goes to production, which is worth a search that a local cluster omits.
        etcd.update(report=partial(click.echo, err=True))
        binary = record.choose(must_fit=False)  # `upgrade plan` knows what the hosts run
        built = write_bundle(topology, out, progress_printer(as_json), binary)
        record.save()
        if topology.etcd:
            click.echo(
                f"The bundle has etcd {etcd.version(binary)}. In production, run the latest patch "
                f"release of its series: see {doc_path('etcd.md')}",
                err=True,
            )
    for mistake in likely_mistakes(topology.acquirers):
        click.echo(f"Warning: {mistake}", err=True)
    hosts = [host.name for host in topology.hosts]
    ansible = shutil.which("ansible-playbook", path=sysconfig.get_path("scripts"))
    playbook = [ansible or "ansible-playbook", "-i", f"{out}/inventory.json"]
    print_result(
        as_json,
        {"directory": str(out.resolve()), "version": built.version, "hosts": hosts},
        f"wrote {out}: kessai {built.version} for {', '.join(hosts)}",
        "To install, or to apply new settings or certificates:",
        f"  {shlex.join([*playbook, f'{out}/install.yml'])}",
        "To upgrade a cluster for which `kessai status` shows another build:",
        f"  {shlex.join([*playbook, f'{out}/upgrade.yml'])}",
    )


@click.command()
@topology_option
@click.option("--bundle", "folder", type=_EXISTING_FOLDER, required=True, help="The new bundle.")
@click.option(
    "--force",
    is_flag=True,
    help="Accept an unhealthy cluster, any etcd, and possible downtime.",
)
@json_option
def plan(topology: Topology, folder: Path, force: bool, as_json: bool) -> None:
    """Check a bundle against the cluster, and order its hosts.

    Changes nothing. upgrade.yml and patch.yml run this first.
    """
    with cli_errors():
        if not topology.hosts:
            raise ClusterError(f"{topology.cluster} has no hosts: use `kessai restart --rolling`")
        new, status = read_bundle(folder, topology.cluster), fetch_status(topology, timeout_s=5.0)
        check_log_format(status, new)
        warnings = check_etcd_step(status, new, force=force)
        hosts = [host.name for host in topology.hosts] if force else host_order(status)
    text = f"upgrade order for {new.version}: {', '.join(hosts)}"
    cluster_id = record_observed_id(topology, status.leader)
    for warning in warnings:
        click.echo(warning, err=True)
    print_result(as_json, {"version": new.version, "hosts": hosts, "cluster_id": cluster_id}, text)
