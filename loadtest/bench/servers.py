"""The no-op that settlements are compared with: one prepared reply, on stock grpc.aio.

`python -m loadtest.bench.servers HOST:PORT` prints its port once it listens.
"""

import asyncio
import sys
from typing import Any, Final

import grpc
import grpc.aio
import uvloop

from kessai_wire import settlement_pb2 as pb
from node.api.server import build_server, listen

MESSAGE_BYTES: Final = 65536

SERVICE: Final = pb.DESCRIPTOR.services_by_name["Settlement"].full_name

REPLY: Final = pb.SettleReply(
    idempotency_key="BENCH-000.20261123.000001.0200",
    outcome=pb.OUTCOME_APPROVED,
    response_code="00",
    rrn="632700000001",
    approval_code="A1B2C3",
    state=pb.TRANSACTION_STATE_CAPTURED,
    settled_at_ms=1_795_400_000_000,
    index=123_456,
)
"""A reply of the same size as a real one."""

Context = grpc.aio.ServicerContext[Any, Any]


async def settle(request: pb.SettleRequest, context: Context) -> pb.SettleReply:
    """Answer a Settle call with a fixed approval, as the benchmark's no-op baseline."""
    return REPLY


async def settle_stream(requests: object, context: Context) -> None:
    """Answer each streamed request with a fixed approval, as the no-op baseline."""
    while isinstance(request := await context.read(), pb.SettleStreamRequest):
        await context.write(pb.SettleStreamReply(request_id=request.request_id, reply=REPLY))


def echo() -> grpc.GenericRpcHandler:
    """Return no-op gRPC handlers for the settlement service's Settle and SettleStream."""
    return grpc.method_handlers_generic_handler(
        SERVICE,
        {
            "Settle": grpc.unary_unary_rpc_method_handler(
                settle, pb.SettleRequest.FromString, pb.SettleReply.SerializeToString
            ),
            "SettleStream": grpc.stream_stream_rpc_method_handler(
                settle_stream,
                pb.SettleStreamRequest.FromString,
                pb.SettleStreamReply.SerializeToString,
            ),
        },
    )


async def serve(handlers: grpc.GenericRpcHandler, address: str) -> None:
    """Run a gRPC server, print its port, and stop when standard input closes."""
    server = build_server(
        (handlers,), services=(SERVICE,), health=None, message_bytes=MESSAGE_BYTES
    )
    port = listen(server, address)
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(0)


def main(address: str) -> None:
    """Run the no-op gRPC server that is the benchmark's reference."""
    uvloop.run(serve(echo(), address))


if __name__ == "__main__":
    main(*sys.argv[1:])
