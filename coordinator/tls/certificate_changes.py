"""Logs each replacement of a process's certificate or CAs, which needs no restart."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from coordinator.tls.connections import CERTIFICATE, RELOAD_S, Credentials
from coordinator.tls.identity import format_name
from coordinator.tls.names import CertificateError
from coordinator.tls.trust import BUNDLES, read_certificates


def describe_certificate(certificate: x509.Certificate) -> str:
    """Format a certificate's subject, the start of its SHA-256 fingerprint and its expiry."""
    return (
        f"{format_name(certificate.subject)} (SHA-256 "
        f"{certificate.fingerprint(SHA256())[:8].hex(':')}, "
        f"expires {certificate.not_valid_after_utc:%Y-%m-%d})"
    )


async def log_certificate_changes(
    tls: Credentials | None, log: Callable[[str, str], None], interval_s: float = RELOAD_S
) -> None:
    """Log a `certificate` event for each file whose certificates change, until cancelled."""
    if tls is None:
        await asyncio.Event().wait()
        return
    version, known = tls.version, _describe_files(tls.folder)
    while True:
        await asyncio.sleep(interval_s)
        if (latest := tls.version) != version:
            version, before, known = latest, known, _describe_files(tls.folder)
            for name, text in known.items():
                if text != before[name]:
                    log("certificate", f"{name} is now {text}; it was {before[name]}")


def _describe_files(folder: Path) -> dict[str, str]:
    """Describe the certificates in each file of a certificate directory, by file name."""
    found = {}
    for name in (CERTIFICATE, *BUNDLES):
        try:
            found[name] = " and ".join(map(describe_certificate, read_certificates(folder / name)))
        except CertificateError, ValueError:
            found[name] = "missing or unreadable"
    return found
