"""The etcd client, watch and lease against a real etcd with killed and paused members."""

import asyncio
import itertools
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import grpc
import grpc.aio
import pytest

from coordinator.election.lease import LeaseKeeper
from coordinator.election.messages import GuardPassed, GuardUnknown, Won
from coordinator.election.watch import Watcher
from coordinator.etcd.client import EtcdClient
from coordinator.etcd.member import WatchStream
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
from tests.coordinator.conftest import PATIENCE_S, SITE, SessionHarness
from tests.coordinator.relay import Relay
from tests.etcd_cluster import EtcdCluster, nospace
from tests.ports import free_addresses
from tests.waiting import until_async

DEADLINE_MS = 800


class RecordingWatcher:
    """A watcher, and everything it delivered."""

    def __init__(self, etcd_client: EtcdClient, prefix: str) -> None:
        self.listings: list[Listing] = []
        self.changes: list[Changed] = []
        watcher = Watcher(etcd_client, prefix, self._deliver, DEADLINE_MS)
        self.task = asyncio.ensure_future(watcher.run())

    def _deliver(self, news: Listing | tuple[Changed, ...]) -> None:
        """Record an etcd listing or a batch of watch events."""
        if isinstance(news, Listing):
            self.listings.append(news)
        else:
            self.changes += news

    async def until_seen(self, revision: int) -> None:
        """Wait until the watcher has delivered the change at `revision`."""
        await until_async(lambda: revision in [change.mod_revision for change in self.changes])

    async def until_listed(self, times: int) -> None:
        """Wait until the watcher has listed the keys `times` times."""
        await until_async(lambda: len(self.listings) >= times)


# --- Requests ---------------------------------------------------------------------------------


async def test_etcd_transaction_runs_the_branch_selected_by_its_guards(
    world: SessionHarness,
) -> None:
    """An etcd transaction runs its success branch if its comparisons hold, else its failure one."""
    key = world.keys.events + "x"
    first = await world.etcd_client.transact((Unchanged(key, 0),), (Put(key, b"1"), Get(key)))
    assert first.succeeded
    assert first.found[key].value == b"1"
    assert first.found[key].mod_revision == first.revision
    again = await world.etcd_client.transact((Unchanged(key, 0),), (Put(key, b"2"),), (Get(key),))
    assert not again.succeeded
    assert again.found[key].value == b"1"


async def test_etcd_put_with_a_revoked_lease_raises_lease_gone(world: SessionHarness) -> None:
    lease, _ = await world.etcd_client.grant(5)
    await world.etcd_client.revoke(lease)
    with pytest.raises(LeaseGone):
        await world.etcd_client.put(world.keys.events + "x", b"1", lease)


async def test_etcd_put_raises_unavailable_if_no_member_is_reachable() -> None:
    etcd_client = EtcdClient(free_addresses(3), DEADLINE_MS)
    with pytest.raises(Unavailable):
        await etcd_client.put("/kessai/nobody/x", b"1")
    await etcd_client.close()


