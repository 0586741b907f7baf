"""`Control.Range`, `Retain` and `SetRetention`: the archiver's reads and orders, and its policy."""

from functools import partial
from typing import Final

import grpc
import msgspec

from kessai_wire import control_pb2 as pb
from node.api.control import SERVICE, unary_handler
from node.engine import Engine, Unsupported
from node.ledger.admission import Refusal
from node.ledger.horizon import DAYS_MIN, Calendar, Horizon
from node.ledger.retention import Order, decode_order, deleted_records, order_command
from node.ledger.tables import Table

RANGE_ROWS: Final = 200
"""The most rows in one reply."""

_READABLE: Final = (
    Table.RECORD,
    Table.CLOSING,
    Table.OUTBOX,
    Table.FORWARD,
    Table.HORIZON,
    Table.TOTAL,
    Table.ARCHIVED,
    Table.BALANCE,
    Table.DECISION,
)


def build_handler(engine: Engine, allows_test_retention: bool) -> grpc.GenericRpcHandler:
    """Build the gRPC handler for the archiver's calls."""

    async def read_range(request: pb.RangeRequest) -> pb.RowsReply:
        """Return the first rows of a key range, as this node's ledger has them."""
        if request.table not in _READABLE:
            raise Unsupported(f"the table must be one of {', '.join(_READABLE)}")
        if "\0" in request.after + request.end:
            raise Unsupported("a key cannot contain a NUL character")
        table = Table(request.table)
        rows = await engine.read_range(table, request.after, request.end, RANGE_ROWS)
        return pb.RowsReply(rows=rows)

    async def retain(request: pb.RetainRequest, *, is_operator: bool = False) -> pb.RetainReply:
        """Commit one order, or reply with the reason for refusing it."""
        try:
            order = decode_order(request.order)
        except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
            return pb.RetainReply(refused=f"the order cannot be read: {problem}")
        if order.is_confirmed and not is_operator:
            return pb.RetainReply(refused="only an operator confirms a policy, with SetRetention")
        if not allows_test_retention and (problem_text := _refuse_outside_tests(order)):
            needs = "needs nodes that were started with `[limits] test_retention = true`"
            return pb.RetainReply(refused=f"{problem_text} {needs}")
        answer = await engine.submit(order_command(order))
        if isinstance(answer, Refusal):
            return pb.RetainReply(refused=answer.message)
        if not answer.response_code:
            return pb.RetainReply(refused=answer.reason)
        return pb.RetainReply(removed=deleted_records(answer), stamp_ms=answer.settled_at_ms)

    methods = {
        "Range": unary_handler(pb.RangeRequest, read_range),
        "Retain": unary_handler(pb.RetainRequest, retain),
        "SetRetention": unary_handler(pb.RetainRequest, partial(retain, is_operator=True)),
    }
    return grpc.method_handlers_generic_handler(SERVICE, methods)


def add_horizon(status: pb.NodeStatus, horizon: Horizon) -> None:
    """Add the policy and the progress of retention to a node's status."""
    status.horizon, status.retained_dates = horizon.date, horizon.retained_dates
    status.noted_date = max(horizon.seen, default=0)
    if horizon.policy:
        status.retention_days = horizon.policy.days
        status.archive_target = horizon.policy.target
    status.horizon_idle = horizon.report.is_idle
    status.archive_lacks = horizon.report.missing
    status.unclosed_records = horizon.report.unclosed_records
    status.unclosed_terminals[:] = horizon.report.unclosed_terminals


def _refuse_outside_tests(order: Order) -> str:
    """Return what an order asks for that only tests may do, or else ""."""
    if 0 < order.days < DAYS_MIN or (order.policy and order.policy.days < DAYS_MIN):
        return f"a retention of fewer than {DAYS_MIN} days"
    return "" if order.calendar == Calendar() else "a compressed calendar"
