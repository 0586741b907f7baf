"""Waits until a damaged node may rebuild, and holds the lock that allows one rebuild at a time.

The lock has no lease, because its holder restarts during a rebuild and may crash at any point:

| crash after | at the next start |
|---|---|
| taking the lock | the node finds the damage again, and continues under its own lock |
| archiving the files | the node catches up as an empty replica, then releases the lock |
| catching up | the node releases the lock; until then, the others see that it is in sync |
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordinator.configuration import ReplicaId
from coordinator.election.transactions import state_from_outcome
from coordinator.keyvalue import Delete, EtcdRequestError, Get, KeyValueStore, Put, Unchanged
from coordinator.records import Keys, NodeRecord, RebuildRecord
from node.rebuild import files, policy
from node.rebuild.policy import ClusterView, DiskIdentity
from node.settings import Settings

POLL_S: Final = 0.5

ABANDONED_S: Final = 300.0
"""How long the lock's holder may be down or halted before another node takes the lock."""


class Rebuilder:
    """One node's part in automatic rebuilds. Use it on one event loop.

    `report` receives the kind and the description of an event for the cluster's event log.
    """

    def __init__(
        self, settings: Settings, etcd: KeyValueStore, report: Callable[[str, str], None]
    ) -> None:
        self._settings = settings
        self._folder = Path(settings.folder)
        self._keys = Keys(settings.cluster)
        self._etcd = etcd
        self._report = report
        self._clock = asyncio.get_running_loop().time
        self._idle_lock = (0, 0.0)
        """The revision of a lock whose holder makes no progress, and since when."""
        self.state = f"`kessai new-disk {settings.node}` rebuilds it from its peers"
        """What happens next to the damaged data, for the node's status."""

    async def acquire(self, disk: DiskIdentity, damage: str) -> None:
        """Wait until this node holds the rebuild lock and may replace its damaged disk.

        The caller must then archive `disk` and restart with an empty one.
        Never returns if automatic rebuilding is off.
        """
        if not self._settings.rebuild.automatic:
            await asyncio.Event().wait()
        due = self._clock() + self._settings.rebuild.delay_s
        while (left_s := due - self._clock()) > 0:
            self.state = f"the automatic rebuild starts in {math.ceil(left_s)} s"
            await asyncio.sleep(min(left_s, POLL_S))
        self.state = "the automatic rebuild is starting"
        while blocker := await self._try_acquire(disk, damage):
            self.state = f"the automatic rebuild waits: {blocker}"
            await asyncio.sleep(POLL_S)
        self._report("rebuild", f"{self._settings.node} archives its damaged data and starts empty")

    async def release_when_caught_up(self, replica: ReplicaId, applied: Callable[[], int]) -> None:
        """Release this node's rebuild lock once its rebuilt replica has caught up.

        An earlier process of this node began the rebuild. Returns if there is none.
        """
        if not self._settings.rebuild.automatic:
            return
        while True:
            with suppress(EtcdRequestError):
                view = await self._read_cluster_view()
                if not self._holds_lock(view):
                    return
                asynchronous = self._settings.batch_every_ms > 0
                is_complete = policy.is_caught_up(view, replica, applied(), asynchronous)
                if is_complete and await self._release_lock(view):
                    self._report("rebuild", f"{replica} has caught up: the rebuild is complete")
                    return
            await asyncio.sleep(POLL_S)

    async def _try_acquire(self, disk: DiskIdentity, damage: str) -> str:
        """Try to take the rebuild lock and mark the disk as damaged; return any blocker, or ""."""
        try:
            view = await self._read_cluster_view()
            blocker = (
                policy.cluster_blocker(view, self._settings.node, disk)
                or await self._run_disk_operation(
                    files.disk_blocker, self._settings.rebuild.max_archives
                )
                or self._lock_blocker(view)
                or await self._run_disk_operation(files.mark_damaged, damage)
            )
            if not blocker:
                return "" if await self._take_lock(view, disk) else "the cluster is changing"
            if self._holds_lock(view):
                await self._release_lock(
                    view
                )  # a node that cannot rebuild must not hold up the others
        except EtcdRequestError as problem:
            return f"etcd is unavailable: {problem}"
        return blocker

    async def _run_disk_operation(self, work: Callable[..., str | None], argument: object) -> str:
        """Run `work` on the data directory in a thread; return its error message, or "" if none.

        The reason is the operation's result or an I/O error. The event loop is not blocked (T10).
        """
        try:
            return await asyncio.to_thread(work, self._folder, argument) or ""
        except OSError as problem:
            return f"{self._folder} cannot be used: {problem.strerror or problem}"

    def _lock_blocker(self, view: ClusterView) -> str:
        """Explain why another node's rebuild lock blocks this one, or return ""."""
        if view.lock is None or self._holds_lock(view) or policy.is_lock_finished(view):
            return ""
        holder, now = view.lock.holder, self._clock()
        if policy.is_catching_up(view, holder) or self._idle_lock[0] != view.lock_revision:
            self._idle_lock = (view.lock_revision, now)
        return "" if now - self._idle_lock[1] > ABANDONED_S else f"{holder} is being rebuilt"

    def _holds_lock(self, view: ClusterView) -> bool:
        """Whether this node holds the cluster-wide lock for rebuilding a damaged disk."""
        return view.lock is not None and view.lock.holder == self._settings.node

    async def _take_lock(self, view: ClusterView, disk: DiskIdentity) -> bool:
        """Take the rebuild lock in etcd, unless it or the configuration changed since `view`."""
        keys = self._keys
        guards = (
            Unchanged(keys.rebuild, view.lock_revision),
            Unchanged(keys.configuration, view.configuration_revision),
        )
        put = Put(keys.rebuild, RebuildRecord(self._settings.node, disk.disk_id).to_json())
        return (await self._etcd.transact(guards, (put,))).succeeded

    async def _release_lock(self, view: ClusterView) -> bool:
        """Delete the rebuild lock from etcd, unless it changed since `view`."""
        guard = Unchanged(self._keys.rebuild, view.lock_revision)
        return (await self._etcd.transact((guard,), (Delete(self._keys.rebuild),))).succeeded

    async def _read_cluster_view(self) -> ClusterView:
        """Read the cluster's configuration, leader, rebuild lock and node records from etcd."""
        keys = self._keys
        reads = (Get(keys.configuration), Get(keys.leader), Get(keys.rebuild))
        outcome = await self._etcd.transact((), reads)
        state, lock = state_from_outcome(keys, outcome), outcome.found.get(keys.rebuild)
        pairs = (await self._etcd.list(keys.nodes)).pairs
        records = (NodeRecord.from_json(pair.value) for pair in pairs)
        return ClusterView(
            state.configuration,
            state.leader,
            {record.node: record for record in records if record is not None},
            RebuildRecord.from_json(lock.value) if lock else None,
            state.configuration_revision,
            lock.mod_revision if lock else 0,
        )
