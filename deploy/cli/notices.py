"""`kessai notices` and `kessai status-page`: telling merchants about service windows."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from coordinator.runtime.clocks import wall_ms
from deploy import own_files
from deploy.cli import extras, params
from deploy.cli.console import current_topology
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import (
    CLUSTERS,
    cli_errors,
    local_or_default_topology,
    topology_if_given,
    topology_or_default,
)
from deploy.clusters import ClusterError
from deploy.inputs.values import InputError
from deploy.japan_time import local
from deploy.merchants.fields import parse_merchant_id
from deploy.merchants.leader import LeaderConnection
from deploy.merchants.notices import settings
from deploy.merchants.notices.outbox import Broadcast, Outbox, State, open_outbox
from deploy.merchants.notices.signing import merchant_secret
from deploy.merchants.status.app import serving
from deploy.merchants.status.monitor import FILE as SNAPSHOT_FILE
from deploy.merchants.status.monitor import Monitor
from deploy.signals import wait_for_interrupt
from deploy.topology import Topology
lazy from deploy.merchants.notices import sender
lazy from deploy.merchants.notices.channels import Channels

_TIME: Final = "%Y-%m-%d %H:%M:%S JST"
_BEHIND_MS: Final = 60_000
_IS_SNAPSHOT: Final = own_files.matching(r'\{"format":\d+,"at_ms":')
_FILE: Final = click.Path(path_type=Path, exists=True, dir_okay=False)
_MERCHANT: Final = params.Parsed("id", parse_merchant_id)
_state_option: Final = click.option(
    "--state",
    type=click.Path(path_type=Path, file_okay=False),
    help="The data directory. Default: one in the cluster's directory.",
)
_window_option: Final = click.option(
    "--window", type=params.IDENTIFIER, default="", metavar="ID", help="Only this window's notices."
)


@click.group()
def notices() -> None:
    """Notify merchants of service windows by mail, fax and webhook."""


@notices.command()
@topology_or_default
@click.argument("file", type=_FILE)
@_state_option
def serve(topology: Topology, file: Path, state: Path | None) -> None:
    """Send notices with the settings in FILE, until Ctrl-C.

    Events that occurred while it was not running are sent when it starts.
    """
    extras.require("merchants")
    with cli_errors(), suppress(KeyboardInterrupt):
        loaded = settings.load(file, lambda text: click.echo(f"Warning: {text}", err=True))
        channels = Channels(
            loaded,
            smtp_password=settings.smtp_password() if loaded.smtp and loaded.smtp.username else "",
            webhook_key=settings.webhook_key() if loaded.webhooks else b"",
        )
        leader = LeaderConnection(lambda: current_topology(topology).control_endpoints)
        folder = _outbox_folder(topology, state)
        with closing(leader), open_outbox(folder, sender_of=topology.cluster) as outbox:
            asyncio.run(sender.run(leader, outbox, channels, _log))


@notices.command("list")
@topology_if_given
@_state_option
@_window_option
@click.option("--all", "delivered", is_flag=True, help="Also list the contacts that were reached.")
@click.option(
    "--check", is_flag=True, help="Exit with 1 if anyone was not reached or the sender is behind."
)
@json_option
def list_(
    topology: Topology | None,
    state: Path | None,
    window: str,
    delivered: bool,
    check: bool,
    as_json: bool,
) -> None:
    """List the notices, and who was not reached."""
    with cli_errors(), open_outbox(_outbox_folder(topology, state)) as outbox:
        through_ms = outbox.cursor().through_ms
        found = _broadcasts(outbox, window, delivered=delivered)
    unreached = sum(each.counts[State.PENDING] + each.counts[State.FAILED] for each in found)
    behind = wall_ms() - through_ms > _BEHIND_MS
    print_result(
        as_json,
        {"through_ms": through_ms, "behind": behind, "unreached": unreached, "notices": found},
        *([line for each in found for line in _format_broadcast(each)] or ["no notices"]),
    )
    if behind:
        when = (
            f"cluster {outbox.cluster} since {local(through_ms)}"
            if through_ms
            else "a registry yet"
        )
        click.echo(f"Warning: notices may be missing: the sender has not read {when}", err=True)
    sys.exit(1 if check and (unreached or behind) else 0)


@notices.command()
@topology_if_given
@_state_option
@_window_option
@click.option("--merchant", type=_MERCHANT, help="Only this merchant's notices.")
@json_option
def retry(
    topology: Topology | None, state: Path | None, window: str, merchant: str | None, as_json: bool
) -> None:
    """Have the sender retry failed and pending notices now."""
    with cli_errors(), open_outbox(_outbox_folder(topology, state)) as outbox:
        count = outbox.retry(wall_ms(), window, merchant or "")
        if window and not count:
            _broadcasts(outbox, window)  # rejects an unknown window
    print_result(as_json, {"queued": count}, f"queued again: {count:,}")


@notices.command()
@click.argument("merchant", type=_MERCHANT)
@json_option
def secret(merchant: str, as_json: bool) -> None:
    """Print the secret with which MERCHANT verifies webhooks."""
    with cli_errors():
        derived = merchant_secret(settings.webhook_key(), merchant)
    print_result(as_json, {"merchant": merchant, "secret": derived}, derived)


@click.command("status-page")
@topology_or_default
@click.option(
    "--listen",
    type=params.IDENTIFIER,
    metavar="HOST:PORT",
    default="127.0.0.1:8080",
    show_default=True,
    help="The address for browsers.",
)
@click.option("--certificate", type=_FILE, help="Serve HTTPS, with this PEM key and chain.")
@_state_option
def status_page(
    topology: Topology, listen: str, certificate: Path | None, state: Path | None
) -> None:
    """Serve the public status page until Ctrl-C. It stays up while the cluster is down."""
    if state:
        try:
            own_files.require_replaceable(state / SNAPSHOT_FILE, _IS_SNAPSHOT)
        except InputError as problem:
            raise click.ClickException(str(problem)) from problem
    folder = state or CLUSTERS / topology.cluster / "status-page"
    monitor = Monitor(partial(current_topology, topology), folder, _log)
    with cli_errors(), serving(monitor, listen, certificate) as url, suppress(KeyboardInterrupt):
        click.echo(f"Status page of cluster {topology.cluster}: {url} (Ctrl-C stops it)")
        wait_for_interrupt()


def _outbox_folder(topology: Topology | None, state: Path | None) -> Path:
    """Returns the directory of the merchant notice outbox: `state`, or the cluster's default."""
    return state or CLUSTERS / (topology or local_or_default_topology()).cluster / "notices"


