"""The placement of etcd's leader, on a real etcd."""

import asyncio
from itertools import pairwise

import grpc.aio
import pytest
import pytest_asyncio
from msgspec.structs import replace

from coordinator.etcd import leader_placement
from coordinator.etcd.leader_placement import Candidate, LeaderPlacement, choose_leader
from deploy.clusters import etcd_health
from deploy.local.processes import ProcessCluster
from deploy.operations import etcd_auth
from deploy.operations.etcd_leader import place_etcd_leader
from deploy.operations.site_switch import switch
from deploy.tls import certificates
from tests.deploy import small
from tests.etcd_cluster import post
from tests.waiting import until, until_async


def always(wanted):
    return lambda: wanted


@pytest.fixture
def events():
    return []


@pytest_asyncio.fixture
async def placement(etcd, events):
    made = LeaderPlacement(etcd.endpoints, "/any", 5_000, None, lambda kind, _: events.append(kind))
    yield made
    await made.close()


@pytest.mark.parametrize(
    ("witness_ms", "standby_ms", "chosen"),
    [(1, 8, "witness"), (20, 8, "witness"), (40, 40, "witness"), (30, 8, "standby")],
)
def test_witness_leads_unless_it_is_distant(witness_ms, standby_ms, chosen):
    witness = Candidate("witness", 1, witness_ms / 1000)
    assert choose_leader([witness, Candidate("standby", 2, standby_ms / 1000)]).endpoint == chosen


@pytest.mark.asyncio
async def test_leader_moves_to_the_wanted_member_and_is_then_left_alone(etcd, placement, events):
    for moves in (1, 2):  # the second as after a site switch
        target = etcd.a_follower()
        assert await placement.place(always((etcd.endpoints[target],)))
        await until_async(lambda target=target: etcd.leader() == target)
        etcd.wait_until_healthy()
        assert not await placement.place(always((etcd.endpoints[target],)))
        assert events == ["etcd-leader-moved"] * moves


@pytest.mark.asyncio
@pytest.mark.parametrize(("slow", "leader"), [((2,), 1), ((1,), 2), ((1, 2), 0), ((0, 1, 2), 2)])
async def test_leader_is_placed_on_a_fast_disk_if_there_is_one(
    etcd, placement, monkeypatch, slow, leader
):
    monkeypatch.setattr(leader_placement, "DISTANT_S", 60)
    wanted = always((etcd.endpoints[2], etcd.endpoints[1]))
    assert await placement.place(wanted, frozenset(etcd.endpoints[each] for each in slow))
    await until_async(lambda: etcd.leader() == leader)


async def move_by_hand(etcd, target):
    member_id = post(etcd.endpoints[target], "maintenance/status")["header"]["member_id"]
    post(etcd.endpoints[etcd.leader()], "maintenance/transfer-leadership", targetID=member_id)
    await until_async(lambda: etcd.leader() == target)
    etcd.wait_until_healthy()


@pytest_asyncio.fixture
async def at_witness(etcd, placement):
    """Place the leader on the last member."""
    wanted = always((etcd.endpoints[2],))
    await placement.place(wanted)
    await until_async(lambda: etcd.leader() == 2)
    etcd.wait_until_healthy()
    assert not await placement.place(wanted)
    return wanted


@pytest.mark.soak(ci=True)
@pytest.mark.asyncio
async def test_leader_returns_after_a_move_by_hand(etcd, placement, at_witness):
    await move_by_hand(etcd, 0)
    assert await placement.place(at_witness)
    await until_async(lambda: etcd.leader() == 2)


@pytest.mark.soak(ci=True)
@pytest.mark.asyncio
async def test_leader_returns_after_an_election(etcd, placement, at_witness):
    etcd.kill(2)
    await until_async(lambda: etcd_health.leader(etcd.members))
    etcd.heal()
    assert await placement.place(at_witness)
    await until_async(lambda: etcd.leader() == 2)


@pytest.mark.asyncio
async def test_leader_that_is_in_place_is_not_moved(etcd, placement, events):
    leader = etcd.leader()
    await placement.place(always((etcd.endpoints[leader],)))
    assert (etcd.leader(), events) == (leader, [])


