"""The etcd client, watch and lease against a real etcd with killed and paused members."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import grpc
import grpc.aio
import pytest

from coordinator.election_messages import GuardPassed, GuardUnknown, Won
from coordinator.etcd import EtcdClient, WatchStream
from coordinator.keyvalue import (
    Changed,
    EtcdRequestError,
    Get,
    LeaseGone,
    Listing,
    OutcomeUnknown,
    Put,
    Unavailable,
    Unchanged,
    UnsupportedVersion,
)
from coordinator.lease import LeaseKeeper
from coordinator.watch import Watcher
from tests.coordinator.conftest import PATIENCE_S, SITE, World, soon
from tests.coordinator.relay import Relay
from tests.etcd_cluster import EtcdCluster, nospace
from tests.ports import free_addresses

DEADLINE_MS = 800


class Follower:
    """A watcher, and everything it delivered."""

    def __init__(self, registry: EtcdClient, prefix: str) -> None:
        self.listings: list[Listing] = []
        self.changes: list[Changed] = []
        watcher = Watcher(registry, prefix, self._deliver, DEADLINE_MS)
        self.task = asyncio.ensure_future(watcher.run())

    def _deliver(self, news: Listing | tuple[Changed, ...]) -> None:
        if isinstance(news, Listing):
            self.listings.append(news)
        else:
            self.changes += news

    async def until_seen(self, revision: int) -> None:
        await soon(lambda: revision in [change.mod_revision for change in self.changes])

    async def until_listed(self, times: int) -> None:
        await soon(lambda: len(self.listings) >= times)


# --- Requests ---------------------------------------------------------------------------------


async def test_transaction_runs_the_branch_selected_by_its_guards(world: World) -> None:
    key = world.keys.events + "x"
    first = await world.registry.transact((Unchanged(key, 0),), (Put(key, b"1"), Get(key)))
    assert first.succeeded
    assert first.found[key].value == b"1"
    assert first.found[key].mod_revision == first.revision
    again = await world.registry.transact((Unchanged(key, 0),), (Put(key, b"2"),), (Get(key),))
    assert not again.succeeded
    assert again.found[key].value == b"1"


async def test_put_with_a_revoked_lease_raises_lease_gone(world: World) -> None:
    lease, _ = await world.registry.grant(5)
    await world.registry.revoke(lease)
    with pytest.raises(LeaseGone):
        await world.registry.put(world.keys.events + "x", b"1", lease)


async def test_put_raises_unavailable_if_no_etcd_member_is_reachable() -> None:
    registry = EtcdClient(free_addresses(3), DEADLINE_MS)
    with pytest.raises(Unavailable):
        await registry.put("/kessai/nobody/x", b"1")
    await registry.close()


async def test_put_to_a_paused_member_has_unknown_outcome_and_the_client_fails_over(
    world: World, etcd: EtcdCluster
) -> None:
    asleep = etcd.a_follower()
    registry = EtcdClient(etcd.from_member(asleep), DEADLINE_MS)
    key = world.keys.events + "x"
    await registry.put(key, b"1")
    etcd.pause(asleep)
    with pytest.raises(OutcomeUnknown):
        await registry.put(key, b"2")
    await registry.put(key, b"3")
    assert registry.endpoint != etcd.endpoints[asleep]
    await registry.close()


async def test_read_fails_over_from_a_paused_etcd_member(world: World, etcd: EtcdCluster) -> None:
    asleep = etcd.a_follower()
    registry = EtcdClient(etcd.from_member(asleep), DEADLINE_MS)
    await registry.put(world.keys.events + "x", b"1")
    etcd.pause(asleep)
    listing = await registry.list(world.keys.prefix)
    assert [pair.value for pair in listing.pairs] == [b"1"]
    await registry.close()


async def test_committed_write_has_unknown_outcome_if_its_response_is_lost(
    world: World, etcd: EtcdCluster
) -> None:
    key = world.keys.events + "x"
    async with Relay(etcd.endpoints[0]) as relay:
        registry = EtcdClient([relay.endpoint], DEADLINE_MS)  # it turns from a slow one to others
        await registry.put(key, b"1")
        relay.swallow_answers()
        with pytest.raises(OutcomeUnknown):
            await registry.transact((), (Put(key, b"2"),))
        outcome = await world.registry.transact((), (Get(key),))
        assert outcome.found[key].value == b"2"
        await registry.close()


async def test_write_fails_in_bounded_time_if_etcd_has_no_quorum(
    world: World, etcd: EtcdCluster
) -> None:
    await world.registry.put(world.keys.events + "x", b"1")
    etcd.kill(0)
    etcd.kill(1)
    for _ in range(3):
        with pytest.raises(EtcdRequestError):
            async with asyncio.timeout(PATIENCE_S):
                await world.registry.put(world.keys.events + "x", b"2")
    etcd.heal()
    async with asyncio.timeout(PATIENCE_S):
        await world.registry.list(world.keys.prefix)


# --- Versions ---------------------------------------------------------------------------------


@asynccontextmanager
async def a_member_that_says(version: str) -> AsyncIterator[str]:
    """A server that knows one thing: its version. Yields its endpoint."""
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    # StatusResponse.version is field 2, a string.
    answer = b"\x12" + bytes([len(version)]) + version.encode()

    async def status(request: bytes, context: object) -> bytes:
        return answer

    handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
        "Status": grpc.unary_unary_rpc_method_handler(status)
    }
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("etcdserverpb.Maintenance", handlers),)
    )
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


@pytest.mark.parametrize("version", ["3.4.23", "3.5.1", "3.5.15", "3.5.16-rc.0", "unknown"])
async def test_unsupported_etcd_version_is_refused_with_endpoint_and_version(version: str) -> None:
    async with a_member_that_says(version) as endpoint:
        registry = EtcdClient([endpoint], DEADLINE_MS)
        with pytest.raises(UnsupportedVersion, match=rf"{endpoint}.*{re.escape(version)}"):
            await registry.check_versions()
        await registry.close()


@pytest.mark.parametrize("version", ["3.5.16", "3.5.30", "3.6.0", "4.0.0"])
async def test_supported_etcd_version_is_accepted(version: str) -> None:
    async with a_member_that_says(version) as endpoint:
        registry = EtcdClient([endpoint], DEADLINE_MS)
        await registry.check_versions()
        await registry.close()


async def test_unsupported_etcd_member_is_skipped_on_first_use(etcd: EtcdCluster) -> None:
    async with a_member_that_says("3.4.23") as endpoint:
        registry = EtcdClient([endpoint, etcd.endpoints[0]], DEADLINE_MS)
        await registry.list("/kessai/none/")
        assert registry.endpoint == etcd.endpoints[0]
        await registry.close()


# --- Turning from a member that cannot serve to one that does ---------------------------------

PATIENT_MS = 8000
"""A member is left after an eighth of it: long enough for one that a busy machine keeps waiting."""


@asynccontextmanager
async def tended(registry: EtcdClient) -> AsyncIterator[EtcdClient]:
    """The registry, looked after as in a disturbance, and closed in the end."""
    registry.watch_closely(True)
    tending = asyncio.ensure_future(registry.tend())
    try:
        async with asyncio.timeout(PATIENCE_S):
            yield registry
    finally:
        tending.cancel()
        await registry.close()


async def test_client_proactively_leaves_an_etcd_member_that_lost_its_leader(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    # Half of another etcd stands for a member on the wrong side of a cut: it is up and takes
    # connections, and has no leader.
    with EtcdCluster(tmp_path, size=2) as cut_off:
        lost = cut_off.endpoints[0]
        async with tended(EtcdClient([lost, *etcd.endpoints], PATIENT_MS)) as registry:
            await registry.put("/kessai/turning/x", b"1")
            assert registry.endpoint == lost
            cut_off.kill(1)
            await soon(lambda: registry.endpoint != lost)
            await registry.put("/kessai/turning/x", b"2")
            assert registry.endpoint in etcd.endpoints


async def test_watch_stream_ends_when_the_client_fails_over_to_another_member(
    world: World, etcd: EtcdCluster
) -> None:
    asleep = etcd.a_follower()
    async with tended(EtcdClient(etcd.from_member(asleep), PATIENT_MS)) as registry:
        await registry.list(world.keys.events)
        stream = await registry.watch(world.keys.events, 0)
        assert await stream.read(PATIENCE_S) == ()
        etcd.pause(asleep)
        with pytest.raises(Unavailable, match="switched to another member"):
            await stream.read(PATIENCE_S)
        stream.close()
        assert registry.endpoint != etcd.endpoints[asleep]


async def test_configuration_change_succeeds_after_failover_from_a_paused_etcd_member(
    world: World, etcd: EtcdCluster
) -> None:
    _, revision = await world.configure("a", "b")
    a = await world.replica("a")
    won = await a.campaigns("t1", 0, revision)
    assert isinstance(won, Won)
    silent = a.registry.endpoint
    a.session.watch_closely(True)
    etcd.pause(etcd.endpoints.index(silent))
    await soon(lambda: a.registry.endpoint != silent)
    smaller = won.configuration.with_set(SITE, [a.me])
    outcome = await a.changes(1, won.epoch, revision, smaller)
    assert isinstance(outcome, GuardPassed)
    assert a.all(GuardUnknown) == []


# --- The watch --------------------------------------------------------------------------------


async def test_watch_delivers_each_event_once_while_etcd_members_are_killed_and_paused(
    world: World, etcd: EtcdCluster
) -> None:
    registries = [EtcdClient(etcd.from_member(n), DEADLINE_MS) for n in range(3)]
    followers = [Follower(registry, world.keys.events) for registry in registries]
    for follower in followers:
        await follower.until_listed(1)

    async def write(some: int) -> None:
        for _ in range(some):
            with suppress(EtcdRequestError):  # perhaps written, perhaps not: etcd says at the end
                await world.registry.put(f"{world.keys.events}{next(numbers)}", b"x")

    numbers = itertools.count()
    await write(20)
    etcd.kill(0)
    await write(50)
    etcd.start(0)
    await asyncio.to_thread(etcd.wait_until_healthy)
    etcd.pause(1)
    await asyncio.sleep(3)  # longer than a watch waits for a word of its member
    await write(50)
    etcd.resume(1)
    await write(20)
    last = await world.registry.put(f"{world.keys.events}last", b"x")
    written = (await world.registry.list(world.keys.events)).pairs
    assert len(written) > 100
    for follower in followers:
        await follower.until_seen(last)
        follower.task.cancel()
        delivered = [(change.key, change.mod_revision) for change in follower.changes]
        assert delivered == sorted(
            ((pair.key, pair.mod_revision) for pair in written), key=lambda one: one[1]
        )
        assert len(follower.listings) == 1, "it should have resumed, not begun again"
    for registry in registries:
        await registry.close()


async def test_idle_watch_gets_progress_notifications_but_no_earlier_events(world, monkeypatch):
    requests, send = [], WatchStream.open

    async def spy(stream, create, within_s):
        requests.append(create)
        await send(stream, create, within_s)

    monkeypatch.setattr(WatchStream, "open", spy)
    revision = await world.registry.put(world.keys.events + "old", b"x")
    stream = await world.registry.watch(world.keys.events, revision + 1)
    for _ in range(4):
        assert await stream.read(PATIENCE_S) == ()
        await stream.ask_progress(PATIENCE_S)
    stream.close()
    assert requests[0].start_revision <= revision  # matters from etcd 3.5.22 on


async def test_a_listing_may_exceed_four_mebibytes(etcd):
    async with tended(EtcdClient(etcd.endpoints, PATIENT_MS)) as registry:
        for number in range(5):
            await registry.put(f"/large/{number}", bytes(1_000_000))
        assert len((await registry.list("/large/")).pairs) == 5


async def test_full_etcd_is_reported_once_and_causes_no_member_failover(etcd):
    reports = []
    async with tended(EtcdClient(etcd.endpoints, PATIENT_MS)) as registry:
        registry.on_full = reports.append
        with nospace(etcd.endpoints[0]):
            for _ in range(2):
                with pytest.raises(OutcomeUnknown, match="NOSPACE"):
                    await registry.put("/full", b"x")
                assert registry.endpoint == etcd.endpoints[0]
    (report,) = reports
    assert "database space exceeded" in report


async def test_watcher_lists_the_keys_again_after_compaction(
    world: World, etcd: EtcdCluster
) -> None:
    async with Relay(etcd.endpoints[0]) as relay:
        registry = EtcdClient([relay.endpoint], DEADLINE_MS)
        follower = Follower(registry, world.keys.events)
        await follower.until_listed(1)
        first = await world.registry.put(world.keys.events + "1", b"x")
        await follower.until_seen(first)
        relay.swallow_answers()
        await world.registry.put(world.keys.events + "2", b"x")
        last = await world.registry.put(world.keys.events + "3", b"x")
        etcd.compact(last)
        relay.hang_up()
        await follower.until_listed(2)
        assert {pair.key for pair in follower.listings[1].pairs} == {
            world.keys.events + name for name in "123"
        }
        after = await world.registry.put(world.keys.events + "4", b"x")
        await follower.until_seen(after)
        assert [change.mod_revision for change in follower.changes] == [first, after]
        follower.task.cancel()
        await registry.close()


# --- The lease --------------------------------------------------------------------------------


class Holder:
    """A lease keeper, and what it said."""

    def __init__(self, registry: EtcdClient, ttl_s: int) -> None:
        self.granted: list[int] = []
        self.gone: list[int] = []
        self.keeper = LeaseKeeper(registry, ttl_s, self.granted.append, self.gone.append)
        self.task = asyncio.ensure_future(self.keeper.run())

    async def until_granted(self, times: int) -> None:
        await soon(lambda: len(self.granted) >= times)


@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_lease_survives_the_failure_of_the_etcd_member_that_renewed_it(
    etcd: EtcdCluster, fault: str
) -> None:
    first = etcd.a_follower()
    registry = EtcdClient(etcd.from_member(first), DEADLINE_MS)
    holder = Holder(registry, 2)
    await holder.until_granted(1)
    getattr(etcd, fault)(first)
    await asyncio.sleep(3)
    assert holder.granted == [holder.keeper.lease]
    assert registry.endpoint != etcd.endpoints[first]
    holder.task.cancel()
    await registry.close()


async def test_lease_reported_as_expired_is_replaced_immediately(world: World) -> None:
    holder = Holder(world.registry, 600)  # a renewal would be 200 s away
    await holder.until_granted(1)
    holder.keeper.deny(holder.keeper.lease)
    await holder.until_granted(2)
    assert holder.gone == holder.granted[:1]
    holder.task.cancel()
