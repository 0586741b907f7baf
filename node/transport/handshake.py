"""What is said first on a connection between replicas, and who may speak as which replica.

The first frame says what the connection is for: messages (`Hello`) or a snapshot. Strangers, nodes
in the wrong site and two nodes with one name are told what is wrong and what to do, and told again
and again while it lasts; the journal hears of it now and then. Refusing a connection is safe: the
protocol makes up for what it would have carried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Mapping
from typing import Annotated, Final

import msgspec

from coordinator.configuration import ReplicaId
from coordinator.tls import CertificateError, Credentials, Role
from node.replication.log import Count
from node.transport.frames import WIRE_FORMAT, Codec

ALIVE_S: Final = 1.0
"""A connection heard from within this time belongs to a process that is there."""

LOG_INTERVAL_S: Final = 5.0
_SUBJECTS: Final = 256

Name = Annotated[str, msgspec.Meta(max_length=100)]
"""Strangers are logged, and remembered for a while: nobody has a longer name."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Who will send messages. `cluster_id` is empty before the first promise. It reads log entries
    up to format `log_format_max`; its cluster writes `log_format`, as far as it knows (E6).
    """

    cluster: Name
    cluster_id: Name
    node: Name
    disk_id: Name
    site: Name
    log_format_max: Count = 1
    log_format: Count = 1


class SnapshotRequest(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """`node` asks for the snapshot at `index`, whose chain hash is `hash`, from `offset` on."""

    cluster_id: Name
    node: Name
    index: Count
    hash: bytes
    offset: Count = 0


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Messages will be heard, and by whom."""

    node: Name
    disk_id: Name


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Why the connection ends now."""

    reason: str


OPENING: Final[Codec[Hello | SnapshotRequest]] = Codec(Hello | SnapshotRequest)
"""What a connection may begin with."""

OPENING_BYTES: Final = 4096
"""The longest first frame."""

ANSWER: Final[Codec[Welcome | Refusal]] = Codec(Welcome | Refusal)
"""What a Hello is answered with."""


def other_format(theirs: int, who: str, us: str) -> str:
    """What is wrong when `who` speaks another wire format than `us`, and what to do."""
    older = us if theirs > WIRE_FORMAT else who
    return (
        f"{who} speaks wire format {theirs}, {us} speaks {WIRE_FORMAT}: upgrade {older}, "
        "which runs the older release"
    )


def cannot_read(node: str, newest: int, written: int) -> str:
    """What is wrong with a node that reads formats up to `newest` only, and what to do."""
    return (
        f"{node} reads log entries up to format {newest}, its cluster writes format {written}: "
        f"upgrade {node}"
    )


def wrong_certificate(tls: Credentials | None, transport: asyncio.Transport, node: str) -> str:
    """What is wrong if the other end does not show the certificate of `node`; "" if it does: the
    connection ends then when that is revoked."""
    if tls is None:
        return ""
    try:
        holder = tls.other_end(transport.get_extra_info("ssl_object"))
    except CertificateError as problem:
        return str(problem)
    if (holder.role, holder.name) != (Role.NODE, node):
        return (
            f"{node} has the certificate of {holder}: correct `tls`, `node` or the addresses in "
            "the settings"
        )
    tls.opened(holder, transport.abort)
    return ""


class LogRateLimiter:
    """Lets the same thing be said once in a while only."""

    def __init__(self, now_s: Callable[[], float], every_s: float = LOG_INTERVAL_S) -> None:
        self._now_s = now_s
        self._every_s = every_s
        self._said: dict[Hashable, float] = {}

    def allow(self, subject: Hashable) -> bool:
        """Is it time to say this (again)? Then it counts as said."""
        now = self._now_s()
        said = self._said.get(subject)
        if said is not None and now - said < self._every_s:
            return False
        if len(self._said) >= _SUBJECTS:
            self._said.clear()  # who varies what it says is heard more often, and costs no memory
        self._said[subject] = now
        return True


class HandshakeValidator:
    """Judges each Hello against who we are, who is known, and who speaks already."""

    def __init__(
        self, hello: Callable[[], Hello], sites: Mapping[str, str], now_s: Callable[[], float]
    ) -> None:
        """`hello` says who we are; `sites` maps every other node's name to its site."""
        self._hello = hello
        self._sites = sites
        self._now_s = now_s
        self._heard_s: dict[ReplicaId, float] = {}

    def problem(self, hello: Hello) -> str:
        """Why this one is not let in, and what to do; "" if it is."""
        return self._stranger(hello) or self._double(hello)

    def heard(self, replica: ReplicaId) -> None:
        """One that was let in says something."""
        self._heard_s[replica] = self._now_s()

    def left(self, replica: ReplicaId) -> None:
        """Its connection has ended."""
        self._heard_s.pop(replica, None)

    def _stranger(self, hello: Hello) -> str:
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
                return cannot_read(one.node, one.log_format_max, other.log_format)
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

    def _double(self, hello: Hello) -> str:
        # The former life of a node that lost its disk is silent; a second process is not. With
        # the same disk it is the same replica, whose old connection has not ended yet.
        now = self._now_s()
        for other, heard_s in self._heard_s.items():
            if other.node == hello.node and other.disk != hello.disk_id and now - heard_s < ALIVE_S:
                return (
                    f"duplicate node name {hello.node}: disk {hello.disk_id} is refused "
                    f"while disk {other.disk} is connected: stop one of them, or correct "
                    "`node` in its settings"
                )
        return ""
