"""`kessai certificates`: create, issue, check, renew and revoke TLS certificates."""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from coordinator.event_log import put_event
from coordinator.keyvalue import EtcdRequestError, Put
from coordinator.records import EventRecord, Keys
from coordinator.runtime.clocks import wall_ms
from coordinator.runtime.installation import doc_path
from coordinator.tls.identity import MERCHANT_ROLES, serial_key
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.revocations import REVOKED_FILE, RevocationList, Revocations, read_revocations
from coordinator.tls.trust import BUNDLES, read_certificates
from deploy.cli.actions import operator
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, topology_or_default
from deploy.cli.params import Parsed
from deploy.clusters import patience
from deploy.clusters.cluster_status import with_etcd
from deploy.inputs.values import InputError, clean, did_you_mean, parse_enum, quote
from deploy.operations import etcd_auth
from deploy.tls import certificates as directory
from deploy.tls.certificates import Holder
from deploy.tls.checks import check_acquirers, check_all
from deploy.topology import Topology


def parse_holder(text: str) -> Holder:
    """Parse `ROLE/NAME`. The name is case-sensitive. Raises `InputError`."""
    first, _, name = clean(text).partition("/")
    role, part = parse_enum(first, Role), "[A-Za-z0-9-]{1,64}"
    if not re.fullmatch(f"{part}/{part}" if role is Role.TERMINAL else part, name):
        raise InputError(
            "expected terminal/MERCHANT/TERMINAL or ROLE/NAME in letters, digits and hyphens, "
            f"such as terminal/M42/T7 or gateway/east, not {quote(text)}"
        )
    return Holder(role, name)


def parse_serial(text: str) -> int:
    """Parse a serial number as OpenSSL or Vault prints it. Raises `InputError`."""
    digits = re.sub("^serial=|^0x|[:-]", "", clean(text).lower())
    if not re.fullmatch("[0-9a-f]{1,42}", digits):
        raise InputError(f"expected hexadecimal, such as 3FA09C or 3f:a0:9c, not {quote(text)}")
    return int(digits, 16)


_holder = click.argument("holder", metavar="ROLE/NAME", type=Parsed("holder", parse_holder))
_folder = click.option(
    "--folder",
    type=click.Path(path_type=Path, file_okay=False),
    help="The certificate directory. Default: the topology's `tls`.",
)


@click.group()
def certificates() -> None:
    """Manage the TLS certificates of nodes, operators and terminals."""


@certificates.command()
@topology_or_default
@_folder
@json_option
def create(topology: Topology, folder: Path | None, as_json: bool) -> None:
    """Create the two CAs and a certificate for each process.

    A second run keeps the CAs and replaces those certificates; no restart is needed.
    """
    is_own = folder is None
    folder = _writable_folder(topology, folder)
    has_new_ca = not all((folder / name).exists() for name in BUNDLES)
    with cli_errors():
        directory.create(folder, topology)
    if has_new_ca and is_own and topology.hosts:
        click.echo(
            f"These CAs are new. If {topology.cluster} is installed already, its hosts will refuse "
            f"them: replace {folder} with that cluster's certificate directory.",
            err=True,
        )
    print_result(
        as_json,
        {"directory": str(folder)},
        f"{folder}: copy each subdirectory to its host, but not the CA keys (*.key)",
    )
    if set(directory.inventory(folder, topology)) - set(directory.holders(topology)):
        click.echo(
            "Certificates from `issue` are unchanged: use `kessai certificates renew`.", err=as_json
        )


@certificates.command()
@_holder
@topology_or_default
@_folder
@json_option
def issue(topology: Topology, folder: Path | None, holder: Holder, as_json: bool) -> None:
    """Issue a client certificate and print its directory.

    ROLE/NAME is terminal/MERCHANT/TERMINAL, gateway/NAME, operator/NAME, watcher/NAME or
    backup/NAME.
    """
    if holder.role in directory.SERVER_ROLES:
        raise click.UsageError(f"use `kessai certificates create` for the role {holder.role}")
    with cli_errors():
        issued = str(
            directory.issue(
                _writable_folder(topology, folder), topology.cluster, holder.role, holder.name
            )
        )
    print_result(as_json, {"directory": issued}, issued)
    if topology.hosts and topology.etcd and holder.role not in {*MERCHANT_ROLES, Role.BACKUP}:
        click.echo("Run `kessai init` to create its etcd user.", err=True)


@certificates.command()
@topology_or_default
@_folder
@json_option
@click.option("--offline", is_flag=True, help="Use the directory's revocation list, not etcd's.")
@changes_cluster(check_with="certificates check")
def renew(topology: Topology, folder: Path | None, offline: bool, as_json: bool) -> None:
    """Renew every certificate in the directory, except revoked ones."""
    folder = _writable_folder(topology, folder)
    if not directory.has_ca_key(folder):
        raise click.ClickException(f"{folder} has no CA key: renew with the CA that issued them")
    with cli_errors():
        try:
            revoked = (
                read_revocations(folder / REVOKED_FILE)
                if offline
                else _sync_revocations(topology, folder)
            )
        except EtcdRequestError as problem:
            raise click.ClickException(
                f"cannot read the revocation list, so nothing was renewed: {problem}. Use "
                "--offline if every revocation was made with this directory"
            ) from problem
    patience.begin_change()
    results = []
    for holder, result in directory.renew(folder, topology, revoked):
        if isinstance(result, CertificateError):
            results.append((holder, False, str(result)))
        else:
            results.append((holder, True, "renewed" if result else "revoked: not renewed"))
    if topology.hosts:
        click.echo("The hosts keep the old ones until you run `bundle` and install.yml.", err=True)
    _report(results, as_json)


