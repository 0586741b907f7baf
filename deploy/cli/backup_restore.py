"""`kessai backup restore`."""

import dataclasses
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from coordinator.runtime.installation import docs_epilog
from deploy.backup import BackupError, ObjectDamaged, install
from deploy.backup.restore import BackupReader, Restored, format_time
from deploy.backup.restore_plan import RestoreOptions, RestorePlan, Source, plan_restore
from deploy.backup.retained import RetainedState
from deploy.cli import backup_options as options
from deploy.cli import params
from deploy.cli.actions import dry_run_option, record_action
from deploy.cli.changes import changes_cluster
from deploy.cli.identity import (
    after_reference_option,
    allow_real_acquirers_option,
    send_original_time_option,
)
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.cli.options import cli_errors, cluster_of, topology_or_default
from deploy.clusters import patience
from deploy.hosts.cluster import SshCluster
from deploy.local import started
from deploy.plurals import count_of
from deploy.topology import Topology
from node.ledger.horizon import Horizon


@click.command(epilog=docs_epilog("operations/backup.md"))
@options.target_argument
@topology_or_default
@options.identity_option
@click.option("--until", type=params.DATETIME, help="Leave out payments after this time (JST).")
@options.timeline_option
@click.option("--replace", is_flag=True, help="Archive the stopped cluster's data first.")
@click.option(
    "--confirm", metavar="CLUSTER", help="For scripts: accept that --replace drops payments."
)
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
@send_original_time_option
@dry_run_option
@options.scratch_option
@options.credentials_option
@json_option
@changes_cluster(check_with="status")
def restore(
    target: str,
    topology: Topology,
    identities: tuple[Path, ...],
    confirm: str | None,
    revocations_only: bool,
    skip_damaged: bool,
    scratch: Path | None,
    instance_credentials: bool,
    as_json: bool,
    **given: Any,
) -> None:
    """Start an empty cluster from a backup.

    TARGET may also be a snapshot file from `kessai database dump`. Nodes that hold data are
    refused. The payments that are left out are listed in a file. If --replace may drop approved
    payments, it asks first.
    """
    chosen = RestoreOptions(**given)
    is_file = os.path.isfile(target)
    if is_file and (chosen.until or chosen.timeline):
        raise click.UsageError(f"{target} is a snapshot file: it has no log")
    if sum((chosen.replace, chosen.out is not None, revocations_only)) > 1:
        raise click.UsageError("--replace, --out and --revocations-only exclude each other")
    is_default = (
        click.get_current_context().get_parameter_source("topology") is ParameterSource.DEFAULT
    )
    if is_default:
        with cli_errors():
            topology = started.current(topology)
    report = progress_printer(as_json)
    on_damage = _warn_of_damage if skip_damaged else _abort_on_damage
    with options.scratch_folder(scratch) as folder:
        source: Source = Path(target)
        if not is_file:
            repository = options.open_repository(target, instance_credentials)
            source = repository, options.read_identities(identities)
            owner = repository.label().cluster
            if is_default and owner != topology.cluster:
                raise BackupError(
                    f"{repository.url} holds backups of {owner}, but the default cluster is "
                    f"{topology.cluster}: name the cluster to restore with --topology"
                )
        destination = _destination(topology, chosen.out, chosen.replace, as_json)
        if revocations_only:
            reader = None if isinstance(source, Path) else BackupReader(*source, on_damage, report)
            state = destination.retained_state(_warn_of_damage, start_etcd=False)
            _restore_revocations(reader, state, topology, chosen.timeline, chosen.dry_run, as_json)
            return
        plan = plan_restore(
            source,
            topology,
            destination,
            chosen,
            cluster_root=cluster_of(topology).root,
            scratch=folder,
            on_damage=on_damage,
            report=report,
        )
        for gap in plan.gaps:
            click.echo(f"Warning: more payments may be left out: {gap}", err=True)
        if plan.restored.horizon.removed:
            report(_describe_archive(plan.restored.horizon))
        if chosen.dry_run:
            _report_preview(plan, topology, as_json)
        else:
            if plan.may_drop_payments:
                _require_consent(plan, topology.cluster, confirm)
            _apply(plan, topology, target, as_json)


def _require_consent(plan: RestorePlan, cluster: str, answer: str | None) -> None:
    """Raise `BackupError` unless the operator accepts the loss by giving the cluster's name."""
    if answer is None:
        question = "Approved payments may be lost. To restore anyway, type the cluster's name"
        with suppress(click.Abort):  # Ctrl-C, or a script without input
            answer = click.prompt(
                f"{question} ({cluster})", default="", show_default=False, err=True
            )
    if (answer or "").strip() != cluster:
        if plan.loss.path:
            plan.loss.path.unlink()  # those payments were not given up
        raise BackupError(
            "not confirmed, so nothing was restored. --dry-run lists the payments that would be "
            f"lost, and --confirm {cluster} accepts their loss"
        )


def _apply(plan: RestorePlan, topology: Topology, target: str, as_json: bool) -> None:
    """Install the ledger and print the result. If the cluster fails to start, say how to go on."""
    summary = _format_restore_summary(plan.restored)
    patience.begin_change()
    try:
        plan.apply()
    except install.StartFailed as problem:
        raise BackupError(
            f"{problem}\n{summary}\nDo not restore again: {topology.cluster} may "
            f"have accepted payments since. Fix the error above and {problem.remedy}."
        ) from problem
    patience.confirm_change()
    out = plan.options.out
    if out is None:
        record_action(topology, "restored", f"up to entry {plan.restored.index} of {target}")
        if plan.loss.path:
            record_action(topology, "given-up", f"the restore left out {plan.loss.words()}")
    end = f"The data directories are in {out}." if out else f"{topology.cluster} is serving."
    print_result(as_json, _restore_result_json(plan, topology), summary, end)


def _describe_archive(horizon: Horizon) -> str:
    """Say where the archive of a restored ledger must be."""
    place = horizon.policy.target if horizon.policy else "the target that retention last used"
    return (
        f"The archive of {count_of(horizon.removed, 'record')} from before {horizon.date} is not "
        f"part of a restore, and must be in {place}. To use another target, copy archive/ there "
        "and run `kessai backup archive set TARGET`."
    )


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


def _restore_result_json(plan: RestorePlan, topology: Topology) -> dict[str, object]:
    """Builds the JSON result of `kessai backup restore`, including the payments left out."""
    restored = plan.restored
    loss = plan.loss
    return {
        "cluster": topology.cluster,
        "cluster_id": restored.cluster_id,
        "index": restored.index,
        "last_entry_ms": restored.last_entry_ms,
        "records": restored.records,
        "revocations": len(restored.revoked),
        "left_out": dataclasses.asdict(loss) | {"path": loss.path and str(loss.path)},
        "unlisted": plan.gaps,
        "archived": restored.horizon.removed,
    }


def _report_preview(plan: RestorePlan, topology: Topology, as_json: bool) -> None:
    """Prints the result of a backup restore's dry run. Exits with 1 if it would be refused."""
    result = _restore_result_json(plan, topology)
    refusal = plan.refusal
    print_result(
        as_json,
        result | {"cluster_id": None, "dry_run": True, "refusal": refusal},
        _format_restore_summary(plan.restored, "Would restore"),
        f"The restore would be refused: {refusal}" if refusal else "Nothing was changed.",
    )
    if refusal:
        raise SystemExit(1)
