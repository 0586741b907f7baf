"""The gateway's `SettleStream`: unordered replies, in-stream refusals and flow control."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest

from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.engine import OutcomeUnknown, Overloaded
from node.ledger.admission import Refusal, RefusalKind
from tests.node.api.fake_engine import Answer, FakeEngine, approved
from tests.node.api.fake_server import api_channel, sale


def stream_request(request_id: int, **changes: object) -> pb.SettleStreamRequest:
    """Build a stream request whose STAN equals its request id."""
    return pb.SettleStreamRequest(
        request_id=request_id, request=sale(**{"stan": request_id, **changes})
    )


@asynccontextmanager
async def streaming(engine: FakeEngine, **more: Any) -> AsyncIterator[Any]:
    async with api_channel(engine, **more) as channel:
        yield SettlementStub(channel).SettleStream(timeout=60)


async def read_all(call: Any) -> list[pb.SettleStreamReply]:
    replies = []
    while (reply := await call.read()) is not grpc.aio.EOF:
        replies.append(reply)
    return replies


async def test_slow_stream_request_does_not_block_later_ones() -> None:
    engine = FakeEngine(hold=True)
    async with streaming(engine) as call:
        await call.write(stream_request(1))
        await engine.holds(1)
        slow = engine.waiting.pop()
        await call.write(stream_request(2))
        await engine.holds(1)
        engine.release()
        assert (await call.read()).request_id == 2
        engine.waiting.append(slow)
        engine.release()
        assert (await call.read()).request_id == 1


async def test_stream_reports_refusals_in_band_and_stays_open() -> None:
    """A refused payment on a stream gets an error reply, and later payments still succeed."""
    answers: dict[int, Answer] = {
        2: Refusal(RefusalKind.KEY_REUSED, "stan", "other content"),
        3: OutcomeUnknown("127.0.0.9:7102"),
        4: Overloaded(),
        5: Refusal(RefusalKind.SERVICE_NOT_OFFERED, "", "take cash"),
    }
    engine = FakeEngine(lambda command: answers.get(command.stan) or approved(command))
    async with streaming(engine) as call:
        await call.write(stream_request(1, amount_minor=0, currency="USD"))
        for request_id in range(2, 7):
            await call.write(stream_request(request_id))
        await call.done_writing()
        replies = {reply.request_id: reply for reply in await read_all(call)}
        assert await call.code() == grpc.StatusCode.OK
    bad, reused, unknown, overloaded, cash = (replies[number].problem for number in range(1, 6))
    assert bad.grpc_code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
    assert [problem.field for problem in bad.fields] == ["amount_minor", "currency"]
    assert (reused.grpc_code, reused.response_code) == (6, "12")
    assert unknown.retry_same_key
    assert (unknown.leader_endpoint, unknown.response_code) == ("127.0.0.9:7102", "68")
    assert (overloaded.grpc_code, overloaded.retry_after_ms) == (8, 50)
    assert (cash.grpc_code, cash.message, cash.response_code) == (9, "take cash", "91")
    assert not cash.retry_same_key
    assert replies[6].reply.outcome == pb.OUTCOME_APPROVED


async def test_stream_limits_its_requests_in_flight() -> None:
    engine = FakeEngine(hold=True)
    async with streaming(engine, stream_requests=8) as call:

        async def send() -> None:
            for request_id in range(1, 41):
                await call.write(stream_request(request_id))
            await call.done_writing()

        sending = asyncio.create_task(send())
        answered: list[int] = []
        while len(answered) < 40:
            await engine.holds(8)
            engine.release()
            answered += [(await call.read()).request_id for _ in range(8)]
        await sending
        assert await call.read() is grpc.aio.EOF
    assert engine.most_waiting == 8
    assert sorted(answered) == list(range(1, 41))


async def test_cancelling_a_stream_cancels_its_pending_commands() -> None:
    engine = FakeEngine(hold=True)
    async with streaming(engine) as call:
        await call.write(stream_request(1))
        await call.write(stream_request(2))
        await engine.holds(2)
        futures = [future for _, future in engine.waiting]
        call.cancel()
        await asyncio.wait(futures)
    assert all(future.cancelled() for future in futures)


@pytest.mark.parametrize("bug", [True, False])
async def test_stream_advises_a_retry_if_the_engine_cancels_a_command_or_raises(
    bug: bool, caplog: pytest.LogCaptureFixture
) -> None:
    engine = FakeEngine(hold=True)
    async with streaming(engine) as call:
        await call.write(stream_request(1))
        await engine.holds(1)
        if bug:
            engine.waiting.pop()[1].set_exception(ZeroDivisionError("a bug"))
        else:
            engine.waiting[0][1].cancel()
        reply = await call.read()
    assert (reply.request_id, reply.problem.response_code) == (1, "91" if bug else "68")
    assert reply.problem.retry_same_key
    assert "a bug" not in reply.problem.message
    assert ("unexpected error" in caplog.text) is bug


async def test_malformed_bytes_end_the_stream_with_invalid_argument() -> None:
    engine = FakeEngine()
    async with api_channel(engine) as channel:
        raw: Any = channel.stream_stream("/kessai.settlement.v1.Settlement/SettleStream")
        call = raw(timeout=10)
        await call.write(b"\xff\xff\xff")
        assert await call.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert engine.asked == []