@certificates.command()
@_holder
@topology_or_default
@_folder
@json_option
@click.option(
    "--serial",
    type=Parsed("hex", parse_serial),
    help="Revoke only the holder's certificate with this serial number.",
)
@changes_cluster(check_with="events")
def revoke(
    topology: Topology, folder: Path | None, holder: Holder, serial: int | None, as_json: bool
) -> None:
    """Revoke all current certificates of ROLE/NAME. One issued later is valid."""
    folder, name = _certificate_folder(topology, folder), str(holder)
    keys = [name if serial is None else serial_key(name, serial)]
    if serial is None:
        # Also by serial number, in case this host's clock is behind the CA's.
        with suppress(CertificateError):
            keys.append(serial_key(name, read_certificates(holder.file(folder))[0].serial_number))
    scope = "its current certificates" if serial is None else f"serial number {serial:X}"
    in_folder = msgspec.structs.replace(topology, tls=str(folder.absolute()))
    with cli_errors():
        _store_revocations(in_folder, keys, f"{name}: {scope}")
        patience.confirm_change("Run the command again to finish its remaining steps.")
        _sync_revocations(topology, folder)
    print_result(as_json, {"revoked": keys}, f"{name}: recorded the revocation of {scope}")
    known = [str(each) for each in directory.inventory(folder, topology)]
    if name not in known:
        click.echo(
            f"Warning: {folder} has no certificate for {name}{did_you_mean(name, known)}. Names "
            "are case-sensitive; certificates of any other name stay valid.",
            err=True,
        )
    if holder.role in MERCHANT_ROLES or not topology.etcd:
        return
    with cli_errors():
        removed = serial is None and etcd_auth.remove_user(in_folder, holder)
    if removed:
        click.echo("Its etcd user was deleted. Give its successor another name.", err=True)
    else:
        click.echo(
            "Warning: etcd ignores revocations. This certificate keeps its access until it "
            f"expires or the cluster CA is replaced ({doc_path('operations/certificates.md')}).",
            err=True,
        )


@certificates.command()
@topology_or_default
@_folder
@json_option
def check(topology: Topology, folder: Path | None, as_json: bool) -> None:
    """Check every certificate. Exit 1 if one is unusable or expires within 14 days.

    Those for the topology's acquirers are included.
    """
    with cli_errors():
        results: list[tuple[Holder | str, bool, str]] = [*check_acquirers(topology)]
        if topology.secured or folder or not results:
            results[:0] = check_all(_certificate_folder(topology, folder), topology)
        _report(results, as_json)


def _certificate_folder(topology: Topology, folder: Path | None) -> Path:
    """Returns the certificate directory from `--folder`, or else from the topology."""
    if folder is None and not topology.secured:
        raise click.UsageError(
            f'{topology.cluster} has tls = "off" and uses no certificates: set `tls` to a '
            "directory, or pass --folder"
        )
    try:
        return (folder or Path(topology.tls)).expanduser()
    except RuntimeError as problem:
        raise click.UsageError(f"{folder}: no such home directory") from problem


def _writable_folder(topology: Topology, folder: Path | None) -> Path:
    """The certificate directory, for a command that replaces certificates."""
    folder = _certificate_folder(topology, folder)
    with cli_errors():
        directory.refuse_other_cluster(folder, topology.cluster)
    return folder


def _report(results: Sequence[tuple[Holder | str, bool, str]], as_json: bool) -> None:
    """Prints each certificate's check result, then exits: 0 if all passed, else 1."""
    labels = (each if isinstance(each, str) else each.file(Path()).parent for each, _, _ in results)
    print_result(
        as_json,
        [{"holder": str(holder), "ok": ok, "message": text} for holder, ok, text in results],
        *(f"{label!s:12} {text}" for label, (_, _, text) in zip(labels, results, strict=True)),
    )
    raise SystemExit(0 if all(ok for _, ok, _ in results) else 1)


def _store_revocations(topology: Topology, revoked: Sequence[str], description: str) -> None:
    """Add entries to the certificate revocation list in etcd, together with their event."""
    keys, now = Keys(topology.cluster), datetime.now(UTC).isoformat().encode()
    event = EventRecord(wall_ms(), operator(), "", "revoked", 0, 0, description)
    writes = [*(Put(keys.revoked + each, now) for each in revoked), put_event(keys, event)]
    with_etcd(topology, lambda etcd: etcd.transact((), writes))


def _sync_revocations(topology: Topology, folder: Path) -> RevocationList:
    """If Kessai is the CA of `folder`, merge etcd's revocations into its list, and return that."""
    prefix = Keys(topology.cluster).revoked
    in_folder = msgspec.structs.replace(topology, tls=str(folder.absolute()))
    listing = with_etcd(in_folder, lambda etcd: etcd.list(prefix))
    merged: dict[str, datetime] = {}
    if directory.has_ca_key(folder):
        Revocations(prefix, folder / REVOKED_FILE, merged.update).deliver(listing)
    return merged
