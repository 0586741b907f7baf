"""Payments through `AcquirerFront`: timeouts, failovers, store-and-forward and isolation."""

import asyncio
import gc
from asyncio import sleep

import pytest
from msgspec.structs import replace

from kessai_client.wire import decode_status
from node.acquirers import forwarder, policy
from node.acquirers.messages import ONLINE_KINDS, Kind, Response
from node.api.errors import rejection_for_engine_error, status_details
from node.engine import AtAcquirer, NotLeader, OutcomeUnknown
from node.ledger.admission import RefusalKind
from node.ledger.commands import Service, Type
from node.settings import Acquirer
from tests.node.acquirers.front_harness import LATENCY_S, Centre, in_virtual_time, link_status
from tests.node.ledger.acquired_days import outbox_items
from tests.node.ledger.harness import LedgerHarness, approved, declined


def ignore_payments(request):
    return None if request.kind in ONLINE_KINDS else ("00", LATENCY_S)


async def crash_during_sale(centre):
    """Kill a node while a sale is out at the acquirer, and return that sale."""
    node, sale = await centre.start_node(), centre.sale()
    answer = node.submit(sale)
    await sleep(LATENCY_S / 2)
    node.task.cancel()
    with pytest.raises(OutcomeUnknown):
        await answer
    return sale


@pytest.mark.parametrize(
    ("service", "kind", "brand", "expected"),
    [
        (Service.CREDIT, Type.SALE, "Jcb", "own"),
        (Service.CREDIT, Type.AUTHORISE, "VISA", "rest"),
        (Service.CREDIT, Type.REFUND, "VISA", ""),
        (Service.UNIONPAY, Type.SALE, "JCB", ""),
    ],
)
def test_router_prefers_the_acquirer_that_names_the_brand(service, kind, brand, expected):
    routes = [Acquirer("own", "", ("CREDIT",), ("JCB",)), Acquirer("rest", "", ("CREDIT",))]
    command = replace(LedgerHarness().command(service, kind), brand=brand)
    assert policy.Router(routes).acquirer_for(command) == expected


@in_virtual_time
async def test_Q1_payment_is_sent_only_after_its_commit():
    centre = Centre()
    node, committed = await centre.start_node(), []

    def note_outbox(request):
        committed.extend(item.rrn for item in outbox_items(centre.ledger.storage))
        return "00", LATENCY_S

    centre.cards.script = note_outbox
    receipt = approved(await node.submit(centre.sale()))
    assert committed == [receipt.rrn]
    assert (receipt.approval_code, receipt.replayed) == ("A12345", False)
    node.engine.is_serving = False
    with pytest.raises(NotLeader):
        await node.submit(centre.sale())
    assert centre.cards.summary() == ["SALE"]


@in_virtual_time
async def test_payments_leave_no_cycles_for_the_garbage_collector():
    """Collecting them made a saturated leader miss its heartbeats."""
    centre, count = Centre(), 50
    node = await centre.start_node()
    approved(await node.submit(centre.sale()))
    while gc.collect():  # earlier tests leave garbage whose finalizers release more
        pass
    gc.disable()
    try:
        for _ in range(count):
            approved(await node.submit(centre.sale()))
        assert gc.collect(generation=0) < count  # only objects made since the last collection
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("code", "told", "sent"), [("51", "51", ["SALE"]), ("96", "91", ["SALE", "REVERSAL"])]
)
@in_virtual_time
async def test_decline_is_reversed_only_if_its_code_allows_a_charge(code, told, sent):
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = lambda request: (code if request.kind is Kind.SALE else "00", 0.1)
    declined(await node.submit(centre.sale()), told)
    await sleep(1)
    assert (centre.cards.summary(), centre.is_drained()) == (sent, True)


@in_virtual_time
async def test_Q3_retry_and_inquiry_wait_for_a_pending_payment():
    centre = Centre()
    node, sale = await centre.start_node(), centre.sale()
    node.submit(sale).cancel()
    await sleep(LATENCY_S / 2)
    reused = await node.submit(centre.sale(Service.E_MONEY, stan=sale.stan))
    receipt, found = await asyncio.gather(node.submit(sale), node.inquire(sale.key))
    assert reused.kind is RefusalKind.KEY_REUSED
    assert found.record.receipt == replace(approved(receipt), replayed=False)
    assert centre.cards.summary() == ["SALE"]


@in_virtual_time
async def test_Q3_void_right_behind_its_sale_waits_for_the_approval():
    centre = Centre()
    node, sale = await centre.start_node(), centre.sale()
    void = centre.ledger.command(Service.CREDIT, Type.VOID, of=sale.key)
    for answer in await asyncio.gather(node.submit(sale), node.submit(void)):
        approved(answer)
    await sleep(1)
    assert (centre.cards.summary(), centre.is_drained()) == (["SALE", "VOID"], True)


