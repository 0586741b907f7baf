"""Accepts calls as fast as they arrive, and starts them as the admission queue allows."""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast

import grpc
import grpc._cython.cygrpc as cygrpc
import grpc.aio

from coordinator.runtime.clocks import wait_for_event
from node.api.errors import DETAILS_KEY, rejection_for_engine_error, status_details
from node.api.handshakes import HandshakeQueue
from node.api.rpc import throttle
from node.api.rpc.calls import BACKLOG_POLL_S, Handler, Status, StreamingCall, UnaryCall, reject
from node.api.rpc.completions import CompletionPump, Tag
from node.api.rpc.external import ExternalPorts
from node.api.shedding import AdmissionQueue, has_priority
from node.engine import Overloaded

ACCEPT_SLOTS: Final = 64
"""New calls that the core may hand over before any of them is taken."""

GROUP_SIZE: Final = 256
"""Calls started together. Under overload the server alternates between serving a group and
shedding, which keeps batches large."""

MAX_ACCEPTS_PER_GROUP: Final = 8 * GROUP_SIZE
"""Accepting comes before starting, so that the backlog forms in the admission queue and not inside
gRPC. After this many calls a group starts anyway, however fast they arrive."""

MAX_QUIET_TURNS: Final = 8
"""A group also starts when this many busy turns have not used up the accept slots once. The events
then come from streams, which may never pause, and no backlog of calls is left to accept."""

_SETTLE: Final = "/kessai.settlement.v1.Settlement/Settle"
"""Has a queue of its own inside gRPC, so that a flood of payments cannot delay probes there."""

