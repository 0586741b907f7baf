"""The Control service: status, audit, export, switchover and fencing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar

import grpc
import grpc.aio
import msgspec
from google.protobuf.message import Message

from coordinator.clocks import wall_ms
from kessai_wire import control_pb2 as pb
from node.api.errors import UNREADABLE, of_engine, refuse
from node.api.server import deserializer
from node.engine import Engine, EngineError, QuorumLog, Unsupported
from node.ledger import registry
from node.ledger.admission import Refusal
from node.ledger.tables import Table

SERVICE: Final = pb.DESCRIPTOR.services_by_name["Control"].full_name

MAX_NAME_LENGTH: Final = 100
"""Longer node and site names are truncated, because they appear in logs and the status."""

Context = grpc.aio.ServicerContext[Any, Any]
Request = TypeVar("Request", bound=Message)


def handler(engine: Engine) -> grpc.GenericRpcHandler:
    """The handler to register with a server."""

    def log() -> QuorumLog:
        if not isinstance(engine, QuorumLog):
            raise Unsupported(
                "PostgreSQL replicates this ledger: use the database's own tools, "
                "such as `patronictl switchover` or `patronictl failover`"
            )
        return engine

    async def status(request: pb.StatusRequest) -> pb.NodeStatus:
        reply = engine.status()
        reply.wall_ms = wall_ms()
        return reply

    async def audit(request: pb.AuditRequest) -> pb.AuditReply:
        return await engine.audit(request.at_index, request.incremental and not request.rederive)

    return grpc.method_handlers_generic_handler(
        SERVICE,
        {
            "Status": _unary(pb.StatusRequest, status),
            "Handover": _unary(
                pb.HandoverRequest,
                lambda request: log().handover(request.target[:MAX_NAME_LENGTH]),
            ),
            "SwitchSite": _unary(
                pb.SwitchSiteRequest,
                lambda request: log().switch_site(request.site[:MAX_NAME_LENGTH]),
            ),
            "FinishUpgrade": _unary(
                pb.FinishUpgradeRequest, lambda request: engine.finish_upgrade(request.copies_min)
            ),
            "Course": _unary(pb.CourseRequest, lambda request: engine.course(request.after_index)),
            "Windows": _unary(pb.WindowsRequest, lambda request: engine.read_windows()),
            "OrderWindows": _unary(
                pb.OrderWindowsRequest, lambda request: engine.order_windows(request.windows)
            ),
            "Fence": _unary(pb.FenceRequest, lambda request: log().fence(request.epoch)),
            "Registry": _unary(pb.RowsRequest, partial(_read_rows, engine, Table.REGISTRY)),
            "UpdateRegistry": _unary(pb.UpdateRegistryRequest, partial(_update_registry, engine)),
            "WindowHistory": _unary(pb.RowsRequest, partial(_read_rows, engine, Table.HISTORY)),
            "Audit": _unary(pb.AuditRequest, audit),
            "Export": _lines(pb.ExportRequest, lambda request: engine.export(request.at_index)),
            "Since": _lines(pb.SinceRequest, lambda request: log().since(request.after_index)),
        },
    )


async def _read_rows(engine: Engine, table: Table, request: pb.RowsRequest) -> pb.RowsReply:
    return pb.RowsReply(rows=await engine.read_rows(table, set(request.keys)))


async def _update_registry(
    engine: Engine, request: pb.UpdateRegistryRequest
) -> pb.UpdateRegistryReply:
    try:
        part = registry.decode_part(request.part)
    except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
        return pb.UpdateRegistryReply(refused=str(problem))
    answer = await engine.submit(registry.update_command(part))
    reason = answer.message if isinstance(answer, Refusal) else answer.reason
    return pb.UpdateRegistryReply(refused=reason)


def _unary(
    message: type[Request], serve: Callable[[Request], Awaitable[Message]]
) -> grpc.RpcMethodHandler[Any, Any]:
    async def call(request: Request | None, context: Context) -> Message:
        if request is None:
            await refuse(context, UNREADABLE)
        try:
            return await serve(request)
        except EngineError as error:
            await refuse(context, of_engine(error))

    return grpc.unary_unary_rpc_method_handler(
        call, deserializer(message), lambda reply: reply.SerializeToString()
    )


def _lines(
    message: type[Request], serve: Callable[[Request], AsyncIterator[list[str]]]
) -> grpc.RpcMethodHandler[Any, Any]:
    """A handler that streams JSON lines in chunks."""

    async def call(request: Request | None, context: Context) -> AsyncIterator[pb.ExportChunk]:
        if request is None:
            await refuse(context, UNREADABLE)
        try:
            async for lines in serve(request):
                yield pb.ExportChunk(lines=lines)
        except EngineError as error:
            await refuse(context, of_engine(error))

    return grpc.unary_stream_rpc_method_handler(
        call, deserializer(message), pb.ExportChunk.SerializeToString
    )
