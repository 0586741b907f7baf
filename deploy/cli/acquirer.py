"""`kessai acquirer`: the commands for acquirers and test acquirers."""

from datetime import date
from pathlib import Path
from typing import Final

import click
import msgspec

from deploy import own_files
from deploy.acquirer import settings
from deploy.acquirer.storage import DAILY_COLUMNS, BooksError, write_daily_file
from deploy.cli import options, params
from deploy.cli.acquirer_held import dismiss, held, resend
from deploy.cli.acquirer_reconcile import reconcile
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, cluster_of
from deploy.cli.processes import started_cluster
from deploy.clusters import ClusterError
from deploy.clusters.interface import SITE
from deploy.inputs.values import InputError
from deploy.local.folder import Folder
from deploy.plurals import count_of
from deploy.topology import Topology

_SHARE: Final = params.Number(0, 1)


@click.group()
def acquirer() -> None:
    """Reconcile acquirers' books, resolve rejected messages, and control test acquirers."""


acquirer.add_command(reconcile)
acquirer.add_command(held)
acquirer.add_command(resend)
acquirer.add_command(dismiss)


@acquirer.command("daily-file")
@options.topology_or_default
@click.argument("name")
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The CSV file to write. Default: NAME.csv.",
)
@click.option("--date", "day", type=params.DATE, help="One business date. Default: all of them.")
@json_option
def daily_file(
    topology: Topology, name: str, out: Path | None, day: date | None, as_json: bool
) -> None:
    """Write the daily file (CSV) of the test acquirer NAME.

    For a cluster that is not up, pass --topology.
    """
    if not topology.acquirers:
        raise click.ClickException(
            f"{topology.cluster} has no acquirers. For a cluster that is not up, "
            "pass its topology, as in -t renewed-acquirers"
        )
    out = out or Path(f"{name}.csv")
    try:
        own_files.require_replaceable(out, own_files.with_headings(*DAILY_COLUMNS))
        with cli_errors():
            folder = cluster_of(topology).acquirer_folder(name)
        rows = write_daily_file(folder, out, int(f"{day:%Y%m%d}") if day else None)
        own_files.record(out)
    except (BooksError, InputError) as problem:
        raise click.ClickException(str(problem)) from problem
    except OSError as problem:
        raise click.ClickException(f"cannot write {out}: {problem.strerror}") from problem
    print_result(
        as_json, {"file": str(out), "rows": rows}, f"wrote {count_of(rows, 'row')} to {out}"
    )


@acquirer.command()
@options.topology_option
@click.argument("name")
@click.option(
    "--latency",
    "latency_ms",
    type=params.Duration("ms", max=3_600_000),
    help="Delay of each response, such as 300ms.",
)
@click.option(
    "--decline-rate", type=_SHARE, help="Share of payments that it declines, such as 0.1."
)
@click.option(
    "--defer-rate", type=_SHARE, help="Share of advices and reversals that it defers with code 91."
)
@click.option("--reject-rate", type=_SHARE, help="Share of them that it rejects with code 57.")
@click.option(
    "--cutover/--no-cutover",
    default=None,
    help="Answer all requests except sign-on and echo with code 90, as in a daily cutover.",
)
@click.option("--lost-requests", type=_SHARE, help="Share of requests that it never books.")
@click.option("--lost-responses", type=_SHARE, help="Share that it books but does not answer.")
@click.option(
    "--silence",
    type=params.Choice(["none", "payments", "all"]),
    help="Ignore all requests except sign-on and echo (payments), or those too (all).",
)
@click.option("--skipped-echoes", type=_SHARE, help="Share of echoes that it does not answer.")
@click.option(
    "--keep-alive",
    "keep_alive_ms",
    type=params.Duration("ms", max=3_600_000),
    help="Send an empty frame at this interval, such as 1s. 0 sends none.",
)
@click.option(
    "--sign-off",
    "sign_off_ms",
    type=params.Duration("ms", max=3_600_000),
    help="Sign off each connection once it is this old, such as 10s. 0 never does.",
)
@click.option(
    "--refuse-line",
    "refused_nodes",
    metavar="NAMES",
    help='Reset the connections of these nodes or sites, as in a1,site:b. "" ends it.',
)
@click.option(
    "--silence-line",
    "silent_nodes",
    metavar="NAMES",
    help="The same, but their connections stay open and carry nothing.",
)
@click.option(
    "--detects-duplicates/--no-detects-duplicates",
    default=None,
    help="Charge a repeated payment only once.",
)
@click.option(
    "--remembers-reversals/--no-remembers-reversals",
    default=None,
    help="Decline a payment that arrives after its reversal.",
)
@click.option("--reset", is_flag=True, help="First return to the behaviour in the topology.")
@json_option
def simulate(
    topology: Topology,
    name: str,
    reset: bool,
    as_json: bool,
    **given: float | bool | str | None,
) -> None:
    """Show or change how the running test acquirer NAME behaves.

    Changes last until --reset or until the test acquirer restarts.
    """
    changes = {key: value for key, value in given.items() if value is not None}
    for key in changes.keys() & {"refused_nodes", "silent_nodes"}:
        changes[key] = " ".join(_parse_nodes(str(changes[key]), topology))
    with cli_errors():
        cluster = started_cluster(topology, (), as_json)
        folder = cluster.acquirer_folder(name)
        if name not in cluster.running():
            raise ClusterError(f"{name} is not running: `kessai up` starts it")
        if reset:
            cluster.reset_acquirer_behaviour(name)
        cluster.set_acquirer_behaviour(name, **changes)
    initial = settings.load(Folder(options.CLUSTERS / topology.cluster).settings(name)).behaviour
    now = msgspec.structs.asdict(settings.apply_changes(initial, settings.read_changes(folder)))
    lines = (f"{key} = {msgspec.json.encode(value).decode()}" for key, value in now.items())
    print_result(as_json, {"acquirer": name, "behaviour": now}, *lines)


def _parse_nodes(text: str, topology: Topology) -> list[str]:
    """Return the nodes that a list of nodes and sites names. Raises `click.UsageError`."""
    known = {node.name: [node.name] for node in topology.nodes}
    known |= {SITE + site.name: [node.name for node in site.nodes] for site in topology.sites}
    names = text.replace(",", " ").split()
    if unknown := [name for name in names if name not in known]:
        raise click.UsageError(f"no node or site {unknown[0]!r}; expected {', '.join(known)}")
    return [node for name in names for node in known[name]]
