"""Finding a peer with a link to an acquirer, through its health service."""

from contextlib import AsyncExitStack

import grpc.aio
import pytest

from kessai_wire.control_pb2 import NodeStatus
from node.api import linked_peers
from node.api.health import payment_health
from tests.ports import free_addresses
from tests.waiting import LIMIT_S


def status(state, *, serving=True):
    return NodeStatus(serving=serving, acquirers=[{"name": "cards", "state": state}])


@pytest.mark.parametrize("has_linked_peer", [True, False])
async def test_Q10_only_a_serving_peer_whose_link_is_up_is_found(monkeypatch, has_linked_peer):
    monkeypatch.setattr(linked_peers, "TIMEOUT_S", LIMIT_S)
    peers = [
        payment_health(lambda: status("up")),  # as in an earlier release
        payment_health(lambda: status("down"), ["cards"]),
        payment_health(lambda: status("not-responding"), ["cards"]),
        payment_health(lambda: status("up", serving=False), ["cards"]),
        payment_health(lambda: status("up" if has_linked_peer else "down"), ["cards"]),
    ]
    stopped, *addresses = free_addresses(1 + len(peers))
    async with AsyncExitStack() as cleanup:
        for health, address in zip(peers, addresses, strict=True):
            server = grpc.aio.server(handlers=[health.handler()])
            server.add_insecure_port(address)
            await server.start()
            cleanup.push_async_callback(server.stop, None)
        finder = linked_peers.LinkedPeers([stopped, *addresses], None)
        cleanup.push_async_callback(finder.close)
        assert await finder.find("cards") == (addresses[-1] if has_linked_peer else "")
