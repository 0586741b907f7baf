"""Tracks the expiry of a node's certificate, its CAs and its clients, for status and metrics."""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

from coordinator.tls.connections import Credentials
from coordinator.tls.identity import EXPIRY_WARNING, Identity
from coordinator.tls.names import CLUSTER_CA, SHOPS_CA, Role
from coordinator.tls.revocations import is_revoked
from kessai_wire.control_pb2 import NodeStatus

REFRESH_S: Final = 5.0
"""How long a report is reused. Coordinators poll the status several times a second."""

FORGET_S: Final = 24 * 3600.0
"""A client that has not used its certificate for this long is no longer reported."""


class ExpiryMonitor:
    """Observes the peers of `tls`. Only those within `EXPIRY_WARNING` of expiry are stored."""

    def __init__(self, tls: Credentials, clock: Callable[[], float] = time.monotonic) -> None:
        self._tls = tls
        self._clock = clock
        self._expiring: dict[str, tuple[Identity, float]] = {}
        self._report = NodeStatus()
        self._refresh_at = 0.0
        tls.on_peer = self._track_client_expiry

    def add_to(self, status: NodeStatus) -> NodeStatus:
        """Add the certificate expiry report to a node status message, and return the message."""
        if (now := self._clock()) >= self._refresh_at:
            self._refresh_at = now + REFRESH_S
            self._report = self._build_report(now)
        status.MergeFrom(self._report)
        return status

    def _track_client_expiry(self, peer: Identity) -> None:
        """Remember a client whose certificate expires soon, or forget one that has renewed."""
        if peer.role is Role.NODE or peer.cluster != self._tls.identity.cluster:
            return  # nodes report their own
        if peer.until - datetime.now(UTC) < EXPIRY_WARNING:
            self._expiring[peer.holder] = peer, self._clock()
        else:
            self._expiring.pop(peer.holder, None)

    def _build_report(self, now: float) -> NodeStatus:
        """Build the certificate fields of the status, dropping revoked and inactive clients."""
        for peer in self._tls.connected_identities():
            self._track_client_expiry(peer)
        clients = []
        for name, (peer, seen_at) in self._expiring.copy().items():  # scrape threads add entries
            if now - seen_at > FORGET_S or is_revoked(peer, self._tls.revoked):
                self._expiring.pop(name, None)
            else:
                clients.append((peer.until, name))
        trust = self._tls.reload()
        return NodeStatus(
            certificate_expires_ms=int(self._tls.identity.until.timestamp() * 1000),
            ca_expires_ms=int(trust.expires.timestamp() * 1000),
            cluster_cas=trust.fingerprints(CLUSTER_CA),
            merchant_cas=trust.fingerprints(SHOPS_CA),
            expiring_clients=len(clients),
            first_expiring_client=min(clients)[1] if clients else "",
        )