@pytest.mark.soak(ci=True)
async def test_etcd_put_to_a_paused_member_has_unknown_outcome_and_causes_failover(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    """A write to a frozen etcd server raises `OutcomeUnknown`; the next one uses another server."""
    asleep = etcd.a_follower()
    etcd_client = EtcdClient(etcd.from_member(asleep), DEADLINE_MS)
    key = world.keys.events + "x"
    await etcd_client.put(key, b"1")
    etcd.pause(asleep)
    with pytest.raises(OutcomeUnknown):
        await etcd_client.put(key, b"2")
    await etcd_client.put(key, b"3")
    assert etcd_client.endpoint != etcd.endpoints[asleep]
    await etcd_client.close()


@pytest.mark.soak(ci=True)
async def test_read_fails_over_from_a_paused_etcd_member(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    asleep = etcd.a_follower()
    etcd_client = EtcdClient(etcd.from_member(asleep), DEADLINE_MS)
    await etcd_client.put(world.keys.events + "x", b"1")
    etcd.pause(asleep)
    listing = await etcd_client.list(world.keys.prefix)
    assert [pair.value for pair in listing.pairs] == [b"1"]
    await etcd_client.close()


@pytest.mark.soak(ci=True)
async def test_committed_etcd_write_has_unknown_outcome_if_its_response_is_lost(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    key = world.keys.events + "x"
    async with Relay(etcd.endpoints[0]) as relay:
        etcd_client = EtcdClient(
            [relay.endpoint], DEADLINE_MS
        )  # it turns from a slow one to others
        await etcd_client.put(key, b"1")
        relay.drop_responses()
        with pytest.raises(OutcomeUnknown):
            await etcd_client.transact((), (Put(key, b"2"),))
        outcome = await world.etcd_client.transact((), (Get(key),))
        assert outcome.found[key].value == b"2"
        await etcd_client.close()


@pytest.mark.soak
async def test_write_fails_in_bounded_time_if_etcd_has_no_quorum(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    await world.etcd_client.put(world.keys.events + "x", b"1")
    etcd.kill(0)
    etcd.kill(1)
    for _ in range(3):
        with pytest.raises(EtcdRequestError):
            async with asyncio.timeout(PATIENCE_S):
                await world.etcd_client.put(world.keys.events + "x", b"2")
    etcd.heal()
    async with asyncio.timeout(PATIENCE_S):
        await world.etcd_client.list(world.keys.prefix)


# --- Versions ---------------------------------------------------------------------------------


@asynccontextmanager
async def fake_etcd_member(version: str) -> AsyncIterator[str]:
    """Run a server that reports only its etcd version, and yield its endpoint."""
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    # StatusResponse.version is field 2, a string.
    answer = b"\x12" + bytes([len(version)]) + version.encode()

    async def status(request: bytes, context: object) -> bytes:
        """Respond to etcd's Status call with the configured version."""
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
    async with fake_etcd_member(version) as endpoint:
        etcd_client = EtcdClient([endpoint], DEADLINE_MS)
        with pytest.raises(UnsupportedVersion, match=rf"{endpoint}.*{re.escape(version)}"):
            await etcd_client.check_versions()
        await etcd_client.close()


@pytest.mark.parametrize("version", ["3.5.16", "3.5.30", "3.6.0", "4.0.0"])
async def test_supported_etcd_version_is_accepted(version: str) -> None:
    async with fake_etcd_member(version) as endpoint:
        etcd_client = EtcdClient([endpoint], DEADLINE_MS)
        await etcd_client.check_versions()
        await etcd_client.close()


async def test_client_skips_an_etcd_member_with_an_unsupported_version(etcd: EtcdCluster) -> None:
    async with fake_etcd_member("3.4.23") as endpoint:
        etcd_client = EtcdClient([endpoint, etcd.endpoints[0]], DEADLINE_MS)
        await etcd_client.list("/kessai/none/")
        assert etcd_client.endpoint == etcd.endpoints[0]
        await etcd_client.close()


# --- Turning from a member that cannot serve to one that does ---------------------------------

PATIENT_MS = 8000
"""A member is left after an eighth of it: long enough for one that a busy machine keeps waiting."""


@asynccontextmanager
async def with_health_checks(etcd_client: EtcdClient) -> AsyncIterator[EtcdClient]:
    """Run the client's health checks during the block, then close it."""
    etcd_client.set_health_checks(True)
    tending = asyncio.ensure_future(etcd_client.run_health_checks())
    try:
        async with asyncio.timeout(PATIENCE_S):
            yield etcd_client
    finally:
        tending.cancel()
        await etcd_client.close()


@pytest.mark.soak
async def test_client_proactively_leaves_an_etcd_member_that_lost_its_leader(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    # Half of another etcd stands for a member on the wrong side of a cut: it is up and takes
    # connections, and has no leader.
    with EtcdCluster(tmp_path, size=2) as cut_off:
        lost = cut_off.endpoints[0]
        async with with_health_checks(
            EtcdClient([lost, *etcd.endpoints], PATIENT_MS)
        ) as etcd_client:
            await etcd_client.put("/kessai/turning/x", b"1")
            assert etcd_client.endpoint == lost
            cut_off.kill(1)
            await until_async(lambda: etcd_client.endpoint != lost)
            await etcd_client.put("/kessai/turning/x", b"2")
            assert etcd_client.endpoint in etcd.endpoints


@pytest.mark.soak(ci=True)
async def test_etcd_watch_stream_ends_when_the_client_fails_over_to_another_member(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    """An etcd watch on a frozen server raises `Unavailable` once the client switches servers."""
    asleep = etcd.a_follower()
    async with with_health_checks(EtcdClient(etcd.from_member(asleep), PATIENT_MS)) as etcd_client:
        await etcd_client.list(world.keys.events)
        stream = await etcd_client.watch(world.keys.events, 0)
        assert await stream.read(PATIENCE_S) == ()
        etcd.pause(asleep)
        with pytest.raises(Unavailable, match="switched to another member"):
            await stream.read(PATIENCE_S)
        stream.close()
        assert etcd_client.endpoint != etcd.endpoints[asleep]


@pytest.mark.soak(ci=True)
async def test_configuration_change_succeeds_after_failover_from_a_paused_etcd_member(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    _, revision = await world.configure("a", "b")
    a = await world.replica("a")
    won = await a.campaigns("t1", 0, revision)
    assert isinstance(won, Won)
    silent = a.etcd_client.endpoint
    a.session.set_health_checks(True)
    etcd.pause(etcd.endpoints.index(silent))
    await until_async(lambda: a.etcd_client.endpoint != silent)
    smaller = won.configuration.with_set(SITE, [a.me])
    outcome = await a.changes(1, won.epoch, revision, smaller)
    assert isinstance(outcome, GuardPassed)
    assert a.all(GuardUnknown) == []


# --- The watch --------------------------------------------------------------------------------


@pytest.mark.soak
async def test_watch_delivers_each_event_once_while_etcd_members_are_killed_and_paused(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    clients = [EtcdClient(etcd.from_member(n), DEADLINE_MS) for n in range(3)]
    followers = [RecordingWatcher(etcd_client, world.keys.events) for etcd_client in clients]
    for follower in followers:
        await follower.until_listed(1)

    async def write(some: int) -> None:
        """Write `some` numbered keys to etcd, ignoring failed requests."""
        for _ in range(some):
            with suppress(EtcdRequestError):  # perhaps written, perhaps not: etcd says at the end
                await world.etcd_client.put(f"{world.keys.events}{next(numbers)}", b"x")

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
    last = await world.etcd_client.put(f"{world.keys.events}last", b"x")
    written = (await world.etcd_client.list(world.keys.events)).pairs
    assert len(written) > 100
    for follower in followers:
        await follower.until_seen(last)
        follower.task.cancel()
        delivered = [(change.key, change.mod_revision) for change in follower.changes]
        assert delivered == sorted(
            ((pair.key, pair.mod_revision) for pair in written), key=lambda one: one[1]
        )
        assert len(follower.listings) == 1, "it should have resumed, not begun again"
    for etcd_client in clients:
        await etcd_client.close()


async def test_idle_etcd_watch_gets_progress_notifications_but_no_earlier_events(
    world, monkeypatch
):
    requests, send = [], WatchStream.open

    async def spy(stream, create, within_s):
        """Record the request that opens a watch, then send it."""
        requests.append(create)
        await send(stream, create, within_s)

    monkeypatch.setattr(WatchStream, "open", spy)
    revision = await world.etcd_client.put(world.keys.events + "old", b"x")
    stream = await world.etcd_client.watch(world.keys.events, revision + 1)
    for _ in range(4):
        assert await stream.read(PATIENCE_S) == ()
        await stream.request_progress(PATIENCE_S)
    stream.close()
    assert requests[0].start_revision <= revision  # matters from etcd 3.5.22 on


async def test_etcd_client_lists_keys_whose_values_total_over_four_mebibytes(etcd):
    async with with_health_checks(EtcdClient(etcd.endpoints, PATIENT_MS)) as etcd_client:
        for number in range(5):
            await etcd_client.put(f"/large/{number}", bytes(1_000_000))
        assert len((await etcd_client.list("/large/")).pairs) == 5


async def test_etcd_out_of_space_is_reported_once_and_causes_no_member_failover(etcd):
    reports = []
    async with with_health_checks(EtcdClient(etcd.endpoints, PATIENT_MS)) as etcd_client:
        etcd_client.on_full = reports.append
        with nospace(etcd.endpoints[0]):
            for _ in range(2):
                with pytest.raises(OutcomeUnknown, match="NOSPACE"):
                    await etcd_client.put("/full", b"x")
                assert etcd_client.endpoint == etcd.endpoints[0]
    (report,) = reports
    assert "database space exceeded" in report


async def test_etcd_watcher_lists_the_keys_again_after_compaction(
    world: SessionHarness, etcd: EtcdCluster
) -> None:
    async with Relay(etcd.endpoints[0]) as relay:
        etcd_client = EtcdClient([relay.endpoint], DEADLINE_MS)
        follower = RecordingWatcher(etcd_client, world.keys.events)
        await follower.until_listed(1)
        first = await world.etcd_client.put(world.keys.events + "1", b"x")
        await follower.until_seen(first)
        relay.drop_responses()
        await world.etcd_client.put(world.keys.events + "2", b"x")
        last = await world.etcd_client.put(world.keys.events + "3", b"x")
        etcd.compact(last)
        relay.hang_up()
        await follower.until_listed(2)
        assert {pair.key for pair in follower.listings[1].pairs} == {
            world.keys.events + name for name in "123"
        }
        after = await world.etcd_client.put(world.keys.events + "4", b"x")
        await follower.until_seen(after)
        assert [change.mod_revision for change in follower.changes] == [first, after]
        follower.task.cancel()
        await etcd_client.close()


# --- The lease --------------------------------------------------------------------------------


class RecordingLeaseKeeper:
    """A lease keeper, with the grants and expiries that it reported."""

    def __init__(self, etcd_client: EtcdClient, ttl_s: int) -> None:
        self.granted: list[int] = []
        self.gone: list[int] = []
        self.keeper = LeaseKeeper(etcd_client, ttl_s, self.granted.append, self.gone.append)
        self.task = asyncio.ensure_future(self.keeper.run())

    async def until_granted(self, times: int) -> None:
        """Wait until etcd has granted `times` leases."""
        await until_async(lambda: len(self.granted) >= times)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("fault", [pytest.param("kill", marks=pytest.mark.soak), "pause"])
async def test_lease_survives_the_failure_of_the_etcd_member_that_renewed_it(
    etcd: EtcdCluster, fault: str
) -> None:
    first = etcd.a_follower()
    etcd_client = EtcdClient(etcd.from_member(first), DEADLINE_MS)
    holder = RecordingLeaseKeeper(etcd_client, 2)
    await holder.until_granted(1)
    getattr(etcd, fault)(first)
    await asyncio.sleep(3)
    assert holder.granted == [holder.keeper.lease]
    assert etcd_client.endpoint != etcd.endpoints[first]
    holder.task.cancel()
    await etcd_client.close()


async def test_etcd_lease_reported_as_expired_is_replaced_immediately(
    world: SessionHarness,
) -> None:
    holder = RecordingLeaseKeeper(world.etcd_client, 600)  # a renewal would be 200 s away
    await holder.until_granted(1)
    holder.keeper.report_expired(holder.keeper.lease)
    await holder.until_granted(2)
    assert holder.gone == holder.granted[:1]
    holder.task.cancel()
