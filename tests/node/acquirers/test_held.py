"""Rejected and deferred messages, with one leader (embedded) and with several writers."""

import asyncio
from asyncio import sleep

import pytest

from node.acquirers import forwarder
from node.acquirers.messages import Kind, Response
from node.acquirers.sender import SENDS_MAX
from node.engine import Unsupported
from node.host_profile import Codes
from node.ledger.commands import Service, Type
from node.ledger.services import AUTHORISATION_LIFE_MS
from tests.node.acquirers.front_harness import Centre, in_virtual_time, link_status
from tests.node.ledger.harness import approved, declined

both_engines = pytest.mark.parametrize("is_shared", [False, True])


def answer(**codes):
    """Return a script that answers these kinds with their code, or never for None."""

    def script(request):
        code = codes.get(request.kind, "00")
        return code and (code, 0.05)

    return script


async def list_held(node):
    return [each async for batch in node.held.read() for each in batch]


async def decide(node, kind, message):
    named = message.payment_key, message.rrn, message.version
    return await node.held.decide(kind, *named, operator="operator/day", reason="ticket 7")


async def follow(centre, node, kind, amount=1000, *, of=None, **shop):
    """Commit a follow-up, of a new payment unless `of` names one. Return the payment's key."""
    if of is None:
        first = Type.AUTHORISE if kind is Type.CAPTURE else Type.SALE
        of = approved(await node.submit(centre.ledger.command(Service.CREDIT, first, **shop))).key
    approved(await node.submit(centre.ledger.command(Service.CREDIT, kind, amount, of=of, **shop)))
    return of


async def restart(centre, node):
    node.task.cancel()
    node = await centre.start_node()
    await sleep(5)
    return node


@both_engines
@pytest.mark.parametrize("kind", [Type.REFUND, Type.CAPTURE, Type.VOID, Type.REVERSAL])
@pytest.mark.parametrize("code", ["05", "25", "ZZ"])
@in_virtual_time
async def test_Q8_rejected_message_is_held_across_a_restart(is_shared, kind, code):
    centre = Centre(is_shared=is_shared)
    node = await centre.start_node()
    centre.cards.script = answer(**{kind.name: code})
    key = await follow(centre, node, kind)
    await sleep(5)
    node = await restart(centre, node)
    (message,) = await list_held(node)
    assert (message.type, message.code, message.payment_key) == (kind.name, code, key)
    assert (link_status(node).held, link_status(node).queued) == (1, 0)
    assert centre.cards.summary()[1:] == [kind.name]


@both_engines
@pytest.mark.parametrize("kind", [Type.RESEND, Type.DISMISS])
@in_virtual_time
async def test_Q8_later_message_waits_until_an_operator_has_decided(is_shared, kind):
    centre = Centre(is_shared=is_shared)
    node = await centre.start_node()
    centre.cards.script = answer(CAPTURE="30")
    await follow(centre, node, Type.REFUND, of=await follow(centre, node, Type.CAPTURE))
    await sleep(70)
    (message,) = await list_held(node)
    assert (message.waiting, centre.cards.summary()) == (1, ["AUTHORISE", "CAPTURE"])

    centre.cards.script = answer()
    assert [await decide(node, kind, message) for _ in range(2)] == [True, False]
    await sleep(1)
    assert centre.cards.summary()[2:] == ["CAPTURE again"] * (kind is Type.RESEND) + ["REFUND"]
    assert (link_status(node).held, centre.is_drained()) == (0, True)
    ((decision,),) = [batch async for batch in node.held.read_decisions()]
    assert (decision.action, decision.message.code) == (kind.name.lower(), "30")
    assert (decision.operator, decision.reason) == ("operator/day", "ticket 7")


@in_virtual_time
async def test_Q8_decision_on_an_earlier_rejection_has_no_effect():
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = answer(REFUND="30")
    await follow(centre, node, Type.REFUND)
    await sleep(1)
    (first,) = await list_held(node)
    centre.cards.script = answer(REFUND="05")
    assert await decide(node, Type.RESEND, first)
    await sleep(1)
    assert not await decide(node, Type.DISMISS, first)
    assert [(each.rrn, each.code) for each in await list_held(node)] == [(first.rrn, "05")]


@pytest.mark.parametrize(("first_code", "held"), [(None, []), ("05", ["94"]), ("91", ["94"])])
@in_virtual_time
async def test_Q8_duplicate_of_a_rejected_message_is_no_acceptance(first_code, held):
    centre = Centre(codes=Codes(duplicate=("94",)))
    node = await centre.start_node()
    centre.cards.script = answer(REFUND=first_code)
    await follow(centre, node, Type.REFUND)
    await sleep(1)
    centre.cards.script = answer(REFUND="94")
    for message in await list_held(node):
        assert await decide(node, Type.RESEND, message)
    await sleep(5)
    assert [each.code for each in await list_held(node)] == held
    assert centre.is_drained() == (not held)


