"""A client stops redialling a stopped node once another node has answered."""

import pytest

from kessai_client.discovery import LIST_NODES, new_call
from kessai_client.endpoints import Directory
from kessai_client.transport import AsyncChannelPool, ChannelPool, run_call, run_call_async
from tests.client.test_client import PATIENT
from tests.loadtest.fake_api import FakeSettlementApi
from tests.waiting import LIMIT_S


@pytest.fixture
def call():
    with FakeSettlementApi(node_count=2, lists_nodes=True) as fake:
        fake.stop(0)
        yield new_call(
            LIST_NODES, Directory(fake.endpoints).selector(), PATIENT.with_hedging(False)
        )


def test_blocking_client_releases_the_channel_of_a_stopped_node(call):
    _, running = call.endpoints
    with ChannelPool() as pool:
        run_call(call, pool)
        assert list(pool._channels) == [running]


@pytest.mark.parametrize("in_advance", [False, True])
async def test_async_client_closes_it_unless_it_was_opened_in_advance(call, in_advance):
    stopped, running = call.endpoints
    pool = AsyncChannelPool()
    if in_advance:
        pool.connect([stopped])
    await run_call_async(call, pool, 1000 * LIMIT_S)
    assert list(pool._channels) == ([stopped, running] if in_advance else [running])
    assert not pool._discarded
    await pool.close()
