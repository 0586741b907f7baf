"""Reads when the certificates of an acquirer's link expire, for the status and for operators."""

import math
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from coordinator.tls.names import CertificateError
from coordinator.tls.trust import read_certificates
from kessai_wire.control_pb2 import AcquirerStatus
from node.settings import Acquirer

REFRESH_S: Final = 5.0
"""How long the files are not read again. Several programs poll the status."""


def read_expiry(path: str) -> datetime:
    """Return the earliest expiry of the certificates in a PEM file. Raises `CertificateError`."""
    return min(each.not_valid_after_utc for each in read_certificates(Path(path)))


class LinkExpiry:
    """The expiry of one link's client certificate and CA, as they are on disk."""

    def __init__(self, settings: Acquirer) -> None:
        self._paths = {"certificate_expires_ms": settings.certificate, "ca_expires_ms": settings.ca}
        self._expiries_ms: dict[str, int] = {}
        self._refresh_at = -math.inf

    def add_to(self, status: AcquirerStatus, now_s: float) -> None:
        """Add both times to a link's status. A file that has become unreadable keeps its last."""
        if now_s >= self._refresh_at:
            self._refresh_at = now_s + REFRESH_S
            for field, path in self._paths.items():
                with suppress(CertificateError):
                    expiry_ms = int(read_expiry(path).timestamp() * 1000) if path else 0
                    self._expiries_ms[field] = max(0, expiry_ms)
        for field, expiry_ms in tuple(self._expiries_ms.items()):  # scrape threads call this too
            setattr(status, field, expiry_ms)