@in_virtual_time
async def test_Q6_approval_after_an_uncertain_code_is_reversed_again():
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = lambda request: ("09" if request.kind is Kind.SALE else "00", 0.1)
    receipt = declined(await node.submit(centre.sale()), "91")
    await sleep(1)
    amount_minor = centre.cards.received[0].amount_minor
    centre.cards.connections[-1].inbox.put_nowait(Response("0200", receipt.rrn, "00", amount_minor))
    await sleep(1)
    assert centre.cards.summary() == ["SALE", "REVERSAL", "REVERSAL"]


@in_virtual_time
async def test_Q4_timeout_declines_and_repeats_the_reversal_until_it_is_processed():
    centre = Centre()
    node, replies = await centre.start_node(), iter([None, None, ("96", 0.1), ("00", 0.1)])
    centre.cards.script = lambda request: next(replies)
    assert "sales slip" in declined(await node.submit(centre.sale()), "68").reason
    await sleep(1)
    assert link_status(node).queued == 1
    await sleep(10)
    assert centre.cards.summary() == ["SALE", "REVERSAL", "REVERSAL again", "REVERSAL again"]
    assert (link_status(node).queued, centre.is_drained()) == (0, True)


@in_virtual_time
async def test_Q4_refund_is_sent_only_after_its_capture_is_acknowledged():
    centre = Centre()
    node, command = await centre.start_node(), centre.ledger.command
    key = approved(await node.submit(command(Service.CREDIT, Type.AUTHORISE))).key
    replies = iter([None, ("00", 0.1), ("25", 0.1)])
    centre.cards.script = lambda request: next(replies)
    approved(await node.submit(command(Service.CREDIT, Type.CAPTURE, of=key)))
    node.submit(command(Service.CREDIT, Type.REFUND, of=key)).cancel()
    await sleep(10)
    assert centre.cards.summary() == ["AUTHORISE", "CAPTURE", "CAPTURE again", "REFUND"]
    assert (link_status(node).rejected_advices, link_status(node).held) == (1, 1)


@in_virtual_time
async def test_backlog_beyond_the_memory_limit_is_delivered_when_the_link_returns(monkeypatch):
    monkeypatch.setattr(forwarder, "DELIVERIES_MAX", 3)
    centre = Centre()
    node = await centre.start_node()
    sales = [centre.sale(terminal=f"T{number % 4}") for number in range(20)]
    await asyncio.gather(*map(node.submit, sales))
    centre.cards.is_reachable = False
    centre.cards.disconnect()
    for sale in sales:
        approved(await node.submit(centre.ledger.command(Service.CREDIT, Type.VOID, of=sale.key)))
    await sleep(10)
    assert (link_status(node).state, link_status(node).queued) == ("down", 20)
    centre.cards.is_reachable = True
    await sleep(10)
    assert centre.cards.summary()[20:] == ["VOID"] * 20
    assert centre.is_drained()


@pytest.mark.parametrize("loses_connection", [False, True])
@in_virtual_time
async def test_lost_response_is_recovered_by_a_repeat(loses_connection):
    centre = Centre(repeats=True)
    node = await centre.start_node()
    centre.cards.script = lambda request: ("00", 0.1) if request.is_repeat else None
    answer = node.submit(centre.sale())
    await sleep(0.1)
    if loses_connection:
        centre.cards.disconnect()
    approved(await answer)
    assert centre.cards.summary() == ["SALE", "SALE again"]


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(
    ("repeats", "code", "second"), [(True, "00", "SALE again"), (False, "68", "REVERSAL")]
)
@in_virtual_time
async def test_Q5_orphan_is_resolved_without_a_retry(is_shared, repeats, code, second):
    centre = Centre(repeats=repeats, is_shared=is_shared)
    sale = await crash_during_sale(centre)
    await centre.start_node()
    await sleep(10)
    assert centre.ledger.inquire(sale.key).receipt.response_code == code
    assert (centre.cards.summary(), centre.is_drained()) == (["SALE", second], True)


@in_virtual_time
async def test_Q5_old_orphan_is_given_up_instead_of_repeated():
    centre = Centre(repeats=True)
    sale = await crash_during_sale(centre)
    centre.ledger.now_ms += policy.REPEAT_AGE_MAX_MS + 1
    declined(await (await centre.start_node()).submit(sale), "68")


@in_virtual_time
async def test_Q5_retry_at_another_writer_waits_for_the_node_that_sent_the_payment():
    centre = Centre(is_shared=True)
    first, second, sale = await centre.start_node(), await centre.start_node(), centre.sale()
    centre.cards.script = lambda request: ("00", 1.9)
    first.submit(sale)
    await sleep(0.1)
    receipt, found = await asyncio.gather(second.submit(sale), second.inquire(sale.key))
    assert (approved(receipt).replayed, found.record.receipt.rrn) == (True, receipt.rrn)
    assert centre.cards.summary() == ["SALE"]