def _broadcasts(outbox: Outbox, window: str, *, delivered: bool = False) -> list[Broadcast]:
    """List the notices and their delivery state, for one service window or all.

    Raises if `window` has none.
    """
    found = outbox.broadcasts(window, delivered=delivered)
    if window and not found:
        raise ClusterError(f"there are no notices for window {window!r}")
    return found


def _log(line: str) -> None:
    """Prints a timestamped line to standard error."""
    click.echo(f"{local(wall_ms(), _TIME)}  {line}", err=True)


def _format_broadcast(broadcast: Broadcast) -> Iterator[str]:
    """Yields text lines with the delivery state of a merchant notice and of its messages."""
    reached = f"{broadcast.counts[State.DELIVERED]:,} of {sum(broadcast.counts.values()):,} reached"
    yield f"{local(broadcast.at_ms, _TIME)}  {broadcast.window} {broadcast.kind}: {reached}"
    for each in broadcast.messages:
        line = f"  {each.state:9} {each.merchant} {each.channel} {each.address}"
        if each.error:
            line += f"; attempt {each.attempts}: {each.error}"
        if each.due_ms:
            line += f"; next at {local(each.due_ms, _TIME)}"
        elif each.due_ms is None and each.state == State.PENDING:
            line += "; waits for an earlier notice"
        yield line
