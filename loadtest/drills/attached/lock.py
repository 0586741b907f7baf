"""The etcd lock that allows one drill per cluster. Deleting it stops that drill.

The lease covers the whole drill and is never renewed: a drill may take etcd down, and the lock must
outlast the faults of a drill that was killed.
"""

import asyncio
import datetime
import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from coordinator.keyvalue import (
    Delete,
    EtcdRequestError,
    Get,
    KeyValue,
    KeyValueRequests,
    LeaseGone,
    Put,
    Unchanged,
)
from coordinator.records import Keys
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.patience import patiently
from deploy.topology import Topology
from kessai_wire.values import JST

_POLL_TIMEOUT_S: Final = 1.0


class DrillLock:
    """Its value describes the owner. All methods except `is_lost` raise `EtcdRequestError`."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._key = Keys(topology.cluster).drill
        self._blockers = (self._key, Keys(topology.cluster).reconfiguration)
        self._lease = 0
        self._broken_owner: str | None = None

    @patiently()
    def require_free(self) -> None:
        """Raise `ClusterError` if another drill or a reconfiguration is in progress.

        The error names the other drill's owner.
        """
        reads = list(map(Get, self._blockers))
        self._refuse_if(with_etcd(self._topology, lambda etcd: etcd.transact((), reads)).found)

    @patiently()
    def acquire(self, owner: str, ttl_s: float) -> None:
        """Take the drill lock in etcd for `ttl_s` seconds.

        Raises as `require_free`. Call `release` even after an error, which may be ambiguous.
        """
        expires = datetime.datetime.now(JST) + datetime.timedelta(seconds=ttl_s)
        value = f"{owner}, locked until about {expires:%Y-%m-%d %H:%M:%S} JST".encode()

        async def put(etcd: KeyValueRequests) -> Mapping[str, KeyValue]:
            """Try to write the lock key to etcd; return the existing keys that prevented it."""
            self._lease, _ = await etcd.grant(math.ceil(ttl_s))
            outcome = await etcd.transact(
                [Unchanged(key, 0) for key in self._blockers],
                [Put(self._key, value, self._lease)],
                list(map(Get, self._blockers)),
            )
            return outcome.found

        self._refuse_if(with_etcd(self._topology, put))

    def is_lost(self) -> bool:
        """Whether the lock was broken or has expired. False while etcd is unavailable."""
        try:
            held = with_etcd(
                self._topology, lambda etcd: asyncio.wait_for(self._read(etcd), _POLL_TIMEOUT_S)
            )
        except EtcdRequestError, TimeoutError:
            return False
        return held is None or held.lease != self._lease

    def release(self) -> None:
        """Release the drill lock by revoking our etcd lease, never another owner's."""
        if self._lease:
            with suppress(LeaseGone):
                with_etcd(self._topology, lambda etcd: etcd.revoke(self._lease))
            self._lease = 0

    def force_release(self) -> str | None:
        """Delete the drill lock from etcd, and return its owner, or None if it was free."""
        while held := with_etcd(self._topology, self._read):
            self._broken_owner = _owner(held)  # kept for the next call, if the answer is lost
            with_etcd(self._topology, partial(_delete, held))
        return self._broken_owner

    async def _read(self, etcd: KeyValueRequests) -> KeyValue | None:
        """Return the lock's etcd entry, or None if it is free."""
        return (await etcd.transact((), [Get(self._key)])).found.get(self._key)

    def _refuse_if(self, found: Mapping[str, KeyValue]) -> None:
        """Raise `ClusterError` if the etcd keys `found` show another drill or a reconfiguration."""
        if held := found.get(self._key):
            raise ClusterError(
                f"another drill is running on {self._topology.cluster}: {_owner(held)}; "
                "`kessai drill stop` ends it"
            )
        if found:  # the cluster has no alarm between two steps, but the next one stops a process
            raise ClusterError(
                f"{self._topology.cluster} has an unfinished change: complete `kessai reconfigure`"
            )


async def _delete(held: KeyValue, etcd: KeyValueRequests) -> None:
    """Delete this lock, and never that of a later drill."""
    await etcd.transact([Unchanged(held.key, held.mod_revision)], [Delete(held.key)])


def _owner(held: KeyValue) -> str:
    """Decode the owner's description from the lock's etcd value."""
    return held.value.decode(errors="replace")
