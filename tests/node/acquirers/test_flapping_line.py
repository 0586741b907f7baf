"""A line that resets soon after each sign-on counts as lost, until it is stable again."""

import asyncio

import pytest

from node.acquirers.link_checks import LinkCheck
from node.acquirers.tasks import Tasks
from node.embedded.link_failover import POLL_S
from tests.node.acquirers.front_harness import Centre, ScriptedAcquirer, in_virtual_time


@pytest.mark.parametrize(("life_s", "is_lost"), [(0.15, True), (1.1, True), (6, False)])
@in_virtual_time
async def test_line_that_keeps_resetting_counts_as_lost_until_it_is_stable(life_s, is_lost):
    loop = asyncio.get_running_loop()
    mended_at = loop.time() + 20

    async def connect():
        connection = await ScriptedAcquirer.connect(centre.cards)
        if loop.time() < mended_at:
            loop.call_later(life_s, connection.close)
        return connection

    centre = Centre()
    centre.cards.connect = connect
    front = await centre.start_node()
    check, lost = LinkCheck(front.links["cards"], Tasks()), []
    for _ in range(400):
        await asyncio.sleep(POLL_S + 0.001)
        lost.append(check.observe().is_lost)
    assert set(lost[100:190]) == {is_lost}
    assert not lost[-1]
