"""`kessai database`: moves a ledger between the embedded engine and PostgreSQL."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Final

import click

from coordinator.bootstrap import read_configuration
from coordinator.configuration import Configuration
from coordinator.keyvalue import EtcdRequestError
from deploy.cli import options
from deploy.cli.actions import is_interactive
from deploy.cli.extras import require
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.interface import Cluster
from deploy.local.folder import Folder
from deploy.topology import Topology
from deploy.topology.acquirers import lost_routes
from node.postgres.errors import DatabaseError
from node.storage import StoreRefused
lazy from node.postgres import move, transfer

_ETCD_WAIT_S: Final = 60.0

_yes_option: Final = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.group()
def database() -> None:
    """Move a ledger to or from PostgreSQL."""


@database.command("import")
@click.option(
    "--from", "old", type=options.TopologyFile(), required=True, help="The embedded topology."
)
@click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="For nodes on other hosts: their data directories were moved to DIRECTORY/NODE.",
)
@options.topology_or_default
@_yes_option
@json_option
def import_(old: Topology, data: Path | None, topology: Topology, yes: bool, as_json: bool) -> None:
    """Move an embedded ledger into an empty database.

    Stops the old cluster, copies its ledger, compares digests and sets the old disks aside.
    After an interruption, run it again.
    """
    dsn, report = _dsn_of(topology), progress_printer(as_json)
    for problem in lost_routes(old.acquirers, topology.acquirers):
        raise click.UsageError(problem)
    folders = _data_directories(old, data)
    _require_own_addresses(old, topology)
    _confirm(f"Stop {old.cluster} and move its ledger to PostgreSQL?", yes or as_json)
    with _database_errors():
        transfer.reserve(dsn, topology.cluster)  # fail before anything is stopped
        report(f"stopping {old.cluster}")
        in_place = bool(topology.patroni) and old.cluster == topology.cluster
        configuration = _stop(options.cluster_of(old, as_json), keep_etcd=in_place)
        if unknown := {each.node for each in configuration.members} - folders.keys():
            raise ClusterError(f"--from lacks the in-sync nodes {', '.join(sorted(unknown))}")
        report("copying the ledger")
        moved = move.import_ledger(folders, configuration, dsn, topology.cluster)
    print_result(
        as_json,
        moved,
        f"imported the ledger at index {moved.index}; both digests are {moved.digest}",
        "`kessai up` with the new topology resumes payments",
    )


@database.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--retire", is_flag=True, help="First stop all payments on this database for good.")
@options.topology_or_default
@_yes_option
@json_option
def dump(file: Path, retire: bool, topology: Topology, yes: bool, as_json: bool) -> None:
    """Write the ledger to a file for the embedded engine.

    `kessai backup restore FILE` starts an embedded cluster from it. The file is not encrypted.
    """
    dsn = _dsn_of(topology)
    if retire:
        _confirm(f"Stop all payments of {topology.cluster} on PostgreSQL?", yes or as_json)
    with _database_errors():
        moved = move.dump_ledger(dsn, topology.cluster, file, retire=retire)
    note = "the database is retired" if retire else "later payments are not in it: see --retire"
    print_result(as_json, moved, f"wrote {file}: index {moved.index}, digest {moved.digest}", note)


def _dsn_of(topology: Topology) -> str:
    """The topology's PostgreSQL connection string. Raises `click.UsageError` without one."""
    if not topology.postgres:
        raise click.UsageError(f"{topology.cluster} has no [postgres] table: pass --topology")
    require("postgres")
    return topology.database_dsn


def _require_own_addresses(old: Topology, new: Topology) -> None:
    """Refuses a new topology that reuses the old cluster's addresses.

    A local Patroni cluster runs during the import, and so does the old cluster's etcd.
    """
    used = {*new.etcd_endpoints, *(node.peers for node in new.nodes)}
    shared = used & {*(each.client for each in old.etcd), *(node.peers for node in old.nodes)}
    if shared and new.patroni and old.cluster != new.cluster:
        raise click.UsageError(
            f"{old.cluster} and {new.cluster} run side by side during the import, but both use "
            f"{min(shared)}: copy the new topology, and give it another name and other ports"
        )


def _data_directories(old: Topology, data: Path | None) -> dict[str, Path]:
    """The data directory of each node of the embedded cluster to import."""
    if old.postgres:
        raise click.UsageError("--from must be a topology without a [postgres] table")
    local = Folder(options.CLUSTERS / old.cluster)
    found = {each.name: data / each.name if data else local.data(each.name) for each in old.nodes}
    if not any(map(Path.exists, found.values())):
        raise click.UsageError(f"{data or local.root} has no data of {old.cluster}: see --data")
    return found


def _confirm(question: str, confirmed: bool) -> None:
    """Asks for confirmation at an interactive shell, unless it was already given."""
    if not confirmed and is_interactive():
        click.confirm(question, abort=True)


@contextmanager
def _database_errors() -> Iterator[None]:
    """Turns database and storage failures into one-line command errors."""
    try:
        with options.cli_errors():
            yield
    except (DatabaseError, StoreRefused) as problem:
        raise click.ClickException(str(problem)) from problem


def _stop(cluster: Cluster, *, keep_etcd: bool) -> Configuration:
    """Stop the embedded cluster for an import, and return its final configuration from etcd.

    `keep_etcd` is for a cluster that has gained Patroni, whose primary depends on that etcd.
    """
    topology = cluster.topology
    for processes in (topology.coordinators, topology.nodes):
        if processes:
            cluster.stop([each.name for each in processes])
    if running := [name for name, status in cluster.statuses().items() if status]:
        raise ClusterError(f"these nodes are still running: {', '.join(running)}")
    with nullcontext() if keep_etcd else cluster:
        if topology.etcd and not _read_configuration(topology):
            cluster.start([member.name for member in topology.etcd])
        found = cluster.wait(lambda: _read_configuration(topology), _ETCD_WAIT_S, 0.2)
    if found is None:
        raise ClusterError(f"cannot read the in-sync set of {topology.cluster} from etcd")
    return found


def _read_configuration(topology: Topology) -> Configuration | None:
    """Reads the cluster configuration from etcd; None if it is missing or etcd is unavailable."""
    try:
        return with_etcd(topology, lambda etcd: read_configuration(etcd, topology.cluster))
    except EtcdRequestError:
        return None
