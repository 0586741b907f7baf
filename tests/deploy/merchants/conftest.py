"""A real node behind its control API in the test's process, and a local receiver."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest
from msgspec.structs import replace

from deploy.merchants.leader import LeaderConnection
from deploy.topology import Site
from loadtest.drills.steps.renewal.receiver import LocalReceiver
from node.api import control
from node.api.server import build_server, listen
from tests.deploy import small
from tests.node.driver.alone import leading
from tests.node.postgres.nodes import serving
from tests.waiting import LIMIT_S


class NodeHarness:
    def __init__(self, engine, topology):
        self.engine, self.topology = engine, topology
        self.leader = LeaderConnection(lambda: topology.control_endpoints)

    async def call(self, work):
        return await asyncio.to_thread(self.leader.call, work, LIMIT_S)


@asynccontextmanager
async def served(engine):
    topology = small.topology()
    topology = replace(topology, sites=(Site("a", topology.nodes[:1]),))
    server = build_server(
        [control.build_handler(engine)], services=[], health=None, message_bytes=65536
    )
    listen(server, topology.nodes[0].peers)
    await server.start()
    harness = NodeHarness(engine, topology)
    try:
        with closing(harness.leader):
            yield harness
    finally:
        await server.stop(None)


@pytest.fixture(params=["embedded", "postgres"])
def starting(request, tmp_path):
    if request.param == "postgres":
        return serving(request.getfixturevalue("database"))
    return leading(tmp_path / "node", eviction_ms=600_000)


@pytest.fixture
async def harness(starting):
    async with starting as engine, served(engine) as made:
        yield made


@pytest.fixture
def receiver(tmp_path):
    made = LocalReceiver(tmp_path)
    with made.listening():
        yield made
