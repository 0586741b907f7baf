"""`kessai etcdctl` and `kessai etcdutl`: etcd's own tools, fetched if they are not installed."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.names import CLUSTER_CA
from deploy.cli.options import cli_errors, topology_option
from deploy.environment import child_environment
from deploy.local import etcd
from deploy.topology import Topology

_PASS_THROUGH: Final = {"ignore_unknown_options": True, "allow_interspersed_args": False}


@click.command(context_settings=_PASS_THROUGH)
@topology_option
@click.option("--member", metavar="NAME", help="Connect to this etcd member only.")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def etcdctl(topology: Topology, member: str | None, arguments: tuple[str, ...]) -> None:
    """Run etcdctl with the cluster's endpoints and certificates.

    Put the options below before etcdctl's own: kessai etcdctl --member e1 endpoint status
    """
    if topology.external_etcd:
        raise click.ClickException("Kessai does not administer an external etcd: run your etcdctl")
    clients = [each.client for each in topology.etcd if member in (None, each.name)]
    if not clients:
        names = ", ".join(each.name for each in topology.etcd)
        raise click.BadParameter(f"expected one of {names}", param_hint="--member")
    flags = []
    if not any(each.startswith("--endpoints") for each in arguments):
        scheme = "https" if topology.secured else "http"
        flags.append("--endpoints=" + ",".join(f"{scheme}://{each}" for each in clients))
    if topology.secured:
        own = Path(topology.tls) / "operator"
        flags += [f"--cacert={own / CLUSTER_CA}", f"--cert={own / CERTIFICATE}"]
        flags += [f"--key={own / CERTIFICATE}"]
    _exec("etcdctl", [*flags, *arguments])


@click.command(context_settings=_PASS_THROUGH)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def etcdutl(arguments: tuple[str, ...]) -> None:
    """Run etcdutl, which inspects and restores etcd snapshots."""
    _exec("etcdutl", arguments)


def _exec(name: str, arguments: Sequence[str]) -> None:
    """Replaces this process with the etcd tool `name`."""
    with cli_errors():
        path = etcd.admin_tool(name).find(report=lambda line: click.echo(line, err=True))
    os.execve(path, [name, *arguments], child_environment())
