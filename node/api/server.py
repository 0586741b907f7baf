"""gRPC servers as this cluster wants them: what is on which port, with which options.

Two ports a node: terminals (settlement) and operators (control). Health and reflection are on both,
so grpcurl and probes work everywhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection

from kessai_wire.control_pb2 import NodeStatus
from node.api.access import Access
from node.api.rpc import RpcServer
from node.api.shedding import AdmissionQueue

Request = TypeVar("Request", bound=Message)


def reads(message: type[Request]) -> Callable[[bytes], Request | None]:
    """A deserializer of `message`; None for other bytes, so that whoever sent them is told."""

    def read(raw: bytes) -> Request | None:
        try:
            return message.FromString(raw)
        except DecodeError:
            return None

    return read


SERVICE: Final = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name

WATCH_MS: Final = 100
"""How often it is looked again, once for all who watch."""

_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING
_UNKNOWN: Final = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


def settles_or_redirects(status: NodeStatus) -> bool:
    """Is it worth sending settlements to the node that says this of itself?"""
    return status.serving or bool(status.leader_endpoint)


class Health:
    """The health service. `services` maps each full name to the question whether it serves now.

    grpc_health's own tells nobody anything while one watcher's connection is stuck.
    """

    def __init__(self, services: Mapping[str, Callable[[], bool]]) -> None:
        self._services = {"": lambda: True, **services}
        self._watchers = 0
        self._looking: asyncio.Task[None] | None = None
        self._seen: dict[str, int] = {}
        self._changed = asyncio.Event()

    def state(self, service: str) -> int:
        """The HealthCheckResponse status of `service` now; the empty name is the whole server."""
        serves = self._services.get(service)
        if serves is None:
            return int(_UNKNOWN)
        return int(_SERVING if serves() else _NOT_SERVING)

    async def check(
        self,
        request: health_pb2.HealthCheckRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> health_pb2.HealthCheckResponse:
        """One answer; NOT_FOUND for a service this server does not have."""
        state = self.state(request.service)
        if state == _UNKNOWN:
            await context.abort(
                grpc.StatusCode.NOT_FOUND, f"no service {request.service[:100]!r} here"
            )
        return health_pb2.HealthCheckResponse(status=state)

    async def watch(
        self,
        request: health_pb2.HealthCheckRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> None:
        """The state now and at every change, until the caller goes away."""
        if self._looking is None:
            self._look()
            self._looking = asyncio.get_running_loop().create_task(self._look_again())
        self._watchers += 1
        told: int | None = None
        try:
            while True:
                changed, state = self._changed, self._seen.get(request.service, int(_UNKNOWN))
                if state != told:
                    await context.write(health_pb2.HealthCheckResponse(status=state))
                    told = state
                await changed.wait()
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._looking.cancel()
                self._looking = None

    def _look(self) -> None:
        """See how every service is, and wake who watches if that is news."""
        seen = {service: self.state(service) for service in self._services}
        if seen != self._seen:
            self._seen = seen
            self._changed.set()
            self._changed = asyncio.Event()

    async def _look_again(self) -> None:
        while True:
            await asyncio.sleep(WATCH_MS / 1000)
            self._look()

    def handler(self) -> grpc.GenericRpcHandler:
        """What a server adds to offer this service."""
        read = health_pb2.HealthCheckRequest.FromString
        write = health_pb2.HealthCheckResponse.SerializeToString
        return grpc.method_handlers_generic_handler(
            SERVICE,
            {
                "Check": grpc.unary_unary_rpc_method_handler(self.check, read, write),
                "Watch": grpc.unary_stream_rpc_method_handler(self.watch, read, write),
            },
        )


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
    # A concentrator whose host vanished must not keep its stream's memory for ever.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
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
) -> grpc.aio.Server:
    """A server with these handlers, reflection for `services`, and health where given.

    `services` are full names ("kessai.settlement.v1.Settlement"). `message_bytes` bounds one
    incoming message (RESOURCE_EXHAUSTED). With `admission` the server sheds load; without, it is
    grpcio's stock one. Call `listen`, then `start()`.
    """
    options = (*_OPTIONS, ("grpc.max_receive_message_length", message_bytes))
    if admission is None:
        server = grpc.aio.server(options=options, interceptors=[access] if access else None)
    else:
        server = RpcServer(options, admission, access.guard if access else None)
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
    """Bind `host:port` (port 0: any) and say which port it became. Raises `ListenError`."""
    try:
        if credentials is not None:
            return server.add_secure_port(address, credentials)
        return server.add_insecure_port(address)
    except RuntimeError as problem:
        raise ListenError(
            f"{address}: cannot be listened on: is another process there?"
        ) from problem