@in_virtual_time
async def test_response_that_could_not_be_committed_is_used_when_the_node_serves_again():
    centre = Centre()
    node, sale = await centre.start_node(), centre.sale()
    answer = node.submit(sale)
    await sleep(LATENCY_S / 2)
    node.engine.is_serving = False
    with pytest.raises(OutcomeUnknown) as raised:
        await answer
    assert raised.value.leader_endpoint == "127.0.0.1:2"
    await sleep(5)
    node.engine.is_serving = True
    node.on_serving()
    await sleep(5)
    approved(centre.ledger.inquire(sale.key).receipt)
    assert centre.cards.summary() == ["SALE"]


@in_virtual_time
async def test_Q6_late_approval_changes_nothing_and_is_reversed_again():
    centre = Centre()
    node, sale = await centre.start_node(), centre.sale()
    centre.cards.script = lambda request: ("00", 5 if request.kind is Kind.SALE else 0.1)
    declined(await node.submit(sale), "68")
    await sleep(10)
    declined(centre.ledger.inquire(sale.key).receipt, "68")
    assert centre.cards.summary() == ["SALE", "REVERSAL", "REVERSAL"]
    assert link_status(node).late_approvals == 1


@pytest.mark.parametrize(("repeats", "reversals"), [(False, 2), (True, 0)])
@in_virtual_time
async def test_Q6_deposed_leader_reverses_an_approval_only_if_it_is_no_sale(repeats, reversals):
    centre = Centre(repeats=repeats)
    old = await centre.start_node()
    answer = old.submit(centre.sale())
    await sleep(0.1)
    old.engine.is_serving = False
    await centre.start_node()
    await sleep(10)
    assert isinstance(answer.exception(), OutcomeUnknown)
    assert centre.cards.summary().count("REVERSAL") == reversals


@in_virtual_time
async def test_Q6_second_reversal_for_a_forgetful_acquirer_survives_a_failover():
    centre = Centre(remembers_reversals=False)
    node = await centre.start_node()
    centre.cards.script = ignore_payments
    declined(await node.submit(centre.sale()), "68")
    await sleep(20)
    node.task.cancel()
    assert (centre.cards.summary(), centre.is_drained()) == (["SALE", "REVERSAL"], False)
    await centre.start_node()
    await sleep(35)
    assert (centre.cards.summary().count("REVERSAL"), centre.is_drained()) == (3, True)


@in_virtual_time
async def test_Q7_breaker_declines_at_once_spares_other_acquirers_and_closes_after_a_trial():
    centre = Centre()
    node, now = await centre.start_node(), asyncio.get_running_loop().time
    centre.cards.script = ignore_payments
    await asyncio.gather(*(node.submit(centre.sale()) for _ in range(policy.BREAKER_FAILURES)))
    await sleep(1)  # the reversals are answered, which must not close it
    started = now()
    declined(await node.submit(centre.sale()), "91")
    assert now() - started < LATENCY_S
    approved(await node.submit(centre.sale(Service.J_DEBIT)))
    assert (link_status(node).state, link_status(node).refused) == ("not-responding", 1)
    assert centre.cards.summary().count("SALE") == policy.BREAKER_FAILURES
    centre.cards.script = lambda request: ("00", LATENCY_S)
    await sleep(policy.BREAKER_COOLDOWN_S)
    trial, other = await asyncio.gather(node.submit(centre.sale()), node.submit(centre.sale()))
    assert (trial.response_code, other.response_code, link_status(node).state) == ("00", "91", "up")


@in_virtual_time
async def test_Q7_payments_beyond_the_limit_in_flight_are_declined_unsent():
    centre = Centre(max_in_flight=2)
    node = await centre.start_node()
    receipts = await asyncio.gather(*(node.submit(centre.sale()) for _ in range(3)))
    assert [receipt.response_code for receipt in receipts] == ["00", "00", "91"]
    assert centre.cards.summary() == ["SALE", "SALE"]


@in_virtual_time
async def test_unanswered_echo_takes_the_link_down_until_a_sign_on_succeeds():
    centre = Centre()
    node = await centre.start_node()
    centre.cards.answers_echoes = False
    await sleep(5)
    declined(await node.submit(centre.sale()), "91")
    assert "cards: down: no response to the echo" in centre.logged
    centre.cards.answers_echoes = True
    await sleep(5)
    approved(await node.submit(centre.sale()))


