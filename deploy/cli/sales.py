"""`kessai sales`: the merchants' sales site."""

import secrets
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from coordinator.runtime.atomic_files import (
    PRIVATE,
    write_atomically,
)
from deploy.cli import params
from deploy.cli.console import current_topology
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, topology_or_default
from deploy.merchants.fields import parse_merchant_id
from deploy.sales import certificates
from deploy.sales.server import serving
from deploy.signals import wait_for_interrupt
from deploy.topology import Topology


@click.group()
def sales() -> None:
    """Serve the merchants' sales site, and give merchants access to it."""


@sales.command()
@topology_or_default
@click.option(
    "--listen",
    type=params.IDENTIFIER,
    metavar="HOST:PORT",
    default="127.0.0.1:8443",
    show_default=True,
    help="The address for browsers.",
)
@click.option(
    "--certificate",
    type=click.Path(path_type=Path),
    help="A PEM file with the key and chain for the site's public name. "
    "Default: one from the cluster's CA, valid for localhost.",
)
def serve(topology: Topology, listen: str, certificate: Path | None) -> None:
    """Serve the site until Ctrl-C. It only reads, from the standby site if that is in sync."""
    with (
        cli_errors(),
        serving(partial(current_topology, topology), listen, certificate) as url,
        suppress(KeyboardInterrupt),
    ):
        click.echo(f"Sales site: {url} (Ctrl-C stops it)")
        wait_for_interrupt()


@sales.command()
@click.argument("merchant", type=params.Parsed("id", parse_merchant_id))
@topology_or_default
@click.option(
    "--legacy",
    is_flag=True,
    help="Encrypt the file with 3DES, for a system that rejects the right password.",
)
@json_option
def enrol(topology: Topology, merchant: str, legacy: bool, as_json: bool) -> None:
    """Issue a merchant's sign-in certificate.

    Earlier certificates stay valid until they expire or are revoked.
    """
    password = secrets.token_hex(10)
    with cli_errors():
        directory = certificates.enrol(topology, merchant)
    file = directory / f"{merchant}.p12"
    bundle = certificates.browser_bundle(directory, password, legacy=legacy)
    write_atomically(file, bundle, PRIVATE)
    print_result(
        as_json,
        {"directory": str(directory), "file": str(file), "password": password},
        f"Import into the merchant's browser: {file}",
        f"Password (not stored; send it separately): {password}",
    )
