"""The etcd client of a command that changes a cluster. It repeats requests, and commits once.

A write without an answer may have committed, or may commit later. So each write also adds a random
token to the cluster's key `receipts`, and is guarded by that key's revision. At most one copy can
commit, and a repeat finds its token there. The guards of the write itself would not be enough: one
that requires a key's absence holds again once the key has been deleted.

One key serves all commands, so that nothing needs pruning. It is never deleted.
"""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from coordinator.keyvalue import (
    Get,
    KeyValue,
    KeyValueRequests,
    Listing,
    Operation,
    Outcome,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    Refused,
    Unavailable,
    Unchanged,
)
from coordinator.records import Keys, Record
from deploy.clusters import patience

REQUEST_DEADLINE_MS: Final = 3000
"""The nodes' deadline is tuned for failover. With it, a slow etcd would never answer in time."""

_RECEIPTS_KEPT: Final = 100
"""Far more writes than other operators make while one command waits for an answer."""

_LAST_ATTEMPT_S: Final = 1.0
"""A request gets this long even if the command has no time left, since etcd may be back."""


class _Receipts(Record, frozen=True):
    """The token of the latest write by a command, and the revisions of those before, by token."""

    latest: str
    earlier: dict[str, int]


def _revision_of(stored: KeyValue | None) -> int:
    return stored.mod_revision if stored else 0


def _revisions_by_token(stored: KeyValue | None) -> dict[str, int]:
    """Return the revision at which each recent write has committed, oldest first."""
    if stored is None or (receipts := _Receipts.from_json(stored.value)) is None:
        return {}
    revisions = receipts.earlier | {receipts.latest: stored.mod_revision}
    return dict(sorted(revisions.items(), key=lambda item: item[1])[-_RECEIPTS_KEPT:])


class PatientEtcd:
    """A `KeyValueRequests` that raises `Unavailable` or `OutcomeUnknown` only once time is up."""

    def __init__(self, etcd: KeyValueRequests, cluster: str) -> None:
        self._etcd = etcd
        self._keys = Keys(cluster)
        self._patience = patience.current()

    async def transact(
        self,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
        """Run a transaction at most once.

        A transaction that writes must do so in `then`, and read in `otherwise`.
        """
        assert all(isinstance(each, Get) for each in otherwise), "it could commit twice"
        if all(isinstance(each, Get) for each in then):
            return await self._repeat(lambda: self._etcd.transact(guards, then, otherwise))
        key, token = self._keys.receipts, secrets.token_hex(8)
        stored = await self._read_receipts()
        is_change = not all(each.key.startswith(self._keys.events) for each in then)
        while True:
            guard = Unchanged(key, _revision_of(stored))
            receipt = Put(key, _Receipts(token, _revisions_by_token(stored)).to_json())
            effect_before = self._patience.effect
            if is_change:
                patience.begin_change()
            try:
                outcome, is_repeat = await self._write(
                    [*guards, guard], [*then, receipt], [*otherwise, Get(key)]
                )
            except Unavailable, Refused:
                self._patience.effect = effect_before
                raise
            if outcome.succeeded:
                return outcome
            stored = outcome.found.pop(key, None)
            if is_repeat and _revision_of(stored) == guard.mod_revision:
                stored = await self._stop_copies(stored)  # the write's own guards may hold again
            revisions = _revisions_by_token(stored)
            if token in revisions:
                return Outcome(succeeded=True, revision=revisions[token], found={})
            is_full = len(revisions) == _RECEIPTS_KEPT
            if is_repeat and is_full and min(revisions.values()) > guard.mod_revision:
                raise OutcomeUnknown("too many other commands wrote while etcd did not answer")
            self._patience.effect = effect_before
            if _revision_of(stored) == guard.mod_revision:
                return outcome
            # The receipts have changed meanwhile, which also stops the copies sent so far.

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        """Write a key at most once, and return its revision."""
        return (await self.transact((), [Put(key, value, lease)])).revision

    async def list(self, prefix: str) -> Listing:
        """Read all keys under a prefix."""
        return await self._repeat(lambda: self._etcd.list(prefix))

    async def grant(self, ttl_s: int) -> tuple[int, int]:
        """Create a lease. One whose answer was lost has no keys, and expires."""
        return await self._repeat(lambda: self._etcd.grant(ttl_s), is_write=True)

    async def revoke(self, lease: int) -> None:
        """Revoke a lease. `LeaseGone` may mean that an earlier attempt has done so."""
        await self._repeat(lambda: self._etcd.revoke(lease), is_write=True)

    async def _read_receipts(self) -> KeyValue | None:
        key = self._keys.receipts
        return (await self.transact((), [Get(key)])).found.get(key)

    async def _stop_copies(self, stored: KeyValue | None) -> KeyValue | None:
        """Keep every write that expects these receipts from committing, and return the new ones."""
        key = self._keys.receipts
        receipt = Put(key, _Receipts(secrets.token_hex(8), _revisions_by_token(stored)).to_json())
        try:
            await self._write([Unchanged(key, _revision_of(stored))], [receipt], ())
            return await self._read_receipts()
        except (Unavailable, Refused) as problem:
            raise OutcomeUnknown(str(problem)) from problem

    async def _write(
        self, guards: Sequence[Unchanged], then: Sequence[Operation], otherwise: Sequence[Operation]
    ) -> tuple[Outcome, bool]:
        """Return a transaction's outcome, and whether an earlier copy got no answer."""
        copies = 0

        async def send() -> Outcome:
            """Send one copy."""
            nonlocal copies
            copies += 1
            return await self._etcd.transact(guards, then, otherwise)

        outcome = await self._repeat(send, is_write=True)
        return outcome, copies > 1

    async def _repeat[Result](
        self, request: Callable[[], Awaitable[Result]], *, is_write: bool = False
    ) -> Result:
        """Send a request until etcd answers. After one unknown outcome, no error is definite."""
        is_in_doubt = False
        problem: Unavailable | OutcomeUnknown = Unavailable("etcd does not answer")
        while True:
            sent_at = time.monotonic()
            try:
                async with asyncio.timeout(max(self._patience.remaining_s, _LAST_ATTEMPT_S)):
                    result = await request()
            except QuotaExceeded:
                raise  # waiting frees no space
            except Refused as refusal:
                if is_in_doubt and type(refusal) is Refused:
                    raise OutcomeUnknown(str(refusal)) from refusal
                raise
            except TimeoutError:
                is_in_doubt = is_write
            except (Unavailable, OutcomeUnknown) as caught:
                problem = caught
                is_in_doubt = is_in_doubt or isinstance(caught, OutcomeUnknown)
            else:
                self._patience.renew_timeout()
                return result
            if not self._patience.record_silence(problem, sent_at):
                raise (OutcomeUnknown if is_in_doubt else Unavailable)(str(problem)) from problem
            await asyncio.sleep(patience.RETRY_DELAY_S)
