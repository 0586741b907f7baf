"""Load shedding: the admission queue's policy, and what callers of a real server see of it."""

import asyncio
import json
import math
import random
from types import SimpleNamespace

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from coordinator.monitor.probe import GrpcProbeChannel
from coordinator.records import PROBE_HEADER, PROBE_KEY, Reach
from coordinator.tls.connections import dial
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.api.rpc import throttle
from node.api.shedding import ALARM_AFTER_S, COOLDOWN_S, AdmissionQueue
from node.settings import Limits
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import KEY, api_channel, refused, sale, served


def test_queued_call_is_shed_only_after_a_quarter_of_its_deadline():
    """Under overload, a call is rejected only after it has waited a quarter of its deadline."""
    queue = AdmissionQueue(Limits())
    for call in range(3):
        queue.push(call, 0, 8)
    assert queue.take(2, 1.99) == ([0, 1], [])
    assert queue.take(2, 2.01) == ([], [2])
    assert not queue.is_overloaded(2.01)


def test_callers_without_a_deadline_do_not_starve_one_with_a_short_deadline():
    queue = AdmissionQueue(Limits())
    queue.push("patient", 0, math.inf)
    queue.push("terminal", 5, 0.6)
    assert queue.take(1, 5) == (["terminal"], ["patient"])


def test_admission_queue_is_saturated_while_calls_wait_long_or_are_shed():
    """The server reports saturation while calls queue long or are rejected, then recovers."""
    queue = AdmissionQueue(Limits())
    queue.push("call", 0, 8)
    assert not queue.is_saturated(0.01)
    assert queue.is_saturated(0.05)
    assert queue.take(1, 3) == ([], ["call"])
    assert queue.is_saturated(3.5)
    assert not queue.is_saturated(4.5)


def test_full_admission_queue_sheds_its_oldest_calls():
    queue = AdmissionQueue(Limits(waiting_commands=2))
    for call in range(5):
        queue.push(call, 0, math.inf)
    assert queue.take(1, 0) == ([3], [0, 1, 2])


@pytest.mark.parametrize("seed", range(10))
def test_sustained_overload_uses_the_full_capacity_at_a_bounded_delay_and_then_clears(seed):
    """Under steady overload, the server works at capacity with low delay, and then recovers."""
    draw = random.Random(seed)
    capacity, factor = draw.randint(1, 10), draw.randint(2, 5)
    queue, served, shed = AdmissionQueue(Limits()), [], []
    for tick in range(500):
        now = tick / 100
        for _ in range(capacity * factor):
            queue.push(now, now, draw.choice((0.6, 2, 30, math.inf)))
        admitted, rejected = queue.take(capacity, now)
        served += admitted
        shed += rejected
        if now > 1 + ALARM_AFTER_S:
            assert len(admitted) == capacity
            assert now - min(admitted) <= 0.1
            assert queue.is_overloaded(now)
    assert served == sorted(served)
    assert queue.shed == len(shed) == 500 * capacity * factor - len(served) - len(queue)
    assert not queue.is_overloaded(5 + COOLDOWN_S)


def backlogged(waiting_commands=0):
    """Build a fake engine whose admission queue always sees a backlog."""
    return FakeEngine(admission=AdmissionQueue(Limits(waiting_commands), lambda: True))


@pytest.mark.parametrize("metadata", [(), (PROBE_HEADER,)])
async def test_a_shed_payment_is_retryable_and_never_reaches_the_engine(metadata):
    engine = backlogged()
    async with api_channel(engine) as channel:
        error = await refused(SettlementStub(channel).Settle(sale(), metadata=metadata))
    assert (error.code, error.reason) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED")
    assert (error.advice.retry_same_key, error.advice.outcome_unknown) == (True, False)
    assert (error.retry_after_ms, engine.asked, engine.admission.shed) == (50, [], 1)


async def test_standard_grpc_retry_policy_retries_a_shed_payment():
    engine = backlogged()
    policy = {
        "maxAttempts": 2,
        # With a backoff of a few milliseconds, grpcio 1.85's client often never retries.
        "initialBackoff": "0.5s",
        "maxBackoff": "0.5s",
        "backoffMultiplier": 1,
        "retryableStatusCodes": ["RESOURCE_EXHAUSTED"],
    }
    config = json.dumps({"methodConfig": [{"name": [{}], "retryPolicy": policy}]})
    options = (("grpc.service_config", config), ("grpc.enable_retries", 1))
    async with served(engine) as address, dial(address, None, options) as channel:
        await refused(SettlementStub(channel).Settle(sale(), timeout=60))
    assert engine.admission.shed == 2