@in_virtual_time
async def test_payment_of_a_removed_acquirer_is_given_up_and_its_reversal_is_kept():
    centre = Centre(repeats=True)
    sale = await crash_during_sale(centre)
    del centre.settings[0]
    node = await centre.start_node()
    await sleep(1)
    declined(await node.submit(sale), "68")
    assert (link_status(node).state, link_status(node).queued) == ("unconfigured", 1)


@in_virtual_time
async def test_drain_before_a_handover_finishes_payments_in_flight_and_starts_no_new_one():
    centre = Centre()
    node = await centre.start_node()
    in_flight = node.submit(centre.sale())
    await sleep(0.1)
    late = []
    asyncio.get_running_loop().call_later(0.1, lambda: late.append(node.submit(centre.sale())))
    await node.authoriser.drain()
    node.engine.is_serving = False
    approved(await in_flight)
    with pytest.raises(NotLeader):
        await late[0]
    assert (centre.cards.summary(), centre.is_drained()) == (["SALE"], True)


@in_virtual_time
async def test_call_is_told_before_its_deadline_that_the_acquirer_is_late():
    centre, loop = Centre(), asyncio.get_running_loop()
    centre.cards.script = lambda request: ("00", 1.0)
    node, sale = await centre.start_node(), centre.sale()
    deadline = loop.time() + 0.6
    node.limit_wait(sale.key, first := node.submit(sale), 0.6)
    with pytest.raises(AtAcquirer) as raised:
        await first
    assert loop.time() < deadline
    rejection = rejection_for_engine_error(raised.value)
    event = decode_status(rejection.code, "", status_details(rejection)).event
    assert (event.at_acquirer, event.outcome_unknown) == (True, True)
    node.limit_wait(sale.key, second := node.submit(sale), 1.2)
    assert (await second).response_code == "00"
    assert centre.cards.summary() == [f"{Kind.SALE}"]


@in_virtual_time
async def test_call_whose_commit_hangs_is_not_told_that_the_acquirer_is_late():
    centre = Centre()
    node, sale = await centre.start_node(), centre.sale()
    node.limit_wait(sale.key, answer := node.submit(sale), 0.6)
    await sleep(LATENCY_S / 2)
    node.engine.submit = lambda command: asyncio.get_running_loop().create_future()
    await sleep(1)
    assert answer.cancel()


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(
    ("service", "kind", "brand"),
    [
        (Service.UNIONPAY, Type.SALE, ""),
        (Service.UNIONPAY, Type.AUTHORISE, ""),
        (Service.CREDIT, Type.SALE, "VISA"),
    ],
)
@in_virtual_time
async def test_Q12_card_payment_that_no_acquirer_takes_is_declined(is_shared, service, kind, brand):
    centre = Centre(is_shared=is_shared)
    centre.settings[0] = replace(centre.settings[0], brands=("JCB",))
    node = await centre.start_node()
    payment = replace(centre.ledger.command(service, kind), brand=brand)
    receipt = declined(await node.submit(payment), "91")
    assert "no acquirer" in receipt.reason
    approved(await node.submit(centre.ledger.command(service, Type.REVERSAL, of=payment.key)))
    await sleep(10)
    assert centre.cards.summary() == centre.bank.summary() == []
    assert centre.is_drained()
    approved(await node.submit(replace(centre.sale(), brand="JCB")))


@in_virtual_time
async def test_Q12_ledger_decides_exempt_services_and_those_that_need_no_acquirer():
    centre = Centre()
    node = await centre.start_node(without_acquirer=("UNIONPAY", "CREDIT"))
    approved(await node.submit(centre.sale(Service.UNIONPAY)))
    approved(await node.submit(centre.ledger.command(Service.E_MONEY, Type.TOP_UP)))
    assert centre.cards.summary() == []
    approved(await node.submit(centre.sale()))
    assert centre.cards.summary() == ["SALE"], "a route wins over the exemption"


@in_virtual_time
async def test_Q12_retry_keeps_its_result_at_a_node_with_other_routes():
    centre = Centre(is_shared=True)
    strict = await centre.start_node()
    lenient = await centre.start_node(without_acquirer=("UNIONPAY",))
    first, second = centre.sale(Service.UNIONPAY), centre.sale(Service.UNIONPAY)
    approved(await lenient.submit(first))
    assert approved(await strict.submit(first)).replayed
    declined(await strict.submit(second), "91")
    assert declined(await lenient.submit(second), "91").replayed


@in_virtual_time
async def test_Q12_pending_payment_is_resolved_although_its_route_is_gone():
    centre = Centre(repeats=True)
    sale = await crash_during_sale(centre)
    centre.settings[0] = replace(centre.settings[0], services=("DCC",))
    approved(await (await centre.start_node()).submit(sale))
    assert centre.is_drained()
