"""`kessai backup`: keys, the backup service, listing and verification."""

import math
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import click
import msgspec

from coordinator.runtime.clocks import wall_ms
from coordinator.runtime.structured_log import StructuredLog
from deploy.backup import BackupError, PassSkipped, keys
from deploy.backup.archiver import Archiver
from deploy.backup.listing import TimelineSummary, summarise
from deploy.backup.metrics import serve_metrics
from deploy.backup.repository import Repository
from deploy.backup.restore import format_time
from deploy.backup.service import BackupService, Schedule
from deploy.backup.threads import DaemonCall
from deploy.backup.verify import Verifier
from deploy.cli import backup_options as options
from deploy.cli import extras, params
from deploy.cli.backup_archive import archive
from deploy.cli.backup_restore import restore
from deploy.cli.json_output import json_option, print_result, progress_printer
from deploy.cli.options import cli_errors, topology_or_default
from deploy.inputs.values import InputError, clean, parse_duration
from deploy.topology import Topology

_MONTH_S: Final = 31 * 86_400
_STOP_GRACE_S: Final = 10.0


def parse_retention(text: str, warn: Callable[[str], None] = lambda message: None) -> float:
    """Parse a retention period into seconds.

    A plausible misreading must not delete history, so a unit is required. `6M` is refused. `6m` is
    accepted, as by earlier releases, but with the longer of its meanings.
    """
    if clean(text).lower() == "forever":
        return math.inf
    seconds = parse_duration(text)
    if seconds <= 0 or seconds == parse_duration(text, "min"):
        raise InputError("expected a positive duration with a unit, such as 30d, or forever")
    # Months come first, and only days may follow them: `1h30m` and `6m30s` are unambiguous.
    found = re.fullmatch(r"\+?([\d.,_]+) *(m) *(?:[\d.,_]+ *(?:d|days?|日))?", clean(text), re.I)
    if found is None:
        return seconds
    count = parse_duration(found[1])
    doubt = f"{found[0]} can mean months or minutes: write {count * 30:g}d or {count:g}min"
    if found[2] == "M":
        raise InputError(doubt)
    warn(f"--keep {doubt}. Until then, months are assumed, which deletes less")
    return seconds + count * (_MONTH_S - 60)


def _warn(message: str) -> None:
    """Prints a backup command's warning to standard error."""
    click.echo(f"Warning: {message}", err=True)


@click.group(commands=[restore, archive], context_settings={"show_default": True})
def backup() -> None:
    """Back up a cluster continuously, and restore it.

    TARGET is a directory or s3://BUCKET/PREFIX. S3 takes AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    AWS_REGION and AWS_ENDPOINT_URL from the environment.
    """


@backup.command()
@click.argument("file", type=click.Path(path_type=Path))
@json_option
def keygen(file: Path, as_json: bool) -> None:
    """Write a private key to FILE and print its public key."""
    extras.require("backup")
    with cli_errors():
        recipient = keys.generate(file)
    print_result(as_json, {"identity": str(file), "recipient": recipient}, recipient)
    click.echo(f"Keep {file} off the cluster's hosts. No restore is possible without it.", err=True)


