"""The interface to etcd: transactions, leases, watches and their errors. No I/O.

`coordinator.etcd` implements it over gRPC, and the simulator in virtual time.
"""

from collections.abc import Sequence
from typing import Protocol

import msgspec


class EtcdRequestError(Exception):
    """Base class for failed etcd requests."""


class Unavailable(EtcdRequestError):
    """The etcd request was not executed: it was never sent, or the server did not start it."""


class OutcomeUnknown(EtcdRequestError):
    """The etcd request may have been executed, or may still be. Read back to find out (E3, S4)."""


class QuotaExceeded(OutcomeUnknown):
    """etcd is full. Still ambiguous: the write that crosses the quota is applied and yet fails."""


class Refused(EtcdRequestError):
    """etcd rejected the request, and a retry will not help."""


class LeaseGone(Refused):
    """The etcd lease in the request has expired or was revoked."""


class UnsupportedVersion(EtcdRequestError):
    """An etcd member is older than the minimum supported version."""


class Compacted(EtcdRequestError):
    """The requested etcd revision was compacted. List the keys again."""


class KeyValue(msgspec.Struct, frozen=True):
    """An etcd key with its value, revisions and lease (0 for none)."""

    key: str
    value: bytes
    mod_revision: int
    lease: int = 0
    create_revision: int = 0


class Listing(msgspec.Struct, frozen=True):
    """All etcd keys under a prefix, as of `revision`."""

    revision: int
    pairs: tuple[KeyValue, ...]


class Changed(msgspec.Struct, frozen=True):
    """An etcd watch event; `value` is None for a deletion."""

    key: str
    value: bytes | None
    mod_revision: int
    create_revision: int = 0


class Unchanged(msgspec.Struct, frozen=True):
    """An etcd transaction guard: `key` is still at `mod_revision` (0 for absent)."""

    key: str
    mod_revision: int


class Put(msgspec.Struct, frozen=True):
    """An etcd transaction operation that writes `key`, optionally attached to a lease."""

    key: str
    value: bytes
    lease: int = 0


class Delete(msgspec.Struct, frozen=True):
    """An etcd transaction operation that deletes `key` if it exists."""

    key: str


class Get(msgspec.Struct, frozen=True):
    """An etcd transaction operation that reads `key`."""

    key: str


Operation = Put | Delete | Get


class Outcome(msgspec.Struct, frozen=True):
    """The result of an etcd transaction: the branch taken, the revision and the keys read."""

    succeeded: bool
    revision: int
    found: dict[str, KeyValue]


class Watch(Protocol):
    """A stream of changes to the etcd keys under a prefix."""

    async def read(self, within_s: float) -> tuple[Changed, ...] | None:
        """Return the next key changes, () for a progress notification, or None on timeout.

        Raises `Compacted`, or `Unavailable` if the stream is broken.
        """

    async def request_progress(self, within_s: float) -> None:
        """Request a progress notification. Raises `Unavailable`."""

    def report_unresponsive(self) -> None:
        """Report this watch's etcd member as unresponsive, so that the client fails over."""

    def close(self) -> None:
        """Cancel the watch."""


class LeaseRenewals(Protocol):
    """The keep-alive stream of one etcd lease."""

    async def renew(self, within_s: float) -> float:
        """Renew the lease; return its TTL in seconds (<= 0 if expired). Raises `Unavailable`."""

    def close(self) -> None:
        """Close the stream without revoking the lease."""


class KeyValueRequests(Protocol):
    """The single requests to etcd, which are all that an operator's command needs."""

    async def transact(
        self,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
        """Send an etcd transaction that runs one of two operation lists, by key revisions.

        Run `then` atomically if all guards hold, else `otherwise`. It is sent at most once.

        Raises `Unavailable` or `Refused` (definitely not done), or `OutcomeUnknown`. One that only
        reads never ends in `OutcomeUnknown`.
        """

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        """Write `key` unconditionally and return its `mod_revision`. Raises as `transact` does."""

    async def list(self, prefix: str) -> Listing:
        """All keys under `prefix` (linearizable). Raises `Unavailable` or `Refused`."""

    async def grant(self, ttl_s: int) -> tuple[int, int]:
        """Create a lease; return its id and granted TTL in seconds. Raises as `transact` does."""

    async def revoke(self, lease: int) -> None:
        """Revoke a lease and delete its keys. Raises `LeaseGone`, or as `transact` does."""


class KeyValueStore(KeyValueRequests, Protocol):
    """The etcd operations that Kessai uses, implemented by the real and simulated clients."""

    @property
    def endpoint(self) -> str:
        """The address of the etcd member in use."""

    def set_health_checks(self, enabled: bool) -> None:
        """Turn the continuous health checks of `run_health_checks` on or off."""

    async def run_health_checks(self) -> None:
        """Run health checks until cancelled. A failover ends the old member's streams."""

    async def check_versions(self) -> None:
        """Raise `UnsupportedVersion` if a reachable etcd member's version is too old."""

    async def watch(self, prefix: str, start: int) -> Watch:
        """Watch `prefix` from revision `start` on. Raises `Unavailable`."""

    async def open_renewals(self, lease: int) -> LeaseRenewals:
        """Open a keep-alive stream that renews `lease`. Raises `Unavailable`."""

    async def close(self) -> None:
        """Cancel all calls and close the connections."""
