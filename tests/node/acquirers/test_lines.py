"""A front whose line fails: its other addresses, its peers, and its circuit breakers."""

import asyncio

import pytest

from node.acquirers.addresses import LINGER_S, RETURN_S, TRIAL_ECHOES
from node.acquirers.messages import Kind
from node.engine import NoAcquirerLink, OutcomeUnknown
from node.ledger.commands import Service
from tests.node.acquirers.front_harness import (
    Centre,
    ScriptedAcquirer,
    in_virtual_time,
    link_status,
)

PREFERRED, BACKUP = "127.0.0.1:1", "127.0.0.1:2"


async def start_on_backup(fault):
    """Return a centre whose preferred address has a fault, the backup host, and a node."""
    centre, backup = Centre(backup_addresses=(BACKUP,)), ScriptedAcquirer()
    centre.hosts[BACKUP] = backup
    del centre.settings[1:]
    setattr(centre.cards, fault, False)
    front = await centre.start_node()
    await asyncio.sleep(20)
    return centre, backup, front


async def pay(centre, front):
    return (await front.submit(centre.sale())).response_code


@pytest.mark.parametrize("fault", ["is_reachable", "answers_echoes"])
@in_virtual_time
async def test_Q11_link_stays_at_the_backup_address_while_the_preferred_one_fails(fault):
    centre, backup, front = await start_on_backup(fault)
    await asyncio.sleep(3 * RETURN_S)
    assert await pay(centre, front) == "00"
    assert (len(backup.connections), backup.summary(), centre.cards.received) == (1, ["SALE"], [])
    assert (link_status(front).address, link_status(front).is_at_backup) == (BACKUP, True)


@pytest.mark.soak(ci=True)
@in_virtual_time
async def test_Q11_return_to_the_preferred_address_drops_no_payment():
    centre, backup, front = await start_on_backup("is_reachable")
    centre.cards.is_reachable, payments = True, []
    for _ in range(int(5 * (RETURN_S + TRIAL_ECHOES))):  # one is always in flight
        payments.append(asyncio.create_task(pay(centre, front)))
        await asyncio.sleep(0.2)
    assert set(await asyncio.gather(*payments)) == {"00"}
    assert 0 < len(backup.received) == len(payments) - len(centre.cards.received) < len(payments)
    await asyncio.sleep(LINGER_S + 3)
    assert (link_status(front).address, link_status(front).is_at_backup) == (PREFERRED, False)
    assert centre.logged[-1] == f"cards: returned to {PREFERRED}"
    assert await pay(centre, front) == "00"

    centre.cards.is_reachable = False
    centre.cards.disconnect()
    await asyncio.sleep(1)
    assert (await pay(centre, front), link_status(front).address) == ("00", BACKUP)


@pytest.mark.parametrize("fault", ["closes", "is_silent"])
@in_virtual_time
async def test_Q11_link_leaves_an_address_that_answers_only_the_sign_on(fault):
    async def connect():
        connection = await ScriptedAcquirer.connect(centre.cards)
        send = connection.send
        connection.send = lambda request: request.kind is Kind.SIGN_ON and send(request)
        if fault == "closes":
            asyncio.get_running_loop().call_later(0.1, connection.close)
        return connection

    centre = Centre(backup_addresses=(BACKUP,))
    centre.hosts[BACKUP], centre.cards.connect = ScriptedAcquirer(), connect
    del centre.settings[1:]
    front = await centre.start_node()
    await asyncio.sleep(4 * RETURN_S)
    assert (await pay(centre, front), link_status(front).address) == ("00", BACKUP)


@in_virtual_time
async def test_Q11_link_stays_at_an_address_that_closes_after_each_payment():
    centre = Centre(backup_addresses=(BACKUP,))
    centre.hosts[BACKUP] = backup = ScriptedAcquirer()
    del centre.settings[1:]
    front = await centre.start_node()
    for _ in range(5):
        assert await pay(centre, front) == "00"
        centre.cards.disconnect()
        await asyncio.sleep(1.5)
    assert backup.connections == []


@in_virtual_time
async def test_Q11_outage_of_every_address_is_not_logged_at_each_attempt():
    centre, backup, front = await start_on_backup("answers_echoes")
    backup.is_reachable = False
    backup.disconnect()
    await asyncio.sleep(60)
    logged = len(centre.logged)
    await asyncio.sleep(60)
    assert (len(centre.logged), await pay(centre, front)) == (logged, "91")


@in_virtual_time
async def test_Q10_node_without_a_link_redirects_only_while_a_peer_has_one():
    async def find_linked_peer(acquirer):
        return peers.get(acquirer, "")

    centre, peers = Centre(is_shared=True), {"cards": BACKUP}
    centre.cards.is_reachable = False
    front, sale = await centre.start_node(find_linked_peer=find_linked_peer), centre.sale()
    await asyncio.sleep(10)
    with pytest.raises(NoAcquirerLink) as refusal:
        await front.submit(sale)
    assert refusal.value.leader_endpoint == BACKUP
    assert (await front.inquire(sale.key)).record is None
    peers.clear()
    assert (await front.submit(sale)).response_code == "91"


@in_virtual_time
async def test_Q7_new_leader_does_not_decline_because_of_an_earlier_outage():
    centre = Centre(repeats=True)
    front = await centre.start_node()
    centre.cards.script = lambda request: None if request.kind is Kind.SALE else ("00", 0.3)
    assert await asyncio.gather(*(pay(centre, front) for _ in range(8))) == ["68"] * 8
    centre.cards.script = lambda request: ("00", 0.3)
    front.on_serving()
    assert await asyncio.gather(*(pay(centre, front) for _ in range(8))) == ["00"] * 8


@in_virtual_time
async def test_Q10_former_leader_releases_only_the_callers_that_wait_for_a_failed_link():
    centre = Centre(repeats=True)
    front = await centre.start_node()
    stranded, other = front.submit(centre.sale()), front.submit(centre.sale(Service.J_DEBIT))
    await asyncio.sleep(0.1)
    centre.cards.is_reachable = False
    centre.cards.disconnect()
    await asyncio.sleep(0.1)
    front.release_stranded_callers(BACKUP)
    error = stranded.exception()
    assert (type(error), error.leader_endpoint) == (OutcomeUnknown, BACKUP)
    assert (await other).response_code == "00"
