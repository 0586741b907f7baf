"""Authorisation and rate limiting of gRPC calls, by client certificate."""

import asyncio
import math
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime
from fnmatch import translate
from typing import Any, Final, cast

import grpc
import grpc.aio

from coordinator.records import PROBE_KEY
from coordinator.tls.connections import Credentials
from coordinator.tls.identity import ALL, MONITORING_ROLES, Identity
from coordinator.tls.names import CertificateError, Role
from kessai_wire import settlement_pb2 as pb
from node.api.errors import INOPERATIVE, Rejection, refuse
from node.api.forwarding import PEER_CERTIFICATE, relayed_certificate
from node.api.rpc.calls import run_stream_handler
from node.settings import Gateway

SETTLEMENT: Final = "/kessai.settlement.v1.Settlement/"
CONTROL: Final = "/kessai.control.v1.Control/"

PAYING: Final = frozenset({Role.TERMINAL, Role.GATEWAY, Role.NODE})
OPERATOR: Final = frozenset({Role.OPERATOR})

MAY_CALL: Final[Mapping[str, frozenset[Role]]] = {
    # Nodes are included because they relay calls.
    SETTLEMENT + "Settle": PAYING,
    SETTLEMENT + "SettleStream": frozenset({Role.GATEWAY}),
    SETTLEMENT + "Inquire": PAYING | {Role.COORDINATOR},  # only the health probe's key
    SETTLEMENT + "Close": PAYING,
    SETTLEMENT + "Interim": PAYING,
    SETTLEMENT + "ListNodes": PAYING,
    CONTROL + "Status": MONITORING_ROLES | {Role.BACKUP} | {Role.SALES},
    CONTROL + "Handover": OPERATOR,
    CONTROL + "SwitchSite": OPERATOR,
    CONTROL + "Course": MONITORING_ROLES,
    CONTROL + "Windows": MONITORING_ROLES,
    CONTROL + "OrderWindows": OPERATOR,
    CONTROL + "Sales": OPERATOR | {Role.SALES},
    CONTROL + "Fence": OPERATOR,
    CONTROL + "Audit": OPERATOR,
    CONTROL + "Export": OPERATOR,
    CONTROL + "Since": OPERATOR,
    CONTROL + "Held": OPERATOR,
    CONTROL + "DecideHeld": OPERATOR,
    CONTROL + "Backup": OPERATOR | {Role.BACKUP},
    CONTROL + "Range": OPERATOR | {Role.BACKUP},
    CONTROL + "Retain": OPERATOR | {Role.BACKUP},
    CONTROL + "SetRetention": OPERATOR,
    "/grpc.health.v1.Health/Check": frozenset(Role),
    "/grpc.health.v1.Health/Watch": frozenset(Role),
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": frozenset(Role),
}
"""Any other RPC requires the operator role."""


TERMINAL_CALLS_S: Final = 5.0
"""A terminal's rate limit in calls per second; a gateway's limit is in the topology."""

BURST_S: Final = 4.0
"""Token bucket size, in seconds of the rate limit."""

Context = grpc.aio.ServicerContext[Any, Any]
Handler = Any  # grpc.RpcMethodHandler, which is generic for type checkers only


class _Caller:
    """The scope and token bucket of one terminal or gateway."""

    def __init__(self, covers: Callable[[str], object], calls_s: float) -> None:
        """`covers` matches MERCHANT/TERMINAL; `calls_s` 0 is no limit."""
        self.covers = covers
        self.calls_s = calls_s
        self._capacity = self._tokens = max(1.0, calls_s * BURST_S)
        self._refilled_at = time.monotonic()

    def try_acquire(self) -> bool:
        """Take a token from the caller's rate limit bucket; return False if it is empty."""
        now = time.monotonic()
        self._tokens = min(self._capacity, self._tokens + (now - self._refilled_at) * self.calls_s)
        self._refilled_at = now
        if self._tokens < 1:
            return not self.calls_s
        self._tokens -= 1
        return True


