"""`kessai patronictl`: Patroni's own tool, for the database that `kessai up` runs."""

import os

import click

from coordinator.runtime.installation import doc_path
from deploy.cli.errors import CannotRunError
from deploy.cli.options import cli_errors, cluster_of, topology_option
from deploy.environment import child_environment
from deploy.local.postgres import patroni
from deploy.local.postgres.cluster import PatroniCluster
from deploy.topology import Topology


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@topology_option
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def patronictl(topology: Topology, arguments: tuple[str, ...]) -> None:
    """Run patronictl against a local Patroni cluster.

    Put the options below before patronictl's own: kessai patronictl -t postgres-3node list
    """
    cluster = cluster_of(topology)
    if not isinstance(cluster, PatroniCluster):
        raise CannotRunError(
            f"Kessai runs no Patroni for {topology.cluster}: see {doc_path('engines.md')}"
        )
    with cli_errors():
        packages = patroni.find(lambda line: click.echo(line, err=True))
    configuration = cluster.servers[topology.nodes[0].name].configuration
    command = patroni.command(packages, "patronictl", "-c", configuration, *arguments)
    terminal = {
        name: os.environ[name] for name in ("EDITOR", "PAGER", "TERM") if name in os.environ
    }
    os.execvpe(command[0], command, child_environment() | terminal)
