"""Long-lived connections to a node use the new certificates after the cluster CA is replaced."""

import asyncio
from contextlib import closing

import grpc.aio
import pytest_asyncio

from coordinator.monitor.probe import GrpcProbeChannel
from coordinator.records import PROBE_KEY, Reach
from coordinator.tls import connections as tls
from coordinator.tls.names import Role
from deploy.clusters.node_client import StatusPoll
from deploy.tls import certificates
from deploy.topology import Endpoint, find
from node.api import control
from node.api.access import Access
from node.api.settlement import SettlementService
from tests.coordinator.tls.test_connections import replace_authorities
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import CountingObserver
from tests.waiting import LIMIT_S

TOPOLOGY = find("one-site-3node")


@pytest_asyncio.fixture
async def node(tmp_path, monkeypatch):
    """The address of a node that checks its caller's certificate against the current CAs."""
    monkeypatch.setattr(tls, "RELOAD_S", 0)
    certificates.create(tmp_path, TOPOLOGY)
    own, engine = tls.Credentials(tmp_path / "a1"), FakeEngine()
    settlement = SettlementService(engine, CountingObserver(), stream_requests=1)
    server = grpc.aio.server(
        handlers=(settlement.handler(), control.build_handler(engine)), interceptors=(Access(own),)
    )
    port = server.add_secure_port("127.0.0.1:0", own.server())
    await server.start()
    yield f"127.0.0.1:{port}"
    await server.stop(None)


async def test_coordinator_probe_is_served_after_the_ca_is_replaced(node, tmp_path):
    def issue():
        return certificates.issue(tmp_path, TOPOLOGY.cluster, Role.COORDINATOR, "ca")

    channel = GrpcProbeChannel(node, tls.Credentials(issue()))
    try:
        assert (await channel.inquire(PROBE_KEY, LIMIT_S)).reach is Reach.SERVES
        replace_authorities(tmp_path)
        issue()
        assert (await channel.inquire(PROBE_KEY, LIMIT_S)).reach is Reach.SERVES
    finally:
        await channel.close()


async def test_status_poll_gets_a_status_after_the_ca_is_replaced(node, tmp_path):
    endpoint = Endpoint(node, tls.Credentials(tmp_path / "watcher"))
    with closing(StatusPoll({"a1": endpoint})) as poll:
        assert (await asyncio.to_thread(poll.ask, LIMIT_S))["a1"]
        replace_authorities(tmp_path)
        assert (await asyncio.to_thread(poll.ask, LIMIT_S))["a1"]
        assert poll.refusals == {}