_UNKNOWN_GATEWAY: Final = _Caller(lambda terminal: False, 0.0)
"""A gateway that the topology does not name."""


class Access(grpc.aio.ServerInterceptor):
    """Interceptor that enforces roles, terminal scopes, rate limits and certificate validity."""

    def __init__(self, credentials: Credentials, gateways: Iterable[Gateway] = ()) -> None:
        self._credentials = credentials
        self._guarded: dict[str, Handler] = {}
        self._gateways = {
            each.name: _Caller(
                # An empty pattern would match every terminal.
                re.compile("|".join(map(translate, each.terminals)) or "(?!)").match,
                each.calls_s,
            )
            for each in gateways
        }
        self._terminals: dict[str, _Caller] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        details: grpc.HandlerCallDetails,
    ) -> Any:
        """Return the RPC's handler wrapped in the access check, cached per method."""
        method = details.method
        guarded = self._guarded.get(method)
        if guarded is None:
            handler = await continuation(details)
            if handler is None:
                return handler
            guarded = self._guarded[method] = self.wrap_handler(method, handler)
        return guarded

    def wrap_handler(self, method: str, handler: Handler) -> Handler:
        """Wrap an RPC handler in the access check."""
        if not handler.request_streaming and not handler.response_streaming:
            answer = cast("Callable[[Any, Context], Awaitable[Any]]", handler.unary_unary)

            async def authorised_call(request: Any, context: Context) -> Any:
                """Authorise the caller, then run the unary RPC handler."""
                await self._authorise(method, request, context)
                return await answer(request, context)

            plain: Handler = grpc.unary_unary_rpc_method_handler(
                authorised_call, handler.request_deserializer, handler.response_serializer
            )
            return plain
        build: Any = grpc.unary_stream_rpc_method_handler
        serve_stream: Any = handler.unary_stream
        if handler.request_streaming:
            build, serve_stream = grpc.stream_stream_rpc_method_handler, handler.stream_stream

        async def authorised_stream(request: Any, context: Context) -> None:
            """Authorise the caller, then serve the stream while its certificate remains valid."""
            holder = await self._authorise(method, request, context)
            if handler.request_streaming and (caller := self._limits_for(holder)):
                context = cast(Context, _GuardedContext(context, caller))
            await self._run_until_revoked(
                holder, run_stream_handler(serve_stream(request, context), context), context
            )

        guarded: Handler = build(
            authorised_stream, handler.request_deserializer, handler.response_serializer
        )
        return guarded

    async def _authorise(self, method: str, request: Any, context: Context) -> Identity:
        """Check the caller's certificate, role, scope and rate limit, or abort the call."""
        roles = MAY_CALL.get(method, OPERATOR)
        (pem,) = context.auth_context()[PEER_CERTIFICATE]
        try:
            holder = self._credentials.identify(pem)
            if holder.role is Role.NODE and Role.NODE in roles:
                # The relaying node may have missed a revocation. Certificates are public, so
                # presenting one must not give a node access to more RPCs than it has itself.
                holder = self._credentials.identify(relayed_certificate(context) or pem)
        except CertificateError as unknown:
            await refuse(context, _unauthenticated_error(str(unknown)))
        if holder.role not in roles:
            await refuse(context, _permission_denied_error(f"{holder} may not call {method}"))
        if caller := self._limits_for(holder):
            if not _in_scope(caller, request):
                await refuse(context, _OUT_OF_SCOPE)
            if not caller.try_acquire():
                await refuse(context, _rate_limited_error(caller.calls_s))
        elif (
            holder.role is Role.COORDINATOR
            and isinstance(request, pb.InquireRequest)
            and request.idempotency_key != PROBE_KEY
        ):
            await refuse(context, _OUT_OF_SCOPE)  # a coordinator inquires only as a health probe
        return holder

    def _limits_for(self, holder: Identity) -> _Caller | None:
        """Return a terminal's or gateway's permitted terminals and rate limit, or None."""
        if holder.role is Role.GATEWAY:
            return self._gateways.get(holder.name, None if holder.name == ALL else _UNKNOWN_GATEWAY)
        if holder.role is not Role.TERMINAL:
            return None
        known = self._terminals.get(holder.name)
        if known is None:
            # A terminal may omit its merchant in an inquiry.
            own = frozenset({holder.name, "/" + holder.name.partition("/")[2]})
            known = self._terminals[holder.name] = _Caller(own.__contains__, TERMINAL_CALLS_S)
        return known

    async def _run_until_revoked(
        self, holder: Identity, work: Awaitable[None], context: Context
    ) -> None:
        """Run a stream's handler, and abort it when its certificate expires or is revoked."""
        ended = asyncio.Event()
        self._credentials.register_stream(holder, ended.set)
        working, waiting = asyncio.ensure_future(work), asyncio.ensure_future(ended.wait())
        left_s = (holder.until - datetime.now(UTC)).total_seconds()
        try:
            await asyncio.wait(
                (working, waiting), timeout=left_s, return_when=asyncio.FIRST_COMPLETED
            )
            if working.done():
                return working.result()
            await refuse(
                context, _unauthenticated_error(self._credentials.rejection_reason(holder))
            )
        finally:
            self._credentials.unregister_stream(ended.set)
            for each in (working, waiting):
                each.cancel()


