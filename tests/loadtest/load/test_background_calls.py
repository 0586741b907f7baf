"""Calls that have timed out retry in turn, and never delay a waiting terminal."""

import asyncio

import pytest

from kessai_client.discovery import new_call
from kessai_client.endpoints import Directory
from kessai_client.records import Result
from kessai_client.retry import AttemptFailed, Responded, RetryPolicy
from kessai_client.wire import AttemptResult
from loadtest.bench.generated_run import build_request
from loadtest.load.background_calls import RetryTurns

CALLS = 10
LIMIT = 2


class Cluster:
    """Fails every attempt until each call has made five, and counts the concurrent retries."""

    def __init__(self):
        self.attempts = {}
        self.retrying = 0
        self.most_retrying = 0

    async def send(self, call, send, within_ms):
        self.attempts[call] = send.attempt
        if send.attempt > 1:
            self.retrying += 1
            self.most_retrying = max(self.most_retrying, self.retrying)
            await asyncio.sleep(0)
            self.retrying -= 1
        if min(self.attempts.values()) < 5:
            return AttemptResult(AttemptFailed())
        return AttemptResult(Responded(), Result.OK)


@pytest.mark.parametrize(
    ("deadline_ms", "in_background", "expected"),
    [(0, False, LIMIT), (float("inf"), True, LIMIT), (float("inf"), False, CALLS)],
    ids=["timed out", "reversals", "terminals wait"],
)
async def test_only_background_calls_take_turns(deadline_ms, in_background, expected):
    policy = RetryPolicy(deadline_ms=deadline_ms, backoff_base_ms=0)
    nodes = Directory(("127.0.0.1:1",))
    calls = [new_call(build_request(n), nodes.selector(), policy) for n in range(CALLS)]
    cluster = Cluster()
    turns = RetryTurns(LIMIT)
    runs = (turns.run(each, cluster, lambda _: None, in_background=in_background) for each in calls)
    await asyncio.wait_for(asyncio.gather(*runs), 60)
    assert cluster.most_retrying == expected
    assert [each.last.result for each in calls] == [Result.OK] * CALLS
