"""`kessai backup archive`: sets the retention policy, and reads the archived records."""

import re
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import date
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec

from coordinator.tls.names import CertificateError
from deploy.backup import BackupError, ObjectDamaged, archive_policy
from deploy.backup.archive import Archive, Row, accepted_loss
from deploy.backup.archive_reader import ArchiveReader
from deploy.backup.restore import format_time
from deploy.backup.source import ClusterSource
from deploy.backup.target import target_url
from deploy.cli import backup_options as options
from deploy.cli import params
from deploy.cli.actions import record_result, yes_option
from deploy.cli.changes import changes_cluster
from deploy.cli.errors import CannotRunError
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import CLUSTERS, cli_errors, topology_if_given, topology_option
from deploy.clusters import ClusterError, patience
from deploy.inputs.values import InputError, clean, quote
from deploy.local.started import default_topology
from deploy.state import STATE
from deploy.topology import Topology, with_certificates
from kessai_wire.values import State, Type
from node.ledger.commands import POLICY_FORMAT

_STILL_IN_LEDGER: Final = "Records that have not been deleted are in the ledger"


def _parse_key(text: str) -> str:
    """Validate the form of an idempotency key. Raises `InputError`."""
    if not re.fullmatch(r"[\w-]+\.\d{8}\.\d{6}\.\d{4}", clean(text), re.ASCII):
        raise InputError(f"expected a key such as T1.20260115.000042.0200, not {quote(text)}")
    return clean(text)


def _open(target: str, instance_credentials: bool) -> ArchiveReader:
    """Open the archive in a target. Raises `BackupError`."""
    return ArchiveReader(Archive(options.open_repository(target, instance_credentials)))


@click.group()
def archive() -> None:
    """Set the retention policy, and read archived records."""