class _GuardedContext:
    """A stream context that applies a gateway's scope and rate limit to each request."""

    def __init__(self, context: Context, caller: _Caller) -> None:
        self._context = context
        self._limits_for = caller

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def read(self) -> Any:
        """Read the stream's next request, delayed to fit the caller's rate limit.

        A request outside the caller's scope aborts the stream.
        """
        message = await self._context.read()
        if isinstance(message, pb.SettleStreamRequest):
            if not _in_scope(self._limits_for, message.request):
                await refuse(self._context, _OUT_OF_SCOPE)
            while not self._limits_for.try_acquire():  # noqa: ASYNC110 - tokens refill over time
                await asyncio.sleep(1 / self._limits_for.calls_s)
        return message


def _in_scope(caller: _Caller, request: Any) -> bool:
    """Whether the caller may act for the request's terminal."""
    match request:
        case pb.SettleRequest() | pb.CloseRequest() | pb.InterimRequest():
            terminal = request.terminal_id
        case pb.InquireRequest():
            terminal = request.idempotency_key.partition(".")[0]
        case _:
            return True
    return bool(caller.covers(f"{request.merchant_id}/{terminal}"))


def _unauthenticated_error(problem: str) -> Rejection:
    """Build the UNAUTHENTICATED rejection for a caller whose certificate is not accepted."""
    return Rejection(
        grpc.StatusCode.UNAUTHENTICATED,
        "CERTIFICATE",
        f"{problem}; nothing was done: retry with a valid certificate",
        retry_same_key=True,
    )


def _permission_denied_error(problem: str) -> Rejection:
    """Build the PERMISSION_DENIED rejection for a call that the caller may not make."""
    return Rejection(grpc.StatusCode.PERMISSION_DENIED, "FORBIDDEN", f"{problem}: nothing was done")


_OUT_OF_SCOPE: Final = _permission_denied_error(
    "the certificate does not cover this merchant and terminal"
)


def _rate_limited_error(calls_s: float) -> Rejection:
    """Build the RESOURCE_EXHAUSTED rejection for a caller above `calls_s` calls per second."""
    return Rejection(
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        "TOO_OFTEN",
        f"rate limit of {calls_s:g} calls/s exceeded; nothing was settled: retry with the same key",
        response_code=INOPERATIVE,
        retry_same_key=True,
        retry_after_ms=math.ceil(1000 / calls_s),
    )
