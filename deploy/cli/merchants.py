"""`kessai merchants`: the merchant registry."""

import io
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import click
from msgspec.structs import asdict

from deploy.cli import params
from deploy.cli.actions import confirm, dry_run_option, record_result, yes_option
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result
from deploy.cli.map_option import map_option
from deploy.cli.options import cli_errors, topology_option
from deploy.clusters import ClusterError
from deploy.inputs.tables.mapping import TableMapping
from deploy.merchants import registry, registry_file
from deploy.merchants.leader import LeaderConnection
from deploy.merchants.registry import Change, Registry
from deploy.plurals import count_of
from deploy.topology import Topology
from node.ledger.registry import Head

_PREVIEW_LINES: Final = 30
_READ_TIMEOUT_S: Final = 10.0


@click.group()
def merchants() -> None:
    """Register merchants with their terminals, contracts and contacts."""


@merchants.command()
@topology_option
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@map_option
@dry_run_option
@yes_option
@json_option
@changes_cluster(check_with="merchants list")
def apply(
    topology: Topology, file: Path, mapping: TableMapping, dry_run: bool, yes: bool, as_json: bool
) -> None:
    """Replace the registry with FILE (CSV, .xlsx or TOML).

    The update is all or nothing. Payments continue meanwhile, and it survives a failover.
    """
    with _connect_to_leader(topology) as leader:
        wanted = registry_file.read(
            file, lambda text: click.echo(f"Warning: {text}", err=True), mapping
        )
        head, current = _download_registry(leader)
        changes = registry.compare(current, wanted)
        parts = registry.split(current, wanted, head.revision, topology.limits.message_bytes)
        _print_change_preview(changes, len(changes) if dry_run and not as_json else _PREVIEW_LINES)
        if applied := bool(changes) and not dry_run:
            confirm([], skip=yes or as_json)
            with click.progressbar(length=len(parts), label="uploading", file=sys.stderr) as bar:
                registry.upload(leader, parts, lambda sent: bar.update(1))
            record_result(topology, "merchants-changed", _summarise_changes(changes))
    revision = head.revision + applied
    counts = {"merchants": len(wanted.merchants), "terminals": len(wanted.terminals)}
    label = "dry run: nothing changed; the result would be" if dry_run else f"revision {revision}"
    print_result(
        as_json,
        {"revision": revision, **counts, "changes": changes, "dry_run": dry_run},
        f"{label}: {', '.join(count_of(n, kind.removesuffix('s')) for kind, n in counts.items())}",
    )


@merchants.command("list")
@topology_option
@click.argument("name", metavar="[ID]", required=False, type=params.IDENTIFIER)
@json_option
def list_(topology: Topology, name: str | None, as_json: bool) -> None:
    """List merchants, or show one by merchant or terminal ID."""
    with _connect_to_leader(topology) as leader:
        head, found = _download_registry(leader)
        terminals = found.terminals_by_merchant()
        if name is not None:
            owner = name if name in terminals else found.terminals.get(name)
            if owner is None:
                raise ClusterError(f"no merchant or terminal {name!r} is registered")
            terminals = {owner: terminals[owner]}
    listed, lines = [], []
    for key, owned in terminals.items():
        merchant = found.merchants[key]
        contracts = [each.name for each in merchant.contracts]
        details = {"contracts": contracts, "contacts": list(map(asdict, merchant.contacts))}
        listed.append({"id": key, **asdict(merchant), **details, "terminals": owned})
        counts = f"terminals: {len(owned):,}  contacts: {len(merchant.contacts)}"
        lines.append(f"{key:15}  {counts}  {' '.join(contracts)}  {merchant.name}")
        if name:
            lines += [f"  {each.channel:9}{each.address}" for each in merchant.contacts]
            lines += [f"  terminal {each}" for each in owned]
    document = {"revision": head.revision, "merchants": listed}
    print_result(as_json, document, *(lines or ["no merchants are registered"]))


@merchants.command()
@topology_option
def export(topology: Topology) -> None:
    """Print the registry as CSV that `apply` accepts."""
    with _connect_to_leader(topology) as leader:
        registry_file.write_csv(_download_registry(leader)[1], text := io.StringIO())
    click.echo(text.getvalue().encode("utf-8-sig"), nl=False)  # Excel needs the byte order mark


@contextmanager
def _connect_to_leader(topology: Topology) -> Iterator[LeaderConnection]:
    """Opens a connection to the cluster's leader for a merchant registry command."""
    with cli_errors(), closing(LeaderConnection(lambda: topology.control_endpoints)) as leader:
        yield leader


def _download_registry(leader: LeaderConnection) -> tuple[Head, Registry]:
    """Downloads the merchant registry from the leader."""
    return leader.call(lambda control: registry.download(control.read_rows), _READ_TIMEOUT_S)


def _print_change_preview(changes: Sequence[Change], limit: int) -> None:
    """Prints up to `limit` merchant registry changes and a summary to standard error."""
    lines = [f"{each.action} {each.kind} {each.id}: {each.detail}" for each in changes[:limit]]
    if len(changes) > limit:
        lines.append(f"... and {len(changes) - limit:,} more; --dry-run lists all")
    click.echo("\n".join([*lines, _summarise_changes(changes)]), err=True)


def _summarise_changes(changes: Sequence[Change]) -> str:
    """Summarises merchant registry changes as a count for each action and kind."""
    counts = Counter((each.action, each.kind) for each in changes)
    parts = [f"{action} {count_of(n, kind)}" for (action, kind), n in counts.items()]
    return ", ".join(parts) or "no changes"
