"""Who may call what: the table, and the check that every call of a port with TLS goes through."""

from __future__ import annotations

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

from coordinator.identity import ALL, MONITORING_ROLES, CertificateError, Identity, Role
from coordinator.records import PROBE_KEY
from coordinator.tls import Credentials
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
    # A node passes on what a terminal asks that cannot reach the leader.
    SETTLEMENT + "Settle": PAYING,
    SETTLEMENT + "SettleStream": frozenset({Role.GATEWAY}),
    SETTLEMENT + "Inquire": PAYING | {Role.COORDINATOR},  # of a key that no terminal has
    SETTLEMENT + "Close": PAYING,
    SETTLEMENT + "Interim": PAYING,
    CONTROL + "Status": MONITORING_ROLES,
    CONTROL + "Handover": OPERATOR,
    CONTROL + "SwitchSite": OPERATOR,
    CONTROL + "Course": MONITORING_ROLES,
    CONTROL + "Windows": MONITORING_ROLES,
    CONTROL + "OrderWindows": OPERATOR,
    CONTROL + "Fence": OPERATOR,
    CONTROL + "Audit": OPERATOR,
    CONTROL + "Export": OPERATOR,
    CONTROL + "Since": OPERATOR,
    "/grpc.health.v1.Health/Check": frozenset(Role),
    "/grpc.health.v1.Health/Watch": frozenset(Role),
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": frozenset(Role),
}
"""Any other RPC requires the operator role."""


def table() -> str:
    """`MAY_CALL` as a Markdown table."""
    rows = ["| RPC | roles |", "|---|---|"]
    for method, roles in MAY_CALL.items():
        service, _, call = method[1:].partition("/")
        who = "all" if roles == frozenset(Role) else ", ".join(sorted(roles))
        rows.append(f"| {service.split('.')[-1]} {call} | {who} |")
    return "\n".join([*rows, "| any other | operator |"])


TERMINAL_CALLS_S: Final = 5.0
"""How often a terminal may call; a gateway's limit is in the topology."""

BURST_S: Final = 4.0
"""The calls of so long a time may come at once."""

Context = grpc.aio.ServicerContext[Any, Any]
Handler = Any  # grpc.RpcMethodHandler, which is generic for type checkers only


class _Caller:
    """A terminal or gateway: whom it speaks for, and the calls that it has left."""

    def __init__(self, speaks_for: Callable[[str], object], calls_s: float) -> None:
        """`speaks_for` is asked about SHOP/TERMINAL; `calls_s` 0 is no limit."""
        self.speaks_for = speaks_for
        self.calls_s = calls_s
        self._most = self._left = max(1.0, calls_s * BURST_S)
        self._at = time.monotonic()

    def takes(self) -> bool:
        """Is another call within the limit?"""
        now = time.monotonic()
        self._left = min(self._most, self._left + (now - self._at) * self.calls_s)
        self._at = now
        if self._left < 1:
            return not self.calls_s
        self._left -= 1
        return True


_UNKNOWN: Final = _Caller(lambda terminal: False, 0.0)
"""A gateway that the topology does not name."""


