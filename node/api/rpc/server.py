"""Accepts calls as fast as they arrive, and starts them as the admission queue allows."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, cast

import grpc
import grpc._cython.cygrpc as cygrpc
import grpc.aio

from coordinator.clocks import comes
from node.api.errors import DETAILS_KEY, of_engine, status_details
from node.api.rpc.calls import BACKLOG_POLL_S, Handler, Status, StreamingCall, UnaryCall, reject
from node.api.rpc.completions import CompletionPump
from node.api.shedding import AdmissionQueue, has_priority
from node.engine import Overloaded

ACCEPT_SLOTS: Final = 64
"""New calls that the core may hand over before any of them is taken."""

GROUP_SIZE: Final = 256
"""Calls started together. Under overload the server alternates between serving a group and
shedding, which keeps batches large."""

STARVATION_S: Final = 0.25
"""Accepting comes before starting, so that the backlog forms in the admission queue and not inside
gRPC. After this long a group starts anyway, however fast calls arrive."""

_NO_DEADLINE_S: Final = 1e9
_UNKNOWN_METHOD: Final = Status.of(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
_OVERLOADED: Final = of_engine(Overloaded())
_SHED: Final = Status.of(
    _OVERLOADED.code, _OVERLOADED.message, ((DETAILS_KEY, status_details(_OVERLOADED)),)
)


class _CallDetails(NamedTuple):
    method: str
    invocation_metadata: tuple[()] = ()


class RpcServer(grpc.aio.Server):
    """A `grpc.aio.Server` that sheds load. Create and use it on one event loop."""

    def __init__(
        self,
        options: Sequence[tuple[str, int]],
        admission: AdmissionQueue[Any],
        guard: Callable[[str, Handler], Handler] | None = None,
    ) -> None:
        """`guard` wraps the handler of each method, once."""
        self._loop = asyncio.get_running_loop()
        self._admission = admission
        self._guard = guard
        self._services: list[grpc.GenericRpcHandler] = []
        self._handlers: dict[bytes, Handler] = {}
        self._pump = CompletionPump(self._admit)
        self._core = cygrpc.Server(tuple(options), False)
        self._core.register_completion_queue(self._pump.queue)
        self._recheck: asyncio.TimerHandle | None = None
        self._last_start = -math.inf
        self._started = False
        self._stopping = False
        self._stopped = asyncio.Event()

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Any) -> None:
        self._services.extend(generic_rpc_handlers)

    def add_insecure_port(self, address: str) -> int:
        return self._bind(address, None)

    def add_secure_port(self, address: str, server_credentials: grpc.ServerCredentials) -> int:
        return self._bind(address, cast(Any, server_credentials)._credentials)

    async def start(self) -> None:
        self._core.start()
        self._started = True
        for _ in range(ACCEPT_SLOTS):
            self._accept()
        self._pump.start()

    async def stop(self, grace: float | None) -> None:
        """Accept no more calls, and cancel those that have not ended after `grace` seconds."""
        if not self._started:
            await self.start()  # the core releases its ports only at a shutdown
        if not self._stopping:
            self._stopping = True
            self._core.shutdown(self._pump.queue, self._on_shutdown)
        if await self.wait_for_termination(grace or 0):
            self._core.cancel_all_calls()
            self._admission.clear()
            await self._stopped.wait()

    async def wait_for_termination(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109
        """Returns whether the timeout passed first."""
        await (self._stopped.wait() if timeout is None else comes(self._stopped, timeout))
        return not self._stopped.is_set()

    def _bind(self, address: str, credentials: Any) -> int:
        port: int = self._core.add_http2_port(address.encode(), credentials)
        if not port:
            raise RuntimeError(f"cannot bind {address}")
        return port

    def _on_shutdown(self, event: Any) -> None:
        self._pump.stop()
        self._core.destroy()
        self._stopped.set()

    def _accept(self) -> None:
        self._core.request_call(self._pump.queue, self._pump.queue, self._on_accepted)

    def _on_accepted(self, event: Any) -> None:
        if not self._stopping:
            self._accept()
        if not event.success:
            return
        details = event.call_details
        method = details.method
        handler = self._handlers.get(method) or self._find(method)
        if handler is None:
            reject(event, _UNKNOWN_METHOD)
            return
        now, remaining_s = self._loop.time(), details.deadline - time.time()
        if remaining_s > _NO_DEADLINE_S:
            remaining_s = math.inf
        call = (event, handler, now + remaining_s)
        if handler.response_streaming:
            StreamingCall(self._loop, *call, self._admission.is_backlogged).start()
        elif self._stopping or has_priority(method, event.invocation_metadata):
            UnaryCall(self._loop, *call).start()
        else:
            self._admission.push(call, now, remaining_s)

    def _find(self, method: bytes) -> Handler | None:
        details: Any = _CallDetails(method.decode(errors="replace"))
        for service in self._services:
            if (handler := service.service(details)) is not None:
                handler = cast(Any, handler)._replace(  # without codecs, messages are bytes
                    request_deserializer=handler.request_deserializer or bytes,
                    response_serializer=handler.response_serializer or bytes,
                )
                if self._guard is not None:
                    handler = self._guard(details.method, handler)
                self._handlers[method] = handler
                return handler
        return None

    def _admit(self, caught_up: bool) -> bool:
        """Start or shed the calls at the head of the queue. Returns whether there were any."""
        if not self._admission:
            return False
        now = self._loop.time()
        may_start = caught_up or now - self._last_start > STARVATION_S
        admitted, shed = self._admission.take(GROUP_SIZE if may_start else 0, now)
        if admitted:
            self._last_start = now
        for call in admitted:
            UnaryCall(self._loop, *call).start()
        for event, _, _ in shed:
            reject(event, _SHED)
        if may_start and self._admission and not admitted and self._recheck is None:
            self._recheck = self._loop.call_later(BACKLOG_POLL_S, self._on_recheck)
        return bool(admitted or shed)

    def _on_recheck(self) -> None:
        self._recheck = None
        self._admit(caught_up=self._pump.is_idle)  # what it starts wakes the pump