@pytest.mark.asyncio
async def test_leader_does_not_move_to_a_member_that_is_down_or_unknown(etcd, placement, events):
    leader, target = etcd.leader(), etcd.a_follower()
    etcd.kill(target)
    for wanted in ((etcd.endpoints[target],), ("127.0.0.1:1",), ()):
        assert not await placement.place(always(wanted))
    assert (etcd.leader(), events) == (leader, [])


@pytest.mark.asyncio
async def test_move_is_abandoned_if_a_failover_begins_meanwhile(etcd, placement):
    leader = etcd.leader()
    assert not await placement.place([(), (etcd.endpoints[etcd.a_follower()],)].pop)
    assert etcd.leader() == leader


@pytest.mark.asyncio
async def test_refused_move_is_tried_again_but_reported_once(etcd, placement, events, monkeypatch):
    async def deny(*_, **__):
        raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, (), (), "timed out")

    wanted = (etcd.endpoints[etcd.a_follower()],)
    with monkeypatch.context() as patch:
        patch.setattr(placement, "_move_to", deny)
        assert await placement.place(always(wanted))
        assert await placement.place(always(wanted))
    await placement.place(always(wanted))
    assert events == ["etcd-leader-not-moved", "etcd-leader-moved"]


@pytest.mark.asyncio
async def test_operator_is_asked_once_and_only_if_the_leader_is_out_of_place(
    etcd, placement, events, monkeypatch
):
    async def deny(*_, **__):
        raise grpc.aio.AioRpcError(grpc.StatusCode.PERMISSION_DENIED, (), (), "permission denied")

    monkeypatch.setattr(placement, "_move_to", deny)
    for member, expected in ((etcd.leader(), []), (etcd.a_follower(), ["etcd-leader-not-moved"])):
        for _ in range(2):
            await placement.place(always((etcd.endpoints[member],)))
        assert events == expected


@pytest.mark.asyncio
async def test_advice_admits_that_etcd_hides_its_leader(etcd, placement, monkeypatch):
    async def deny(*_, **__):
        raise grpc.aio.AioRpcError(grpc.StatusCode.PERMISSION_DENIED, (), (), "permission denied")

    target = await placement._measure(etcd.endpoints[etcd.leader()])
    monkeypatch.setattr(placement._members[target.endpoint].maintenance, "Status", deny)
    assert (await placement._advise_operator(target)).startswith("cannot tell")


@pytest.mark.asyncio
async def test_moves_that_do_not_last_become_rarer(placement, monkeypatch):
    slept_s, moves_s = [], []

    async def sleep(seconds):
        slept_s.append(seconds)

    async def place(*_):
        moves_s.append(sum(slept_s))
        if len(moves_s) == 14:
            raise asyncio.CancelledError
        return True

    monkeypatch.setattr(placement, "place", place)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(asyncio.CancelledError):
        await placement.run(tuple)
    gaps_s = [int(after - before) for before, after in pairwise(moves_s)]
    assert (gaps_s[:4], gaps_s[-2:]) == ([1, 2, 4, 8], [600, 600])


@pytest.mark.soak
def test_coordinators_return_the_leader_to_the_witness_also_after_a_switch(tmp_path):
    with ProcessCluster(small.two_sites(), tmp_path, owned=True) as cluster:
        cluster.start()
        until(lambda: cluster.etcd_leader() == "e3")
        switch(cluster.topology, "b", by="test")
        cluster.kill(["e3"])
        until(lambda: cluster.etcd_leader() in ("e1", "e2"))
        cluster.start(["e3"])
        until(lambda: cluster.etcd_leader() == "e3")
        cluster.stop(["e3"])  # it hands over without an election
        cluster.start(["e3"])
        until(lambda: cluster.etcd_leader() == "e3")


@pytest.mark.soak
def test_operator_places_the_leader_when_etcd_checks_permissions(tmp_path):
    topology = replace(small.two_sites(), tls=str(tmp_path / "tls"), coordinators=())
    certificates.create(tmp_path / "tls", topology)
    with ProcessCluster(topology, tmp_path / "cluster", owned=True) as cluster:
        cluster.start()
        etcd_auth.enable(cluster.topology)
        cluster.kill(["e3"])
        until(lambda: cluster.etcd_leader() in ("e1", "e2"))
        reported = []
        place_etcd_leader(cluster.topology, reported.append)
        assert not reported
        cluster.start(["e3"])
        until(lambda: place_etcd_leader(cluster.topology, reported.append) or reported)
        until(lambda: cluster.etcd_leader() == "e3")
