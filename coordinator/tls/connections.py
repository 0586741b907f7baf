"""Mutual TLS for one process: its certificate, the peers it accepts, and gRPC channels.

A certificate directory holds `certificate.pem` (private key, certificate and any intermediates) and
the CA bundles `cluster-ca.pem` and `shops-ca.pem`. Replaced files take effect at the next
handshake. See docs/operations/certificates.md.
"""

import asyncio
import os
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Protocol

import grpc
import grpc.aio
from cryptography import x509

from coordinator.runtime.addresses import split_address
from coordinator.tls.identity import MERCHANT_ROLES, Identity, read_identity
from coordinator.tls.names import CLUSTER_CA, CertificateError
from coordinator.tls.peers import VerifiedPeers
from coordinator.tls.revocations import RevocationList, is_revoked
from coordinator.tls.trust import BUNDLES, TrustStore, read_certificates, read_pem

CERTIFICATE: Final = "certificate.pem"

RELOAD_S: Final = 1.0
"""How soon a CA removed from a bundle is distrusted, including on open connections."""

CACHE_S: Final = 3600.0
"""The duration of a generation of `VerifiedPeers`."""

VERIFY_FLAGS: Final = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""Explicit because Python 3.13 changed the defaults. As in gRPC and etcd, an intermediate may be a
trust anchor, and key identifiers are optional: earlier releases issued certificates without."""


class Credentials:
    """The contents of one certificate directory. Raises `CertificateError` if it is unreadable."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # Every new connection checks these files, and `pathlib` would triple the cost of that.
        self._files = tuple(str(folder / name) for name in (CERTIFICATE, *BUNDLES))
        self._peers: VerifiedPeers | None = None
        self._loaded_version: object = None
        self._reload_at = 0.0
        self._next_generation_at = 0.0
        self._open: dict[Callable[[], None], Identity] = {}
        self._contexts: dict[ssl.Purpose, tuple[object, ssl.SSLContext]] = {}
        self._channel: grpc.ChannelCredentials | None = None
        self.identity = read_identity(self._read_chain()[0])
        self.revoked: RevocationList = {}
        self.on_peer: Callable[[Identity], None] = lambda peer: None
        """Called for each peer certificate in use, about once per `CACHE_S`, from any thread."""

    @property
    def version(self) -> object:
        """A token that changes whenever a certificate file changes."""
        seen = []
        for file in self._files:
            with suppress(OSError):
                found = os.stat(file)
                seen.append((found.st_ctime_ns, found.st_ino))  # ctime also covers a new owner
        return tuple(seen)

    def channel(self) -> grpc.ChannelCredentials:
        """gRPC client credentials, or the previous ones while the files are unreadable.

        gRPC does not reload them, so reopen a long-lived channel when `version` changes.
        """
        try:
            own, trusted = self._read(CERTIFICATE), self._read(CLUSTER_CA)
        except CertificateError:
            if self._channel is None:
                raise
        else:
            self._channel = grpc.ssl_channel_credentials(trusted, own, own)
        return self._channel

    def server(self, *, shops: bool = False) -> grpc.ServerCredentials:
        """Return TLS server credentials for exactly one gRPC port.

        With `shops`, the merchant CA is also trusted.
        """
        trusted = BUNDLES if shops else (CLUSTER_CA,)

        def build_configuration() -> grpc.ServerCertificateConfiguration:
            """Build the gRPC server's TLS configuration from the current files."""
            own = self._read(CERTIFICATE)
            return grpc.ssl_server_certificate_configuration(
                [(own, own)], b"\n".join(self._read(name) for name in trusted)
            )

        used = self.version

        def configuration_if_changed() -> Any:  # None keeps the current configuration
            """Return a new TLS configuration if the files have changed; otherwise None."""
            nonlocal used
            if (version := self.version) == used:
                return None
            used = version
            return build_configuration()

        return grpc.dynamic_ssl_server_credentials(
            build_configuration(), configuration_if_changed, True
        )

    def client_context(self) -> ssl.SSLContext:
        """Return a TLS client context for one non-gRPC connection."""
        return self._context(ssl.Purpose.SERVER_AUTH)

    def server_context(self) -> ssl.SSLContext:
        """Return a TLS server context for a non-gRPC port. It trusts the cluster CA only."""
        context = self._context(ssl.Purpose.CLIENT_AUTH)
        self.reload_on_handshake(context)
        return context

    def reload_on_handshake(self, context: ssl.SSLContext) -> None:
        """Make a TLS server context reload changed certificate files at each handshake."""

        def use_current_context(
            connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext
        ) -> None:
            """Switch a connection to the current TLS context during its handshake."""
            connection.context = self._context(ssl.Purpose.CLIENT_AUTH)

        context.sni_callback = use_current_context  # called whether the client sends a name or not
        context.verify_flags = VERIFY_FLAGS  # a connection keeps the flags of its first context
        context.num_tickets = 0  # a resumed session would present no certificate

    def _context(self, purpose: ssl.Purpose) -> ssl.SSLContext:
        """The cached SSL context for `purpose`, rebuilt when the files change."""
        version = self.version
        kept, before = self._contexts.get(purpose, (None, None))
        if before is not None and kept == version:
            return before
        try:
            context = ssl.create_default_context(purpose, cafile=str(self.folder / CLUSTER_CA))
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags = VERIFY_FLAGS
            # Without a password, OpenSSL would prompt on the terminal for an encrypted key.
            context.load_cert_chain(self.folder / CERTIFICATE, password="")
        except OSError:
            if before is None:
                raise
            return before
        self._contexts[purpose] = version, context
        return context

    def check(self) -> None:
        """Validate the private key, the issuer and the separation of the two CAs.

        The validity period is not checked. Raises `CertificateError`.
        """
        trust, (own, *intermediates) = self.reload(), self._read_chain()
        trust.check_separation(intermediates if self.identity.role in MERCHANT_ROLES else ())
        trust.verify(own)
        try:
            self.client_context()
        except OSError as problem:
            raise CertificateError(
                f"{self.folder / CERTIFICATE} must also contain the certificate's own private "
                f"key, unencrypted: {problem}"
            ) from problem

    def identify(self, pem: bytes | str) -> Identity:
        """Return the holder of a certificate that passed a TLS handshake. Runs for every call.

        Raises `CertificateError` if it is untrusted, expired or revoked.
        """
        now = time.monotonic()
        peers = self._peers
        if peers is None or now >= self._reload_at:
            self._reload_at = now + RELOAD_S
            peers = self._reload_peers()
            if now >= self._next_generation_at:
                self._next_generation_at = now + CACHE_S
                peers.start_generation()
        peer = peers.find(pem)
        if peer is None:
            # Reload first: a CA that was added a moment ago already counts in handshakes.
            peer = self._reload_peers().add(pem)
            self.on_peer(peer)
        if problem := self.rejection_reason(peer):
            raise CertificateError(problem)
        return peer

    def identify_peer(self, connection: ssl.SSLObject | ssl.SSLSocket) -> Identity:
        """Identify the peer of a non-gRPC connection. Raises `CertificateError`."""
        shown = connection.getpeercert(binary_form=True)
        return self.identify(ssl.DER_cert_to_PEM_cert(shown or b""))

    def revoke(self, revoked: RevocationList) -> None:
        """Replace the revocation list, and close the streams of certificates that it covers."""
        self.revoked = revoked
        for end, holder in tuple(self._open.items()):
            if self.rejection_reason(holder):
                end()

    def register_stream(self, holder: Identity, end: Callable[[], None]) -> None:
        """Register a callback that closes an open stream if its peer's certificate is revoked."""
        self._open[end] = holder

    def unregister_stream(self, end: Callable[[], None]) -> None:
        """Stop tracking a closed stream for certificate revocation."""
        self._open.pop(end, None)

    def connected_identities(self) -> list[Identity]:
        """Return the certificate identities of the peers that have an open stream."""
        return list(self._open.values())

    def rejection_reason(self, holder: Identity) -> str:
        """Return the reason why a verified certificate is not accepted now, or "" if it is."""
        if holder.cluster != self.identity.cluster:
            return f"{holder} belongs to cluster {holder.cluster!r}"
        if datetime.now(UTC) > holder.until:
            return f"the certificate of {holder} has expired"
        if self.revoked and is_revoked(holder, self.revoked):
            return f"the certificate of {holder} has been revoked"
        return ""

    def reload(self) -> TrustStore:
        """Reload this process's identity and the trusted CAs if the files have changed.

        While a file is unreadable, the previous contents stay in use. If there are none, this
        raises `CertificateError`.
        """
        return self._reload_peers().trust

    def _reload_peers(self) -> VerifiedPeers:
        """Do what `reload` does, and return the peers that the current CAs have verified."""
        version = self.version
        if self._peers is None or version != self._loaded_version:
            try:
                # A new cache, because another thread may still add a peer of the former CAs.
                self._peers = VerifiedPeers(TrustStore(self.folder))
                self._loaded_version = version
                own = read_identity(self._read_chain()[0])
                if own.cluster == self.identity.cluster:
                    self.identity = own
            except CertificateError:
                if self._peers is None:
                    raise
        return self._peers

    def _read_chain(self) -> list[x509.Certificate]:
        """Read this process's certificate and its intermediates."""
        return read_certificates(self.folder / CERTIFICATE)

    def _read(self, name: str) -> bytes:
        """Read one PEM file of the certificate directory."""
        return read_pem(self.folder / name)