class Access(grpc.aio.ServerInterceptor):
    """Lets in whom `MAY_CALL` names, for as long as the certificate counts."""

    def __init__(self, credentials: Credentials, gateways: Iterable[Gateway] = ()) -> None:
        self._credentials = credentials
        self._guarded: dict[str, Handler] = {}
        self._gateways = {
            each.name: _Caller(
                # An empty pattern would be everybody's.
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
        """See grpc.aio."""
        method = details.method
        guarded = self._guarded.get(method)
        if guarded is None:
            handler = await continuation(details)
            if handler is None:
                return handler
            guarded = self._guarded[method] = self.guard(method, handler)
        return guarded

    def guard(self, method: str, handler: Handler) -> Handler:
        """`handler` behind the access check."""
        if not handler.request_streaming and not handler.response_streaming:
            answer = cast("Callable[[Any, Context], Awaitable[Any]]", handler.unary_unary)

            async def call(request: Any, context: Context) -> Any:
                await self._admit(method, request, context)
                return await answer(request, context)

            plain: Handler = grpc.unary_unary_rpc_method_handler(
                call, handler.request_deserializer, handler.response_serializer
            )
            return plain
        build: Any = grpc.unary_stream_rpc_method_handler
        converse: Any = handler.unary_stream
        if handler.request_streaming:
            build, converse = grpc.stream_stream_rpc_method_handler, handler.stream_stream

        async def stream(request: Any, context: Context) -> None:
            holder = await self._admit(method, request, context)
            if handler.request_streaming and (caller := self._caller(holder)):
                context = cast(Context, _Checked(context, caller))
            await self._until_revoked(
                holder, run_stream_handler(converse(request, context), context), context
            )

        guarded: Handler = build(stream, handler.request_deserializer, handler.response_serializer)
        return guarded

    async def _admit(self, method: str, request: Any, context: Context) -> Identity:
        roles = MAY_CALL.get(method, OPERATOR)
        (pem,) = context.auth_context()[PEER_CERTIFICATE]
        try:
            holder = self._credentials.identify(pem)
            if holder.role is Role.NODE and Role.NODE in roles:
                # The relaying node may have missed a revocation. Certificates are public, so
                # presenting one must not give a node access to more RPCs than it has itself.
                holder = self._credentials.identify(relayed_certificate(context) or pem)
        except CertificateError as unknown:
            await refuse(context, _unknown(str(unknown)))
        if holder.role not in roles:
            await refuse(context, _forbidden(f"{holder} may not call {method}"))
        if caller := self._caller(holder):
            if not _concerns(caller, request):
                await refuse(context, _NOT_ITS_OWN)
            if not caller.takes():
                await refuse(context, _too_often(caller.calls_s))
        elif (
            holder.role is Role.COORDINATOR
            and isinstance(request, pb.InquireRequest)
            and request.idempotency_key != PROBE_KEY
        ):
            await refuse(context, _NOT_ITS_OWN)  # a coordinator inquires only as a health probe
        return holder

    def _caller(self, holder: Identity) -> _Caller | None:
        """None for one without limits."""
        if holder.role is Role.GATEWAY:
            return self._gateways.get(holder.name, None if holder.name == ALL else _UNKNOWN)
        if holder.role is not Role.TERMINAL:
            return None
        known = self._terminals.get(holder.name)
        if known is None:
            # What became of a key it may ask without naming its shop.
            own = frozenset({holder.name, "/" + holder.name.partition("/")[2]})
            known = self._terminals[holder.name] = _Caller(own.__contains__, TERMINAL_CALLS_S)
        return known

    async def _until_revoked(
        self, holder: Identity, work: Awaitable[None], context: Context
    ) -> None:
        """A stream may last for days: it ends when its certificate does."""
        ended = asyncio.Event()
        self._credentials.opened(holder, ended.set)
        working, waiting = asyncio.ensure_future(work), asyncio.ensure_future(ended.wait())
        left_s = (holder.until - datetime.now(UTC)).total_seconds()
        try:
            await asyncio.wait(
                (working, waiting), timeout=left_s, return_when=asyncio.FIRST_COMPLETED
            )
            if working.done():
                return working.result()
            await refuse(context, _unknown(self._credentials.invalid(holder)))
        finally:
            self._credentials.closed(ended.set)
            for each in (working, waiting):
                each.cancel()


class _Checked:
    """The context of a stream whose requests are a gateway's."""

    def __init__(self, context: Context, caller: _Caller) -> None:
        self._context = context
        self._caller = caller

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def read(self) -> Any:
        """The next message, not before its time; one for a stranger ends the stream."""
        message = await self._context.read()
        if isinstance(message, pb.SettleStreamRequest):
            if not _concerns(self._caller, message.request):
                await refuse(self._context, _NOT_ITS_OWN)
            while not self._caller.takes():  # noqa: ASYNC110 - time is what it waits for
                await asyncio.sleep(1 / self._caller.calls_s)
        return message


def _concerns(caller: _Caller, request: Any) -> bool:
    """Does the caller speak for the terminal that a request is about?"""
    match request:
        case pb.SettleRequest() | pb.CloseRequest() | pb.InterimRequest():
            terminal = request.terminal_id
        case pb.InquireRequest():
            terminal = request.idempotency_key.partition(".")[0]
        case _:
            return True
    return bool(caller.speaks_for(f"{request.merchant_id}/{terminal}"))


def _unknown(problem: str) -> Rejection:
    return Rejection(
        grpc.StatusCode.UNAUTHENTICATED,
        "CERTIFICATE",
        f"{problem}; nothing was done: retry with a valid certificate",
        retry_same_key=True,
    )


def _forbidden(problem: str) -> Rejection:
    return Rejection(grpc.StatusCode.PERMISSION_DENIED, "FORBIDDEN", f"{problem}: nothing was done")


_NOT_ITS_OWN: Final = _forbidden("the certificate does not cover this merchant and terminal")


def _too_often(calls_s: float) -> Rejection:
    return Rejection(
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        "TOO_OFTEN",
        f"rate limit of {calls_s:g} calls/s exceeded; nothing was settled: retry with the same key",
        response_code=INOPERATIVE,
        retry_same_key=True,
        retry_after_ms=math.ceil(1000 / calls_s),
    )
