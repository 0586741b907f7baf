"""Read-only checks of a certificate directory, for `kessai certificates check` and `kessai up`."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from coordinator.tls.connections import Credentials
from coordinator.tls.identity import EXPIRY_WARNING, read_identity
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.revocations import REVOKED_FILE, is_revoked, read_revocations
from coordinator.tls.trust import read_certificates
from deploy.inputs.values import InputError
from deploy.tls.authority import host_san
from deploy.tls.certificates import Holder, duplicate_terminal, holders, inventory, new_servers
from deploy.topology import Topology
from deploy.topology.acquirers import check_files
from node.acquirers.certificates import read_expiry


class Finding(NamedTuple):
    """The result for one certificate."""

    holder: Holder
    ok: bool
    message: str


def check_all(folder: Path, topology: Topology) -> Iterator[Finding]:
    """Check every certificate, including for approaching expiry and duplicate terminal IDs."""
    revoked, soon = read_revocations(folder / REVOKED_FILE), datetime.now(UTC) + EXPIRY_WARNING
    merchants: dict[str, str] = {}
    for holder in inventory(folder, topology):
        try:
            if is_revoked(read_identity(read_certificates(holder.file(folder))[0]), revoked):
                yield Finding(holder, not holder.required, "revoked")
                continue
            tls = _verify(folder, topology.cluster, holder)
        except CertificateError as problem:
            yield Finding(holder, False, str(problem))
            continue
        merchant, _, terminal = holder.name.partition("/")
        if terminal and merchants.setdefault(terminal, merchant) != merchant:
            yield Finding(holder, False, duplicate_terminal(terminal, merchants[terminal]))
        elif tls.identity.until < soon:
            yield Finding(holder, False, f"expires on {tls.identity.until:%Y-%m-%d}: renew it")
        elif (ca_expires := tls.reload().expires) < soon:
            yield Finding(holder, False, f"trusts a CA that expires on {ca_expires:%Y-%m-%d}")
        else:
            yield Finding(holder, True, "ok")


def check_acquirers(topology: Topology) -> Iterator[tuple[str, bool, str]]:
    """Check each real acquirer's PEM files. Yield a label, whether they are fine, and why."""
    now = datetime.now(UTC)
    for each in topology.acquirers:
        label = f"acquirer/{each.name}"
        try:
            check_files([each])
            expiries = [(read_expiry(path), path) for path in (each.certificate, each.ca) if path]
        except (CertificateError, InputError) as problem:
            yield label, False, str(problem)
            continue
        if not expiries:
            continue
        expiry, path = min(expiries)
        if expiry < now + EXPIRY_WARNING:
            verb = "expired" if expiry < now else "expires"
            yield label, False, f"{path} {verb} on {expiry:%Y-%m-%d}: ask the acquirer to renew it"
        else:
            yield label, True, "ok"


def require_usable(folder: Path, topology: Topology) -> None:
    """Raise `CertificateError` unless the cluster can start on the certificates in `folder`."""
    problems, issued_at_start = [], new_servers(folder, topology)
    for holder in holders(topology):
        try:
            if holder.required and holder not in issued_at_start:
                _verify(folder, topology.cluster, holder)
        except CertificateError as problem:
            problems.append(f"  {holder}: {problem}\n")
    if problems:
        raise CertificateError(
            f"the certificates in {folder} cannot be used:\n{''.join(problems)}"
            "If the cluster exists already, use its certificate directory. Otherwise issue them "
            "with your own CA, or with `kessai certificates create --topology FILE`."
        )


def _verify(folder: Path, cluster: str, holder: Holder) -> Credentials:
    """Check one holder's certificate, and return its credentials. Raises `CertificateError`."""
    tls = Credentials(holder.file(folder).parent)
    found, now = tls.identity, datetime.now(UTC)
    if (found.cluster, found.holder) != (cluster, str(holder)):
        raise CertificateError(f"was issued to {found} of cluster {found.cluster}")
    tls.check()
    certificate = read_certificates(holder.file(folder))[0]
    if found.until < now:
        raise CertificateError(f"expired on {found.until:%Y-%m-%d}")
    if (start := certificate.not_valid_before_utc) > now:
        raise CertificateError(f"is not valid before {start:%Y-%m-%d %H:%M} UTC: check the clocks")
    _check_hosts(certificate, holder)
    _check_extended_key_usage(certificate, holder)
    return tls


def _check_hosts(certificate: x509.Certificate, holder: Holder) -> None:
    """Check that a server's TLS certificate lists every address at which it is reached."""
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    for host in holder.hosts:
        wildcard = x509.DNSName(f"*.{host.partition('.')[2]}")
        if host_san(host) not in names and wildcard not in names:
            raise CertificateError(f"has no subject alternative name for {host}")


def _check_extended_key_usage(certificate: x509.Certificate, holder: Holder) -> None:
    """Raise `CertificateError` unless clientAuth, and serverAuth where needed, is allowed."""
    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return  # unrestricted
    if ExtendedKeyUsageOID.CLIENT_AUTH not in usages:
        raise CertificateError("lacks the extended key usage clientAuth")
    if holder.role in (Role.NODE, Role.ETCD) and ExtendedKeyUsageOID.SERVER_AUTH not in usages:
        raise CertificateError("lacks the extended key usage serverAuth")
