"""The identity in a certificate: its URI SAN `spiffe://CLUSTER/ROLE/NAME`, serial and validity."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final

from cryptography import x509
from cryptography.x509.oid import NameOID

from coordinator.tls.names import CertificateError, Role

MERCHANT_ROLES: Final = frozenset({Role.GATEWAY, Role.TERMINAL, Role.MERCHANT})
"""Roles issued by the merchant CA. The cluster CA issues all others."""

MONITORING_ROLES: Final = frozenset({Role.WATCHER, Role.OPERATOR, Role.COORDINATOR})
"""Roles that may read status and metrics."""

ALL: Final = "all"
"""The name of a role's default certificate. `gateway/all` may pay for every merchant."""

BACKDATE: Final = timedelta(minutes=5)
"""How far Kessai sets notBefore into the past, to tolerate clock skew."""

EXPIRY_WARNING: Final = timedelta(days=14)
"""How long before its expiry a certificate is reported."""

ISSUED_AT: Final = NameOID.DN_QUALIFIER
"""The subject attribute in which Kessai records the exact time of issue. Revocation by name needs
it, because notBefore is backdated and has whole seconds only."""

_ATTRIBUTE_NAMES: Final = {  # common attributes that RFC 4514 has no name for, as OpenSSL has them
    ISSUED_AT: "dnQualifier",
    NameOID.EMAIL_ADDRESS: "emailAddress",
    NameOID.SERIAL_NUMBER: "serialNumber",
    NameOID.ORGANIZATION_IDENTIFIER: "organizationIdentifier",
    NameOID.POSTAL_CODE: "postalCode",
}


@dataclass(frozen=True)
class Identity:
    """A certificate's holder, time of issue (`since`), expiry (`until`) and serial number."""

    cluster: str
    role: Role
    name: str
    since: datetime
    until: datetime
    serial: int

    @cached_property
    def holder(self) -> str:
        """The certificate's holder, written `ROLE/NAME`."""
        return f"{self.role}/{self.name}"

    @cached_property
    def serial_key(self) -> str:
        """The key of this one certificate in the revocation list."""
        return serial_key(self.holder, self.serial)

    def __str__(self) -> str:
        return self.holder


def serial_key(holder: str, serial: int) -> str:
    """The revocation list key for one certificate of `holder` (`ROLE/NAME`)."""
    return f"{holder}#{serial:X}"


def spiffe_uri(cluster: str, role: Role, name: str) -> str:
    """Return the SPIFFE URI that names a certificate's holder in its subject alternative name."""
    return f"spiffe://{cluster}/{role}/{name}"


def format_name(name: x509.Name) -> str:
    """Format a subject or issuer for a message, with attribute names instead of numeric OIDs."""
    return name.rfc4514_string(_ATTRIBUTE_NAMES)


def read_identity(certificate: x509.Certificate) -> Identity:
    """Parse a certificate's identity without verifying it. Raises `CertificateError`."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (found,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        _, cluster, role, name = found.replace("://", "/", 1).split("/", 3)
        known = Role(role)
    except x509.ExtensionNotFound, ValueError:
        subject = format_name(certificate.subject)
        raise CertificateError(
            f"{subject}: expected one URI SAN of the form spiffe://CLUSTER/ROLE/NAME"
        ) from None
    return Identity(
        cluster,
        known,
        name,
        _issued_at(certificate),
        certificate.not_valid_after_utc,
        certificate.serial_number,
    )


def _issued_at(certificate: x509.Certificate) -> datetime:
    """Return when a certificate was issued: the time in its subject, or else its notBefore.

    The time in the subject is used only if it is consistent with notBefore.
    """
    start = certificate.not_valid_before_utc
    for attribute in certificate.subject.get_attributes_for_oid(ISSUED_AT):
        with suppress(TypeError, ValueError):
            stated = datetime.fromisoformat(str(attribute.value))
            # Other CAs may copy the subject from the request. A date far in the future would make
            # the certificate irrevocable by name.
            if stated.replace(microsecond=0) - start == BACKDATE:
                return stated
    return start
