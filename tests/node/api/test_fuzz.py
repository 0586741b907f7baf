"""Fuzzing: every request gets a documented status, and only valid commands reach the engine."""

import asyncio
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from kessai_wire import settlement_pb2 as pb
from node.ledger.commands import Command, Type
from node.ledger.services import PAIRS
from node.ledger.validation import holds_card_number
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import KEY, api_channel, sale

SERVICE = "/kessai.settlement.v1.Settlement"
CALLS = {call.name: call for call in pb.DESCRIPTOR.services_by_name["Settlement"].methods}
DEFINED = {grpc.StatusCode.OK, grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.RESOURCE_EXHAUSTED}

texts = st.text(max_size=80) | st.sampled_from(
    ["", "JPY", "USD", "M0001", "T0001", "4242", "4539578763621486", KEY, "0.0067", "1" * 9_000]
)
NUMBERS = {
    FieldDescriptor.TYPE_INT64: st.integers(-2, 5000) | st.integers(-(2**63), 2**63 - 1),
    FieldDescriptor.TYPE_UINT32: st.integers(1, 999_999) | st.integers(0, 2**32 - 1),
    FieldDescriptor.TYPE_FIXED32: st.integers(0, 2**32 - 1),
    FieldDescriptor.TYPE_ENUM: st.integers(0, 21) | st.integers(-(2**31), 2**31 - 1),
}


def any_field_value(field: Any) -> st.SearchStrategy[Any]:
    if field.message_type is None:
        return NUMBERS.get(field.type, texts)
    inside = any_message(GetMessageClass(field.message_type))
    return st.lists(inside, max_size=20) if field.is_repeated else inside | st.none()


def any_message(kind: type[Message]) -> st.SearchStrategy[Message]:
    return st.builds(
        kind, **{field.name: any_field_value(field) for field in kind.DESCRIPTOR.fields}
    )


near_misses = st.fixed_dictionaries(
    {"stan": st.integers(1, 999_999)},
    optional={
        "service": st.integers(1, 7),
        "type": st.integers(1, 12),
        "amount_minor": st.integers(0, 3),
        "card_token": st.just(""),
        "original_key": st.just(KEY),
        "dcc": st.just(pb.DccOffer(card_amount_minor=1, card_currency="USD", rate="0.0067")),
        "card_write": st.integers(0, 3),
        "memo": st.text(max_size=10),
    },
).map(lambda fields: sale(**fields))
settles = any_message(pb.SettleRequest) | near_misses
calls = st.one_of(
    *(
        st.tuples(st.just(name), any_message(GetMessageClass(call.input_type)))
        for name, call in CALLS.items()
        if not call.client_streaming
    ),
    st.tuples(st.just("Settle"), near_misses),
).map(lambda each: (each[0], each[1].SerializeToString()))
noise = st.tuples(st.sampled_from(["Settle", "Close", "Inquire", "Interim"]), st.binary())
RANDOM = settings(max_examples=12, suppress_health_check=list(HealthCheck))


def assert_settleable(command: Command) -> None:
    """Assert the API contract for a command, independently of the validation code."""
    assert command.type == Type.CLOSE or (command.service, command.type) in PAIRS
    assert 0 <= command.amount_minor <= 999_999_999_999
    assert command.currency == "JPY"
    assert 1 <= command.stan <= 999_999
    assert command.key.startswith(f"{command.terminal}.{command.business_date}.")
    for text in (command.merchant, command.terminal, command.brand, command.card_token):
        assert text.isascii()
    for text in (command.brand, command.memo):
        assert not holds_card_number(text)
    assert len(command.memo) <= 64


@pytest.mark.soak(ci=True)
@settings(RANDOM, max_examples=3)
@given(st.lists(calls | noise, min_size=60, max_size=60))
def test_fuzzed_requests_get_a_documented_status_code(sent: list[tuple[str, bytes]]) -> None:
    assert_documented_statuses(sent)


@pytest.mark.soak
@RANDOM
@given(st.lists(calls | noise, min_size=60, max_size=60))
def test_many_fuzzed_requests_get_a_documented_status_code(sent: list[tuple[str, bytes]]) -> None:
    assert_documented_statuses(sent)


def assert_documented_statuses(sent: list[tuple[str, bytes]]) -> None:
    async def send() -> None:
        engine = FakeEngine()
        async with api_channel(engine) as channel:
            for method, raw in sent:
                before = len(engine.asked)
                call: Any = channel.unary_unary(f"{SERVICE}/{method}")
                code = await call(raw, timeout=10).code()
                assert code in DEFINED
                assert code == grpc.StatusCode.OK or len(engine.asked) == before
        for command in engine.asked:
            assert_settleable(command)

    asyncio.run(send())


@RANDOM
@example([], b"\x18\x01")  # an unknown field: a message all the same
@given(st.lists(settles, max_size=60), st.binary(min_size=1, max_size=300) | st.none())
def test_every_fuzzed_stream_request_gets_a_response(
    requests: list[pb.SettleRequest], last: bytes | None
) -> None:
    """Every randomly generated payment request on a stream gets a reply with its request id.

    Malformed bytes end the stream with a documented status.
    """
    small = [request for request in requests if request.ByteSize() < 60_000]

    async def send() -> None:
        engine = FakeEngine()
        async with api_channel(engine) as channel:
            call: Any = channel.stream_stream(f"{SERVICE}/SettleStream")(timeout=30)
            for number, request in enumerate(small):
                message = pb.SettleStreamRequest(request_id=number, request=request)
                await call.write(message.SerializeToString())
            answered: dict[int, str | None] = {}
            for _ in small:
                reply = pb.SettleStreamReply.FromString(await call.read())
                answered[reply.request_id] = reply.WhichOneof("result")
            assert sorted(answered) == list(range(len(small)))
            assert list(answered.values()).count("reply") == len(engine.asked)
            if last is not None:
                await call.write(last)
            await call.done_writing()
            with suppress(grpc.aio.AioRpcError):
                while await call.read() is not grpc.aio.EOF:
                    pass  # random bytes may be a message, and have an answer
            assert await call.code() in (DEFINED if last else {grpc.StatusCode.OK})

    asyncio.run(send())
