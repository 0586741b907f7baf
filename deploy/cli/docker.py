"""Containers: the engine, the image, and the compose file of a cluster."""

from __future__ import annotations

import sys

import click
import msgspec

from deploy.cli.options import CLUSTERS, told, topology_or_default
from deploy.local.docker import engine, image
from deploy.local.docker.compose import document
from deploy.topology import Topology


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def docker(arguments: tuple[str, ...]) -> None:
    """Run `docker ARGUMENTS` with this machine's engine, or one that lasts as long as containers.

    `kessai docker -- COMMAND` runs any other command there.
    """
    command = arguments if "--" in sys.argv[:3] else ("docker", *arguments)
    with told():
        if command[:2] == ("docker", "compose"):
            command = (*engine.compose_command(_say), *command[2:])
        with engine.running(_say) as found:
            status = found.run(command)
    sys.exit(status)


@click.command()
@topology_or_default
@click.option("--image", "name", default="", help="Of all programs; else it is built now.")
def compose(topology: Topology, name: str) -> None:
    """Print a compose file for a cluster. What its programs need and keep is below .kessai;
    the other commands call it NAME-compose."""
    with told():
        if not name:
            with engine.running(_say) as found:
                engine.check_local(found.client)
                name = image.build(found.client, _say)
        # Not beside the data of a cluster that `up` starts: etcd knows its members by address.
        made = document(topology, CLUSTERS / f"{topology.cluster}-compose", name)
    click.echo(msgspec.json.format(msgspec.json.encode(made)).decode())


def _say(line: str) -> None:
    click.echo(line, err=True)
