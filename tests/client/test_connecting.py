"""A slow connection is not abandoned, does not hold calls back, and ends when none needs it."""

import asyncio
import socket
import threading
from dataclasses import replace

import grpc
import pytest

from deploy.tls import certificates
from deploy.topology import find
from kessai_client import base_pool, wire
from kessai_client.records import Result
from kessai_client.request import Request, Type
from kessai_client.transport import AsyncChannelPool, ChannelPool
from tests.client.held_link import LIMIT_MS, NEVER_TIMES_OUT, Caller, held_link
from tests.loadtest.fake_api import FakeSettlementApi
from tests.ports import free_addresses
from tests.waiting import LIMIT_S, until, until_async

SALE = Request("M1", "T1", 20261123, 1, type=Type.SALE)
WITHOUT_CONNECT_TIMEOUT = tuple(
    (dict(wire.CHANNEL_OPTIONS) | {"grpc.min_reconnect_backoff_ms": int(2 * LIMIT_MS)}).items()
)


@pytest.fixture
def fake():
    with FakeSettlementApi(node_count=2, lists_nodes=True) as fake:
        yield fake


@pytest.fixture
async def link(fake):
    async with held_link(fake.endpoints[0]) as link:
        yield link


@pytest.fixture(params=[ChannelPool, AsyncChannelPool])
async def caller(request):
    caller = Caller(request.param())
    yield caller
    await caller.close()


@pytest.fixture
def short_wait(monkeypatch):
    monkeypatch.setattr(base_pool, "CONNECT_WAIT_MS", 50)


@pytest.mark.soak(ci=True)
async def test_connection_that_takes_1200_ms_succeeds_at_the_first_dial(caller, link):
    call = asyncio.ensure_future(caller.call(link.address))
    await until_async(lambda: link.connections)
    asyncio.get_running_loop().call_later(1.2, link.released.set)
    assert (await call).last.result is Result.READ
    assert len(link.connections) == 1


async def test_attempt_waits_for_a_connection_that_has_just_begun(caller, link, monkeypatch):
    monkeypatch.setattr(base_pool, "CONNECT_WAIT_MS", LIMIT_MS)
    first = asyncio.ensure_future(caller.attempt(link.address))
    await until_async(lambda: link.connections)
    second = asyncio.ensure_future(caller.attempt(link.address))
    asyncio.get_running_loop().call_soon(link.released.set)
    assert [(await first).result, (await second).result] == [Result.READ] * 2


async def test_attempts_fail_while_a_slow_handshake_continues(caller, link, short_wait):
    waited = await caller.attempt(link.address)
    assert waited.is_connect_failure
    assert waited.event.outcome_unknown
    unsent = await caller.attempt(link.address)
    assert unsent.is_connect_failure
    assert not unsent.event.outcome_unknown
    link.released.set()
    assert (await caller.call(link.address)).last.result is Result.READ
    assert len(link.connections) == 1


async def test_call_leaves_a_hung_node_before_its_attempt_times_out(caller, link, fake, short_wait):
    call = await caller.call(link.address, fake.endpoints[1])
    assert (call.last.result, call.last.endpoint) == (Result.READ, fake.endpoints[1])
    assert len(link.connections) == 1


async def test_clean_up_of_a_cancelled_task_leaves_a_hung_node(link, fake, short_wait):
    caller = Caller(AsyncChannelPool())

    async def clean_up_when_cancelled():
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return await caller.call(link.address, fake.endpoints[1])

    task = asyncio.ensure_future(clean_up_when_cancelled())
    asyncio.get_running_loop().call_soon(task.cancel)
    await asyncio.wait([task])
    await caller.close()
    assert not task.cancelled()
    assert task.result().last.endpoint == fake.endpoints[1]


async def test_slow_response_on_a_new_connection_is_awaited(caller, fake, monkeypatch):
    """The wait for the connection ends while the node, which is connected, handles the request."""
    now_ms = base_pool.monotonic_ms()
    settle = fake.settle

    def settle_after_the_wait(*arguments):
        nonlocal now_ms
        now_ms += 60
        until(lambda: not caller.pool._wait_until_ms)
        return settle(*arguments)

    monkeypatch.setattr(base_pool, "CONNECT_WAIT_MS", 50)
    monkeypatch.setattr(base_pool, "monotonic_ms", lambda: now_ms)
    monkeypatch.setattr(fake, "settle", settle_after_the_wait)
    assert (await caller.attempt(fake.endpoints[0], SALE)).result is Result.OK


