"""The event log in etcd: ordered, bounded in size, and never blocking its writers."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from coordinator import event_log
from coordinator.etcd.client import EtcdClient
from coordinator.event_log import EVENTS_KEPT, WAITING_MAX, EventRecorder, read_events, write_event
from coordinator.keyvalue import Put
from coordinator.records import EventRecord
from coordinator.runtime.clocks import wall_ms
from tests.coordinator.conftest import PATIENCE_S, SessionHarness
from tests.ports import free_addresses


def an_event(at_ms: int, why: str = "") -> EventRecord:
    """Build an event record with this time."""
    return EventRecord(at_ms, "n", "a", "kind", 0, 0, why)


@asynccontextmanager
async def recording(
    world: SessionHarness,
    clock_ms: Callable[[], int] = wall_ms,
    etcd_client: EtcdClient | None = None,
) -> AsyncIterator[EventRecorder]:
    """Run an event recorder for a1, and flush it at the end."""
    recorder = EventRecorder(etcd_client or world.etcd_client, world.keys, "a1", "a", clock_ms)
    running = asyncio.ensure_future(recorder.run())
    yield recorder
    assert etcd_client or await recorder.flush(PATIENCE_S)
    running.cancel()


async def test_cluster_event_is_recorded_with_timestamp_source_site_and_reason(
    world: SessionHarness,
) -> None:
    async with recording(world, lambda: 1_700_000_000_000) as recorder:
        recorder.record("leader-lost", "it was silent", epoch=7, index=12)
        recorder.record("leader-won", "it was asked to")
    assert await read_events(world.etcd_client, world.cluster) == [
        EventRecord(1_700_000_000_000, "a1", "a", "leader-lost", 7, 12, "it was silent"),
        EventRecord(1_700_000_000_000, "a1", "a", "leader-won", 0, 0, "it was asked to"),
    ]


async def test_cluster_events_keep_their_order_if_the_clock_is_set_back(
    world: SessionHarness,
) -> None:
    clock = iter([5000, 4000, 6000])
    async with recording(world, lambda: next(clock)) as recorder:
        for why in ("first", "second", "third"):
            recorder.record("kind", why)
    told = await read_events(world.etcd_client, world.cluster)
    assert [(event.why, event.at_ms) for event in told] == [
        ("first", 5000),
        ("second", 5000),
        ("third", 6000),
    ]


@pytest.mark.soak(ci=True)
async def test_events_are_queued_during_an_etcd_outage_and_overflow_is_counted(
    world: SessionHarness,
) -> None:
    etcd_client = EtcdClient(free_addresses(1), 100)
    async with recording(world, etcd_client=etcd_client) as recorder:
        for number in range(WAITING_MAX + 7):
            recorder.record("kind", str(number))
        assert not await recorder.flush(0.3)
    await etcd_client.close()
    # etcd is back: the queue goes out in order, and the gap is owned up to.
    recorder._etcd = world.etcd_client
    running = asyncio.ensure_future(recorder.run())
    assert await recorder.flush(PATIENCE_S)
    running.cancel()
    told = await read_events(world.etcd_client, world.cluster)
    assert [event.why for event in told[:-1]] == [
        str(number) for number in range(WAITING_MAX - len(told) + 1, WAITING_MAX)
    ]
    assert told[-1].kind == "events-dropped"
    assert told[-1].why == "7 events of a1 were dropped: etcd was unreachable"


async def test_number_of_events_stored_in_etcd_stays_bounded(world: SessionHarness) -> None:
    """Old cluster events are deleted from etcd, so their number stays near the retention limit."""
    for start in range(0, EVENTS_KEPT, 100):
        await world.etcd_client.transact(
            (),
            [
                Put(world.keys.event(at_ms, "n", "1"), an_event(at_ms).to_json())
                for at_ms in range(start, start + 100)
            ],
        )
    await write_event(world.etcd_client, world.cluster, an_event(EVENTS_KEPT, "the newest"))
    assert len((await world.etcd_client.list(world.keys.events)).pairs) == EVENTS_KEPT
    async with recording(world, lambda: EVENTS_KEPT + 1) as recorder:
        for number in range(2 * event_log._PRUNE_EVERY):
            recorder.record("kind", str(number))
        assert await recorder.flush(PATIENCE_S)
        recorder.record("kind", "the last")
    told = await read_events(world.etcd_client, world.cluster)
    assert len(told) == EVENTS_KEPT
    assert told[-1].why == "the last"
    kept = len((await world.etcd_client.list(world.keys.events)).pairs)
    assert kept <= EVENTS_KEPT + event_log._PRUNE_EVERY


async def test_reading_the_cluster_event_log_skips_an_invalid_record(world: SessionHarness) -> None:
    await world.etcd_client.put(world.keys.events + "00000000000001.n.1", b"{")
    await write_event(world.etcd_client, world.cluster, an_event(2))
    assert await read_events(world.etcd_client, world.cluster) == [an_event(2)]
