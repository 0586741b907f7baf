"""The peer certificates that a process has verified, so that it checks each signature once."""

import resource

from cryptography import x509

from coordinator.tls.identity import Identity
from coordinator.tls.names import CertificateError
from coordinator.tls.trust import TrustStore


class VerifiedPeers:
    """Caches the holders of the certificates that `trust` vouches for. Threads may share it.

    gRPC does not report when a connection ends, so a certificate is forgotten when it goes unused.
    There are two generations. `add` moves a certificate to the current one, and `start_generation`
    drops those that are still in the previous one.

    A generation also ends when it has as many certificates as the process may have open files.
    That bounds the memory, and leaves room for every connection.

    Only the signature is cached. The caller must check expiry and revocation each time.
    """

    def __init__(self, trust: TrustStore) -> None:
        self.trust = trust
        _, self._capacity = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._current: dict[bytes | str, Identity] = {}
        self._previous: dict[bytes | str, Identity] = {}

    def find(self, pem: bytes | str) -> Identity | None:
        """Return a certificate's holder if it is in the current generation."""
        return self._current.get(pem)

    def add(self, pem: bytes | str) -> Identity:
        """Put a certificate in the current generation, and return its holder.

        Raises `CertificateError` if it is not trusted.
        """
        peer = self._previous.pop(pem, None) or self._verify(pem)
        if len(self._current) >= self._capacity:
            self.start_generation()
        self._current[pem] = peer
        return peer

    def start_generation(self) -> None:
        """Forget the certificates that have not been used since the previous call."""
        self._previous = self._current
        self._current = {}

    def _verify(self, pem: bytes | str) -> Identity:
        """Parse a certificate, and verify it against the trusted CAs."""
        try:
            certificate = x509.load_pem_x509_certificate(
                pem.encode() if isinstance(pem, str) else pem
            )
        except ValueError as problem:
            raise CertificateError("the caller's certificate cannot be parsed") from problem
        return self.trust.verify(certificate)
