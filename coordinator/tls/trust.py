"""The two CA bundles of a certificate directory, and which certificates each one vouches for."""

import hashlib
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from coordinator.tls.identity import MERCHANT_ROLES, Identity, format_name, read_identity
from coordinator.tls.names import CLUSTER_CA, SHOPS_CA, CertificateError, Role

BUNDLES: Final = (CLUSTER_CA, SHOPS_CA)


class TrustStore:
    """The trusted cluster and merchant CA certificates.

    A snapshot of both bundles. Every certificate in them is a trust anchor, whether it is a root or
    an intermediate. Raises `CertificateError` if one cannot be read.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._bundles = {name: read_certificates(folder / name) for name in BUNDLES}

    @property
    def expires(self) -> datetime:
        """The earliest expiry of any trusted CA."""
        return min(ca.not_valid_after_utc for bundle in self._bundles.values() for ca in bundle)

    def fingerprints(self, bundle: str) -> list[str]:
        """Return the SHA-256 of each CA's public key in the named bundle, sorted and in hex."""
        # Only nodes need this import, which would slow the start of every command.
        from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

        keys = {
            ca.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
            for ca in self._bundles[bundle]
        }
        return sorted(hashlib.sha256(key).hexdigest() for key in keys)

    def verify(self, certificate: x509.Certificate) -> Identity:
        """Check that a CA for the certificate's role signed it. Raises `CertificateError`."""
        holder = read_identity(certificate)
        bundle = bundle_for(holder.role)
        if not is_issued_by(certificate, self._bundles[bundle]):
            raise CertificateError(
                f"{holder}: not issued by a CA in {bundle}, which must contain the issuing CA "
                f"itself ({format_name(certificate.issuer)})"
            )
        return holder

    def check_separation(self, merchant_chain: Iterable[x509.Certificate] = ()) -> None:
        """Raise `CertificateError` if a merchant CA chains to the cluster bundle.

        etcd does not check roles: it gives write access to whatever chains to that bundle.
        `merchant_chain` adds the intermediates that a terminal presents.
        """
        cluster = self._bundles[CLUSTER_CA]
        keys = [ca.public_key() for ca in cluster]
        for ca in (*self._bundles[SHOPS_CA], *merchant_chain):
            if ca.public_key() in keys or is_issued_by(ca, cluster):
                raise CertificateError(
                    f"{self._folder / CLUSTER_CA} also trusts the merchant CA "
                    f"({format_name(ca.subject)}), so terminals could write to etcd: keep only "
                    "the cluster's own issuing CA in that file, without a shared root"
                )


def bundle_for(role: Role) -> str:
    """Return the file name of the CA bundle that may issue certificates for `role`."""
    return SHOPS_CA if role in MERCHANT_ROLES else CLUSTER_CA


def is_issued_by(certificate: x509.Certificate, authorities: Iterable[x509.Certificate]) -> bool:
    """Whether one of `authorities` signed the certificate directly."""
    for authority in authorities:
        try:
            certificate.verify_directly_issued_by(authority)
        except InvalidSignature, TypeError, ValueError:
            continue
        return True
    return False


def read_pem(path: Path) -> bytes:
    """Read a file that must contain a certificate. Raises `CertificateError`."""
    try:
        content = path.read_bytes()
        x509.load_pem_x509_certificates(content)
    except OSError as problem:
        raise CertificateError(f"{path}: {problem.strerror}") from problem
    except ValueError as problem:
        raise CertificateError(f"{path}: no valid PEM certificate in this file") from problem
    return content


def read_certificates(path: Path) -> list[x509.Certificate]:
    """The certificates of a PEM file, in order. Raises `CertificateError`."""
    return x509.load_pem_x509_certificates(read_pem(path))
