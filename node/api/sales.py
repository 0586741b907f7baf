"""`Control.Sales`: streams one merchant's business day to the sales site."""

import asyncio
import time
from collections.abc import Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import islice
from typing import Final

import grpc
import msgspec

from coordinator.tls.connections import Credentials
from coordinator.tls.names import Role
from kessai_wire import control_pb2 as pb
from node.api.control import SERVICE, Context
from node.api.errors import UNREADABLE, refuse
from node.api.server import deserializer
from node.ledger import registry, windows
from node.ledger.horizon import read_horizon
from node.ledger.tables import LedgerStorage, Table, terminal_of
from node.storage.sales import OpenDay, ScanUnfinished

_CHUNK_RECORDS: Final = 500
_IDLE_TIMEOUT_S: Final = 30.0
"""The view of the ledger is released if its client reads nothing for this long."""

_SCAN_LIMIT_S: Final = 45.0
"""A call that is still scanning its date is aborted after this, before its client times out."""


def build_handler(
    open_day: OpenDay, errors: tuple[type[Exception], ...], tls: Credentials | None
) -> grpc.GenericRpcHandler:
    """Build the gRPC handler that streams a merchant's sales for one business day.

    It serves `Control.Sales`. `open_day` may raise `errors`.

    All calls share one thread, which bounds what the sales site can take from payments.
    """
    reader = ThreadPoolExecutor(1, "sales")

    async def stream_sales(request: pb.SalesRequest | None, context: Context) -> None:
        """Stream a merchant's sales for one business day, and abort if the client stops reading."""
        if request is None:
            await refuse(context, UNREADABLE)
        revoked = {
            key: at
            for key, at in (tls.revoked if tls else {}).items()
            if key.partition("#")[0] == f"{Role.MERCHANT}/{request.merchant}"
        }
        deadline = time.monotonic() + _SCAN_LIMIT_S
        while not await send_chunks(read_chunks(open_day, request, revoked), context):
            if time.monotonic() >= deadline:
                message = f"still scanning {request.business_date}; a retry continues the scan"
                await context.abort(grpc.StatusCode.ABORTED, message)

    async def send_chunks(chunks: Generator[pb.SalesChunk], context: Context) -> bool:
        """Write all chunks, or return False without any if the day needs more scanning."""
        try:
            while chunk := await asyncio.wrap_future(reader.submit(next, chunks, None)):
                async with asyncio.timeout(_IDLE_TIMEOUT_S):
                    await context.write(chunk)
        except ScanUnfinished:
            return False
        except TimeoutError:
            await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "the client stopped reading")
        except errors as problem:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(problem))
        finally:
            reader.submit(chunks.close)
        return True

    method = grpc.unary_stream_rpc_method_handler(
        stream_sales, deserializer(pb.SalesRequest), pb.SalesChunk.SerializeToString
    )
    return grpc.method_handlers_generic_handler(SERVICE, {"Sales": method})


def read_chunks(
    open_day: OpenDay, request: pb.SalesRequest, revoked: Mapping[str, datetime]
) -> Generator[pb.SalesChunk]:
    """Yield a merchant's business day as a header chunk followed by chunks of records."""
    with open_day(request.merchant, request.business_date) as day:
        yield pb.SalesChunk(
            as_of_ms=day.as_of_ms,
            name=_merchant_name(day.ledger, request.merchant),
            windows=windows.encode_windows(windows.read_schedule(day.ledger)),
            revocations=msgspec.json.encode(revoked),
            may_be_behind=day.may_be_behind,
            is_archived=request.business_date < read_horizon(day.ledger).date,
        )
        while rows := dict(islice(day.records, _CHUNK_RECORDS)):
            totals = day.ledger.get(Table.TOTAL, set(map(terminal_of, rows)))
            yield pb.SalesChunk(records=rows.values(), totals=totals)


def _merchant_name(ledger: LedgerStorage, merchant: str) -> str:
    """Look up a merchant's name in the registry; return "" if it is not registered."""
    shard = registry.merchant_shard(merchant)
    row = registry.read_shards(ledger.get, registry.read_head(ledger.get), [shard])[shard]
    found = registry.decode_merchants(row).get(merchant)
    return found.name if found else ""
