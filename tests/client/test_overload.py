"""A node that sheds load is alive: the client backs off instead of failing over."""

import grpc
import pytest

from kessai_client.endpoints import EndpointSelector
from kessai_client.retry import Begin, RetryPolicy, RetryState, TimerFired
from kessai_client.wire import decode_status
from node.api import errors

SHED = errors.Rejection(
    grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", "", retry_same_key=True, retry_after_ms=100
)


@pytest.mark.parametrize(
    ("status", "minimum_ms"),
    [
        ((SHED.code, "", errors.status_details(SHED)), 100),
        ((grpc.StatusCode.UNAVAILABLE, "Received RST_STREAM with error code 7", b""), 0),
    ],
)
def test_an_overloaded_node_is_retried_with_jitter(status, minimum_ms):
    def run(draw):
        selector = EndpointSelector.create(("a1", "a2"))
        retry = RetryState(selector, RetryPolicy())
        retry.step(Begin(), 0, draw)
        waits, endpoints = [], []
        for _ in range(4):
            waits.append(retry.step(decode_status(*status).event, 0, draw).at_ms)
            endpoints.append(retry.step(TimerFired(), 0, draw).endpoint)
        assert endpoints == ["a1", "a1", "a1", "a2"]
        assert selector.preferred == "a1"
        assert selector.is_reachable("a1", 0)
        assert not retry.in_doubt
        return waits

    early, late = run(lambda: 0.1), run(lambda: 0.9)
    assert minimum_ms < early[0] < late[0] < late[-1]
