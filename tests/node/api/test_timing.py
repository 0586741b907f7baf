"""The `kessai-timing` metadata of the settlement service."""

import math

import pytest

from kessai_wire.control_pb2 import NodeStatus
from node.metrics import Metrics
from node.stages import TIMING_KEY, TIMING_REQUESTED, BatchTiming, StageRecorder
from tests.node.api.fake_server import sale
from tests.node.api.test_forwarding import RELAY_REQUESTED, FakeNode, pair


def timed_host(name="a1"):
    """Build a fake node that has recorded the stage timings of one batch."""
    recorder = StageRecorder(name, Metrics(NodeStatus, lambda: (0, 0.0)).stages)
    recorder.record_batch(7, 1, BatchTiming(2e-5, 1e-5, 1e-5, 1e-5, completed_at=math.inf))
    return FakeNode(stages=recorder)


async def trailer(stub, *metadata):
    """Send a sale, and return the stage timings from its trailing metadata, or None."""
    call = stub.Settle(sale(), timeout=5, metadata=metadata)
    assert (await call).rrn
    return (await call.trailing_metadata()).get(TIMING_KEY)


async def test_stage_timings_are_returned_only_on_request():
    async with timed_host().serving() as stub:
        assert await trailer(stub) is None
        assert await trailer(stub, (TIMING_KEY, "0")) is None
        text = await trailer(stub, TIMING_REQUESTED)
    assert text.startswith("node=a1,queue=")


async def test_node_name_is_escaped_in_the_timing_metadata():
    async with timed_host("東,=").serving() as stub:
        assert (await trailer(stub, TIMING_REQUESTED)).startswith("node=%E6%9D%B1%2C%3D,queue=")


async def test_relayed_call_returns_the_stage_timings_of_the_leader():
    async with pair(timed_host(), timed_host("a2")) as stub:
        assert await trailer(stub, *RELAY_REQUESTED) is None
        text = await trailer(stub, *RELAY_REQUESTED, TIMING_REQUESTED)
    assert text.startswith("node=a1,")
    assert ",replication=" in text


@pytest.mark.parametrize("follower", [FakeNode, timed_host])
async def test_relayed_call_has_no_stage_timings_if_the_leader_reports_none(follower):
    async with pair(FakeNode(), follower()) as stub:
        assert await trailer(stub, *RELAY_REQUESTED, TIMING_REQUESTED) is None
