"""Keeps a process's etcd lease alive.

Only etcd decides that a lease has expired. During an outage renewals are retried indefinitely,
because a new etcd leader resets every lease's TTL, which preserves the leader key.
"""

import asyncio
from collections.abc import Callable

from coordinator.election.watch import BACKOFF_S
from coordinator.keyvalue import EtcdRequestError, KeyValueStore, LeaseRenewals
from coordinator.runtime.clocks import wait_for_event


class LeaseKeeper:
    """Acquires and renews an etcd lease, and replaces it if it expires.

    It renews every third of the TTL with a timeout of a quarter, then tries another member.
    `granted` and `gone` are called alternately with the lease id. etcd may grant more than `ttl_s`.
    """

    def __init__(
        self,
        etcd: KeyValueStore,
        ttl_s: int,
        granted: Callable[[int], None],
        gone: Callable[[int], None],
    ) -> None:
        self._etcd = etcd
        self._ttl_s = ttl_s
        self._granted = granted
        self._gone = gone
        self._denied = asyncio.Event()
        self.lease = 0
        """The lease held, 0 for none."""
        self.reachable = False
        """Whether etcd answered the last grant or renewal."""

    def report_expired(self, lease: int) -> None:
        """Report that another request found `lease` expired, so that it is replaced at once."""
        if lease == self.lease:
            self._denied.set()

    async def run(self) -> None:
        """Keep an etcd lease renewed, and replace it whenever it expires, until cancelled."""
        while True:
            ttl_s = await self._acquire()
            self._granted(self.lease)
            await self._renew_until_expired(ttl_s)
            lost, self.lease = self.lease, 0
            self._gone(lost)

    async def release(self) -> None:
        """Revoke the lease, which deletes its keys. Raises `EtcdRequestError`."""
        lease, self.lease = self.lease, 0
        if lease:
            await self._etcd.revoke(lease)

    async def _acquire(self) -> float:
        """Request a lease until etcd grants one, and return its TTL in seconds."""
        failures = 0
        while True:
            try:
                self.lease, ttl_s = await self._etcd.grant(self._ttl_s)
            except EtcdRequestError:
                self.reachable = False
                # If the grant succeeded without a response, that lease simply expires.
                await asyncio.sleep(BACKOFF_S[min(failures, len(BACKOFF_S) - 1)])
                failures += 1
            else:
                self.reachable = True
                self._denied.clear()
                return ttl_s

    async def _renew_until_expired(self, ttl_s: float) -> None:
        """Renew the lease until etcd reports that it has expired."""
        stream: LeaseRenewals | None = None
        failures = 0
        pause_s = ttl_s / 3
        try:
            while True:
                if await wait_for_event(self._denied, pause_s):
                    return
                try:
                    stream = stream or await self._etcd.open_renewals(self.lease)
                    left_s = await stream.renew(ttl_s / 4)
                except EtcdRequestError:
                    self.reachable = False
                    if stream is not None:
                        stream.close()
                        stream = None
                    pause_s = BACKOFF_S[min(failures, len(BACKOFF_S)) - 1] if failures else 0
                    failures += 1
                    continue
                self.reachable = True
                if left_s <= 0:
                    return
                failures = 0
                pause_s = left_s / 3
        finally:
            if stream is not None:
                stream.close()
