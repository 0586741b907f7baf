"""Pauses and resumes automatic site failover. Leader election within a site is not affected.

Failover is paused while the key exists. A coordinator's failover transaction requires its absence,
so none can commit after `pause` has returned.
"""

from coordinator.event_log import WHY_MAX
from coordinator.keyvalue import Delete, Get, KeyValueRequests, Put, Unchanged
from coordinator.records import EventRecord, Keys, PauseRecord
from coordinator.runtime.clocks import EventStamp


async def pause(
    etcd: KeyValueRequests, cluster: str, by: str, reason: str, stamp: EventStamp
) -> bool:
    """Pause automatic failover; False if it was already paused. Raises `EtcdRequestError`."""
    keys, reason = Keys(cluster), reason[:WHY_MAX]
    writes = (
        Put(keys.pause, PauseRecord(by, stamp.at_ms, reason).to_json()),
        _put_event(keys, by, "failover-paused", reason or "no reason given", stamp),
    )
    return (await etcd.transact((Unchanged(keys.pause, 0),), writes)).succeeded


async def resume(etcd: KeyValueRequests, cluster: str, by: str, stamp: EventStamp) -> bool:
    """Resume automatic failover; False if it was not paused. Raises `EtcdRequestError`."""
    keys = Keys(cluster)
    writes = (Delete(keys.pause), _put_event(keys, by, "failover-resumed", "pause removed", stamp))
    while paused := (await etcd.transact((), (Get(keys.pause),))).found.get(keys.pause):
        if (await etcd.transact((Unchanged(keys.pause, paused.mod_revision),), writes)).succeeded:
            return True
    return False


def _put_event(keys: Keys, by: str, kind: str, why: str, stamp: EventStamp) -> Put:
    """Build the etcd write that records a pause or resume event."""
    event = EventRecord(stamp.at_ms, by, "", kind, 0, 0, why)
    return Put(keys.event(stamp.at_ms, by, stamp.serial), event.to_json())