def credentials(folder: str) -> Credentials | None:
    """Load TLS credentials from `folder`; None if it is "". Raises `CertificateError`."""
    return Credentials(Path(folder)) if folder else None


def checked_credentials(folder: str) -> Credentials | None:
    """Load and validate a certificate directory at server start-up; None if there is none."""
    if tls := credentials(folder):
        tls.check()
    return tls


_OPTIONS: Final = {
    # The default waits 1 s, then up to 2 minutes: a failover would be over long before.
    "grpc.initial_reconnect_backoff_ms": 50,
    "grpc.max_reconnect_backoff_ms": 200,
    # How long one attempt may take; a host that drops packets must not hold it for 20 s.
    "grpc.min_reconnect_backoff_ms": 500,
    # Two channels to one address are two connections: one stuck must not hold the other.
    "grpc.use_local_subchannel_pool": 1,
    # A proxy named in the environment is for the outside world, never for our own nodes.
    "grpc.enable_http_proxy": 0,
}


class ClientCredentials(Protocol):
    """A source of channel credentials. `version` changes when they do."""

    @property
    def version(self) -> object:
        """Return a token that changes whenever a credential file changes."""

    def channel(self) -> grpc.ChannelCredentials:
        """Return the gRPC credentials for a TLS channel."""


async def resolves_quickly(address: str, connect_timeout_s: float) -> bool:
    """Whether looking up `host:port` leaves most of the timeout for connecting.

    If not, a failure of `accepts_connections` says nothing about the server. Leave such an address
    to gRPC, which waits longer for DNS, and keeps a name's addresses while DNS is down.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(connect_timeout_s / 4):
            await loop.getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
    except OSError, ValueError:
        return False
    return True


async def accepts_connections(address: str, within_s: float) -> bool:
    """Whether a TCP connection to `host:port` succeeds within the timeout."""
    host, port = split_address(address)
    try:
        async with asyncio.timeout(within_s):
            _, writer = await asyncio.open_connection(host, port)
    except OSError:  # a time-out is one, too
        return False
    writer.close()
    return True


def dial(
    address: str,
    tls: ClientCredentials | None = None,
    options: Sequence[tuple[str, int | str]] = (),
) -> grpc.aio.Channel:
    """Open a gRPC channel to `host:port` that reconnects quickly, with mutual TLS if given."""
    merged = tuple({**_OPTIONS, **dict(options)}.items())
    if tls is None:
        return grpc.aio.insecure_channel(address, options=merged)
    return grpc.aio.secure_channel(address, tls.channel(), options=merged)