async def test_each_new_connection_gets_the_whole_wait(caller, link, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(base_pool, "CONNECT_WAIT_MS", 50)
        assert (await caller.attempt(link.address)).is_connect_failure
    link.released.set()
    await until_async(lambda: caller.pool._state(link.address) is grpc.ChannelConnectivity.READY)
    link.connections[0].close()
    await until_async(lambda: caller.pool._state(link.address) is grpc.ChannelConnectivity.IDLE)
    monkeypatch.setattr(base_pool, "CONNECT_WAIT_MS", LIMIT_MS)
    assert (await caller.attempt(link.address)).result is Result.READ


@pytest.mark.soak(ci=True)
async def test_dial_that_no_call_needs_ends_without_a_further_call(
    caller, link, short_wait, monkeypatch, tmp_path
):
    certificates.create(tmp_path, find("one-site-3node"))
    caller.pool.tls = str(tmp_path / "gateway")  # closing a channel ends only a TLS handshake early
    monkeypatch.setattr(base_pool, "UNNEEDED_MS", 100)
    monkeypatch.setattr(wire, "CHANNEL_OPTIONS", WITHOUT_CONNECT_TIMEOUT)
    assert (await caller.attempt(link.address)).result is None
    await until_async(lambda: not caller.pool._channels)
    await until_async(lambda: link.closed_by_client == len(link.connections))


async def test_node_that_refuses_is_not_dialled_after_the_last_call(caller, monkeypatch):
    monkeypatch.setattr(base_pool, "UNNEEDED_MS", 100)
    for address in free_addresses(2):  # the second needs a new sweep
        assert (await caller.attempt(address)).result is None
        await until_async(lambda: not caller.pool._channels)


@pytest.mark.parametrize("uses_tls", [False, True])
async def test_port_that_hangs_up_is_dialled_only_on_demand_and_ever_less_often(
    caller, link, monkeypatch, uses_tls
):
    now_ms = base_pool.monotonic_ms()
    monkeypatch.setattr(base_pool, "monotonic_ms", lambda: now_ms)
    if uses_tls:
        caller.pool.tls = "unused"
        monkeypatch.setattr(wire, "credentials", lambda _: grpc.ssl_channel_credentials())
    link.hangs_up = True
    lengths_ms = []
    for _ in range(16):
        failure = await caller.attempt(link.address)
        assert failure.is_hang_up, failure.detail
        assert not failure.event.outcome_unknown
        pause = caller.pool._pauses[link.address]
        lengths_ms.append(pause.length_ms)
        now_ms = pause.until_ms - 1
        caller.pool._sweep()
        assert (await caller.attempt(link.address)).detail == failure.detail
        assert not caller.pool._channels
        now_ms = pause.until_ms
    assert lengths_ms == sorted(lengths_ms)
    assert (lengths_ms[0], lengths_ms[-1]) == (base_pool.FIRST_PAUSE_MS, base_pool.MAX_PAUSE_MS)


async def test_port_that_hung_up_is_used_again_once_it_works(caller, link):
    link.hangs_up = True
    assert (await caller.attempt(link.address)).is_connect_failure
    await until_async(lambda: not caller.pool._channels)
    link.hangs_up = False
    link.released.set()
    assert (await caller.call(link.address)).last.result is Result.READ
    assert not caller.pool._pauses


async def test_port_that_refuses_gets_no_pause(caller):
    assert (await caller.attempt(*free_addresses(1))).is_connect_failure
    assert not caller.pool._pauses


async def test_sweep_keeps_a_dial_in_use_and_a_connection_that_came_late(
    caller, link, short_wait, monkeypatch
):
    def sweep_later(ms):
        later_ms = base_pool.monotonic_ms() + ms
        monkeypatch.setattr(base_pool, "monotonic_ms", lambda: later_ms)
        caller.pool._sweep()

    for _ in range(3):
        assert (await caller.attempt(link.address)).is_connect_failure
        sweep_later(0.5 * base_pool.UNNEEDED_MS)
    link.released.set()
    await until_async(lambda: caller.pool._state(link.address) is grpc.ChannelConnectivity.READY)
    sweep_later(base_pool.UNNEEDED_MS)
    assert list(caller.pool._channels) == [link.address]
    assert len(link.connections) == 1


async def test_sweep_keeps_a_channel_whose_stopping_node_still_owes_a_response(
    caller, link, fake, short_wait, monkeypatch
):
    """A node that stops gracefully makes its channel idle, but finishes the calls in flight."""
    received = threading.Event()
    may_respond = threading.Event()
    settle = fake.settle

    def settle_when_allowed(*arguments):
        received.set()
        may_respond.wait(LIMIT_S)
        return settle(*arguments)

    monkeypatch.setattr(fake, "settle", settle_when_allowed)
    assert (await caller.attempt(link.address)).is_connect_failure
    link.released.set()
    await until_async(lambda: caller.pool._state(link.address) is grpc.ChannelConnectivity.READY)
    sweep_ms = base_pool.monotonic_ms() + base_pool.UNNEEDED_MS
    monkeypatch.setattr(base_pool, "monotonic_ms", lambda: sweep_ms)
    sale = asyncio.ensure_future(caller.attempt(link.address, SALE))
    await until_async(received.is_set)
    fake.drain(0, LIMIT_S)
    await until_async(lambda: caller.pool._state(link.address) is grpc.ChannelConnectivity.IDLE)
    caller.pool._sweep()
    await caller.attempt(fake.endpoints[1])  # closes the channels that the sweep has dropped
    may_respond.set()
    assert (await sale).result is Result.OK


async def test_no_timer_outlives_a_successful_call_or_the_pool(caller, fake):
    await caller.call(fake.endpoints[0])
    assert caller.pool._sweep_timer is None
    await caller.attempt(*free_addresses(1))
    assert caller.pool._sweep_timer is not None
    await caller.close()
    assert caller.pool._sweep_timer is None


async def test_channel_that_was_opened_in_advance_keeps_dialling(monkeypatch):
    monkeypatch.setattr(base_pool, "UNNEEDED_MS", 0)
    caller = Caller(AsyncChannelPool())
    kept, other = free_addresses(2)
    caller.pool.connect([kept])
    await caller.attempt(kept)
    await caller.attempt(other)
    assert list(caller.pool._channels) == [kept]
    await caller.close()


async def test_hedges_of_a_pool_pass_over_a_site_that_it_is_dialling(caller, fake, monkeypatch):
    monkeypatch.setattr(base_pool, "CONNECT_WAIT_MS", LIMIT_MS)
    target = fake.endpoints[0]
    async with held_link(target) as a1, held_link(target) as a2, held_link(target) as a3:
        sites = {a1.address: "a", a2.address: "a", a3.address: "a", target: "b"}
        policy = replace(NEVER_TIMES_OUT, hedge_after_ms=10)
        call = await caller.call(*sites, policy=policy, sites=sites)
        assert (call.last.endpoint, call.last.attempts) == (target, 1)
        assert list(caller.pool._channels) == [a1.address, a2.address, target]


@pytest.mark.soak(ci=True)
def test_unanswered_syn_ends_its_dial_before_the_connect_timeout():
    """Otherwise TCP's growing backoff would delay the first call after a partition."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),  # a full queue drops further SYNs
        grpc.insecure_channel(
            f"127.0.0.1:{listener.getsockname()[1]}", wire.CHANNEL_OPTIONS
        ) as channel,
        pytest.raises(grpc.RpcError) as raised,
    ):
        channel.unary_unary("/any/Method")(b"", timeout=0.9 * wire.CONNECT_TIMEOUT_MS / 1000)
    assert wire.decode_error(raised.value).is_connect_failure


def test_state_of_a_channel_with_interceptors_is_read(fake):
    class Tracer(grpc.UnaryUnaryClientInterceptor):
        def intercept_unary_unary(self, continuation, details, request):
            return continuation(details, request)

    with ChannelPool() as pool, grpc.insecure_channel(fake.endpoints[0]) as channel:
        traced = grpc.intercept_channel(channel, Tracer())
        assert pool._read_state(traced) is grpc.ChannelConnectivity.IDLE
        assert pool._read_state(object()) is grpc.ChannelConnectivity.READY
