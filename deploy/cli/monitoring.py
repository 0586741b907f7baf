"""`kessai exporter` and `kessai monitoring`."""

from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from coordinator.runtime.addresses import split_address
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, topology_or_default
from deploy.cli.params import Parsed
from deploy.inputs import files, schema
from deploy.monitoring import config
from deploy.monitoring.exporter import DEFAULT_ADDRESS, serve
from deploy.signals import wait_for_interrupt
from deploy.topology import Topology
from deploy.topology.values import Address


def _parse_address(text: str) -> str:
    """Parses a monitoring command's `host:port` option, and rejects port 0."""
    with files.naming("address"):
        address = schema.convert(text, Address)
        if not split_address(address)[1]:
            raise ValueError("expected a port from 1 to 65535")
    return address


def _parse_port_or_address(text: str) -> str:
    """Parse `[host:]port`. A port alone is on loopback."""
    return _parse_address(f"127.0.0.1:{text}" if text.isdecimal() else text)


_ADDRESS: Final = Parsed("host:port", _parse_address)
PORT_OR_ADDRESS: Final = Parsed("[host:]port", _parse_port_or_address)


@click.command()
@topology_or_default
@click.option(
    "--listen", type=_ADDRESS, default=DEFAULT_ADDRESS, show_default=True, help="Address to bind."
)
@json_option
def exporter(topology: Topology, listen: str, as_json: bool) -> None:
    """Serve the alarms of `kessai status` as Prometheus metrics, until interrupted.

    It needs only the watcher certificate, and keeps running while the cluster is down.
    """
    with cli_errors(), suppress(KeyboardInterrupt), serve(topology, listen):
        url = f"http://{listen}/metrics"
        print_result(as_json, {"url": url}, f"serving the alarms of {topology.cluster} at {url}")
        wait_for_interrupt()


@click.command()
@topology_or_default
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default="monitoring",
    show_default=True,
    help="Output folder. Files generated earlier are replaced, unless you have edited them.",
)
@click.option(
    "--exporter", "exporters", type=_ADDRESS, multiple=True, help="An exporter's address."
)
@click.option(
    "--backup", "backups", type=_ADDRESS, multiple=True, help="A backup's metrics address."
)
@click.option(
    "--load", "loads", type=PORT_OR_ADDRESS, multiple=True, help="The address of a load --metrics."
)
@json_option
def monitoring(
    topology: Topology,
    out: Path,
    exporters: tuple[str, ...],
    backups: tuple[str, ...],
    loads: tuple[str, ...],
    as_json: bool,
) -> None:
    """Write the Prometheus configuration and rules, an Alertmanager example and a dashboard.

    Exporters and backups in [[hosts.services]] are found without the options.
    """
    with cli_errors():
        written = [str(path) for path in config.write(topology, out, exporters, backups, loads)]
    print_result(as_json, {"files": written}, *written)
