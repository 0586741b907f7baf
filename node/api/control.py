"""The operators' service: status, audit, export, planned moves, fence."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from coordinator.clocks import wall_ms
from kessai_wire import control_pb2 as pb
from node.api.errors import UNREADABLE, of_engine, refuse
from node.api.server import reads
from node.engine import Engine, EngineError

SERVICE: Final = pb.DESCRIPTOR.services_by_name["Control"].full_name

NAME_CHARACTERS: Final = 100
"""Longer names of nodes and sites are cut: they are logged, and stand in the status."""

Context = grpc.aio.ServicerContext[Any, Any]
Request = TypeVar("Request", bound=Message)


def handler(engine: Engine) -> grpc.GenericRpcHandler:
    """What a server adds to offer this service over `engine`."""

    async def status(asked: pb.StatusRequest) -> pb.NodeStatus:
        reply = engine.status()
        reply.wall_ms = wall_ms()
        return reply

    async def audit(asked: pb.AuditRequest) -> pb.AuditReply:
        return await engine.audit(asked.at_index, asked.incremental and not asked.rederive)

    return grpc.method_handlers_generic_handler(
        SERVICE,
        {
            "Status": _unary(pb.StatusRequest, status),
            "Handover": _unary(
                pb.HandoverRequest, lambda asked: engine.handover(asked.target[:NAME_CHARACTERS])
            ),
            "SwitchSite": _unary(
                pb.SwitchSiteRequest, lambda asked: engine.switch_site(asked.site[:NAME_CHARACTERS])
            ),
            "FinishUpgrade": _unary(
                pb.FinishUpgradeRequest, lambda asked: engine.finish_upgrade(asked.copies_min)
            ),
            "Course": _unary(pb.CourseRequest, lambda asked: engine.course(asked.after_index)),
            "Windows": _unary(pb.WindowsRequest, lambda asked: engine.read_windows()),
            "OrderWindows": _unary(
                pb.OrderWindowsRequest, lambda asked: engine.order_windows(asked.windows)
            ),
            "Fence": _unary(pb.FenceRequest, lambda asked: engine.fence(asked.epoch)),
            "Audit": _unary(pb.AuditRequest, audit),
            "Export": _lines(pb.ExportRequest, lambda asked: engine.export(asked.at_index)),
            "Since": _lines(pb.SinceRequest, lambda asked: engine.since(asked.after_index)),
        },
    )


def _unary(
    request: type[Request], answer: Callable[[Request], Awaitable[Message]]
) -> grpc.RpcMethodHandler[Any, Any]:
    async def call(asked: Request | None, context: Context) -> Message:
        if asked is None:
            await refuse(context, UNREADABLE)
        try:
            return await answer(asked)
        except EngineError as error:
            await refuse(context, of_engine(error))

    return grpc.unary_unary_rpc_method_handler(
        call, reads(request), lambda reply: reply.SerializeToString()
    )


def _lines(
    request: type[Request], answer: Callable[[Request], AsyncIterator[list[str]]]
) -> grpc.RpcMethodHandler[Any, Any]:
    """JSON lines, some at a time."""

    async def call(asked: Request | None, context: Context) -> AsyncIterator[pb.ExportChunk]:
        if asked is None:
            await refuse(context, UNREADABLE)
        try:
            async for lines in answer(asked):
                yield pb.ExportChunk(lines=lines)
        except EngineError as error:
            await refuse(context, of_engine(error))

    return grpc.unary_stream_rpc_method_handler(
        call, reads(request), pb.ExportChunk.SerializeToString
    )
