"""The payment port's gRPC server. Contract tests also run against `grpc.aio`, as the reference."""

import asyncio
import gc
import threading
from contextlib import asynccontextmanager

import grpc
import pytest
from grpc import StatusCode

from coordinator.tls.connections import dial
from node.api.rpc.calls import STREAM_BUFFER, UnaryCall
from node.api.server import build_server, listen
from node.api.shedding import AdmissionQueue
from node.settings import Limits
from tests.waiting import until_async

SERVICE = "kessai.settlement.v1.Settlement"
SETTLE, INQUIRE, STREAM = (f"/{SERVICE}/{name}" for name in ("Settle", "Inquire", "SettleStream"))
MESSAGE_BYTES = 1000
TRAILERS = (("reason-bin", b"\xff"),)

unary_methods = pytest.mark.parametrize("method", [SETTLE, INQUIRE], ids=["registered", "generic"])


@pytest.fixture(params=["kessai", "stock"])
def admission(request):
    return AdmissionQueue(Limits()) if request.param == "kessai" else None


async def echo(request, context):
    return request


async def echo_stream(requests, context):
    async for request in requests:
        yield request


class BlockedHandler:
    def __init__(self):
        self.started, self.released, self.ended = (asyncio.Event() for _ in range(3))

    async def serve(self, request, context):
        self.started.set()
        try:
            await self.released.wait()
            return request
        finally:
            self.ended.set()


@asynccontextmanager
async def serving(admission, unary=echo, stream=echo_stream):
    """Run a gRPC server with these handlers, and yield it with a channel to it."""
    methods = dict.fromkeys(("Settle", "Inquire"), grpc.unary_unary_rpc_method_handler(unary))
    methods["SettleStream"] = grpc.stream_stream_rpc_method_handler(stream)
    handlers = [grpc.method_handlers_generic_handler(SERVICE, methods)]
    server = build_server(
        handlers, services=[], health=None, message_bytes=MESSAGE_BYTES, admission=admission
    )
    port = listen(server, "127.0.0.1:0")
    await server.start()
    try:
        fixed_window = (("grpc.http2.bdp_probe", 0),)
        async with asyncio.timeout(60), dial(f"127.0.0.1:{port}", None, fixed_window) as channel:
            yield server, channel
    finally:
        await asyncio.wait_for(server.stop(0), 60)


@unary_methods
@pytest.mark.parametrize("deadline_s", [None, 3600])
async def test_rpc_handler_receives_the_callers_deadline_and_metadata(
    admission, method, deadline_s
):
    seen = []

    async def record(request, context):
        seen.extend((context.time_remaining(), dict(context.invocation_metadata())["reason-bin"]))
        return request

    async with serving(admission, record) as (_, channel):
        assert await channel.unary_unary(method)(b"", timeout=deadline_s, metadata=TRAILERS) == b""
    assert seen == [pytest.approx(deadline_s, abs=120), b"\xff"]


async def test_rpc_handler_errors_reach_the_caller_as_grpc_statuses(admission):
    async def fail(request, context):
        if request == b"abort":
            await context.abort(StatusCode.ABORTED, "取消 100%", TRAILERS)
        raise ValueError("a bug")

    async with serving(admission, fail) as (_, channel):
        assert await channel.unary_unary("/no/Method")(b"").code() is StatusCode.UNIMPLEMENTED
        assert await channel.unary_unary(SETTLE)(b"").code() is StatusCode.UNKNOWN
        call = channel.unary_unary(SETTLE)(b"abort")
        assert (await call.code(), await call.details()) == (StatusCode.ABORTED, "取消 100%")
        assert tuple(await call.trailing_metadata()) == TRAILERS


@pytest.mark.soak(ci=True)
@unary_methods
@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip])
async def test_rpc_server_rejects_an_oversized_request(admission, method, compression):
    async with serving(admission) as (_, channel):
        send, largest = channel.unary_unary(method), bytes(MESSAGE_BYTES)
        call = send(largest + b"x", compression=compression)
        assert await call.code() is StatusCode.RESOURCE_EXHAUSTED
        assert await send(largest, compression=compression) == largest


async def test_oversized_rpc_stream_message_fails_with_resource_exhausted(admission):
    async with serving(admission) as (_, channel):
        call = channel.stream_stream(STREAM)()
        await call.write(b"first")
        assert await call.read() == b"first"
        await call.write(bytes(MESSAGE_BYTES + 1))
        assert await call.code() is StatusCode.RESOURCE_EXHAUSTED


@unary_methods
async def test_unary_rpc_without_a_request_message_fails_as_unimplemented(method):
    async with serving(AdmissionQueue(Limits())) as (_, channel):
        assert await channel.stream_unary(method)(iter(())).code() is StatusCode.UNIMPLEMENTED


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("count", "size"), [(3, 1), (300, 1019), (5, 65_531), (5, 200_000)])
@pytest.mark.parametrize("code", [StatusCode.OK, StatusCode.ABORTED])
async def test_rpc_stream_flushes_each_burst_of_responses_and_sends_its_status_last(
    admission, count, size, code
):
    burst = [bytes([number % 256]) * size for number in range(count)]

    async def respond(requests, context):
        for _ in range(2):
            await context.read()
            for message in burst:
                await context.write(message)
        if code is not StatusCode.OK:
            await context.abort(code)

    async with serving(admission, stream=respond) as (_, channel):
        call = channel.stream_stream(STREAM)()
        for _ in range(2):
            await call.write(b"next")
            assert [await call.read() for _ in burst] == burst
        assert await call.code() is code