@archive.command("set")
@options.target_argument
@topology_option
@click.option("--dry-run", is_flag=True, help="Show the preview, and change nothing.")
@yes_option
@json_option
@changes_cluster(check_with="backup archive set TARGET --dry-run")
def set_policy(target: str, topology: Topology, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Store the topology's days and TARGET as the ledger's policy.

    Use it to turn retention on, to shorten it, or to move the archive. It shows what would be
    deleted, and asks. Give TARGET as the backup service sees it; this command does not open it.
    """
    if (retention := topology.retention) is None:
        raise click.UsageError("the topology has no [retention]: add it, and pass -t FILE")
    if not (yes or dry_run) and (as_json or not sys.stdin.isatty()):
        raise click.UsageError("pass --dry-run to see what would be deleted, and --yes to confirm")
    with cli_errors(), closing(ClusterSource(topology.control_endpoints)) as source:
        url = target_url(target)
        source.discover()
        if source.leader and source.leader.log_format < POLICY_FORMAT:
            raise BackupError("upgrade every node, then run `kessai upgrade finish`")
        preview = archive_policy.preview(source, retention, url)
        if not as_json:
            click.echo("\n".join(_describe_preview(preview)))
        if not (yes or dry_run):
            click.confirm("Continue?", abort=True, err=True)
        if not dry_run:
            source.discover()
            patience.begin_change()
            archive_policy.set_policy(source, retention, url)
            record_result(topology, "retention-set", "; ".join(_describe_preview(preview)))
    stored = "Stored. A backup service with these days and this target applies it at its next pass."
    result = {**msgspec.structs.asdict(preview), "stored": not dry_run}
    print_result(as_json, result, "Nothing was changed." if dry_run else stored)


def _describe_preview(preview: archive_policy.Preview) -> Iterator[str]:
    """Yield the lines that tell an operator what a new policy does."""
    yield f"days:    {preview.current_days or 'none'} -> {preview.days}"
    yield f"archive: {preview.current_target or 'none'} -> {preview.target}"
    yield f"horizon: {preview.current_horizon or 'none'} -> {preview.horizon or 'none'}"
    yield f"The ledger's date is {preview.today}."
    if preview.horizon > preview.today:
        yield (
            "The horizon stays in the future. Either records of those dates were deleted, or no "
            "backup service has checked the archive yet: then start one, and repeat this command."
        )
    if preview.is_idle:
        yield "The horizon goes no further until terminals use later dates. Is that date right?"
    bound = "at least" if preview.records == archive_policy.COUNTED_MAX else "up to"
    yield (
        f"Records that leave the ledger at the next pass: {bound} {preview.records:,}. "
        "They never return, and cannot be refunded."
    )
    if preview.days < (preview.current_days or 0):
        yield "A backup service whose topology still has more days will raise them again."
    if preview.removed and preview.target != preview.current_target:
        yield (
            f"Records that have left already: {preview.removed:,}. Nothing more is deleted until "
            "the folder archive/ in this target has them all."
        )


@archive.command("list")
@options.target_argument
@options.credentials_option
@json_option
def list_dates(target: str, instance_credentials: bool, as_json: bool) -> None:
    """Show the archived dates, and why old records stay in the ledger. Needs no key.

    Exits with 1 if objects are missing.
    """
    dates, lines, problems = [], [], []
    with cli_errors():
        reader = _open(target, instance_credentials)
        for day in reader.dates():
            try:
                objects = reader.objects(day)
            except ObjectDamaged as problem:
                problems.append(str(problem))
                continue
            stored, keys = sum(each.records for each in objects), sorted({o.keys for o in objects})
            dates.append({"date": day, "objects": len(objects), "records": stored, "keys": keys})
            lines.append(f"{day}  records: {stored:,}  keys: {' '.join(keys)}")
        try:
            reader.require_all_deleted()
        except ObjectDamaged as problem:
            problems.append(str(problem))
    found = reader.catalogue
    lines.append(f"horizon: {found.horizon or 'none'}; deleted from the ledger: {found.removed:,}")
    lines += [f"still in the ledger: {count:,} ({why})" for why, count in found.kept.items()]
    missing, before = accepted_loss(found)
    if missing:
        lines.append(f"accepted as lost: {missing:,} before {before}")
    result = {name: getattr(found, name) for name in ("horizon", "removed", "kept")}
    result |= {"missing": missing, "incomplete_before": before}
    lines += [f"FAILED: {problem}" for problem in problems]
    print_result(as_json, {**result, "dates": dates, "problems": problems}, *lines)
    raise SystemExit(1 if problems else 0)


def _ask_ledger(topology: Topology | None, cluster_id: str, date: int) -> dict[str, int]:
    """Return the objects that hold a date's deleted records. Raises `BackupError`."""
    try:
        if topology is None and (local := default_topology(CLUSTERS)):
            topology = with_certificates(local, CLUSTERS / local.cluster)
        if topology is None:
            raise BackupError("no cluster is up: pass -t FILE")
        with closing(ClusterSource(options.node_endpoints(topology))) as source:
            source.discover()
            origin = source.read_horizon().archive
            if origin is None or origin.cluster_id != cluster_id:
                raise BackupError(f"this is not the archive of {topology.cluster}")
            return source.read_archive_objects(date)
    except (ClusterError, CertificateError) as problem:
        raise BackupError(
            f"it is not here, and only the ledger knows if {date} is complete, but {problem}"
        ) from problem


@archive.command()
@options.target_argument
@click.argument("key", type=params.Parsed("key", _parse_key))
@options.identity_option
@topology_if_given
@options.credentials_option
@json_option
def find(
    target: str,
    key: str,
    identities: tuple[Path, ...],
    instance_credentials: bool,
    as_json: bool,
    topology: Topology | None = None,
) -> None:
    """Show the record of an idempotency KEY, and its approved follow-ups.

    Exits with 1 if the archive does not have it, and with 2 if it cannot tell. Before it
    exits with 1 for a date that still had records in the ledger, it asks the cluster.
    """
    try:
        reader = _open(target, instance_credentials)
        found = reader.find(
            key, options.read_identities(identities), partial(_ask_ledger, topology)
        )
    except BackupError as problem:
        raise CannotRunError(f"cannot tell what became of {key}: {problem}") from problem
    absent = f"{key} is not in this archive. {_STILL_IN_LEDGER}: try `kessai inquire {key}`"
    result = {"key": key, "record": found[0] if found else None, "follow_ups": found[1:]}
    print_result(as_json, result, *(list(_describe(found)) or [absent]))
    raise SystemExit(0 if found else 1)


def _describe(records: list[Row]) -> Iterator[str]:
    """Yield a line for each archived record."""
    for each in records:
        kind = Type(each["type"]).name if each["type"] else "reversed before it arrived"
        yield (
            f"{each['key']}  {kind}  amount {each['amount_minor']:,}  "
            f"response {each['response_code']}  state {State(each['state']).name}  "
            f"refunded {each['refunded_minor']:,}  reference {each['rrn']}  "
            f"{format_time(each['settled_at_ms'])}"
        )


@archive.command()
@options.target_argument
@click.argument("day", metavar="DATE", type=params.DATE)
@options.identity_option
@click.option("--partial", is_flag=True, help="Also export a date that is known to lack records.")
@options.scratch_option
@options.credentials_option
def export(
    target: str,
    day: date,
    identities: tuple[Path, ...],
    partial: bool,
    scratch: Path | None,
    instance_credentials: bool,
) -> None:
    """Print an archived business DATE as JSON lines."""
    with cli_errors():
        reader, keys = _open(target, instance_credentials), options.read_identities(identities)
        folder = scratch or STATE / "runs"
        for line in reader.export(int(f"{day:%Y%m%d}"), keys, folder, partial=partial):
            sys.stdout.buffer.write(line + b"\n")
    click.echo(f"{_STILL_IN_LEDGER}, so this may not be the whole date.", err=True)
