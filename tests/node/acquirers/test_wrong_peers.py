"""`AcquirerFront` when the acquirer, a terminal or the database is wrong instead of dead."""

import asyncio
from asyncio import sleep

import pytest
from msgspec.structs import replace

from node.acquirers import link
from node.acquirers.forwarder import ADOPTION_DELAY_S
from node.acquirers.messages import Kind, Response
from node.engine import NoQuorum, OutcomeUnknown, Overloaded
from node.ledger.commands import Service, Type
from node.ledger.tables import EMPTY_OUTBOX, Table
from tests.node.acquirers.front_harness import LATENCY_S, Centre, in_virtual_time, link_status
from tests.node.acquirers.test_front import crash_during_sale, ignore_payments
from tests.node.ledger.harness import approved, declined


def approve_first_request(acquirer):
    request = acquirer.received[0]
    response = Response("0200", request.rrn, "00", request.amount_minor)
    acquirer.connections[-1].inbox.put_nowait(response)


@pytest.mark.parametrize("code", ["08", "10", "11", "16", "32", "85", "87"])
@in_virtual_time
async def test_conditional_approval_is_declined_and_reversed(code):
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = lambda request: (code if request.kind is Kind.SALE else "00", 0.1)
    declined(await node.submit(centre.sale()), "91")
    await sleep(1)
    assert centre.cards.summary() == ["SALE", "REVERSAL"]


@in_virtual_time
async def test_late_approval_is_reversed_after_many_other_requests(monkeypatch):
    monkeypatch.setattr(link, "REMEMBERED_REQUESTS", 4)
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = ignore_payments
    declined(await node.submit(centre.sale()), "68")
    await sleep(20)  # each echo is a request
    approve_first_request(centre.cards)
    await sleep(1)
    assert centre.cards.summary() == ["SALE", "REVERSAL", "REVERSAL"]
    assert (link_status(node).late_approvals, link_status(node).invalid_messages) == (1, 0)


@pytest.mark.parametrize(("code", "reversals"), [("05", 1), ("00", 0)])
@pytest.mark.parametrize("delay_s", [0, 1])
@in_virtual_time
async def test_second_response_that_approves_is_reversed_unless_sold(code, reversals, delay_s):
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = ignore_payments
    answer = node.submit(centre.sale())
    await sleep(0.1)
    (request,) = centre.cards.received
    first = Response("0200", request.rrn, code, request.amount_minor)
    centre.cards.connections[-1].inbox.put_nowait(first)
    if delay_s:
        await sleep(delay_s)
    approve_first_request(centre.cards)
    assert (await answer).response_code == code
    await sleep(5)
    assert centre.cards.summary().count("REVERSAL") == reversals


@pytest.mark.parametrize("code", ["25", "12", "30", "05"])
@in_virtual_time
async def test_reversal_of_a_late_approval_is_held_unless_it_is_accepted(code):
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = lambda request: ("00", 5) if request.kind is Kind.SALE else (code, 0.1)
    declined(await node.submit(centre.sale()), "68")
    await sleep(10)
    assert (link_status(node).held, link_status(node).queued) == (1, 0)


@pytest.mark.parametrize("has_outage", [False, True])
@in_virtual_time
async def test_approval_is_reversed_if_the_database_has_lost_its_pending_payment(has_outage):
    centre = Centre(is_shared=True)
    node, sale = await centre.start_node(), centre.sale()
    answer = node.submit(sale)
    await sleep(LATENCY_S / 2)
    centre.ledger.storage.put(Table.OUTBOX, [(sale.terminal, EMPTY_OUTBOX)])
    node.engine.is_serving = not has_outage
    with pytest.raises(OutcomeUnknown):
        await answer
    node.engine.is_serving = True
    await sleep(5)
    assert centre.cards.summary() == ["SALE", "REVERSAL"]


@in_virtual_time
async def test_orphan_is_resolved_soon_after_its_first_read_was_shed():
    centre = Centre()
    sale = await crash_during_sale(centre)
    node = await centre.start_node(is_serving=False)
    read_rows, reads = node.engine.read_rows, []

    async def shed_second_read(table, keys):
        reads.append(table)
        if len(reads) == 2:
            raise Overloaded()
        return await read_rows(table, keys)

    node.engine.read_rows, node.engine.is_serving = shed_second_read, True
    node.on_serving()
    await sleep(2)
    assert (centre.cards.summary(), centre.is_drained()) == (["SALE", "REVERSAL"], True)
    declined(centre.ledger.inquire(sale.key).receipt, "68")


@in_virtual_time
async def test_invalid_reversal_at_another_writer_does_not_give_up_the_payment():
    centre = Centre(is_shared=True)
    first, second, sale = await centre.start_node(), await centre.start_node(), centre.sale()
    answer = first.submit(sale)
    await sleep(0.1)
    reversal = centre.ledger.command(Service.CREDIT, Type.REVERSAL, of=sale.key)
    declined(await second.submit(replace(reversal, card_token="another-card")), "57")
    approved(await answer)


@in_virtual_time
async def test_writer_whose_link_returns_does_not_send_what_another_has_delivered():
    centre = Centre(is_shared=True)
    first, sale = await centre.start_node(), centre.sale()
    approved(await first.submit(sale))
    centre.cards.is_reachable = False
    second = await centre.start_node()
    approved(await second.submit(centre.ledger.command(Service.CREDIT, Type.REFUND, of=sale.key)))
    await sleep(60)
    assert (centre.cards.summary(), centre.is_drained()) == (["SALE", "REFUND"], True)
    centre.cards.is_reachable = True
    await sleep(10)
    assert link_status(second).state == "up"
    assert centre.cards.summary() == ["SALE", "REFUND"]


@pytest.mark.parametrize("remaining", [0, 1])
@in_virtual_time
async def test_writers_report_a_pending_payment_of_a_removed_acquirer(remaining):
    centre = Centre(is_shared=True)
    await crash_during_sale(centre)
    del centre.settings[: 2 - remaining]
    node = await centre.start_node(is_serving=False)
    node.engine.is_serving = True
    await sleep(2)
    assert (link_status(node).state, link_status(node).queued) == ("unconfigured", 1)


@in_virtual_time
async def test_link_backs_off_from_an_acquirer_that_disconnects_after_each_sign_on():
    centre = Centre()
    loop, connect = asyncio.get_running_loop(), centre.cards.connect

    async def connect_briefly():
        connection = await connect()
        loop.call_later(0.005, connection.close)
        return connection

    centre.cards.connect = connect_briefly
    await centre.start_node()
    await sleep(10)
    assert 10 <= centre.logged.count("cards: signed on") <= 15


@in_virtual_time
async def test_result_that_cannot_be_committed_is_retried_without_accumulating_work():
    centre = Centre()
    node, sale = await centre.start_node(), centre.sale()
    node.submit(sale).cancel()
    await sleep(LATENCY_S / 2)
    submit, attempts = node.engine.submit, []

    def refuse(command):
        attempts.append(command)
        raise NoQuorum("no follower responds")

    node.engine.submit = refuse
    await sleep(1)
    tasks = len(node._tasks._running)
    await sleep(59)
    assert len(node._tasks._running) <= tasks + 1
    assert len(attempts) <= 60 / ADOPTION_DELAY_S
    node.engine.submit = submit
    await sleep(2)
    approved(centre.ledger.inquire(sale.key).receipt)
    assert centre.cards.summary() == ["SALE"]
