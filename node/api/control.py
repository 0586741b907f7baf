"""The Control service: status, audit, export, switchover and fencing."""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio
import msgspec
from google.protobuf.message import Message

from coordinator.runtime.clocks import wall_ms
from kessai_wire import control_pb2 as pb
from node.api.errors import UNREADABLE, refuse, rejection_for_engine_error
from node.api.server import deserializer
from node.engine import Engine, EngineError, QuorumLog, Unsupported
from node.ledger import registry
from node.ledger.admission import Refusal
from node.ledger.tables import Table
from node.storage.selection import Selection

SERVICE: Final = pb.DESCRIPTOR.services_by_name["Control"].full_name

MAX_NAME_LENGTH: Final = 100
"""Longer node and site names are truncated, because they appear in logs and the status."""

Context = grpc.aio.ServicerContext[Any, Any]
ExportSelection = Callable[[Selection], AsyncIterator[list[str]]]


def build_handler(
    engine: Engine, export_selection: ExportSelection | None = None
) -> grpc.GenericRpcHandler:
    """Build the gRPC handler for the operator API (`Control`): status, audit, export and more."""

    def require_embedded_engine() -> QuorumLog:
        """Return the built-in replication engine; raise `Unsupported` on a PostgreSQL node."""
        if not isinstance(engine, QuorumLog):
            raise Unsupported(
                "PostgreSQL replicates this ledger: use the database's own tools, "
                "such as `patronictl switchover` or `patronictl failover`"
            )
        return engine

    async def audit(request: pb.AuditRequest) -> pb.AuditReply:
        """Handle the `Control.Audit` RPC: audit the ledger and return the report."""
        return await engine.audit(request.at_index, request.incremental and not request.rederive)

    return grpc.method_handlers_generic_handler(
        SERVICE,
        {
            "Status": unary_handler(pb.StatusRequest, partial(_status, engine)),
            "Handover": unary_handler(
                pb.HandoverRequest,
                lambda request: require_embedded_engine().handover(
                    request.target[:MAX_NAME_LENGTH]
                ),
            ),
            "SwitchSite": unary_handler(
                pb.SwitchSiteRequest,
                lambda request: require_embedded_engine().switch_site(
                    request.site[:MAX_NAME_LENGTH]
                ),
            ),
            "FinishUpgrade": unary_handler(
                pb.FinishUpgradeRequest, lambda request: engine.finish_upgrade(request.copies_min)
            ),
            "SetCopiesMin": unary_handler(
                pb.SetCopiesMinRequest,
                lambda request: _set_copies_min(require_embedded_engine(), request),
            ),
            "Course": unary_handler(
                pb.CourseRequest, lambda request: engine.recent_batches(request.after_index)
            ),
            "Windows": unary_handler(pb.WindowsRequest, lambda request: engine.read_windows()),
            "OrderWindows": unary_handler(
                pb.OrderWindowsRequest, lambda request: engine.replace_windows(request.windows)
            ),
            "CorrectTime": unary_handler(
                pb.CorrectTimeRequest, lambda request: engine.correct_time(request.wall_ms)
            ),
            "Fence": unary_handler(
                pb.FenceRequest, lambda request: require_embedded_engine().fence(request.epoch)
            ),
            "Registry": unary_handler(pb.RowsRequest, partial(_read_rows, engine, Table.REGISTRY)),
            "UpdateRegistry": unary_handler(
                pb.UpdateRegistryRequest, partial(_update_registry, engine)
            ),
            "WindowHistory": unary_handler(
                pb.RowsRequest, partial(_read_rows, engine, Table.HISTORY)
            ),
            "Audit": unary_handler(pb.AuditRequest, audit),
            "Export": json_lines_handler(
                pb.ExportRequest, partial(_export, engine, export_selection)
            ),
            "Since": json_lines_handler(
                pb.SinceRequest,
                lambda request: require_embedded_engine().export_since(request.after_index),
            ),
        },
    )


async def _status(engine: Engine, request: pb.StatusRequest) -> pb.NodeStatus:
    """Handle the `Control.Status` RPC: return this node's current status."""
    if request.require_current:
        await engine.require_current()
    reply = engine.status()
    reply.wall_ms = wall_ms()
    return reply


def _export(
    engine: Engine, export_selection: ExportSelection | None, request: pb.ExportRequest
) -> AsyncIterator[list[str]]:
    """Handle the `Control.Export` RPC. The whole ledger is a valid reply to any selection."""
    if request.at_index or not request.selection or export_selection is None:
        return engine.export(request.at_index)
    try:
        return export_selection(msgspec.json.decode(request.selection, type=Selection))
    except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
        raise Unsupported(f"this node cannot read the selection: {problem}") from problem


async def _read_rows(engine: Engine, table: Table, request: pb.RowsRequest) -> pb.RowsReply:
    """Serve an RPC that reads the rows with the requested keys from one ledger table."""
    return pb.RowsReply(rows=await engine.read_rows(table, set(request.keys)))


async def _set_copies_min(
    engine: QuorumLog, request: pb.SetCopiesMinRequest
) -> pb.SetCopiesMinReply:
    """Handle the `Control.SetCopiesMin` RPC: start the change, or return the refusal."""
    return pb.SetCopiesMinReply(refused=await engine.set_copies_min(request.copies_min))


async def _update_registry(
    engine: Engine, request: pb.UpdateRegistryRequest
) -> pb.UpdateRegistryReply:
    """Submit one part of a merchant registry update, and reply with any reason for refusal."""
    try:
        part = registry.decode_part(request.part)
    except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
        return pb.UpdateRegistryReply(refused=str(problem))
    answer = await engine.submit(registry.update_command(part))
    reason = answer.message if isinstance(answer, Refusal) else answer.reason
    return pb.UpdateRegistryReply(refused=reason)


def unary_handler[Request: Message](
    message: type[Request], serve: Callable[[Request], Awaitable[Message]]
) -> grpc.RpcMethodHandler[Any, Any]:
    """Wrap a coroutine function as a unary gRPC handler that maps engine errors to statuses."""

    async def handle_call(request: Request | None, context: Context) -> Message:
        """Serve one call, and abort it on a malformed request or an engine error."""
        if request is None:
            await refuse(context, UNREADABLE)
        try:
            return await serve(request)
        except EngineError as error:
            await refuse(context, rejection_for_engine_error(error))

    return grpc.unary_unary_rpc_method_handler(
        handle_call, deserializer(message), lambda reply: reply.SerializeToString()
    )


def json_lines_handler[Request: Message](
    message: type[Request], serve: Callable[[Request], AsyncIterator[list[str]]]
) -> grpc.RpcMethodHandler[Any, Any]:
    """Wrap a generator of JSON lines as a gRPC handler that streams them in chunks."""

    async def handle_call(
        request: Request | None, context: Context
    ) -> AsyncIterator[pb.ExportChunk]:
        """Stream chunks of JSON lines, and abort on a malformed request or an engine error."""
        if request is None:
            await refuse(context, UNREADABLE)
        try:
            async for lines in serve(request):
                yield pb.ExportChunk(lines=lines)
        except EngineError as error:
            await refuse(context, rejection_for_engine_error(error))

    return grpc.unary_stream_rpc_method_handler(
        handle_call, deserializer(message), pb.ExportChunk.SerializeToString
    )