async def test_stalled_rpc_stream_reader_blocks_neither_other_calls_nor_shutdown():
    written = []

    async def flood(requests, context):
        for number in range(10 * STREAM_BUFFER):
            await context.write(bytes(100_000))
            written.append(number)

    async with serving(AdmissionQueue(Limits()), stream=flood) as (server, channel):
        call = channel.stream_stream(STREAM)()
        await until_async(lambda: len(written) >= STREAM_BUFFER)
        assert await channel.unary_unary(SETTLE)(b"x") == b"x"
        await server.stop(0)
        with pytest.raises(grpc.aio.AioRpcError):
            _ = [message async for message in call]
    assert len(written) < 2 * STREAM_BUFFER


@pytest.mark.parametrize("method", [SETTLE, STREAM])
@pytest.mark.parametrize("cause", ["cancel", "disconnect", "stop"])
async def test_rpc_handler_is_cancelled_when_its_call_ends_early(admission, method, cause):
    """An RPC handler is cancelled if the client cancels or disconnects, or the server stops."""
    handler = BlockedHandler()
    async with serving(admission, handler.serve, handler.serve) as (server, channel):
        call = channel.unary_unary(method)(b"")
        await handler.started.wait()
        if cause == "cancel":
            call.cancel()
        else:
            await (server.stop(0) if cause == "stop" else channel.close())
        await handler.ended.wait()
        assert await call.code() is (
            StatusCode.UNAVAILABLE if cause == "stop" else StatusCode.CANCELLED
        )


async def test_rpc_in_flight_completes_during_the_shutdown_grace_period(admission):
    handler = BlockedHandler()
    async with serving(admission, handler.serve) as (server, channel):
        call = channel.unary_unary(SETTLE)(b"x")
        await handler.started.wait()
        asyncio.get_running_loop().call_soon(handler.released.set)
        await server.stop(3600)
        assert await call == b"x"


async def test_rpc_cancelled_in_the_admission_queue_never_reaches_its_handler():
    queue, handler = AdmissionQueue(Limits(), lambda: True), BlockedHandler()
    handler.released.set()
    async with serving(queue, handler.serve) as (server, channel):
        call = channel.unary_unary(SETTLE)(b"x")
        await until_async(lambda: queue)
        call.cancel()
        await channel.unary_unary("/no/Method")(b"").code()  # arrives after the cancellation
        queue.is_backlogged = lambda: False
        await server.stop(3600)
    assert not handler.started.is_set()


async def test_stopped_rpc_server_leaks_no_call_task_or_thread():
    def live_calls():
        gc.collect()
        return sum(issubclass(type(each), UnaryCall) for each in gc.get_objects())

    calls_before, tasks, threads = live_calls(), asyncio.all_tasks(), set(threading.enumerate())
    async with serving(AdmissionQueue(Limits(waiting_commands=4))) as (server, channel):
        (pump,) = (t for t in set(threading.enumerate()) - threads if t.name == "grpc-completions")
        await channel.channel_ready()
        calls = [
            channel.unary_unary(method)(b"x", timeout=number / 500)
            for number in range(50)
            for method in (SETTLE, INQUIRE, STREAM)
        ]
        await calls[len(calls) // 2].code()
        await server.stop(0)
        await until_async(lambda: not pump.is_alive() and asyncio.all_tasks() <= tasks)
    assert live_calls() <= calls_before


async def test_busy_streams_do_not_starve_unary_calls(monkeypatch):
    # With one event per turn, a single stream keeps the completion queue from ever being empty.
    monkeypatch.setattr("node.api.rpc.completions.EVENTS_PER_TURN", 1)
    queue, written = AdmissionQueue(Limits()), []

    async def flood(requests, context):
        await until_async(lambda: queue)
        queue.is_backlogged = lambda: len(written) < 2 * STREAM_BUFFER
        for number in range(5000):  # these fit in the transport's write buffer
            await context.write(b"")
            written.append(number)

    async def count(request, context):
        return b"%d" % len(written)

    queue.is_backlogged = lambda: True
    async with serving(queue, count, flood) as (_, channel):
        stream = channel.stream_stream(STREAM)()
        assert int(await channel.unary_unary(SETTLE)(b"")) < 1000
        stream.cancel()


async def test_throttled_calls_do_not_hold_up_the_shutdown():
    """The server stops promptly even while it is holding back an overloading client's calls."""
    queue = AdmissionQueue(Limits(waiting_commands=0))
    queue.is_shedding = lambda now: True
    async with serving(queue) as (server, channel):
        calls = [channel.unary_unary(SETTLE)(b"") for _ in range(300)]
        assert {await call.code() for call in calls} == {StatusCode.RESOURCE_EXHAUSTED}
        await server.stop(3600)


@pytest.mark.parametrize("started", [False, True])
async def test_stopping_the_server_closes_the_port_despite_an_idle_connection(started):
    queue = AdmissionQueue(Limits())
    server = build_server([], services=[], health=None, message_bytes=1, admission=queue)
    port = listen(server, "127.0.0.1:0")
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    async with asyncio.timeout(60):
        if started:
            await server.start()
            await reader.read(1)
        await asyncio.gather(server.stop(0), server.stop(3600))
    writer.close()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port)
