"""The gRPC health service, and the names that the payment port reports through it."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2

from kessai_wire.control_pb2 import NodeStatus
from node.api import messages

SERVICE: Final = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name

WATCH_MS: Final = 100
"""Polling interval, shared by all Watch calls."""

_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING
_UNKNOWN: Final = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


def is_ready(status: NodeStatus) -> bool:
    """Whether the node accepts payments, or knows another node to redirect them to."""
    return status.serving or (bool(status.leader_endpoint) and status.leader != status.node)


class Health:
    """Implements grpc.health.v1. `services` maps each name to a check of whether it is serving.

    The stock servicer is not used because one stalled watcher blocks updates to all others.
    """

    def __init__(self, services: Mapping[str, Callable[[], bool]]) -> None:
        self._services = {"": lambda: True, **services}
        self._watchers = 0
        self._poller: asyncio.Task[None] | None = None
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
        """Handle a gRPC health check: return the service's status, or abort with NOT_FOUND."""
        state = self.state(request.service)
        if state == _UNKNOWN:
            await context.abort(
                grpc.StatusCode.NOT_FOUND, f"unknown service {request.service[:100]!r}"
            )
        return health_pb2.HealthCheckResponse(status=state)

    async def watch(
        self,
        request: health_pb2.HealthCheckRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> None:
        """Stream a gRPC service's health status and each change, until the client cancels."""
        if self._poller is None:
            self._refresh()
            self._poller = asyncio.get_running_loop().create_task(self._poll_services())
        self._watchers += 1
        sent: int | None = None
        try:
            while True:
                changed, state = self._changed, self._seen.get(request.service, int(_UNKNOWN))
                if state != sent:
                    await context.write(health_pb2.HealthCheckResponse(status=state))
                    sent = state
                await changed.wait()
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._poller.cancel()
                self._poller = None

    def _refresh(self) -> None:
        """Recompute each gRPC service's health, and wake the `Watch` streams on a change."""
        seen = {service: self.state(service) for service in self._services}
        if seen != self._seen:
            self._seen = seen
            self._changed.set()
            self._changed = asyncio.Event()

    async def _poll_services(self) -> None:
        """Refresh the health status of every service each `WATCH_MS`, until cancelled."""
        while True:
            await asyncio.sleep(WATCH_MS / 1000)
            self._refresh()

    def handler(self) -> grpc.GenericRpcHandler:
        """Build the gRPC handler for the health service's `Check` and `Watch` methods."""
        read = health_pb2.HealthCheckRequest.FromString
        write = health_pb2.HealthCheckResponse.SerializeToString
        return grpc.method_handlers_generic_handler(
            SERVICE,
            {
                "Check": grpc.unary_unary_rpc_method_handler(self.check, read, write),
                "Watch": grpc.unary_stream_rpc_method_handler(self.watch, read, write),
            },
        )


def acquirer_service(acquirer: str) -> str:
    """Return the name that is SERVING while a node accepts payments and has this link up."""
    return f"acquirer/{acquirer}"


def payment_health(status: Callable[[], NodeStatus], acquirers: Iterable[str] = ()) -> Health:
    """The payment port's health service. `leader` is SERVING only while payments are accepted."""

    def has_link(acquirer: str) -> bool:
        now = status()
        return now.serving and any(a.name == acquirer and a.state == "up" for a in now.acquirers)

    links = {acquirer_service(name): partial(has_link, name) for name in acquirers}
    return Health(
        {messages.SERVICE: lambda: is_ready(status()), "leader": lambda: status().serving, **links}
    )
