"""What the project asks of etcd, and in which words: transactions, leases, watches.

Pure. `coordinator.etcd` is the `KeyValueStore` over gRPC, and tells more about each call; the simulator
has one in virtual time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec


class EtcdRequestError(Exception):
    """A request to etcd that brought no answer to build on."""


class Unavailable(EtcdRequestError):
    """Definite: the request was never handed to a server, or a server refused to begin it."""


class OutcomeUnknown(EtcdRequestError):
    """Ambiguous: the request may have been carried out, or may still be. Read back (E3, S4)."""


class QuotaExceeded(OutcomeUnknown):
    """etcd is full. Still ambiguous: the write that crosses the quota is applied and yet fails."""


class Refused(EtcdRequestError):
    """Definite: etcd looked at the request and will not do it; trying again changes nothing."""


class LeaseGone(Refused):
    """Definite: the lease named in the request does not exist any more."""


class UnsupportedVersion(EtcdRequestError):
    """A member runs an etcd too old to be trusted; the message names endpoint and version."""


class Compacted(EtcdRequestError):
    """The history asked for is gone: list again."""


class KeyValue(msgspec.Struct, frozen=True):
    """A key as etcd has it: `mod_revision` is that of its last change, `lease` 0 if it has none."""

    key: str
    value: bytes
    mod_revision: int
    lease: int = 0


class Listing(msgspec.Struct, frozen=True):
    """Everything under a prefix, as of `revision`."""

    revision: int
    pairs: tuple[KeyValue, ...]


class Changed(msgspec.Struct, frozen=True):
    """One change under a watched prefix; `value` is None where the key was deleted."""

    key: str
    value: bytes | None
    mod_revision: int


class Unchanged(msgspec.Struct, frozen=True):
    """A transaction's guard: `key` is still at `mod_revision`; 0 means that it does not exist."""

    key: str
    mod_revision: int


class Put(msgspec.Struct, frozen=True):
    """Write `key`; it goes when `lease` goes, if that is not 0."""

    key: str
    value: bytes
    lease: int = 0


class Delete(msgspec.Struct, frozen=True):
    """Remove `key`; no error if there is none."""

    key: str


class Get(msgspec.Struct, frozen=True):
    """Read `key`, inside the transaction."""

    key: str


Operation = Put | Delete | Get


class Outcome(msgspec.Struct, frozen=True):
    """What a transaction did: which branch ran, at which revision, and what its `Get`s found."""

    succeeded: bool
    revision: int
    found: dict[str, KeyValue]


class Watch(Protocol):
    """A watch of a prefix, from a revision on."""

    async def read(self, within_s: float) -> tuple[Changed, ...] | None:
        """The next changes in order, () for a mere sign of life, None for silence.

        Raises `Compacted` when the changes asked for are gone, `Unavailable` when the stream is.
        """

    async def ask_progress(self, within_s: float) -> None:
        """Ask for a sign of life, which `read` then brings. Raises `Unavailable`."""

    def silent(self) -> None:
        """This member says nothing: have everybody look for another."""

    def close(self) -> None:
        """End it."""


class LeaseRenewals(Protocol):
    """Renewals of one lease."""

    async def renew(self, within_s: float) -> float:
        """The seconds the lease has from now on; 0 or less: it is gone. Raises `Unavailable`."""

    def close(self) -> None:
        """End it; the lease lives on for its time."""


class KeyValueStore(Protocol):
    """An etcd cluster."""

    @property
    def endpoint(self) -> str:
        """The member in use."""

    def watch_closely(self, closely: bool) -> None:
        """Is something wrong? Then `tend` looks at the member in use again and again."""

    async def tend(self) -> None:
        """Keep a member in use that serves, until cancelled. Streams at one that is left end."""

    async def check_versions(self) -> None:
        """Raises `UnsupportedVersion` if a member that answers is too old."""

    async def transact(
        self,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
        """`then` if all guards hold, else `otherwise`; sent at most once.

        Raises `Unavailable` or `Refused` (definitely not done), or `OutcomeUnknown`. One that only
        reads never ends in `OutcomeUnknown`.
        """

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        """Write `key` without a guard; its new `mod_revision`. Raises as `transact`."""

    async def list(self, prefix: str) -> Listing:
        """All keys under `prefix` (linearizable). Raises `Unavailable` or `Refused`."""

    async def grant(self, ttl_s: int) -> tuple[int, int]:
        """A new lease: its id, and the seconds granted (maybe more). Raises as `transact`."""

    async def revoke(self, lease: int) -> None:
        """End a lease and all keys bound to it. Raises as `transact`; `LeaseGone` if it had."""

    async def watch(self, prefix: str, start: int) -> Watch:
        """Watch `prefix` from revision `start` on. Raises `Unavailable`."""

    async def renewals(self, lease: int) -> LeaseRenewals:
        """A stream of renewals of `lease`. Raises `Unavailable`."""

    async def close(self) -> None:
        """End all that is under way."""
