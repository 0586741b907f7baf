"""Containers: the engine, the image, and the compose file of a cluster."""

import sys
from itertools import pairwise

import click
import msgspec

from deploy.cli.identity import new_ledger_option
from deploy.cli.options import CLUSTERS, cli_errors, topology_or_default
from deploy.local.docker import engine, image
from deploy.local.docker.compose import document, require_supported
from deploy.topology import Topology


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def docker(arguments: tuple[str, ...]) -> None:
    """Run the Docker CLI with ARGUMENTS.

    Uses the running engine, or starts a private one that stops with its last container.
    `kessai docker -- COMMAND` runs any other command in that engine's network.
    """
    command = arguments if ("docker", "--") in pairwise(sys.argv[:5]) else ("docker", *arguments)
    with cli_errors():
        if command[:2] == ("docker", "compose"):
            command = (*engine.compose_command(_print_progress), *command[2:])
        with engine.running(_print_progress) as found:
            status = found.run(command)
    sys.exit(status)


@click.command()
@topology_or_default
@click.option("--image", "name", default="", help="Image for all services. Default: build one.")
@new_ledger_option
def compose(topology: Topology, name: str, new_ledger: bool) -> None:
    """Print a Docker Compose file for a topology.

    Settings and data go in the state directory. Other commands know the cluster as NAME-compose.
    """
    with cli_errors():
        if not name:
            require_supported(topology)
            with engine.running(_print_progress) as found:
                engine.check_local(found.client)
                name = image.build(found.client, _print_progress)
        # Not beside the data of a cluster that `up` starts: etcd knows its members by address.
        made = document(
            topology, CLUSTERS / f"{topology.cluster}-compose", name, new_ledger=new_ledger
        )
    click.echo(msgspec.json.format(msgspec.json.encode(made)))


def _print_progress(line: str) -> None:
    """Prints a Docker command's progress line to standard error."""
    click.echo(line, err=True)
