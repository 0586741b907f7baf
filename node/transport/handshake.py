"""The handshake between replicas, and the validation of a peer's identity.

The first frame is a `Hello` or a `SnapshotRequest`. A peer that is unknown, in the wrong site or a
duplicate gets the reason on every attempt; logging is rate-limited. Rejecting a connection is safe,
because the protocol tolerates message loss.
"""

import asyncio
from collections.abc import Callable, Hashable, Mapping
from typing import Annotated, Final

import msgspec

from coordinator.configuration import ReplicaId
from coordinator.tls.connections import Credentials
from coordinator.tls.names import CertificateError, Role
from node.replication.log import Count
from node.transport.frames import WIRE_FORMAT, Codec

ALIVE_S: Final = 1.0
"""A peer that sent anything within this time is considered alive."""

LOG_INTERVAL_S: Final = 5.0
_SUBJECTS: Final = 256

Name = Annotated[str, msgspec.Meta(max_length=100)]
"""Bounded because the names of unknown peers are logged and cached."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The handshake message in which a connecting replica identifies itself.

    `cluster_id` is empty before its first promise. It supports log formats up to `log_format_max`,
    and last saw the cluster use `log_format` (E6).
    """

    cluster: Name
    cluster_id: Name
    node: Name
    disk_id: Name
    site: Name
    log_format_max: Count = 1
    log_format: Count = 1


class SnapshotRequest(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A peer's request to download the snapshot at `index`, starting at byte `offset`."""

    cluster_id: Name
    node: Name
    index: Count
    hash: bytes
    offset: Count = 0


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The handshake reply that accepts a connection and identifies the receiver.

    Only 0.9.0 and earlier read `accepts_health` and `accepts_links`. Unless they are true, such a
    peer sends no `HealthReport` and no `LinkMessage`.
    """

    node: Name
    disk_id: Name
    accepts_health: bool = False
    accepts_links: bool = False


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The handshake reply that rejects a connection, with the reason."""

    reason: str


OPENING: Final[Codec[Hello | SnapshotRequest]] = Codec(Hello | SnapshotRequest)
"""What a connection may begin with."""

OPENING_BYTES: Final = 4096
"""The longest first frame."""

ANSWER: Final[Codec[Welcome | Refusal]] = Codec(Welcome | Refusal)
"""What a Hello is answered with."""


def wire_format_error(theirs: int, who: str, us: str) -> str:
    """Build the error message for two nodes with different replication protocol versions."""
    older = us if theirs > WIRE_FORMAT else who
    return (
        f"{who} speaks wire format {theirs}, {us} speaks {WIRE_FORMAT}: upgrade {older}, "
        "which runs the older release"
    )


def log_format_error(node: str, newest: int, written: int) -> str:
    """The error message for a node that does not support its cluster's log format."""
    return (
        f"{node} reads log entries up to format {newest}, its cluster writes format {written}: "
        f"upgrade {node}"
    )


def check_peer_certificate(tls: Credentials | None, transport: asyncio.Transport, node: str) -> str:
    """Return an error unless the peer has the certificate of `node`; otherwise "".

    An accepted connection is closed if that certificate is later revoked.
    """
    if tls is None:
        return ""
    try:
        holder = tls.identify_peer(transport.get_extra_info("ssl_object"))
    except CertificateError as problem:
        return str(problem)
    if (holder.role, holder.name) != (Role.NODE, node):
        return (
            f"{node} has the certificate of {holder}: correct `tls`, `node` or the addresses in "
            "the settings"
        )
    tls.register_stream(holder, transport.abort)
    return ""


class LogRateLimiter:
    """Rate-limits repeated log messages."""

    def __init__(self, now_s: Callable[[], float], every_s: float = LOG_INTERVAL_S) -> None:
        self._now_s = now_s
        self._every_s = every_s
        self._logged_at: dict[Hashable, float] = {}

    def allow(self, subject: Hashable) -> bool:
        """Whether `subject` may be logged now; if so, its interval restarts."""
        now = self._now_s()
        logged_at = self._logged_at.get(subject)
        if logged_at is not None and now - logged_at < self._every_s:
            return False
        if len(self._logged_at) >= _SUBJECTS:
            self._logged_at.clear()  # bounds memory, at the cost of some repeated messages
        self._logged_at[subject] = now
        return True


class HandshakeValidator:
    """Rejects peers with the wrong cluster, site or log format, or an unknown or duplicate name."""

    def __init__(
        self, hello: Callable[[], Hello], sites: Mapping[str, str], now_s: Callable[[], float]
    ) -> None:
        """Create a validator for the handshakes of connecting peers.

        `hello` returns this node's identity; `sites` maps each peer's name to its site.
        """
        self._hello = hello
        self._sites = sites
        self._now_s = now_s
        self._last_active_s: dict[ReplicaId, float] = {}

    def rejection_reason(self, hello: Hello) -> str:
        """Return the reason for rejecting a peer's handshake, or "" to accept it."""
        return self._identity_error(hello) or self._duplicate_error(hello)

    def record_activity(self, replica: ReplicaId) -> None:
        """Record activity from an accepted peer."""
        self._last_active_s[replica] = self._now_s()

    def forget(self, replica: ReplicaId) -> None:
        """Forget a peer whose connection has closed."""
        self._last_active_s.pop(replica, None)

    def _identity_error(self, hello: Hello) -> str:
        """Describe a mismatch in the peer's cluster, name, log format or site; otherwise ""."""
        us = self._hello()
        if hello.cluster != us.cluster:
            return (
                f"{hello.node} belongs to cluster {hello.cluster!r}, {us.node} to {us.cluster!r}: "
                "correct `cluster` or the addresses in the settings of one of them"
            )
        if us.cluster_id and hello.cluster_id and hello.cluster_id != us.cluster_id:
            return (
                f"{hello.node} carries the data of another cluster ({hello.cluster_id}, here it is "
                f"{us.cluster_id}): start it with its own data directory, or with --new-disk"
            )
        if hello.node == us.node:
            return (
                f"duplicate node name {us.node}: disk {hello.disk_id} connected to disk "
                f"{us.disk_id}: stop one of them, or correct `node` in its settings"
            )
        for one, other in ((hello, us), (us, hello)):
            if one.log_format_max < other.log_format:
                return log_format_error(one.node, one.log_format_max, other.log_format)
        site = self._sites.get(hello.node)
        if site is None:
            return (
                f"no node {hello.node!r} is known to {us.node}: correct `node` in its settings, "
                "or add it to every node's `others`"
            )
        if site != hello.site:
            return (
                f"{hello.node} reports site {hello.site!r}, {us.node} expects site "
                f"{site!r}: correct `site` in its settings"
            )
        return ""

    def _duplicate_error(self, hello: Hello) -> str:
        """Describe the conflict if the node is already active with another disk; otherwise ""."""
        # After a disk replacement the old incarnation is silent; a duplicate process is not. With
        # the same disk it is the same replica, whose old connection has not ended yet.
        now = self._now_s()
        for other, active_s in self._last_active_s.items():
            if (
                other.node == hello.node
                and other.disk != hello.disk_id
                and now - active_s < ALIVE_S
            ):
                return (
                    f"duplicate node name {hello.node}: disk {hello.disk_id} is refused "
                    f"while disk {other.disk} is connected: stop one of them, or correct "
                    "`node` in its settings"
                )
        return ""
