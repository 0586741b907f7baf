"""Node sessions on a real etcd: elections, configuration changes and etcd faults."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

import pytest

from coordinator.election.messages import (
    Campaign,
    CampaignLost,
    ChangeConfiguration,
    ConfigurationSeen,
    ElectionEvent,
    GuardPassed,
    GuardUnknown,
    LeaderSeen,
    Resign,
    Won,
)
from coordinator.election.session import Session
from coordinator.etcd.client import EtcdClient
from coordinator.event_log import read_events
from coordinator.keyvalue import Delete, Get, KeyValue, UnsupportedVersion
from coordinator.records import LeaderRecord, NodeRecord
from coordinator.runtime.clocks import new_event_stamp
from coordinator.site_switch import release_leader_key, seize_leader_key
from tests.coordinator.conftest import (
    PATIENCE_S,
    SITE,
    Replica,
    SessionHarness,
    new_session,
)
from tests.coordinator.etcd.test_client import fake_etcd_member
from tests.coordinator.relay import Relay
from tests.etcd_cluster import EtcdCluster
from tests.ports import free_addresses
from tests.waiting import until_async


async def pair_at(world: SessionHarness, key: str) -> KeyValue | None:
    """Read `key` from etcd."""
    return (await world.etcd_client.transact((), (Get(key),))).found.get(key)


async def leader(world: SessionHarness, *, deadline_ms: int = 800) -> tuple[Replica, Won]:
    """Return the replica of node a, which has just won the election."""
    _, revision = await world.configure("a", "b", "c")
    replica = await world.replica("a", deadline_ms=deadline_ms)
    replica.session.submit(Campaign("t1", 0, revision))
    return replica, await replica.wait_for(Won)


async def a_lease(world: SessionHarness, replica: Replica) -> KeyValue:
    """The replica's record in etcd, with the lease it holds."""
    return await until_async(lambda: pair_at(world, world.keys.node(replica.me.node)))


@contextlib.asynccontextmanager
async def alone(
    endpoints: list[str], cluster: str, on_event: Callable[[ElectionEvent], None]
) -> AsyncIterator[Session]:
    """A session that has not been started."""
    etcd_client = EtcdClient(endpoints, 300)
    try:
        yield new_session(etcd_client, cluster, "a", on_event, 300)
    finally:
        await etcd_client.close()


# --- Campaigns --------------------------------------------------------------------------------


async def test_election_winner_holds_the_leader_key_and_other_sessions_see_it(
    world: SessionHarness,
) -> None:
    configuration, revision = await world.configure("a", "b")
    a, b = await world.replica("a"), await world.replica("b")
    await a.wait_for(ConfigurationSeen)
    a.session.submit(Campaign("t1", 0, revision))
    won = await a.wait_for(Won)
    assert (won.configuration, won.revision) == (configuration, revision)
    pair = await pair_at(world, world.keys.leader)
    assert pair is not None
    assert pair.mod_revision == won.epoch
    assert pair.lease != 0
    await b.sees_epoch(won.epoch)
    assert b.all(LeaderSeen)[-1] == LeaderSeen(won.epoch, "a", "disk-a", won.epoch)
    record = LeaderRecord.from_json(pair.value)
    assert record is not None
    assert (record.node, record.disk, record.site) == ("a", "disk-a", SITE)
    assert record.endpoint == "a:7101"


async def test_stopping_an_etcd_session_deletes_its_leader_key_and_node_record(
    world: SessionHarness,
) -> None:
    a, _ = await leader(world)
    await a_lease(world, a)
    b = await world.replica("b")
    await b.wait_for(LeaderSeen)
    await a.session.stop()
    await b.sees_epoch(0)
    assert await pair_at(world, world.keys.node("a")) is None


# --- Faults of etcd in a campaign -------------------------------------------------------------


