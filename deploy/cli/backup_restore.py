"""`kessai backup restore`."""

from __future__ import annotations

import os
from datetime import datetime
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from deploy.backup import BackupError, ObjectDamaged, install
from deploy.backup.restore import BackupReader, Restored, format_time, from_snapshot_file
from deploy.cli import backup_options as options
from deploy.cli import params
from deploy.cli.actions import record_action
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.cli.options import cli_errors, cluster_of, topology_or_default
from deploy.hosts.cluster import SshCluster
from deploy.inputs import values
from deploy.local import started
from deploy.topology import Topology
from node.ledger.references import serial_of
from node.storage.restore import highest_serial


@click.command()
@options.target_argument
@topology_or_default
@options.identity_option
@click.option("--until", type=params.DATETIME, help="Leave out payments after this time (JST).")
@options.timeline_option
@click.option("--replace", is_flag=True, help="Archive the stopped cluster's data first.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Only write a data directory per node here.",
)
@click.option("--revocations-only", is_flag=True, help="Only copy the revocations to etcd.")
@click.option("--skip-damaged", is_flag=True, help="Accept the loss of damaged objects.")
@click.option("--read-only", is_flag=True, help="Do not record the restore in TARGET.")
@click.option(
    "--after-reference",
    type=params.Parsed("rrn", lambda text: serial_of(values.clean(text))),
    help="Issue only reference numbers above this one, from the newest receipt.",
)
@options.scratch_option
@options.credentials_option
@json_option
def restore(
    target: str,
    topology: Topology,
    identities: tuple[Path, ...],
    until: datetime | None,
    timeline: int | None,
    replace: bool,
    out: Path | None,
    revocations_only: bool,
    skip_damaged: bool,
    read_only: bool,
    after_reference: int | None,
    scratch: Path | None,
    instance_credentials: bool,
    as_json: bool,
) -> None:
    """Start an empty cluster from a backup.

    TARGET may also be a snapshot file from `kessai database dump`. Nodes that hold data are
    refused. See docs/operations/backup.md.
    """
    is_file, say = os.path.isfile(target), progress_printer(as_json)
    if is_file and (until or timeline or revocations_only):
        raise click.UsageError(f"{target} is a snapshot file: it has no log and no revocations")
    if sum((replace, out is not None, revocations_only)) > 1:
        raise click.UsageError("--replace, --out and --revocations-only exclude each other")
    is_default = (
        click.get_current_context().get_parameter_source("topology") is ParameterSource.DEFAULT
    )
    if is_default:
        with cli_errors():
            topology = started.current(topology)
    with options.scratch_folder(scratch) as folder:
        rebuild, is_rehearsal = partial(from_snapshot_file, Path(target)), False
        if not is_file:
            repository = options.open_repository(target, instance_credentials)
            keys = options.read_identities(identities)
            reader = BackupReader(repository, keys, _warn if skip_damaged else _refuse, say)
            if is_default and (owner := repository.label().cluster) != topology.cluster:
                raise BackupError(
                    f"{repository.url} holds backups of {owner}, but the default cluster is "
                    f"{topology.cluster}: name the cluster to restore with --topology"
                )
            if revocations_only:
                _restore_revocations(reader, topology, timeline, as_json)
                return
            until_ms = round(until.timestamp() * 1000) if until else None
            rebuild = partial(reader.restore, timeline, until_ms, record=not read_only)
            is_rehearsal = read_only and repository.label().cluster != topology.cluster
        destination = _destination(topology, out, replace, as_json)
        destination.check()
        # Repeated rehearsals on one spare cluster must not use up its reference numbers.
        replaced = _replaced_serial(topology) if replace and not is_rehearsal else 0
        restored = rebuild(folder, used_serial=max(replaced, after_reference or 0))
        try:
            destination.install(restored.image, restored.revoked)
        except install.StartFailed as problem:
            raise BackupError(
                f"{problem}\n{_summary(restored)}\nDo not restore again: {topology.cluster} may "
                f"have accepted payments since. Fix the error above and {problem.remedy}."
            ) from problem
    if out is None:
        record_action(topology, "restored", f"up to entry {restored.index} of {target}")
    _report(restored, topology, out, as_json)


def _destination(
    topology: Topology, out: Path | None, replace: bool, as_json: bool
) -> install.Destination:
    say = progress_printer(as_json)
    if out is not None:
        return install.Directories(topology, out, say)
    cluster = cluster_of(topology, as_json)
    if isinstance(cluster, SshCluster):
        return install.HostNodes(cluster, replace, say)
    return install.LocalNodes(cluster, replace, say)


def _replaced_serial(topology: Topology) -> int:
    """The highest serial on the local disks that `--replace` archives; 0 for installed hosts."""
    cluster = cluster_of(topology)
    if isinstance(cluster, SshCluster):
        return 0
    return max(map(highest_serial, (cluster.root / "data").glob("*/")), default=0)


def _restore_revocations(
    reader: BackupReader, topology: Topology, timeline: int | None, as_json: bool
) -> None:
    revoked = reader.revocations_since(reader.choose(timeline, None)[0].timeline)
    install.publish_revocations(topology, revoked)
    text = f"etcd has the backup's {len(revoked):,} revocations"
    print_result(as_json, {"revocations": len(revoked)}, text)


def _refuse(damage: ObjectDamaged) -> None:
    raise BackupError(f"{damage}; nothing was restored. --skip-damaged accepts the loss")


def _warn(damage: ObjectDamaged) -> None:
    click.echo(f"Warning: {damage}; restoring without it", err=True)


def _summary(restored: Restored) -> str:
    until = f" up to {format_time(restored.last_entry_ms)}" if restored.last_entry_ms else ""
    return (
        f"Restored {restored.records:,} records{until} (entry {restored.index}), and "
        f"{len(restored.revoked):,} revocations. Any later payment is lost."
    )


def _report(restored: Restored, topology: Topology, out: Path | None, as_json: bool) -> None:
    result = {
        "cluster": topology.cluster,
        "cluster_id": restored.cluster_id,
        "index": restored.index,
        "last_entry_ms": restored.last_entry_ms,
        "records": restored.records,
        "revocations": len(restored.revoked),
    }
    print_result(
        as_json,
        result,
        _summary(restored),
        f"The data directories are in {out}." if out else f"{topology.cluster} is serving.",
    )
