"""`kessai site`: which site settles, and how another one takes over."""

from __future__ import annotations

import getpass
import os
import socket
import sys

import click

from coordinator.configuration import SwitchRefused
from deploy.cli import cluster
from deploy.cli.json_output import print_json
from deploy.cli.options import cluster_of, told, topology_option
from deploy.clusters.cluster_status import fetch_status
from deploy.operations import site_switch
from deploy.operations.forced_promotion import Promotion
from deploy.operations.site_switch import SwitchoverResult
from deploy.topology import Topology


@click.group()
def site() -> None:
    """Which site settles, and how another one takes over."""


@site.command()
@topology_option
@click.option("--to", "to", required=True, metavar="SITE", help="The site that is to settle.")
@click.option(
    "--allow-data-loss",
    is_flag=True,
    help="Promote a site that is not in sync, and give up what it lacks. Shows it first.",
)
@click.option(
    "--confirm", metavar="SITE", help="For scripts: confirm the data loss by repeating --to."
)
@click.option(
    "--confirm-off", metavar="SITE", help="For scripts: confirm that this site is powered off."
)
def switch(
    topology: Topology, to: str, allow_data_loss: bool, confirm: str | None, confirm_off: str | None
) -> None:
    """Make another site the active one, as planned: no request fails, nothing is lost.

    If no leader answers and the standby is in sync, the switch is sent to etcd directly.
    """
    if not allow_data_loss and (confirm or confirm_off):
        raise click.UsageError("--confirm and --confirm-off need --allow-data-loss")
    with told():
        if allow_data_loss:
            _promote(topology, to, confirm, confirm_off)
        else:
            _tell(site_switch.switch(topology, to, by=operator(), say=click.echo))


@site.command("switch-back", hidden=True)
@topology_option
def switch_back(topology: Topology) -> None:
    """Same as `kessai site switch --to` the topology's `active_site`."""
    click.get_current_context().invoke(switch, topology=topology, to=topology.active_site)


@site.command(hidden=True)
@topology_option
@click.option("--json", "as_json", is_flag=True, help="Print only the sites, as JSON.")
def status(topology: Topology, as_json: bool) -> None:
    """Same as `kessai status`."""
    if as_json:
        found = fetch_status(topology)
        print_json(found.sites())
        sys.exit(0 if found.leader else 1)
    click.get_current_context().invoke(cluster.status, topology=topology)


def operator() -> str:
    """Who runs this command, for the operators' records: `user@host`."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        user = f"uid-{os.getuid()}"
    return f"{user}@{socket.gethostname()}".replace("/", "-")


def _promote(topology: Topology, to: str, confirm: str | None, confirm_off: str | None) -> None:
    def confirmed(question: str, site: str) -> bool:
        answer = confirm if site == to else confirm_off
        if answer is None and confirm is None:  # a script that passes --confirm is never prompted
            answer = click.prompt(f"{question} ({site})", default="", show_default=False)
        return (answer or "").strip() == site

    keep = cluster_of(topology).root / "given-up"
    done = Promotion(topology, to, operator(), confirmed, keep, say=click.echo).run()
    click.echo(
        f"site {done.to_site} is active since revision {done.revision}, with "
        f"{', '.join(done.survivors)}; site {done.from_site} is given up"
        + ("" if done.fenced else ", and not fenced")
    )
    if done.lost is not None:
        click.echo(f"lost: {done.lost.words()}")
    try:
        leader = site_switch.await_leader_in(topology, to, site_switch.WAIT_S, None)
    except SwitchRefused as problem:
        raise click.ClickException(str(problem)) from problem
    click.echo(f"{leader.node} leads in site {to}, epoch {leader.epoch}")
    click.echo(f"`kessai new-disk NODE` takes the nodes of site {done.from_site} back, one by one")


def _tell(moved: SwitchoverResult) -> None:
    click.echo(
        f"site {moved.from_site} -> site {moved.to_site}: {moved.leader} leads epoch "
        f"{moved.epoch} after {moved.took_ms} ms" + (", sent to etcd directly" * moved.direct)
    )