@pytest.mark.parametrize(("first_code", "held"), [("00", []), ("25", ["94"])])
@in_virtual_time
async def test_Q6_duplicate_of_a_reversal_that_found_nothing_is_no_acceptance(first_code, held):
    centre = Centre(codes=Codes(duplicate=("94",)))
    node, replies = await centre.start_node(), iter([("00", 3), (first_code, 0.1)])
    centre.cards.script = lambda request: next(replies, ("94", 0.1))
    declined(await node.submit(centre.sale()), "68")
    await sleep(5)
    assert [each.code for each in await list_held(node)] == held
    assert centre.is_drained() == (not held)


@pytest.mark.parametrize("code", ["00", "25"])
@in_virtual_time
async def test_duplicate_code_completes_the_second_copy_of_a_reversal_that_was_processed(code):
    centre = Centre(codes=Codes(duplicate=("94",)), remembers_reversals=False)
    node = await centre.start_node()
    replies = [None, ("91", 0.1), (code, 0.1), ("94", 0.1)]
    centre.cards.script = lambda request: replies.pop(0)
    declined(await node.submit(centre.sale()), "68")
    await sleep(40)
    assert (replies, centre.is_drained()) == ([], True)


@both_engines
@pytest.mark.parametrize(
    ("remembers_reversals", "sale_code", "must_wait"),
    [(False, None, True), (True, None, False), (False, "10", False)],
)
@in_virtual_time
async def test_Q8_reversal_is_not_dismissed_while_its_payment_may_still_arrive(
    is_shared, remembers_reversals, sale_code, must_wait
):
    centre = Centre(is_shared=is_shared, remembers_reversals=remembers_reversals)
    node = await centre.start_node()
    centre.cards.script = answer(SALE=sale_code, REVERSAL="30")
    await node.submit(centre.sale())
    await sleep(29)
    (message,) = await list_held(node)
    if must_wait:
        with pytest.raises(Unsupported, match=message.rrn):
            await decide(node, Type.DISMISS, message)
        await sleep(2)
    assert await decide(node, Type.DISMISS, message)
    assert centre.is_drained()


@in_virtual_time
async def test_Q8_former_leader_does_not_send_what_was_dismissed_meanwhile():
    centre = Centre()
    old, new = await centre.start_node(), await centre.start_node(is_serving=False)
    centre.cards.script = answer(REFUND="91")
    await follow(centre, old, Type.REFUND)
    await sleep(10)  # its next attempt is several seconds away
    centre.cards.script = answer(REFUND="05")
    old.engine.is_serving, new.engine.is_serving = False, True
    new.on_serving()
    await sleep(0.5)
    assert await decide(new, Type.DISMISS, *await list_held(new))
    centre.cards.received.clear()
    old.engine.is_serving, new.engine.is_serving = True, False
    old.on_serving()
    await sleep(10)
    assert centre.cards.received == []


@both_engines
@in_virtual_time
async def test_Q8_rejected_message_stays_queued_until_the_upgrade_is_finished(is_shared):
    centre = Centre(is_shared=is_shared)
    centre.ledger.log_format = 6
    node = await centre.start_node()
    centre.cards.script = answer(REFUND="05")
    key = await follow(centre, node, Type.REFUND)
    await sleep(5)
    node = await restart(centre, node)
    status = link_status(node)
    assert (status.queued, status.held, status.unrecorded_rejections) == (1, 0, 1)
    with pytest.raises(Unsupported, match="upgrade finish"):
        await node.held.decide(Type.DISMISS, key, "0" * 12, 0, operator="o", reason="r")

    centre.ledger.log_format = 7
    await sleep(15)
    status = link_status(node)
    assert (status.queued, status.held, status.unrecorded_rejections) == (0, 1, 0)


@pytest.mark.soak(ci=True)
@both_engines
@pytest.mark.parametrize("code", ["90", "92", "06"])
@in_virtual_time
async def test_Q4_messages_are_repeated_after_a_temporary_code(is_shared, code):
    centre = Centre(is_shared=is_shared)
    node = await centre.start_node()
    centre.cards.script = answer(VOID=code, REFUND=code)
    for kind in (Type.VOID, Type.REFUND):
        await follow(centre, node, kind)
    await sleep(300)
    assert (link_status(node).queued, link_status(node).held) == (2, 0)
    centre.cards.script = answer()
    await sleep(6)
    assert centre.is_drained()


@in_virtual_time
async def test_Q4_repeated_payment_that_meets_the_cutover_is_reversed():
    centre = Centre(repeats=True)
    node, replies = await centre.start_node(), iter([None, ("90", 0.1), ("00", 0.1)])
    centre.cards.script = lambda request: next(replies)
    declined(await node.submit(centre.sale()), "91")
    await sleep(1)
    assert centre.cards.summary() == ["SALE", "SALE again", "REVERSAL"]


@pytest.mark.parametrize(("sale_code", "held", "unmatched"), [(None, 0, 1), ("10", 1, 0)])
@in_virtual_time
async def test_Q8_reversal_that_finds_nothing_is_held_if_the_charge_is_known(
    sale_code, held, unmatched
):
    centre = Centre(remembers_reversals=False)
    node = await centre.start_node()
    centre.cards.script = answer(SALE=sale_code, REVERSAL="25")
    await node.submit(centre.sale())
    await sleep(40)
    status = link_status(node)
    assert (status.held, status.unmatched_reversals, status.queued) == (held, unmatched, 0)


