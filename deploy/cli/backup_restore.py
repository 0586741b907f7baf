"""`kessai backup restore`."""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from coordinator.runtime.installation import docs_epilog
from deploy.backup import BackupError, ObjectDamaged, install
from deploy.backup.left_out import LeftOut
from deploy.backup.restore import BackupReader, Restored, format_time, from_snapshot_file
from deploy.backup.restore_rules import RestoreRules
from deploy.backup.retained import RetainedState
from deploy.cli import backup_options as options
from deploy.cli import params
from deploy.cli.actions import dry_run_option, record_action
from deploy.cli.identity import after_reference_option, allow_real_acquirers_option
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.cli.options import cli_errors, cluster_of, topology_or_default
from deploy.clusters import ClusterError
from deploy.hosts.cluster import SshCluster
from deploy.local import started
from deploy.local.line_record import LineRecordFile
from deploy.operations.forced_promotion import LossReport
from deploy.topology import Topology
from node.storage import StoreRefused
from node.storage.restore import snapshot_cluster_id


@click.command(epilog=docs_epilog("operations/backup.md"))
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
@after_reference_option
@allow_real_acquirers_option
@dry_run_option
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
    allow_real_acquirers: bool,
    scratch: Path | None,
    instance_credentials: bool,
    as_json: bool,
    dry_run: bool = False,
) -> None:
    """Start an empty cluster from a backup.

    TARGET may also be a snapshot file from `kessai database dump`. Nodes that hold data are
    refused. The payments that are left out are listed in a file.
    """
    is_file, report = os.path.isfile(target), progress_printer(as_json)
    if is_file and (until or timeline):
        raise click.UsageError(f"{target} is a snapshot file: it has no log")
    if sum((replace, out is not None, revocations_only)) > 1:
        raise click.UsageError("--replace, --out and --revocations-only exclude each other")
    is_default = (
        click.get_current_context().get_parameter_source("topology") is ParameterSource.DEFAULT
    )
    if is_default:
        with cli_errors():
            topology = started.current(topology)
    with options.scratch_folder(scratch) as folder:
        rebuild = partial(from_snapshot_file, Path(target))
        on_damage = _warn_of_damage if skip_damaged else _abort_on_damage
        reader = backup = owner = None
        if not is_file:
            repository = options.open_repository(target, instance_credentials)
            backup = repository, options.read_identities(identities)
            reader = BackupReader(*backup, on_damage, report)
            owner = repository.label().cluster
            if is_default and owner != topology.cluster:
                raise BackupError(
                    f"{repository.url} holds backups of {owner}, but the default cluster is "
                    f"{topology.cluster}: name the cluster to restore with --topology"
                )
            until_ms = round(until.timestamp() * 1000) if until else None
            rebuild = partial(reader.restore, timeline, until_ms, record=not (read_only or dry_run))
        rules = RestoreRules(topology, owner, read_only)
        destination = _destination(topology, out, replace, as_json)
        if revocations_only:
            state = destination.retained_state(_warn_of_damage, start_etcd=False)
            _restore_revocations(reader, state, topology, timeline, dry_run, as_json)
            return
        refusal = _check(destination, dry_run)
        lines = LineRecordFile(cluster_of(topology).root, topology)
        record = rules.lines_after(
            lines.read(),
            is_in_place=destination.former_id() in _source_ids(reader, Path(target)),
            is_allowed=allow_real_acquirers,
        )
        state = destination.retained_state(on_damage, start_etcd=not dry_run)
        replaced = destination if replace and not refusal else None
        restored = rebuild(folder, used_serial=rules.used_serial(replaced, after_reference))
        state.add_revocations(restored.revoked)
        restored = dataclasses.replace(restored, revoked=state.revoked)
        left_out = LeftOut(restored, backup)
        path = _list_path(out or cluster_of(topology).root / "given-up", dry_run)
        loss = _list_left_out(left_out, destination, path, report)
        result = _restore_result_json(restored, topology, loss, left_out.gaps)
        if dry_run:
            _report_preview(restored, result, refusal, as_json)
            return
        if out is None:
            lines.write(record)
        _install(destination, restored, state, topology)
    if out is None:
        record_action(topology, "restored", f"up to entry {restored.index} of {target}")
        if loss.path:
            record_action(topology, "given-up", f"the restore left out {loss.words()}")
    end = f"The data directories are in {out}." if out else f"{topology.cluster} is serving."
    print_result(as_json, result, _format_restore_summary(restored), end)


def _source_ids(reader: BackupReader | None, file: Path) -> set[str]:
    """Returns the ids of the ledger that was backed up last, and of its recorded restores."""
    if reader is None:
        return {snapshot_cluster_id(file)} - {""}
    newest = reader.repository.timelines()[-1:]
    return {each.cluster_id for each in newest} | set(reader.repository.restores())


