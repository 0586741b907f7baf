"""Builds a node's gRPC servers and sets their transport options.

A node has a payment port and a control port. Both offer health checks and reflection.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection

from kessai_wire.keepalive import keepalive_options
from node.api.access import Access
from node.api.handshakes import HandshakeQueue
from node.api.health import Health
from node.api.port_sockets import PEER_TIMEOUT_MS
from node.api.rpc import RpcServer
from node.api.shedding import AdmissionQueue


def deserializer[Request: Message](message: type[Request]) -> Callable[[bytes], Request | None]:
    """Return a function that parses bytes as protobuf `message`, giving None if malformed.

    The handler can then report the malformed request.
    """

    def parse_or_none(raw: bytes) -> Request | None:
        """Parse a protobuf message, or return None if the bytes are malformed."""
        try:
            return message.FromString(raw)
        except DecodeError:
            return None

    return parse_or_none


class ListenError(RuntimeError):
    """The address cannot be listened on; the message names it."""


_OPTIONS: Final = (
    # With it on, a second node on the same address would silently take half the calls.
    ("grpc.so_reuseport", 0),
    # After a failover all terminals call at once. gRPC would cancel some of the calls that wait
    # past 1,000, all past 3,000, and any that has waited 30 s; our own bounds tell a terminal what
    # to do, and its own deadline ends the call.
    ("grpc.server.max_pending_requests", 100_000),
    ("grpc.server.max_pending_requests_hard_limit", 200_000),
    ("grpc.server_max_unrequested_time_in_server", 3600),
    # By default gRPC hands a connection to another thread after every 32 new calls.
    ("grpc.http2.max_requests_per_read", 1024),
    # Nothing reads these statistics, which gRPC keeps for every connection.
    ("grpc.enable_channelz", 0),
    # Frees the streams of clients whose host has disappeared.
    *keepalive_options(interval_ms=20_000, timeout_ms=PEER_TIMEOUT_MS),
    # Clients may ping a quiet connection once a second; gRPC's default is once in five minutes.
    ("grpc.http2.min_ping_interval_without_data_ms", 500),
    ("grpc.keepalive_permit_without_calls", 1),
)


def build_server(
    handlers: Sequence[grpc.GenericRpcHandler],
    *,
    services: Iterable[str],
    health: Health | None,
    message_bytes: int,
    access: Access | None = None,
    admission: AdmissionQueue[Any] | None = None,
    handshakes: HandshakeQueue | None = None,
) -> grpc.aio.Server:
    """Build an unstarted gRPC server with the given handlers, reflection and health checks.

    The health service is added only if `health` is given.

    `services` are full names ("kessai.settlement.v1.Settlement"). `message_bytes` bounds one
    incoming message (RESOURCE_EXHAUSTED). With `admission` the server sheds load, and uses
    `handshakes`; without, it is grpcio's stock one. Call `listen`, then `start()`.
    """
    options = (*_OPTIONS, ("grpc.max_receive_message_length", message_bytes))
    if admission is None:
        server = grpc.aio.server(options=options, interceptors=[access] if access else None)
    else:
        server = RpcServer(options, admission, access.wrap_handler if access else None, handshakes)
    server.add_generic_rpc_handlers(tuple(handlers))
    names = [*services, reflection.SERVICE_NAME]
    if health is not None:
        server.add_generic_rpc_handlers((health.handler(),))
        names.append(health_pb2.DESCRIPTOR.services_by_name["Health"].full_name)
    reflection.enable_server_reflection(names, server)
    return server


def listen(
    server: grpc.aio.Server, address: str, credentials: grpc.ServerCredentials | None = None
) -> int:
    """Bind `host:port` (port 0: any) and return the bound port. Raises `ListenError`."""
    try:
        if credentials is not None:
            return server.add_secure_port(address, credentials)
        return server.add_insecure_port(address)
    except (RuntimeError, OSError, ValueError) as problem:
        raise ListenError(
            f"{address}: cannot listen; the port is in use or the address is not local"
        ) from problem