@backup.command()
@topology_or_default
@click.option("--to", required=True, type=params.TEXT, metavar="TARGET", help="Where to back up.")
@click.option(
    "--recipient",
    "-r",
    "recipients",
    required=True,
    multiple=True,
    type=options.RECIPIENT,
    help="The age public key to encrypt to. With several, any one of them can restore.",
)
@click.option(
    "--interval",
    type=params.Duration(min=0.1, max=3600),
    default="10s",
    help="Time between log uploads: the recovery point objective.",
)
@click.option(
    "--snapshot-every", type=params.Duration(min=1), default="24h", help="Time between snapshots."
)
@click.option(
    "--keep",
    type=params.Parsed("duration", lambda text: parse_retention(text, _warn)),
    default="7d",
    help="How far back a restore can go, such as 180d, or forever. Older objects are deleted.",
)
@click.option("--once", is_flag=True, help="Upload one snapshot and the log, then exit.")
@click.option(
    "--require-retention", is_flag=True, help="With --once, fail if retention could not run."
)
@click.option("--metrics", metavar="HOST:PORT", help="Serve Prometheus metrics over HTTP.")
@click.option("--no-archive", is_flag=True, help="Leave [retention] to another target's service.")
@click.option(
    "--accept-missing",
    type=params.Integer(min=0),
    default=0,
    metavar="RECORDS",
    help="Continue retention although the archive has lost this many records.",
)
@options.scratch_option
@options.credentials_option
@json_option
def run(
    topology: Topology,
    to: str,
    recipients: tuple[str, ...],
    interval: float,
    snapshot_every: float,
    keep: float,
    once: bool,
    metrics: str | None,
    instance_credentials: bool,
    as_json: bool,
    scratch: Path | None = None,
    no_archive: bool = False,
    accept_missing: int = 0,
    require_retention: bool = False,
) -> None:
    """Upload snapshots and the log until stopped.

    Everything is verified before it counts as backed up. Failures are logged to standard error and
    retried. With [retention] in the topology, it also archives old records and has them deleted,
    if the ledger's policy allows that: see `backup archive set`. On PostgreSQL, it does only that.
    """
    if accept_missing and (no_archive or not topology.retention):
        raise click.UsageError("--accept-missing needs [retention], and excludes --no-archive")
    if require_retention and (no_archive or not (once and topology.retention)):
        raise click.UsageError(
            "--require-retention needs --once and [retention], and excludes --no-archive"
        )
    with cli_errors():
        repository = options.open_repository(to, instance_credentials)
        log = _print_event if once else StructuredLog("backup", topology.cluster).write
        schedule, encryptor = Schedule(interval, snapshot_every, keep), keys.Encryptor(recipients)
        shared, archiver = (
            (topology.cluster, options.node_endpoints(topology), repository, encryptor),
            None,
        )
        if topology.retention and not no_archive:
            archiver = Archiver(*shared, topology.retention, log, scratch, accept_missing)
        service = (
            archiver
            if topology.postgres
            else BackupService(*shared, schedule, log, scratch, archiver)
        )
        if service is None:
            raise click.UsageError("--no-archive leaves nothing to do on PostgreSQL")
        if metrics is not None:
            serve_metrics(metrics, service.metrics.registry)
        if once:
            _run_once(service, archiver, topology.cluster, repository, as_json, require_retention)
            return
        if keep < snapshot_every:
            log("warning", "--keep is below --snapshot-every: usually only one snapshot is kept")
        with suppress(PermissionError):  # a sandbox may forbid it
            os.nice(10)  # a node on the same host has priority

        def serve() -> None:
            """Runs the backup service until it is stopped."""
            log(
                "started",
                f"{'archiving' if topology.postgres else 'backing up'} to {repository.url}",
            )
            service.run()

        def report_stop() -> int:
            """Logs "stopped", prints the backup's URL if JSON is requested, and returns 0."""
            log("stopped", "")
            print_result(as_json, {"target": repository.url})
            return 0

        with suppress(KeyboardInterrupt):
            _call_until_signal(serve, service, report_stop)
    report_stop()


def _run_once(
    service: BackupService | Archiver,
    archiver: Archiver | None,
    cluster: str,
    repository: Repository,
    as_json: bool,
    require_retention: bool = False,
) -> None:
    """Run one backup, except on PostgreSQL, and one pass of any archiver. Print both results."""
    if isinstance(service, Archiver):
        horizon = _call_until_signal(service.run_once, service)
        print_result(
            as_json,
            {"target": repository.url, "horizon": horizon.date, "removed": horizon.removed},
            f"archived {cluster} to {repository.url}, up to the horizon {horizon.date}",
        )
        return
    head = _call_until_signal(service.run_once, service)
    until_ms = summarise(repository, repository.timelines()[-1]).until_ms or head.at_ms
    result = {"index": head.index, "until_ms": until_ms, "has_leader": service.has_leader}
    outcome, detail = _try_pass(archiver) if archiver else ("off", "")
    until = format_time(until_ms)
    done = f"backed up {cluster} to {repository.url}, up to entry {head.index} ({until})"
    if outcome == "failed":
        raise click.ClickException(f"{done}, but retention failed: {detail}")
    if outcome == "skipped":
        done += f", but nothing was archived: {detail}"
        if require_retention:
            raise click.ClickException(done)
        if as_json:
            _warn(f"nothing was archived: {detail}")
    print_result(as_json, {"target": repository.url, **result, "retention": outcome}, done)


def _try_pass(archiver: Archiver) -> tuple[Literal["done", "skipped", "failed"], str]:
    """Make one pass after a backup, and return its outcome and the reason."""
    try:
        _call_until_signal(archiver.run_once, archiver)
    except BackupError as problem:
        return "skipped" if isinstance(problem, PassSkipped) else "failed", str(problem)
    return "done", ""


