"""From a node's settings, through ListNodes, to the client's directory."""

import asyncio
from unittest.mock import Mock

import grpc.aio
import pytest

from kessai_client.discovery import discover
from kessai_client.endpoints import Directory
from kessai_client.transport import ChannelPool
from node.api.settlement import SettlementService
from node.settings import Peer
from tests.ports import free_addresses


@pytest.fixture
async def serve():
    servers = []

    async def serve(address, nodes, cluster_id="c1"):
        engine = Mock(status=lambda: Mock(cluster_id=cluster_id))
        service = SettlementService(engine, Mock(), nodes=nodes)
        servers.append(grpc.aio.server(handlers=[service.handler()]))
        servers[-1].add_insecure_port(address)
        await servers[-1].start()

    yield serve
    for server in servers:
        await server.stop(None)


async def discovered(seed):
    with ChannelPool() as channels:
        return await asyncio.to_thread(discover, (seed,), channels, 60_000)


async def test_discovery_returns_sites_and_alternative_addresses_and_keeps_the_seed(serve):
    """Node discovery returns each node's site and addresses, after the one the user gave."""
    seed, a1, b1 = free_addresses(3)
    nodes = [Peer("b1", "b", "", b1), Peer("a1", "a", "", a1, paths=("127.0.0.2", "::1"))]
    for address in (seed, a1):
        await serve(address, nodes)
    port = a1.rpartition(":")[2]
    paths = {a1: (f"127.0.0.2:{port}", f"[::1]:{port}")}
    assert await discovered(seed) == Directory((seed, a1, b1), {a1: "a", b1: "b"}, paths)


async def test_discovery_keeps_only_the_seed_if_the_listed_nodes_are_unreachable(serve):
    """If the nodes' own addresses are unreachable, the given address is treated as a proxy."""
    seed, a1 = free_addresses(2)
    await serve(seed, [Peer("a1", "a", "", a1)])
    assert await discovered(seed) == Directory((seed,), proxied=True)


@pytest.mark.parametrize(
    ("name", "ids", "proxied"),
    [
        ("a", ("c1", "c2"), True),
        ("a", ("c1", ""), True),
        ("a", ("", "c1"), False),
        ("a", ("", ""), False),
        ("b", ("", ""), True),
    ],
)
async def test_cluster_is_identified_by_its_id_or_else_its_nodes(serve, name, ids, proxied):
    """Discovery detects a node address that leads to another cluster, by id or by node list."""
    seed, node = free_addresses(2)
    await serve(seed, [Peer("a1", "a", "", node)], ids[0])
    await serve(node, [Peer(f"{name}1", name, "", node)], ids[1])
    assert (await discovered(seed)).proxied == proxied
