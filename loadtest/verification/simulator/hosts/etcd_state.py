"""The simulated etcd's state: keys, revision history, leases and watches.

As in etcd, a transaction creates one revision however many keys it changes.
"""

import random
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial

from coordinator.keyvalue import (
    Changed,
    Compacted,
    Delete,
    EtcdRequestError,
    Get,
    KeyValue,
    LeaseGone,
    Listing,
    Operation,
    Outcome,
    Put,
    Unavailable,
    Unchanged,
)
from loadtest.verification.simulator.loop import Event, SeededRandom, Timeline


class Keyspace:
    """An in-memory etcd key-value store with revisions. `leases` holds the valid lease IDs."""

    def __init__(self, leases: Container[int]) -> None:
        self._leases = leases
        self._pairs: dict[str, KeyValue] = {}
        self._history: list[tuple[int, tuple[Changed, ...]]] = []
        self.revision = 1
        """The latest revision; an empty store is at 1."""
        self.compacted = 0
        """The history begins at this revision."""

    @property
    def last(self) -> tuple[Changed, ...]:
        """Return the key changes of the latest revision."""
        return self._history[-1][1] if self._history else ()

    def list(self, prefix: str) -> Listing:
        """Return the key-value pairs under `prefix`, sorted by key."""
        keys = sorted(key for key in self._pairs if key.startswith(prefix))
        return Listing(self.revision, tuple(self._pairs[key] for key in keys))

    def keys_of_lease(self, lease: int) -> Sequence[str]:
        """Return the keys attached to `lease`, in deletion order."""
        return sorted(key for key, pair in self._pairs.items() if pair.lease == lease)

    def transact(
        self,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
        """Apply a transaction. Raises `LeaseGone`, changing nothing, for an unknown lease."""
        holds = all(self._guard_holds(guard) for guard in guards)
        chosen = then if holds else otherwise
        for operation in chosen:
            if (
                isinstance(operation, Put)
                and operation.lease
                and operation.lease not in self._leases
            ):
                raise LeaseGone("etcdserver: requested lease not found")
        revision = self.revision + 1
        found: dict[str, KeyValue] = {}
        changes: list[Changed] = []
        for operation in chosen:
            match operation:
                case Put(key, value, lease):
                    created = self._pairs[key].create_revision if key in self._pairs else revision
                    self._pairs[key] = KeyValue(key, value, revision, lease, created)
                    changes.append(Changed(key, value, revision, created))
                case Delete(key):
                    if self._pairs.pop(key, None) is not None:
                        changes.append(Changed(key, None, revision))
                case Get(key):
                    if key in self._pairs:
                        found[key] = self._pairs[key]
        if changes:
            self.revision = revision
            self._history.append((revision, tuple(changes)))
        return Outcome(holds, self.revision, found)

    def since(self, revision: int, prefix: str) -> tuple[Changed, ...]:
        """Return the changes under `prefix` after `revision`, in order. Raises `Compacted`."""
        if revision + 1 < self.compacted:
            raise Compacted(f"compacted up to {self.compacted}")
        tail: list[tuple[Changed, ...]] = []
        for made, changes in reversed(self._history):
            if made <= revision:
                break
            tail.append(changes)
        return tuple(c for changes in reversed(tail) for c in changes if c.key.startswith(prefix))

    def compact(self) -> None:
        """Forget all history but the last change."""
        self.compacted = self.revision
        del self._history[:-1]

    def _guard_holds(self, guard: Unchanged) -> bool:
        """Whether the key still has the revision that a transaction's guard expects."""
        pair = self._pairs.get(guard.key)
        return (pair.mod_revision if pair else 0) == guard.mod_revision


@dataclass(slots=True)
class Lease:
    """A simulated etcd lease: its owning host, TTL and scheduled expiry."""

    owner: str
    ttl_ms: float
    end: Event | None = None


class Lessor:
    """Grants, renews and expires simulated etcd leases.

    Calls `ended` on each expiry, which may be up to `slack_ms` late.
    """

    def __init__(
        self,
        timeline: Timeline,
        rng: random.Random,
        slack_ms: Callable[[], float],
        ended: Callable[[int, Lease], None],
    ) -> None:
        self._timeline = timeline
        self._rng = rng
        self._slack_ms = slack_ms
        self._ended = ended
        self._leases: dict[int, Lease] = {}
        self._last = 0

    def __contains__(self, number: object) -> bool:
        """Whether the lease with this ID exists."""
        return number in self._leases

    def grant(self, owner: str, ttl_s: int) -> int:
        """Create a lease and return its ID."""
        self._last += 1
        lease = self._leases[self._last] = Lease(owner, ttl_s * 1000.0)
        self._schedule_expiry(self._last, lease)
        return self._last

    def renew(self, number: int) -> float:
        """Renew a lease and return its TTL in seconds, or 0 if it does not exist."""
        lease = self._leases.get(number)
        if lease is None:
            return 0.0
        self._schedule_expiry(number, lease)
        return lease.ttl_ms / 1000

    def revoke(self, number: int) -> None:
        """Remove a lease without calling the expiry callback. Raises `LeaseGone`."""
        if number not in self._leases:
            raise LeaseGone("etcdserver: requested lease not found")
        self._cancel_expiry(self._leases.pop(number))

    def expire(self, which: Callable[[Lease], bool]) -> None:
        """Expire at once every etcd lease that matches a predicate."""
        for number, lease in list(self._leases.items()):
            # An expiry callback may remove another lease.
            if number in self._leases and which(lease):
                self._expire_lease(number)

    def suspend(self) -> None:
        """Stop etcd leases from expiring during an etcd outage."""
        for lease in self._leases.values():
            self._cancel_expiry(lease)

    def resume(self) -> None:
        """Reset every lease's TTL, as a new etcd leader does."""
        for number, lease in self._leases.items():
            self._schedule_expiry(number, lease)

    def _schedule_expiry(self, number: int, lease: Lease) -> None:
        """Restart a lease's expiry timer, for its TTL plus a random delay."""
        self._cancel_expiry(lease)
        lasts = lease.ttl_ms + self._rng.uniform(0, self._slack_ms())
        lease.end = self._timeline.after(lasts, lambda: self._expire_lease(number))

    def _expire_lease(self, number: int) -> None:
        """Remove an etcd lease, and call the expiry callback."""
        lease = self._leases.pop(number)
        self._cancel_expiry(lease)
        self._ended(number, lease)

    @staticmethod
    def _cancel_expiry(lease: Lease) -> None:
        """Cancel an etcd lease's expiry timer."""
        if lease.end is not None:
            lease.end.cancel()


@dataclass(frozen=True, slots=True)
class WatchResponse:
    """The changes under a watched prefix in the revisions (`after`, `upto`].

    An `error` ends the watch.
    """

    after: int
    upto: int
    changes: tuple[Changed, ...] = ()
    error: EtcdRequestError | None = None


@dataclass(slots=True, eq=False)
class Watch:
    """Server-side state of one etcd watch; changes up to revision `sent` have been sent."""

    who: str
    prefix: str
    sent: int
    deliver: Callable[[WatchResponse], None]
    due: bool = False


class Watches:
    """Delivers the simulated etcd's changes to its watchers, up to `lag_ms` late."""

    def __init__(
        self,
        timeline: Timeline,
        rngs: SeededRandom,
        keyspace: Keyspace,
        lag_ms: Callable[[], float],
    ) -> None:
        self._timeline = timeline
        self._rngs = rngs
        self._keyspace = keyspace
        self._lag_ms = lag_ms
        self._available = True
        # An insertion-ordered set, for determinism.
        self._watches: dict[Watch, None] = {}

    def follow(self, watch: Watch) -> None:
        """Register an etcd watch, and send it the key changes that it has missed."""
        if not self._available:
            return
        # The real client starts a watch one revision early, so that revision must still exist.
        if max(watch.sent, 1) < (compacted := self._keyspace.compacted):
            error = Compacted(f"compacted up to {compacted}")
            watch.deliver(WatchResponse(watch.sent, self._keyspace.revision, error=error))
            return
        self._watches[watch] = None
        self._send_changes(watch)

    def progress(self, watch: Watch, have: int) -> None:
        """Resend an etcd watch the key changes after the last revision that it received.

        Sends an empty response if there are none after `have`.
        """
        if not self._available:
            return
        if watch in self._watches:
            watch.sent = have
            self._send_changes(watch)
        else:
            watch.deliver(WatchResponse(have, have, error=Unavailable("etcd knows no such watch")))

    def forget(self, watch: Watch) -> None:
        """Unregister an etcd watch, so that it receives no more key changes."""
        self._watches.pop(watch, None)

    def changed(self, changes: tuple[Changed, ...]) -> None:
        """Schedule delivery of changed etcd keys to every watch on a matching prefix."""
        for watch in self._watches:
            if not watch.due and any(change.key.startswith(watch.prefix) for change in changes):
                watch.due = True
                lag = self._rngs.of(f"etcd tells {watch.who}").uniform(0, self._lag_ms())
                self._timeline.after(lag, partial(self._send_changes, watch))

    def suspend(self) -> None:
        """Drop all watches and reject new ones, as an etcd member without a leader does."""
        self._available = False
        self._watches.clear()

    def resume(self) -> None:
        """Accept watches again."""
        self._available = True

    def _send_changes(self, watch: Watch) -> None:
        """Send a watch its pending changes, or end it if they were compacted."""
        watch.due = False
        if watch not in self._watches:
            return
        after, upto = watch.sent, self._keyspace.revision
        try:
            changes = self._keyspace.since(after, watch.prefix)
        except Compacted as problem:
            self.forget(watch)
            watch.deliver(WatchResponse(after, upto, error=problem))
        else:
            watch.sent = upto
            watch.deliver(WatchResponse(after, upto, changes))