_UNKNOWN_METHOD: Final = Status.of(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
_OVERLOADED: Final = rejection_for_engine_error(Overloaded())
_SHED: Final = Status.of(
    _OVERLOADED.code, _OVERLOADED.message, ((DETAILS_KEY, status_details(_OVERLOADED)),)
)


class _CallDetails(NamedTuple):
    """The method name by which a gRPC service looks up its handler."""

    method: str
    invocation_metadata: tuple[()] = ()


class RpcServer(grpc.aio.Server):
    """A `grpc.aio.Server` that sheds load. Create and use it on one event loop."""

    def __init__(
        self,
        options: Sequence[tuple[str, int]],
        admission: AdmissionQueue[Any],
        guard: Callable[[str, Handler], Handler] | None = None,
        handshakes: HandshakeQueue | None = None,
    ) -> None:
        """`guard` wraps the handler of each method, once. `handshakes` serves the TLS ports."""
        self._loop = asyncio.get_running_loop()
        self._admission = admission
        self._guard = guard
        self._handshakes = handshakes
        self._services: list[grpc.GenericRpcHandler] = []
        self._handlers: dict[bytes, Handler] = {}
        self._throttle = throttle.ConnectionThrottle()
        self._pump = CompletionPump(self._admit)
        self._external = ExternalPorts()
        self._core = cygrpc.Server((*options, *throttle.OPTIONS, self._external.option), False)
        self._core.register_completion_queue(self._pump.queue)
        self._recheck: asyncio.TimerHandle | None = None
        self._accepted = 0  # since the last group started
        self._turns = 0  # since then, with calls waiting
        self._started = False
        self._stopping = False
        self._stopped = asyncio.Event()

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Any) -> None:
        """Register gRPC service handlers with this server."""
        self._services.extend(generic_rpc_handlers)

    def add_insecure_port(self, address: str) -> int:
        """Bind `address` without TLS, and return the port number."""
        return self._bind_port(address, None)

    def add_secure_port(self, address: str, server_credentials: grpc.ServerCredentials) -> int:
        """Bind `address` with TLS, and return the port number."""
        credentials = cast(Any, server_credentials)._credentials
        if self._handshakes is not None:
            if hand_over := self._external.add(self._core, credentials):
                return self._handshakes.listen(address, hand_over)
            self._handshakes.is_bypassed = True
            self._handshakes.report(f"cannot queue new connections with grpcio {grpc.__version__}")
        return self._bind_port(address, credentials)

    async def start(self) -> None:
        """Start the gRPC core and begin accepting calls."""
        core, queue = self._core, self._pump.queue
        settle = self._find_handler(_SETTLE.encode())
        if settle is not None:
            core.register_method(_SETTLE)
        core.start()
        self._started = True
        self._accept(partial(core.request_call, queue, queue), self._dispatch)
        if settle is not None:
            request = partial(core.request_registered_call, queue, queue, _SETTLE)
            self._accept(request, partial(self._queue_for_admission, settle))
        self._pump.start()
        if self._handshakes is not None:
            self._handshakes.start()

    async def stop(self, grace: float | None) -> None:
        """Accept no more calls, and cancel those that have not ended after `grace` seconds."""
        if not self._started:
            await self.start()  # the core releases its ports only at a shutdown
        if not self._stopping:
            self._stopping = True
            if self._handshakes is not None:
                self._handshakes.stop()
            self._core.shutdown(self._pump.queue, self._on_shutdown)
        if await self.wait_for_termination(grace or 0):
            self._core.cancel_all_calls()
            self._admission.clear()
            await self._stopped.wait()

    async def wait_for_termination(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109
        """Wait until the server has stopped. Return True if the timeout expired first."""
        await (self._stopped.wait() if timeout is None else wait_for_event(self._stopped, timeout))
        return not self._stopped.is_set()

    def _bind_port(self, address: str, credentials: Any) -> int:
        """Bind an address for gRPC and return its port number. Raises `RuntimeError`."""
        port: int = self._core.add_http2_port(address.encode(), credentials)
        if not port:
            raise RuntimeError(f"cannot bind {address}")
        return port

    def _on_shutdown(self, event: Any) -> None:
        """Release the gRPC core once its shutdown has completed."""
        self._pump.stop()
        self._core.destroy()
        self._stopped.set()

    def _accept(self, request_call: Callable[[Tag], object], on_call: Tag) -> None:
        """Keep accepting RPCs from a gRPC completion queue, and pass each to `on_call`."""

        def on_accepted(event: Any) -> None:
            """Ask gRPC for the next incoming RPC, and pass the accepted one to `on_call`."""
            if not self._stopping:
                request_call(on_accepted)
            if event.success:
                on_call(event)

        for _ in range(ACCEPT_SLOTS):
            request_call(on_accepted)

    def _dispatch(self, event: Any) -> None:
        """Start a stream or a priority call at once, and queue any other call for admission."""
        method = event.call_details.method
        handler = self._handlers.get(method) or self._find_handler(method)
        if handler is None:
            reject(event, _UNKNOWN_METHOD)
        elif handler.response_streaming:
            StreamingCall(self._loop, event, handler, self._admission.is_backlogged).start()
        elif has_priority(method, event.invocation_metadata):
            UnaryCall(self._loop, event, handler).start()
        else:
            self._queue_for_admission(handler, event)

    def _queue_for_admission(self, handler: Handler, event: Any) -> None:
        """Queue an incoming RPC until the engine has room for it; start it at once if stopping."""
        if self._stopping:  # a queued call would hold up the shutdown
            UnaryCall(self._loop, event, handler).start()
            return
        self._accepted += 1
        remaining_s = event.call_details.deadline - time.time()
        self._admission.push((event, handler, time.perf_counter()), self._loop.time(), remaining_s)

    def _find_handler(self, method: bytes) -> Handler | None:
        """Look up a method's handler, wrap it in the access check and cache it."""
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
        """Start or reject the next RPCs in the admission queue; return whether there were any."""
        if not self._admission:
            return False
        self._turns += 1
        may_start = (
            caught_up
            or self._accepted >= MAX_ACCEPTS_PER_GROUP
            or self._accepted < self._turns // MAX_QUIET_TURNS * ACCEPT_SLOTS
        )
        admitted, shed = self._admission.take(GROUP_SIZE if may_start else 0, self._loop.time())
        if admitted:
            self._accepted = self._turns = 0
            self._throttle.record_served(len(admitted))
        for call in admitted:
            UnaryCall(self._loop, *call).start()
        for event, _, _ in shed:
            self._throttle.record_rejection(event.call)
            reject(event, _SHED)
        self._schedule_recheck()
        return bool(admitted or shed)

    def _schedule_recheck(self) -> None:
        """Set a timer to process queued and throttled calls even if no further event arrives."""
        if self._recheck is None and (self._admission or self._throttle):
            self._recheck = self._loop.call_later(BACKLOG_POLL_S, self._on_recheck)

    def _on_recheck(self) -> None:
        """Admit queued calls, and release throttled ones once shedding has ended."""
        self._recheck = None
        if self._pump.is_idle:  # otherwise its next turn admits
            self._admit(caught_up=True)
        if self._stopping or not self._admission.is_shedding(self._loop.time()):
            self._throttle.release(GROUP_SIZE)
        self._schedule_recheck()