@pytest.mark.soak(ci=True)
async def test_election_is_won_if_its_etcd_transaction_commits_after_the_timeout(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    """A node still wins an election if its etcd write arrives after the request timed out."""
    _, revision = await world.configure("a")
    async with Relay(etcd.endpoints[0]) as relay:
        a = await world.replica("a", endpoints=[relay.endpoint], deadline_ms=600)
        await a.wait_for(LeaderSeen)
        await a_lease(world, a)
        relay.keep_requests(within_s=0.3)
        a.session.submit(Campaign("t1", 0, revision))
        lost = await a.wait_for(CampaignLost)
        assert lost.reason.startswith("campaign timed out")
        assert await pair_at(world, world.keys.leader) is None
        await relay.deliver_kept()
        await until_async(lambda: pair_at(world, world.keys.leader))
        relay.hang_up()
        won = await a.wait_for(Won)
        assert won.attempt == "t1"
        # The owner has moved on, and says so.
        a.session.submit(Resign(won.epoch))
        await a.sees_epoch(0)


@pytest.mark.soak
async def test_election_session_starts_while_etcd_is_unreachable(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    for index in range(3):
        etcd.kill(index)
    a = await world.replica("a", deadline_ms=300)
    lost = await a.campaigns("t1", 0, 1)
    assert lost == CampaignLost("t1", "campaign timed out: there is no lease")
    await asyncio.to_thread(etcd.heal)
    await a.wait_for(LeaderSeen)


async def test_node_record_is_republished_under_a_new_etcd_lease_after_lease_loss(
    world: SessionHarness,
) -> None:
    a, won = await leader(world)
    before = await a_lease(world, a)
    await world.etcd_client.revoke(before.lease)
    await a.sees_epoch(0)
    again = await a.campaigns("t2", 0, won.revision)
    assert isinstance(again, Won)
    assert again.epoch > won.epoch
    after = await until_async(lambda: pair_at(world, world.keys.node("a")))
    assert after.lease != before.lease


@pytest.mark.soak(ci=True)
async def test_node_record_that_disappears_under_a_valid_lease_is_republished(
    world: SessionHarness,
) -> None:
    a, _ = await leader(world)
    before = await a_lease(world, a)
    await world.etcd_client.transact((), (Delete(before.key),))
    assert (await a_lease(world, a)).mod_revision > before.mod_revision


# --- Changes of the configuration -------------------------------------------------------------


async def test_leaders_configuration_change_is_visible_to_other_sessions(
    world: SessionHarness,
) -> None:
    a, won = await leader(world)
    b = await world.replica("b")
    await b.wait_for(ConfigurationSeen)
    smaller = won.configuration.with_set(SITE, [a.me])
    passed = await a.changes(1, won.epoch, won.revision, smaller)
    assert isinstance(passed, GuardPassed)
    await until_async(lambda: ConfigurationSeen(smaller, passed.revision) in b.events)


@pytest.mark.soak(ci=True)
async def test_configuration_change_is_unknown_without_etcd_quorum_and_passes_on_retry(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    """Without etcd quorum a configuration change has an unknown outcome; a later retry succeeds."""
    a, won = await leader(world, deadline_ms=300)
    smaller = won.configuration.with_set(SITE, [a.me])
    etcd.kill(0)
    etcd.kill(1)
    a.session.submit(ChangeConfiguration(1, won.epoch, won.revision, smaller))
    await a.wait_for(GuardUnknown)
    await asyncio.to_thread(etcd.heal)
    outcome: ElectionEvent = GuardUnknown(1)
    while isinstance(outcome, GuardUnknown):  # S4: the same again, until it is known
        outcome = await a.changes(1, won.epoch, won.revision, smaller)
    pair = await pair_at(world, world.keys.configuration)
    assert pair is not None
    assert outcome == GuardPassed(1, pair.mod_revision)
    assert pair.value == smaller.to_json()


# --- Records, versions, ends ------------------------------------------------------------------


async def test_published_node_record_is_visible_to_other_etcd_sessions(
    world: SessionHarness,
) -> None:
    a, b = await world.replica("a"), await world.replica("b")
    a.session.publish(7, "ok")

    async def healthy() -> NodeRecord | None:
        """Return node a's record once session b sees it as healthy; otherwise None."""
        record = b.session.nodes.get("a")
        return record if record is not None and record.health == "ok" else None

    record = await until_async(healthy)
    assert record == NodeRecord("a", "disk-a", SITE, "a:7101", "a:7201", 7, "ok")


async def test_stopping_an_etcd_session_flushes_queued_cluster_events(
    world: SessionHarness,
) -> None:
    a = await world.replica("a")
    a.session.record("handover", "b leads", 7, 42)
    a.session.record("halted", "the disk is full", 7, 42)
    await a.session.stop()
    found = await read_events(world.etcd_client, world.cluster)
    assert [(event.kind, event.why) for event in found] == [
        ("handover", "b leads"),
        ("halted", "the disk is full"),
    ]


async def test_X4_promotion_epoch_is_zero_unless_a_forced_failover_holds_the_leader_key(
    world: SessionHarness,
) -> None:
    """Nodes can tell from etcd's leader key whether a forced failover is in progress."""
    a, _ = await leader(world)
    assert await a.session.promotion_epoch() == 0
    epoch = await seize_leader_key(
        world.etcd_client, world.cluster, "b", by="desk", stamp=new_event_stamp()
    )
    assert await a.session.promotion_epoch() == epoch
    await release_leader_key(world.etcd_client, world.cluster, epoch)
    assert await a.session.promotion_epoch() == 0


async def test_election_session_refuses_to_start_on_an_unsupported_etcd_version() -> None:
    async with (
        fake_etcd_member("3.4.23") as endpoint,
        alone([endpoint], "x", lambda event: None) as session,
    ):
        with pytest.raises(UnsupportedVersion, match=rf"{endpoint} is version 3\.4\.23"):
            await session.start()


async def test_event_callback_exception_ends_the_etcd_session_and_is_reraised(
    world: SessionHarness,
) -> None:
    class OwnerFailedError(Exception):
        pass

    def fail(event: object) -> None:
        """Raise an exception from the session's event callback."""
        raise OwnerFailedError

    async with alone(world.etcd.endpoints, world.cluster, fail) as session:
        await session.start()
        with pytest.raises(OwnerFailedError):
            async with asyncio.timeout(PATIENCE_S):
                await session.wait()
        await session.stop()


async def test_election_session_stops_in_bounded_time_without_etcd() -> None:
    async with alone(free_addresses(2), "x", lambda event: None) as session:
        await session.start()
        async with asyncio.timeout(PATIENCE_S):
            await session.stop()
            await session.wait()
