"""Kessai's built-in CA: builds X.509 certificates that pass strict (RFC 5280) verification."""

import ipaddress
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from coordinator.tls.identity import BACKDATE, ISSUED_AT, spiffe_uri
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.trust import read_certificates

CA_DAYS: Final = 3650

SHARED_NODE_NAME: Final = "kessai.internal"
"""In every node's certificate: a balanced gRPC channel verifies one name for all its backends."""

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True)
class KeyPair:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: PrivateKey

    @property
    def certificate_pem(self) -> bytes:
        """The certificate in PEM."""
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        """The key in unencrypted PKCS #8 PEM."""
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def generate_ca(name: str) -> KeyPair:
    """A new self-signed CA. Its subject is unique, so two can share a bundle during a rotation."""
    subject = _subject(name, x509.NameAttribute(NameOID.SERIAL_NUMBER, secrets.token_hex(8)))
    now = datetime.now(UTC)
    key = ec.generate_private_key(ec.SECP256R1())
    return _self_sign(subject, key, now, now + timedelta(days=CA_DAYS))


def load_ca(bundle: Path) -> KeyPair:
    """The CA in `bundle` that matches the `.key` file beside it. Raises `CertificateError`."""
    certificates, path = read_certificates(bundle), bundle.with_suffix(".key")
    try:
        key = load_pem_private_key(path.read_bytes(), password=None)
    except OSError as problem:
        raise CertificateError(
            f"{path}: {problem.strerror}; issuing certificates needs the CA's private key"
        ) from problem
    except TypeError, UnsupportedAlgorithm, ValueError:
        key = None
    if not isinstance(key, PrivateKey):
        raise CertificateError(f"{path}: expected an unencrypted EC or RSA private key in PEM")
    for certificate in certificates:
        if certificate.public_key() == key.public_key():
            return KeyPair(certificate, key)
    raise CertificateError(f"{path} is not the key of any certificate in {bundle.name}")


def upgrade_ca(ca: KeyPair, name: str) -> KeyPair:
    """Re-sign a CA certificate from an older Kessai release to add missing X.509 extensions.

    Any other CA is returned as it is. The key and subject stay, so either version verifies what the
    other issued.
    """
    old = ca.certificate
    if _key_identifier(old) is not None or not old.subject == old.issuer == _subject(name):
        return ca
    return _self_sign(old.subject, ca.key, old.not_valid_before_utc, old.not_valid_after_utc)


def sign(
    ca: KeyPair, cluster: str, role: Role, name: str, *, hosts: Iterable[str], days: float
) -> KeyPair:
    """Generate a key and a CA-signed certificate for it, valid for TLS clients and servers."""
    now = datetime.now(UTC)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(f"{role} {name}", x509.NameAttribute(ISSUED_AT, now.isoformat()))
    names = [x509.UniformResourceIdentifier(spiffe_uri(cluster, role, name)), *map(host_san, hosts)]
    if role is Role.NODE:
        names.append(x509.DNSName(SHARED_NODE_NAME))
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    issuer = _key_identifier(ca.certificate) or x509.SubjectKeyIdentifier.from_public_key(
        ca.key.public_key()
    )
    certificate = (
        _certificate_builder(subject, key, now, now + timedelta(days=days), ca=False)
        .issuer_name(ca.certificate.subject)
        .add_extension(x509.AuthorityKeyIdentifier(issuer.digest, None, None), critical=False)
        .add_extension(x509.SubjectAlternativeName(dict.fromkeys(names)), critical=False)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .sign(ca.key, hashes.SHA256())
    )
    return KeyPair(certificate, key)


def host_san(host: str) -> x509.GeneralName:
    """The subject alternative name for an IP address or a DNS name."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _self_sign(subject: x509.Name, key: PrivateKey, start: datetime, end: datetime) -> KeyPair:
    """Create a self-signed CA certificate for `key`, valid from `start` to `end`."""
    builder = _certificate_builder(subject, key, start, end, ca=True).issuer_name(subject)
    return KeyPair(builder.sign(key, hashes.SHA256()), key)


def _certificate_builder(
    subject: x509.Name, key: PrivateKey, start: datetime, end: datetime, *, ca: bool
) -> x509.CertificateBuilder:
    """Start an X.509 certificate with its subject, key, validity period and key usage."""
    usage = x509.KeyUsage(
        digital_signature=not ca,
        key_cert_sign=ca,
        crl_sign=ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start - BACKDATE)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=0 if ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(common_name: str, *more: x509.NameAttribute[str]) -> x509.Name:
    """An X.509 subject name with this common name."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64]), *more])


def _key_identifier(certificate: x509.Certificate) -> x509.SubjectKeyIdentifier | None:
    """Return a certificate's X.509 Subject Key Identifier, or None if it has none."""
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return None
