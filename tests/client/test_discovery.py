"""From a node's settings, through ListNodes, to the client's directory."""

import asyncio
from unittest.mock import Mock

import grpc.aio

from kessai_client.discovery import discover
from kessai_client.endpoints import Directory
from kessai_client.transport import ChannelPool
from node.api.settlement import SettlementService
from node.settings import Peer

A1, B1 = "127.0.0.1:7101", "127.0.0.1:7111"


async def test_sites_and_paths_are_learned_and_an_unlisted_seed_is_kept():
    nodes = [Peer("b1", "b", "", B1), Peer("a1", "a", "", A1, paths=("127.0.0.2", "::1"))]
    server = grpc.aio.server(handlers=[SettlementService(Mock(), Mock(), nodes=nodes).handler()])
    seed = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        with ChannelPool() as channels:
            found = await asyncio.to_thread(discover, (seed,), channels, 60_000)
    finally:
        await server.stop(None)
    paths = {A1: ("127.0.0.2:7101", "[::1]:7101")}
    assert found == Directory((seed, A1, B1), {A1: "a", B1: "b"}, paths)
