"""A connection is replaced if its pings go unanswered, although TCP acknowledges them."""

import asyncio
from contextlib import closing, suppress

import grpc
import pytest

from kessai_client import wire
from kessai_wire import settlement_pb2 as pb
from kessai_wire import settlement_pb2_grpc as rpc
from tests.ports import free_port


class Node(rpc.SettlementServicer):
    async def ListNodes(self, request, context):
        return pb.ListNodesReply()


async def call_through_a_stalled_proxy():
    server, port, is_stalled = grpc.aio.server(), free_port(), False
    rpc.add_SettlementServicer_to_server(Node(), server)
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()

    async def pump(source, target):
        with closing(target), suppress(ConnectionError):
            while data := await source.read(65536):
                if not is_stalled:
                    target.write(data)

    async def forward(reader, writer):
        back_reader, back_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(pump(reader, back_writer), pump(back_reader, writer))

    proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
    address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    try:
        async with grpc.aio.insecure_channel(address, wire.CHANNEL_OPTIONS) as channel:
            stub = rpc.SettlementStub(channel)
            await stub.ListNodes(pb.ListNodesRequest(), wait_for_ready=True)
            is_stalled = True
            # Shorter than gRPC's own ping timeout, which is a minute.
            return await stub.ListNodes(pb.ListNodesRequest(), timeout=45).code()
    finally:
        proxy.close()
        await server.stop(0)


@pytest.mark.soak(ci=True)
def test_call_through_a_stalled_proxy_fails_before_its_deadline():
    assert asyncio.run(call_through_a_stalled_proxy()) is grpc.StatusCode.UNAVAILABLE
