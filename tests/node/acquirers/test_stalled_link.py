"""A link whose connection answers echoes, but no payments (Q11)."""

import asyncio

import pytest

from node.acquirers.addresses import AVOID_S, RETURN_S
from node.acquirers.link import HANG_UP_GRACE_S
from node.acquirers.link_checks import LinkCheck
from node.acquirers.messages import NETWORK_KINDS, Kind
from node.acquirers.tasks import Tasks
from tests.node.acquirers.front_harness import (
    Centre,
    ScriptedAcquirer,
    in_virtual_time,
    link_status,
)
from tests.node.acquirers.test_lines import BACKUP, PREFERRED, pay


async def start():
    """Return a centre whose preferred address answers only echoes, the backup host, and a node."""
    centre = Centre(backup_addresses=(BACKUP,))
    centre.hosts[BACKUP] = backup = ScriptedAcquirer()
    del centre.settings[1:]
    centre.cards.script = lambda request: None
    return centre, backup, await centre.start_node()


async def connect_and_close():
    connection = await ScriptedAcquirer().connect()
    connection.close()
    return connection


async def trade(centre, front, seconds):
    """Make one payment a second, and return their codes."""
    payments = []
    for _ in range(seconds):
        payments.append(asyncio.create_task(pay(centre, front)))
        await asyncio.sleep(1)
    return await asyncio.gather(*payments)


@pytest.mark.parametrize("backups", [(), (BACKUP,)])
@in_virtual_time
async def test_Q11_connection_that_answers_only_echoes_is_replaced_at_the_same_address(backups):
    centre = Centre(backup_addresses=backups)
    front = await centre.start_node()
    (stalled,) = centre.cards.connections
    send = stalled.send
    stalled.send = lambda request: request.kind in NETWORK_KINDS and send(request)
    assert set((await trade(centre, front, 30))[10:]) == {"00"}
    assert (len(centre.cards.connections), link_status(front).address) == (2, PREFERRED)


@in_virtual_time
async def test_Q11_address_that_answers_only_echoes_is_left_and_its_payments_are_reversed():
    centre, backup, front = await start()
    assert set((await trade(centre, front, 90))[18:]) == {"00"}
    assert (len(centre.cards.connections), link_status(front).address) == (2, BACKUP)
    unanswered = {each.rrn for each in centre.cards.received if each.kind is Kind.SALE}
    assert unanswered == {each.rrn for each in backup.received if each.kind is Kind.REVERSAL}
    assert centre.is_drained()


@pytest.mark.parametrize("is_reset", [False, True])
@in_virtual_time
async def test_Q11_late_approval_on_a_replaced_connection_is_reversed(is_reset):
    centre, backup, front = await start()
    centre.cards.script = lambda request: ("00", 240) if request.kind is Kind.SALE else None
    await trade(centre, front, 30)
    if is_reset:
        backup.disconnect()
    await asyncio.sleep(240)
    sales = centre.cards.summary().count("SALE")
    assert link_status(front).late_approvals == sales > 5
    assert sum(each.kind is Kind.REVERSAL for each in backup.received) == 2 * sales
    assert link_status(front).address == BACKUP


@pytest.mark.soak(ci=True)
@in_virtual_time
async def test_Q11_link_returns_ever_later_to_an_address_that_answered_no_payments():
    centre, _, front = await start()
    for avoid_s in AVOID_S[:2]:
        assert (await trade(centre, front, 20))[-1] == "00"
        await asyncio.sleep(avoid_s - RETURN_S)
        assert link_status(front).address == BACKUP
        await asyncio.sleep(2 * RETURN_S)
        assert link_status(front).address == PREFERRED


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("accepts_connections", [False, True])
@in_virtual_time
async def test_Q11_outage_at_every_address_costs_few_connections_and_no_failover(
    accepts_connections,
):
    centre, backup, front = await start()
    works, backup.script = backup.script, centre.cards.script
    centre.cards.is_reachable = backup.is_reachable = accepts_connections
    check = LinkCheck(front.links["cards"], Tasks())
    trading = asyncio.create_task(trade(centre, front, 200))
    while not trading.done():
        assert check.observe().down_ms == 0
        await asyncio.sleep(0.1)
    assert len(centre.cards.connections + backup.connections) <= 5
    assert link_status(front).state == "not-responding"
    centre.cards.script = backup.script = works
    assert set((await trade(centre, front, 10))[3:]) == {"00"}


@in_virtual_time
async def test_Q10_link_that_has_hung_up_is_lost_unless_it_soon_signs_on_again():
    centre, backup, front = await start()
    centre.cards.connect = backup.connect = connect_and_close
    link = front.links["cards"]
    check = LinkCheck(link, Tasks())
    trading = asyncio.create_task(trade(centre, front, 60))
    while not link.problem:
        assert not trading.done()
        assert not check.observe().is_lost
        await asyncio.sleep(0.1)
    check.observe()
    await asyncio.sleep(HANG_UP_GRACE_S)
    assert not check.observe().is_lost
    await asyncio.sleep(link.timeout_s)
    assert check.observe().is_lost
    await trading


@in_virtual_time
async def test_Q11_link_keeps_a_connection_that_answers_some_payments():
    centre, backup, front = await start()
    centre.cards.script = lambda request: None if request.stan % 4 else ("00", 0.3)
    assert set(await trade(centre, front, 40)) == {"00", "68"}
    assert (len(centre.cards.connections), backup.connections) == (1, [])


@pytest.mark.parametrize("second_connection", ["is refused", "ends the first"])
@in_virtual_time
async def test_Q11_link_reconnects_to_a_host_that_allows_one_connection(second_connection):
    centre = Centre()
    front = await centre.start_node()
    (stalled,) = centre.cards.connections
    send, close, connect = stalled.send, stalled.close, centre.cards.connect
    stalled.send = lambda request: request.kind in NETWORK_KINDS and send(request)

    def close_first():
        centre.cards.connect = connect
        close()

    async def connect_second():
        if second_connection == "is refused":
            return await connect_and_close()
        close_first()
        return await connect()

    stalled.close, centre.cards.connect = close_first, connect_second
    assert set((await trade(centre, front, 30))[12:]) == {"00"}
    assert centre.is_drained()