def _call_until_signal[T](
    work: Callable[[], T],
    service: BackupService | Archiver,
    on_abandon: Callable[[], int] = lambda: 1,
) -> T:
    """Runs a backup task in a thread, and cancels the backup service on a stop signal.

    The thread is needed because a `KeyboardInterrupt` inside gRPC can leave a channel stuck.

    After a signal, the service is cancelled and the interrupt is raised. If the service is still
    busy after `_STOP_GRACE_S` or a second signal, the process exits with `on_abandon`'s result.
    """
    call = DaemonCall(work)
    try:
        call.start()
        while not call.wait(0.5):
            pass
    except KeyboardInterrupt:
        with suppress(KeyboardInterrupt):
            DaemonCall(service.cancel).start()
            call.wait(_STOP_GRACE_S)
        if not call.wait(0):
            status = on_abandon()
            sys.stdout.flush()
            os._exit(status)  # a normal exit would wait for the threads
        raise
    return call.result()


def _print_event(kind: str, detail: str) -> None:
    """Prints an event of the backup service to standard error."""
    click.echo(f"{kind}: {detail}", err=True)


@backup.command("list")
@options.target_argument
@options.credentials_option
@json_option
def list_backups(target: str, instance_credentials: bool, as_json: bool) -> None:
    """Show the times that can be restored. Needs no key."""
    with cli_errors():
        repository = options.open_repository(target, instance_credentials)
        cluster = repository.label().cluster
        timelines = [summarise(repository, each) for each in repository.timelines()]
    print_result(
        as_json,
        {"target": repository.url, "cluster": cluster, "timelines": timelines},
        f"{repository.url}: {'backups' if timelines else 'no backups yet'} of {cluster}",
        *(line for each in timelines for line in _describe_timeline(each)),
    )


def _describe_timeline(timeline: TimelineSummary) -> Iterator[str]:
    """Yields the text lines for a backup timeline: its time span and its snapshots."""
    span = timeline.problem or "no complete snapshot"
    if timeline.from_ms is not None and timeline.until_ms is not None:
        span = f"{format_time(timeline.from_ms)} to {format_time(timeline.until_ms)}"
    yield f"timeline {timeline.timeline}: {span}; log segments: {timeline.segments:,}"
    for each in timeline.snapshots:
        size = f"{each.stored_bytes:,} bytes stored{'' if each.verified else ', not verified'}"
        yield f"  snapshot {format_time(each.at_ms)}  entry {each.index}  {size}"


@backup.command()
@options.target_argument
@options.identity_option
@options.timeline_option
@click.option("--max-age", type=params.Duration(), help="Also fail if the backup is this old.")
@click.option("--no-archive", is_flag=True, help="Do not read the archive of old records.")
@options.scratch_option
@options.credentials_option
@json_option
def verify(
    target: str,
    identities: tuple[Path, ...],
    timeline: int | None,
    max_age: float | None,
    scratch: Path | None,
    instance_credentials: bool,
    as_json: bool,
    no_archive: bool = False,
) -> None:
    """Check every object, snapshot and archive; audit the ledger."""
    started_ms = wall_ms()
    with options.scratch_folder(scratch) as folder:
        repository = options.open_repository(target, instance_credentials)
        decryptor = options.read_identities(identities)
        verifier = Verifier(repository, decryptor, progress_printer(as_json))
        found = verifier.run(timeline, folder, with_archive=not no_archive)
    until = format_time(found.until_ms)
    if max_age is not None and found.until_ms < started_ms - max_age * 1000:
        found.problems.append(f"the backup ends at {until}, more than {max_age:g} s ago")
    if max_age is not None and found.until_ms > wall_ms() + max_age * 1000:
        found.problems.append(f"the backup ends in the future, at {until}: check the clocks")
    lines = [
        f"OK: restores {found.records:,} records up to {until} (snapshots: {found.snapshots}, "
        f"log segments: {found.segments:,}, revocations: {found.revocations:,})"
    ]
    if not found.snapshots:
        lines = ["This target holds no backup."]
    if found.archived is not None:
        lines.append(f"OK: the archive holds {found.archived:,} records")
    if found.archive_lacks:
        lines.append(f"It lacks {found.archive_lacks:,} more, whose loss was accepted.")
    if found.cold_objects:
        lines.append(f"Objects of the archive in cold storage, not read: {found.cold_objects:,}")
    if found.archive_elsewhere:
        lines.append(f"The ledger's archive is in {found.archive_elsewhere}, and was not checked.")
    lines = [f"FAILED: {problem}" for problem in found.problems] or lines
    print_result(as_json, {"ok": not found.problems, **msgspec.structs.asdict(found)}, *lines)
    raise SystemExit(1 if found.problems else 0)
