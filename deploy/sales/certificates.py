"""The site's own certificate, and the ones with which merchants sign in."""

import ssl
from pathlib import Path

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    KeySerializationEncryption,
    PrivateFormat,
    load_pem_private_key,
    pkcs12,
)

from coordinator.tls.connections import CERTIFICATE, Credentials
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.trust import read_certificates, read_pem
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
    return Credentials(enrol(topology, merchant)).client_context()


def browser_bundle(directory: Path, password: str, *, legacy: bool = False) -> bytes:
    """Export a directory's key and certificate as PKCS #12, which browsers import.

    `legacy` selects 3DES and SHA-1, for systems that cannot read AES.
    """
    encryption: KeySerializationEncryption = BestAvailableEncryption(password.encode())
    if legacy:
        builder = PrivateFormat.PKCS12.encryption_builder().hmac_hash(SHA1())
        builder = builder.key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC)
        encryption = builder.build(password.encode())
    key = load_pem_private_key(read_pem(directory / CERTIFICATE), None)
    assert isinstance(key, PrivateKey)
    return pkcs12.serialize_key_and_certificates(
        f"Kessai {directory.name}".encode(),
        key,
        read_certificates(directory / CERTIFICATE)[0],
        None,
        encryption,
    )


def _certificate_folder(topology: Topology) -> Path:
    """Return the cluster's certificate directory. Raises `CertificateError` if TLS is off."""
    if not topology.secured:
        raise CertificateError("merchants sign in with certificates, but the topology has TLS off")
    return Path(topology.tls)
