"""The payment port's gRPC server: grpcio's core, driven directly from the event loop.

`grpc.aio` queues calls where the application cannot see them, and rejecting one costs almost as
much as serving it, so it cannot shed load (docs/decisions/0006-front.md). This server runs the same
handlers behind an `AdmissionQueue`. It is the only user of grpcio's low-level binding `cygrpc`.
"""

from node.api.rpc.server import RpcServer

__all__ = ["RpcServer"]
