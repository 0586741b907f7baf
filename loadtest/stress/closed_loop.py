"""Closed-loop clients: a fixed number of requests in flight, as unary calls or on streams."""

import asyncio
import secrets
import string
from collections.abc import Coroutine, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import count
from time import perf_counter
from typing import Any, Final

import grpc.aio

from deploy.clusters import ClusterError
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub

BUSINESS_DATE: Final = 20261123
DEADLINE_S: Final = 10.0
STAN_MAX: Final = 999_999
PRELOADED_TERMINALS: Final = 10_000
SHED: Final = grpc.StatusCode.RESOURCE_EXHAUSTED
_SHED_BACKOFF_S: Final = 0.1

Requests = Iterator[pb.SettleRequest]


class BenchError(ClusterError):
    """The measurement is invalid: a request was declined or failed, or a process exited."""


@dataclass(slots=True)
class Sample:
    """The latency of each approval, and the number of requests that were not approved."""

    latencies_ms: list[float] = field(default_factory=list)
    failed: int = 0


def is_shed(code: grpc.StatusCode, details: str | None) -> bool:
    """Whether an overloaded node rejected a call, itself or with HTTP/2's REFUSED_STREAM."""
    return code is SHED or "RST_STREAM with error code 7" in (details or "")


def preloaded_terminal(number: int) -> str:
    """Return the ID, such as `L0000042`, of a terminal in the benchmark's preloaded ledger."""
    return f"L{number:07d}"


def requests(terminals: int = 1) -> Requests:
    """Yield card sales endlessly from new terminals in turn, so that none is a duplicate.

    Their ids sort between the preloaded ones, which spreads the keys over a large ledger's index.
    """
    numbers = [each * PRELOADED_TERMINALS // terminals for each in range(terminals)]
    template = pb.SettleRequest(
        merchant_id="BENCH-0001",
        service=pb.SERVICE_CREDIT,
        brand="VISA",
        type=pb.TRANSACTION_TYPE_SALE,
        amount_minor=1200,
        currency="JPY",
        business_date=BUSINESS_DATE,
        card_token="bench-card-4f6a9b",
        card_last4="4242",
    )
    while True:
        suffix = "".join(secrets.choice(string.ascii_letters) for _ in range(5))
        ids = [preloaded_terminal(number) + suffix for number in numbers]
        for stan in range(1, STAN_MAX + 1):
            template.stan = stan
            for terminal in ids:
                # grpc.aio serialises after the call returns, so each request needs its own message.
                request = pb.SettleRequest()
                request.CopyFrom(template)
                request.terminal_id = terminal
                yield request


async def wait_connected(channel: grpc.aio.Channel, address: str) -> None:
    """Wait for the channel's handshake, so that it is not measured. Raises `BenchError`."""
    try:
        await asyncio.wait_for(channel.channel_ready(), DEADLINE_S)
    except TimeoutError:
        raise BenchError(f"cannot connect to {address}") from None


async def run_unary(
    channel: grpc.aio.Channel,
    in_flight: int,
    seconds: float,
    source: Requests | None = None,
) -> Sample:
    """Measure closed-loop unary sales. Raises `BenchError` for any error except shedding."""
    settle = SettlementStub(channel).Settle
    source, sample = source or requests(), Sample()
    end = perf_counter() + seconds

    async def caller() -> None:
        """Send unary sales one after another until the measurement ends."""
        while (sent := perf_counter()) < end:
            try:
                _require_approval(await settle(next(source), timeout=DEADLINE_S))
            except grpc.aio.AioRpcError as error:
                if not is_shed(error.code(), error.details()):
                    raise
                sample.failed += 1
                await asyncio.sleep(_SHED_BACKOFF_S)
            else:
                sample.latencies_ms.append((perf_counter() - sent) * 1000.0)

    await _run_all(caller() for _ in range(in_flight))
    return sample


async def run_streams(
    channel: grpc.aio.Channel,
    in_flight: int,
    seconds: float,
    streams: int,
    source: Requests | None = None,
) -> Sample:
    """Measure closed-loop sales, dividing those in flight among at most `streams` streams.

    Raises as `run_unary` does.
    """
    source, sample = source or requests(), Sample()
    end = perf_counter() + seconds

    async def stream(window: int) -> None:
        """Keep `window` sales in flight on one stream until the measurement ends."""
        call = SettlementStub(channel).SettleStream(timeout=seconds + DEADLINE_S)
        slots = asyncio.Semaphore(window)
        sent: dict[int, float] = {}

        async def write() -> None:
            """Write a sale to the stream whenever its window has a free slot."""
            for number in count(1):
                await slots.acquire()
                if (now := perf_counter()) >= end or call.done():
                    break
                sent[number] = now
                await call.write(pb.SettleStreamRequest(request_id=number, request=next(source)))
            await call.done_writing()

        async def read() -> None:
            """Read the stream's responses, and record each approval's latency."""
            async for response in call:
                latency_ms = (perf_counter() - sent.pop(response.request_id)) * 1000.0
                if response.HasField("reply"):
                    _require_approval(response.reply)
                    sample.latencies_ms.append(latency_ms)
                    slots.release()
                elif response.problem.grpc_code == SHED.value[0]:
                    sample.failed += 1
                    asyncio.get_running_loop().call_later(_SHED_BACKOFF_S, slots.release)
                else:
                    raise BenchError(f"a request failed: {response.problem.message}")
            if sent:
                raise BenchError(f"a stream ended with {len(sent)} requests unanswered")

        await _run_all((write(), read()))

    windows = ((in_flight + number) // streams for number in range(streams))
    await _run_all(stream(window) for window in windows if window)
    return sample


def _require_approval(reply: pb.SettleReply) -> None:
    """Raise `BenchError` unless the reply is an approval."""
    if reply.outcome != pb.OUTCOME_APPROVED:
        raise BenchError(f"not approved: {reply.response_code} {reply.reason}")


async def _run_all(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines concurrently, and raise the first error as `BenchError` if it is gRPC's."""
    try:
        async with asyncio.TaskGroup() as tasks:
            for coroutine in coroutines:
                tasks.create_task(coroutine)
    except ExceptionGroup as errors:
        first = errors.exceptions[0]
        if isinstance(first, grpc.aio.AioRpcError):
            raise BenchError(f"a call failed: {first.code().name}: {first.details()}") from errors
        raise first from errors
