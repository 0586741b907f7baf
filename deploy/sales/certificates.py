"""The site's own certificate, and the ones with which merchants sign in."""

from __future__ import annotations

import ssl
from pathlib import Path

from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    load_pem_private_key,
    pkcs12,
)

from coordinator.tls import CERTIFICATE, CertificateError, Credentials, Role
from coordinator.trust import read_certificates, read_pem
from deploy.tls import certificates
from deploy.tls.authority import PrivateKey
from deploy.topology import Topology


def site_credentials(topology: Topology) -> Credentials:
    """Return the sales site's TLS credentials, first issuing its certificate if missing.

    It is missing if the cluster predates the `sales` role.
    """
    folder, holder = _certificate_folder(topology), certificates.SALES_SITE
    if not holder.file(folder).exists() and certificates.has_ca_key(folder):
        certificates.issue(folder, topology.cluster, holder.role, holder.name, holder.other_hosts)
    return Credentials(holder.file(folder).parent)


def enrol(topology: Topology, merchant: str) -> Path:
    """Issue a merchant's certificate, and return its directory. Raises `CertificateError`."""
    return certificates.issue(
        _certificate_folder(topology), topology.cluster, Role.MERCHANT, merchant
    )


def client_context(topology: Topology, merchant: str) -> ssl.SSLContext:
    """Issue a merchant's certificate, and return a TLS client context that signs in with it."""
    return Credentials(enrol(topology, merchant)).to_connect()


def browser_bundle(directory: Path, password: str) -> bytes:
    """Pack a merchant's key and certificate as a PKCS #12 file, which browsers import."""
    key = load_pem_private_key(read_pem(directory / CERTIFICATE), None)
    assert isinstance(key, PrivateKey)
    return pkcs12.serialize_key_and_certificates(
        f"Kessai {directory.name}".encode(),
        key,
        read_certificates(directory / CERTIFICATE)[0],
        None,
        BestAvailableEncryption(password.encode()),
    )


def _certificate_folder(topology: Topology) -> Path:
    """Return the cluster's certificate directory. Raises `CertificateError` if TLS is off."""
    if not topology.secured:
        raise CertificateError("merchants sign in with certificates, but the topology has TLS off")
    return Path(topology.tls)