def _install(
    destination: install.Destination, restored: Restored, state: RetainedState, topology: Topology
) -> None:
    """Installs the restored ledger. If the cluster then fails to start, says how to go on."""
    try:
        destination.install(restored.image, state)
    except install.StartFailed as problem:
        raise BackupError(
            f"{problem}\n{_format_restore_summary(restored)}\n"
            f"Do not restore again: {topology.cluster} may "
            f"have accepted payments since. Fix the error above and {problem.remedy}."
        ) from problem


def _check(destination: install.Destination, dry_run: bool) -> str:
    """Raise if the destination is in use. A preview returns the reason instead."""
    try:
        destination.check()
    except (ClusterError, StoreRefused) as problem:
        if not dry_run:
            raise
        return str(problem)
    return ""


def _list_path(folder: Path, dry_run: bool) -> Path:
    """Return a path for the list of lost payments that overwrites no earlier list."""
    stem = time.strftime("restore-%Y%m%d-%H%M%S")
    suffix = "-preview.jsonl" if dry_run else ".jsonl"
    while (folder / f"{stem}{suffix}").exists():
        stem += "+"
    return folder / f"{stem}{suffix}"


def _list_left_out(
    left_out: LeftOut, destination: install.Destination, path: Path, report: Callable[[str], None]
) -> LossReport:
    """Writes a file that lists the payments made after the point that a backup is restored to."""
    report("looking for later payments")
    disks = destination.replaced_disks()
    if disks is None:
        left_out.gaps.append("the nodes' disks were not read: they are in use or on other hosts")
    loss = left_out.write(disks or [], path)
    report(f"Left out: {loss.words()}" if loss.path else "No later payment was found.")
    for gap in left_out.gaps:
        click.echo(f"Warning: more payments may be left out: {gap}", err=True)
    return loss


def _destination(
    topology: Topology, out: Path | None, replace: bool, as_json: bool
) -> install.Destination:
    """Selects where a backup is restored to: directories, local nodes or remote hosts."""
    report = progress_printer(as_json)
    if out is not None:
        return install.Directories(topology, out, report)
    cluster = cluster_of(topology, as_json)
    if isinstance(cluster, SshCluster):
        return install.HostNodes(cluster, replace, report)
    return install.LocalNodes(cluster, replace, report)


def _restore_revocations(
    reader: BackupReader | None,
    state: RetainedState,
    topology: Topology,
    timeline: int | None,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Writes the certificate revocations from the backup and the old cluster to etcd."""
    if reader is not None:
        state.add_revocations(reader.revocations_since(reader.choose(timeline, None)[0].timeline))
    if not dry_run:
        install.publish_revocations(topology, state.revoked)
    text = f"etcd {'would get' if dry_run else 'has'} {len(state.revoked):,} revocations"
    print_result(as_json, {"revocations": len(state.revoked), "dry_run": dry_run}, text)


def _abort_on_damage(damage: ObjectDamaged) -> None:
    """Aborts a restore with `BackupError` because a backup object is damaged."""
    raise BackupError(f"{damage}; nothing was restored. --skip-damaged accepts the loss")


def _warn_of_damage(damage: ObjectDamaged) -> None:
    """Prints a warning that the restore skips a missing or corrupt backup file."""
    click.echo(f"Warning: {damage}; restoring without it", err=True)


def _format_restore_summary(restored: Restored, verb: str = "Restored") -> str:
    """Summarises how many records a backup restore recovered, and up to what time."""
    until = f" up to {format_time(restored.last_entry_ms)}" if restored.last_entry_ms else ""
    return (
        f"{verb} {restored.records:,} records{until} (entry {restored.index}), and "
        f"{len(restored.revoked):,} revocations. Any later payment is lost."
    )


def _restore_result_json(
    restored: Restored, topology: Topology, loss: LossReport, gaps: list[str]
) -> dict[str, object]:
    """Builds the JSON result of `kessai backup restore`, including the payments left out."""
    return {
        "cluster": topology.cluster,
        "cluster_id": restored.cluster_id,
        "index": restored.index,
        "last_entry_ms": restored.last_entry_ms,
        "records": restored.records,
        "revocations": len(restored.revoked),
        "left_out": dataclasses.asdict(loss) | {"path": loss.path and str(loss.path)},
        "unlisted": gaps,
    }


def _report_preview(
    restored: Restored, result: dict[str, object], refusal: str, as_json: bool
) -> None:
    """Prints the result of a backup restore's dry run. Exits with 1 if it would be refused."""
    print_result(
        as_json,
        result | {"cluster_id": None, "dry_run": True, "refusal": refusal},
        _format_restore_summary(restored, "Would restore"),
        f"The restore would be refused: {refusal}" if refusal else "Nothing was changed.",
    )
    if refusal:
        raise SystemExit(1)
