"""The client's side of stage timing."""

import asyncio
import math
import random
from dataclasses import replace

import pytest

from kessai_client.call import CallContext, RecordedCall
from kessai_client.endpoints import EndpointSelector
from kessai_client.records import Result
from kessai_client.retry import RetryPolicy
from kessai_client.stages import TIMING_KEY, NodeStages, parse_stages
from kessai_client.transport import ChannelPool, monotonic_ms, run_call
from loadtest.load.traffic import TrafficGenerator
from tests.node.api.test_forwarding import FakeNode
from tests.node.api.test_timing import timed_host

VALID = "node=a1,queue=1.5,commit=2,apply=0.25,fsync=1,replication=0.5"


def parse(text):
    return parse_stages([("other", b"x"), (TIMING_KEY, text)])


def test_stage_timing_trailer_is_parsed():
    assert parse(VALID) == NodeStages("a1", 1.5, 2, 0.25, 1, 0.5)
    assert parse("node=%E6%9D%B1,queue=1,commit=2,apply=3,later=x") == NodeStages("東", 1, 2, 3)


@pytest.mark.parametrize("value", ["", "nan", "inf", "-1", "1ms"])
def test_stage_timing_trailer_with_an_invalid_duration_is_ignored(value):
    assert parse(VALID.replace("1.5", value)) is None


def test_damaged_stage_timing_trailer_never_raises():
    rng = random.Random(1)
    for _ in range(2000):
        start = rng.randrange(len(VALID))
        text = VALID[:start] + rng.choice(["", ",", "=", "-", "e999", "%"]) + VALID[start + 1 :]
        stages = parse(text)
        assert stages is None or 0 <= stages.queue_ms + stages.commit_ms < math.inf


async def settle(endpoints, *, timing, hedge_after_ms=math.inf):
    traffic = TrafficGenerator(seed=1, number=1, tag="T", business_date=20261123)
    call = RecordedCall(
        "T/0",
        traffic.next().request,
        intended_ms=monotonic_ms(),
        selector=EndpointSelector(endpoints, endpoints[0]),
        policy=replace(RetryPolicy(), hedge_after_ms=hedge_after_ms),
        context=CallContext(monotonic_ms, random.random, lambda line: None),
    )
    with ChannelPool(timing=timing) as channels:
        await asyncio.to_thread(run_call, call, channels)
    assert call.last.result is Result.OK
    return call.last


@pytest.mark.parametrize("hedge_after_ms", [math.inf, 60_000])
async def test_call_result_has_stage_timings_and_the_time_spent_on_a_redirect(hedge_after_ms):
    """A payment's result has the server's latency breakdown and the time lost to a redirect."""
    leader, follower = timed_host(), FakeNode()
    async with leader.serving(), follower.serving():
        follower.follow(leader.endpoint)
        endpoints = (follower.endpoint, leader.endpoint)
        last = await settle(endpoints, timing=True, hedge_after_ms=hedge_after_ms)
    assert last.stages.node == "a1"
    assert 0 < last.retry_ms < last.heard_ms - last.sent_ms


@pytest.mark.parametrize(("host", "timing"), [(FakeNode, True), (timed_host, False)])
async def test_result_has_no_stage_timings_unless_client_and_node_enable_them(host, timing):
    """A latency breakdown is returned only if both the client and the node turn it on."""
    node = host()
    async with node.serving():
        assert (await settle((node.endpoint,), timing=timing)).stages is None
