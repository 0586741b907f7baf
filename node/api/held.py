"""`Control.Held` and `Control.DecideHeld`: the messages that acquirers have rejected."""

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Final

import grpc
import msgspec

from coordinator.tls.connections import Credentials
from kessai_wire import control_pb2 as pb
from node.acquirers.held import DECISIONS_PER_CALL, HeldMessages, reason_error
from node.api.control import MAX_NAME_LENGTH, SERVICE, Context, json_lines_handler
from node.api.errors import UNREADABLE, refuse, rejection_for_engine_error
from node.api.forwarding import PEER_CERTIFICATE
from node.api.server import deserializer
from node.engine import EngineError
from node.ledger.commands import Type

_ACTIONS: Final = {"resend": Type.RESEND, "dismiss": Type.DISMISS}
_REFERENCE: Final = re.compile(r"[!-\-/-~]{1,64}\.[0-9]{8}\.[0-9]{6}\.[0-9]{4} [0-9A-F]{12}")
"""A payment's key and a message's RRN."""


def build_handler(held: HeldMessages, tls: Credentials | None) -> grpc.GenericRpcHandler:
    """Build the gRPC handler that lists, resends and dismisses held messages."""

    async def read_lines(request: pb.HeldRequest) -> AsyncIterator[list[str]]:
        """Yield the held messages, or the past decisions, as JSON lines."""
        async for batch in held.read_decisions() if request.decisions else held.read():
            yield [msgspec.json.encode(each).decode() for each in batch]

    async def decide(request: pb.DecideHeldRequest | None, context: Context) -> pb.DecideHeldReply:
        """Commit one decision for several messages, in the name of the caller's certificate."""
        if request is None:
            await refuse(context, UNREADABLE)
        if problem := _request_error(request):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, problem)
        operator = request.user or "unknown"
        if tls is not None:
            (pem,) = context.auth_context()[PEER_CERTIFICATE]
            operator = f"{tls.identify(pem)} ({operator})"
        kind, reason = _ACTIONS[request.action], request.reason
        decisions = (
            held.decide(kind, m.payment_key, m.rrn, m.version, operator=operator, reason=reason)
            for m in request.messages
        )
        try:
            return pb.DecideHeldReply(applied=await asyncio.gather(*decisions))
        except EngineError as error:
            await refuse(context, rejection_for_engine_error(error))

    methods = {
        "Held": json_lines_handler(pb.HeldRequest, read_lines),
        "DecideHeld": grpc.unary_unary_rpc_method_handler(
            decide, deserializer(pb.DecideHeldRequest), pb.DecideHeldReply.SerializeToString
        ),
    }
    return grpc.method_handlers_generic_handler(SERVICE, methods)


def _request_error(request: pb.DecideHeldRequest) -> str:
    """Return why a decision must not be logged, or else ""."""
    if request.action not in _ACTIONS:
        return f"the action must be {' or '.join(_ACTIONS)}"
    if len(request.messages) > DECISIONS_PER_CALL:
        return f"a call can name at most {DECISIONS_PER_CALL} messages"
    if len(request.user) > MAX_NAME_LENGTH or not request.user.isprintable():
        return f"the user must be one line of at most {MAX_NAME_LENGTH} characters"
    if not all(_REFERENCE.fullmatch(f"{each.payment_key} {each.rrn}") for each in request.messages):
        return "each message needs its payment's idempotency key and its own RRN"
    return reason_error(request.reason)
