"""The `kessai` command: one group for the commands of `deploy` and `loadtest`."""

from __future__ import annotations

from deploy.environment import drop_grpc_variables

# ruff: noqa: E402
drop_grpc_variables()  # gRPC reads them when it is imported

import click

import deploy.cli
import loadtest.cli
from deploy.signals import both_interrupt


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="kessai", message="kessai %(version)s")
@click.pass_context
def main(context: click.Context) -> None:
    """Kessai (決済): a payment settlement cluster that proves its own failover."""
    context.with_resource(both_interrupt())


for command in (*deploy.cli.commands, *loadtest.cli.commands):
    main.add_command(command)
