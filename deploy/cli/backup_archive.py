"""`kessai backup archive`: reads the records that retention has removed from the ledger."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Final

import click

from deploy.backup import BackupError, ObjectDamaged
from deploy.backup.archive import Archive, Row
from deploy.backup.archive_reader import ArchiveReader
from deploy.backup.restore import format_time
from deploy.cli import backup_options as options
from deploy.cli import params
from deploy.cli.errors import CannotRunError
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors
from deploy.inputs.values import InputError, clean, quote
from deploy.state import STATE
from kessai_wire.values import State, Type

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
    """Read the records that retention has archived."""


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
    if found.missing:
        lines.append(f"accepted as lost: {found.missing:,} before {found.incomplete_before}")
    state = ("horizon", "removed", "kept", "missing", "incomplete_before")
    result = {name: getattr(found, name) for name in state}
    lines += [f"FAILED: {problem}" for problem in problems]
    print_result(as_json, {**result, "dates": dates, "problems": problems}, *lines)
    raise SystemExit(1 if problems else 0)


@archive.command()
@options.target_argument
@click.argument("key", type=params.Parsed("key", _parse_key))
@options.identity_option
@options.credentials_option
@json_option
def find(
    target: str, key: str, identities: tuple[Path, ...], instance_credentials: bool, as_json: bool
) -> None:
    """Show the record of an idempotency KEY, and its approved follow-ups.

    Exits with 1 if the archive does not have it, and with 2 if it cannot tell.
    """
    try:
        found = _open(target, instance_credentials).find(key, options.read_identities(identities))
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
