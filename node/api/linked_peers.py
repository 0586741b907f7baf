"""Finds a peer that can reach an acquirer, where every node serves payments (Q10)."""

import asyncio
import math
from collections.abc import Sequence
from typing import Final

import grpc.aio
from grpc_health.v1 import health_pb2

from coordinator.tls.connections import Credentials, dial
from node.api.health import SERVICE, acquirer_service

CACHE_S: Final = 0.2
"""How long an answer is used for further payments."""

TIMEOUT_S: Final = 1.0


class LinkedPeers:
    """Asks the health service at the peers' payment addresses, on demand. Event loop only."""

    def __init__(self, endpoints: Sequence[str], tls: Credentials | None) -> None:
        self._endpoints = endpoints
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        # Keyed by address and the version of this node's certificate.
        self._channels: dict[tuple[str, object], grpc.aio.Channel] = {}
        self._searches: dict[str, asyncio.Task[str]] = {}
        self._valid_until: dict[str, float] = {}

    async def find(self, acquirer: str) -> str:
        """Return the address of a serving peer whose link is up, or "" if none says so."""
        if self._loop.time() >= self._valid_until.get(acquirer, -math.inf):
            self._valid_until[acquirer] = math.inf
            self._searches[acquirer] = asyncio.create_task(self._search(acquirer))
        return await asyncio.shield(self._searches[acquirer])

    async def _search(self, acquirer: str) -> str:
        """Ask all peers at once, and return the first that has a link."""
        checks = [asyncio.create_task(self._check(each, acquirer)) for each in self._endpoints]
        try:
            for check in asyncio.as_completed(checks):
                if endpoint := await check:
                    return endpoint
            return ""
        finally:
            self._valid_until[acquirer] = self._loop.time() + CACHE_S
            for each in checks:
                each.cancel()

    async def _check(self, endpoint: str, acquirer: str) -> str:
        """Return `endpoint` if that peer has a link."""
        key = (endpoint, self._tls and self._tls.version)
        if key not in self._channels:
            self._channels[key] = dial(endpoint, self._tls)
        call = self._channels[key].unary_unary(
            f"/{SERVICE}/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        request = health_pb2.HealthCheckRequest(service=acquirer_service(acquirer))
        try:
            response = await call(request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return ""
        return endpoint if response.status == health_pb2.HealthCheckResponse.SERVING else ""

    async def close(self) -> None:
        """End the searches, and close the channels."""
        for search in self._searches.values():
            search.cancel()
        for channel in self._channels.values():
            await channel.close()