async def test_probes_and_health_checks_skip_the_admission_queue():
    """An overloaded node that rejects normal calls still answers probes and health checks."""
    engine = backlogged()
    async with served(engine) as address, dial(address) as channel:
        await refused(SettlementStub(channel).Inquire(pb.InquireRequest(idempotency_key=KEY)))
        health = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        line = GrpcProbeChannel(address)
        answer = await line.inquire(PROBE_KEY, 30)
        await line.close()
    assert health.status == health_pb2.HealthCheckResponse.SERVING
    assert (answer.reach, engine.reads) == (Reach.SERVES, [PROBE_KEY])


def on_backlog_check(engine):
    """Return an event that is set when the admission queue checks for a backlog."""
    checked = asyncio.Event()
    engine.admission.is_backlogged = lambda: checked.set() or True
    return checked


async def test_a_queued_payment_is_served_when_the_backlog_ends_without_further_traffic():
    engine = FakeEngine()
    queued = on_backlog_check(engine)
    async with api_channel(engine) as channel:
        call = SettlementStub(channel).Settle(sale(), timeout=120)
        await queued.wait()
        assert (len(engine.admission), engine.asked) == (1, [])
        engine.admission.is_backlogged = lambda: False
        assert (await call).outcome == pb.OUTCOME_APPROVED


async def test_stopping_the_rpc_server_fails_calls_in_the_admission_queue():
    engine = FakeEngine()
    queued = on_backlog_check(engine)
    async with served(engine) as address:
        channel = dial(address)
        call = SettlementStub(channel).Settle(sale())
        await queued.wait()
    assert await call.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
    await channel.close()


def test_connection_throttle_caps_held_calls_and_releases_them_as_others_are_served():
    """The server stalls a bounded number of an overloading client's calls, then frees them."""
    limiter, held = throttle.ConnectionThrottle(), []
    for peer in range(6):
        for _ in range(3 * throttle.MAX_CALLS):
            limiter.record_rejection(SimpleNamespace(peer=lambda peer=peer: peer))
        held.append(len(limiter) / throttle.MAX_HELD_PER_CONNECTION)
    assert held == [1, 2, 3, 3, 3, 3]
    for _ in range(3 * throttle.SERVED_PER_RELEASE):
        limiter.record_served(1)
    assert len(limiter) == throttle.MAX_HELD - 3


def test_throttle_delays_no_calls_if_rejections_are_spread_over_many_connections():
    """No client is throttled if overload rejections are spread evenly over many connections."""
    limiter = throttle.ConnectionThrottle()
    for number in range(10 * throttle.WINDOW):
        limiter.record_rejection(SimpleNamespace(peer=lambda number=number: number % 20))
    assert len(limiter) == 0


async def test_grpc_transport_refuses_calls_only_on_the_flooding_connection(monkeypatch):
    """Throttling a client that floods the server does not affect other connections.

    Fails if a new grpcio no longer counts held calls against their connection.
    """
    monkeypatch.setattr(throttle, "WINDOW", 2)
    monkeypatch.setattr(throttle, "OPTIONS", [(name, 8) for name, _ in throttle.OPTIONS])
    engine = backlogged()
    engine.admission.is_shedding = lambda now: True
    separate = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_retries", 0))
    async with (
        served(engine) as address,
        dial(address, None, separate) as flooding,
        dial(address, None, separate) as other,
    ):
        for _ in range(30):
            call = SettlementStub(flooding).Settle(sale())
            await call.code()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE
        assert "RST_STREAM with error code 7" in await call.details()
        assert (await refused(SettlementStub(other).Settle(sale()))).reason == "OVERLOADED"

        engine.admission.is_shedding = lambda now: False
        async with asyncio.timeout(30):
            while await call.code() is grpc.StatusCode.UNAVAILABLE:
                call = SettlementStub(flooding).Settle(sale())


@pytest.mark.parametrize("remaining_s", [-0.001, 0.002])
def test_a_caller_with_a_tiny_deadline_does_not_make_an_idle_node_overloaded(remaining_s):
    """Calls with very short deadlines cannot trick an idle node into shedding load."""
    queue = AdmissionQueue(Limits())
    for now in (0, 0.6, 1.2):
        queue.push("hasty", now, remaining_s)
        queue.take(1, now + 0.001)
    assert (queue.is_overloaded(1.3), queue.is_shedding(1.3), queue.shed) == (False, False, 0)
