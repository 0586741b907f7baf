"""A client that has the addresses of two etcds uses the one that has replaced the other (X7)."""

from contextlib import aclosing

import pytest

from coordinator import superseded
from coordinator.etcd.client import EtcdClient
from coordinator.keyvalue import Unavailable
from tests.etcd_cluster import EtcdCluster, post
from tests.ports import free_addresses

DEADLINE_MS = 10_000
JUMP = 20


class Client(EtcdClient):
    aclose = EtcdClient.close


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    """The addresses of an earlier etcd, and of one that is `JUMP` revisions ahead."""
    with (
        EtcdCluster(tmp_path_factory.mktemp("earlier"), 1) as earlier,
        EtcdCluster(tmp_path_factory.mktemp("newer"), 1) as newer,
    ):
        for _ in range(JUMP):
            post(newer.endpoints[0], "kv/put", key="aw==")
        yield earlier.endpoints[0], newer.endpoints[0]


@pytest.fixture
def small_jump(monkeypatch):
    monkeypatch.setattr(superseded, "MAX_LAG", JUMP // 2)


@pytest.mark.soak(ci=True)
async def test_X7_new_client_avoids_a_healthy_member_of_an_earlier_etcd(endpoints, small_jump):
    async with aclosing(Client(endpoints, DEADLINE_MS)) as client:
        assert (await client.list("/")).revision < JUMP
        await client.check_versions()
        assert (await client.list("/")).revision > JUMP
        assert await client.find_superseded(10) == endpoints[:1]


async def test_client_has_no_etcd_rather_than_an_earlier_one(endpoints, small_jump):
    async with aclosing(Client([endpoints[0], *free_addresses(1)], DEADLINE_MS)) as client:
        client.note_revision(JUMP)
        with pytest.raises(Unavailable, match=endpoints[0]):
            await client.list("/")


async def test_client_leaves_an_earlier_etcd_once_it_learns_of_a_later_epoch(endpoints, small_jump):
    async with aclosing(Client(endpoints, DEADLINE_MS)) as client:
        assert (await client.list("/")).revision < JUMP
        client.note_revision(JUMP)
        assert (await client.list("/")).revision > JUMP


async def test_member_that_only_lags_is_still_used(endpoints):
    async with aclosing(Client([*endpoints, *free_addresses(1)], DEADLINE_MS)) as client:
        assert await client.find_superseded(10) == ()
        await client.list("/")
        assert client.endpoint == endpoints[0]