@in_virtual_time
async def test_Q8_reversal_that_finds_nothing_is_complete_after_one_that_was_accepted():
    centre = Centre()
    node, replies = await centre.start_node(), iter([("00", 3), ("00", 0.1), ("25", 0.1)])
    centre.cards.script = lambda request: next(replies)
    declined(await node.submit(centre.sale()), "68")
    await sleep(5)
    assert centre.cards.summary() == ["SALE", "REVERSAL", "REVERSAL"]
    assert (link_status(node).unmatched_reversals, centre.is_drained()) == (0, True)


@pytest.mark.soak(ci=True)
@in_virtual_time
async def test_Q6_deferred_reversal_of_a_late_approval_survives_a_restart():
    centre = Centre()
    node, replies = await centre.start_node(), iter([("00", 3), ("25", 0.1)])
    centre.cards.script = lambda request: next(replies, ("90", 0.1))
    declined(await node.submit(centre.sale()), "68")
    await sleep(600)
    node = await restart(centre, node)
    assert link_status(node).queued == 1
    centre.cards.script = answer()
    await sleep(6)
    assert centre.is_drained()


@pytest.mark.soak(ci=True)
@in_virtual_time
async def test_Q6_deposed_leader_reports_a_rejection_until_it_can_hold_the_reversal():
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = answer(SALE=None, REVERSAL="25")
    rrn = declined(await node.submit(centre.sale()), "68").rrn
    await sleep(1)
    node.engine.is_serving = False
    centre.cards.connections[-1].inbox.put_nowait(Response("0200", rrn, "00", 1000))
    await sleep(600)
    assert link_status(node).unrecorded_rejections == 1
    node.engine.is_serving = True
    await sleep(15)
    assert (link_status(node).unrecorded_rejections, link_status(node).held) == (0, 1)


@in_virtual_time
async def test_follow_ups_and_reversals_carry_the_time_of_their_payment():
    centre = Centre()
    node = await centre.start_node()
    centre.cards.script = answer(SALE=None)
    await follow(centre, node, Type.REFUND, of=await follow(centre, node, Type.CAPTURE))
    await node.submit(centre.sale())
    await sleep(1)
    sent = {each.kind: each for each in centre.cards.received}
    for kind in (Kind.CAPTURE, Kind.REFUND):
        assert sent[kind].original_stamp_ms == sent[Kind.AUTHORISE].stamp_ms
    assert sent[Kind.REVERSAL].original_stamp_ms == sent[Kind.SALE].stamp_ms


@pytest.mark.parametrize(("expired_in", "reversals"), [(7, [1, 2]), (6, [0, 1])])
@in_virtual_time
async def test_expired_authorisation_is_released_at_the_acquirer(expired_in, reversals):
    centre = Centre()
    centre.ledger.log_format = expired_in
    node, command = await centre.start_node(), centre.ledger.command
    hold = approved(await node.submit(command(Service.CREDIT, Type.AUTHORISE, 700)))
    centre.ledger.now_ms += AUTHORISATION_LIFE_MS
    for kind, expected in zip((Type.CAPTURE, Type.REVERSAL), reversals, strict=True):
        await node.submit(command(Service.CREDIT, kind, 700, of=hold.key))
        await sleep(1)
        sent = [(m.kind, m.original_rrn, m.amount_minor) for m in centre.cards.received[1:]]
        assert sent == [(Kind.REVERSAL, hold.rrn, 700)] * expected
        centre.ledger.log_format = 7
    assert centre.is_drained()
    centre.ledger.assert_consistent()


@pytest.mark.soak(ci=True)
@both_engines
@pytest.mark.parametrize("blocked", [Type.REFUND, Type.VOID])
@pytest.mark.parametrize("code", ["91", None])
@in_virtual_time
async def test_Q9_backlog_of_one_merchant_does_not_stop_another(
    monkeypatch, is_shared, blocked, code
):
    monkeypatch.setattr(forwarder, "DELIVERIES_MAX", SENDS_MAX)
    centre = Centre(is_shared=is_shared)
    node = await centre.start_node()
    scripts = {"HOTEL": answer(**{blocked.name: code}), "CAFE": answer(SALE=None)}
    centre.cards.script = lambda request: scripts[request.merchant](request)
    hotel = [{"merchant": "HOTEL", "terminal": f"H{n % 50}"} for n in range(3 * SENDS_MAX)]
    await asyncio.gather(*(follow(centre, node, blocked, **shop) for shop in hotel))

    await follow(centre, node, Type.CAPTURE, merchant="CAFE")
    declined(await node.submit(centre.sale(merchant="CAFE")), "68")
    await sleep(2.5)  # one timeout frees a place
    sent = {each.kind for each in centre.cards.received if each.merchant == "CAFE"}
    assert sent >= {Kind.CAPTURE, Kind.REVERSAL}

    centre.cards.script = answer()
    await sleep(10)
    assert centre.is_drained()
