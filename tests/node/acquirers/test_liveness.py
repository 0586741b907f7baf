"""A working link is never taken for a failed one, and a failed one is found in time (Q7)."""

import asyncio
from asyncio import sleep

import pytest
from msgspec.structs import replace

from node.acquirers import policy
from node.acquirers.messages import KEEP_ALIVE, SIGN_OFF, InvalidMessage, Kind, Response
from tests.node.acquirers.front_harness import LATENCY_S, Centre, in_virtual_time, link_status
from tests.node.ledger.harness import approved, declined

TIMEOUT_MS = 5000


async def start(**settings):
    """Return a centre, its node, and that node's link to `cards` once it is stable."""
    centre = Centre(**{"timeout_ms": TIMEOUT_MS} | settings)
    node = await centre.start_node()
    await sleep(1.1)
    return centre, node, node.links["cards"]


async def pay_for(centre, node, seconds):
    """Send ten sales a second, and return the set of their response codes."""
    answers = []
    for _ in range(round(10 * seconds)):
        answers.append(node.submit(centre.sale()))
        await sleep(0.1)
    return {receipt.response_code for receipt in await asyncio.gather(*answers)}


def tell(centre, message):
    centre.cards.connections[-1].inbox.put_nowait(message)


def go_silent(centre):
    centre.cards.answers_echoes, centre.cards.script = False, lambda request: None


def answer_network_requests(centre, answer):
    """Make new connections answer sign-ons and echoes with `answer(request)`: (code, delay)."""
    connect, loop = centre.cards.connect, asyncio.get_running_loop()

    async def connect_and_patch():
        connection = await connect()
        send = connection.send

        def send_patched(request):
            if request.kind not in (Kind.SIGN_ON, Kind.ECHO):
                send(request)
            elif action := answer(request):
                response = Response("0800", request.rrn, action[0])
                loop.call_later(action[1], connection.inbox.put_nowait, response)

        connection.send = send_patched
        return connection

    centre.cards.connect = connect_and_patch


@pytest.mark.parametrize("latency_s", [0.3, 1.0, 4.0])
@in_virtual_time
async def test_Q7_busy_link_stays_up_without_any_response_to_echoes(latency_s):
    centre, node, _ = await start()
    centre.cards.answers_echoes, centre.cards.script = False, lambda request: ("00", latency_s)
    assert await pay_for(centre, node, 12) == {"00"}
    assert len(centre.cards.connections) == 1


@pytest.mark.parametrize("outage_s", [1.0, 2.0, 4.0])
@in_virtual_time
async def test_idle_link_stays_up_through_skipped_echoes(outage_s):
    centre, _, link = await start()
    centre.cards.answers_echoes = False
    await sleep(0.9 + outage_s)
    centre.cards.answers_echoes = True
    await sleep(20)
    assert (len(centre.cards.connections), link.problem, link.counts) == (1, "", {})


@in_virtual_time
async def test_Q7_silent_link_is_suspect_within_two_seconds_and_down_after_the_timeout():
    centre, node, link = await start()
    go_silent(centre)
    answer = node.submit(centre.sale())
    await sleep(1.2)
    assert not link.is_suspect
    await sleep(0.4)
    assert (link.is_suspect, link.problem) == (True, "")
    await sleep(3.7)
    assert link.problem == "no response to the echo"
    declined(await answer, "68")


@in_virtual_time
async def test_slow_payment_does_not_make_a_link_suspect_while_probes_are_answered():
    centre, node, link = await start()
    centre.cards.script = lambda request: ("00", 4.5)
    answer = node.submit(centre.sale())
    while not answer.done():
        assert not link.is_suspect
        await sleep(0.1)
    approved(await answer)


@in_virtual_time
async def test_acquirer_with_slow_echoes_is_suspect_only_once():
    centre = Centre(timeout_ms=TIMEOUT_MS, echo_ms=10_000)
    answer_network_requests(centre, lambda request: ("00", 3.0))
    link = (await centre.start_node()).links["cards"]
    await sleep(20)
    for _ in range(600):
        assert (link.is_suspect, link.problem) == (False, "")
        await sleep(0.1)


@pytest.mark.parametrize(("has_payment", "connections"), [(False, 1), (True, 2)])
@in_virtual_time
async def test_keep_alives_excuse_unanswered_echoes_but_not_payments(has_payment, connections):
    centre, node, _ = await start()
    go_silent(centre)
    if has_payment:
        node.submit(centre.sale()).cancel()
    for _ in range(9):
        tell(centre, KEEP_ALIVE)
        await sleep(1)
    assert len(centre.cards.connections) == connections


@in_virtual_time
async def test_link_that_gets_only_unreadable_messages_goes_down_and_says_why():
    centre, node, _ = await start()
    go_silent(centre)
    for _ in range(7):
        tell(centre, InvalidMessage("field 39 is missing"))
        await sleep(1)
        assert "ignored a message: field 39 is missing" in link_status(node).detail
    assert link_status(node).state == "down"


@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize("latency_s", [0.3, 4.0])
@in_virtual_time
async def test_Q7_sign_off_declines_neither_payments_in_flight_nor_new_ones(latency_s, repeats):
    centre, node, _ = await start(repeats=repeats)
    centre.cards.script = lambda request: ("00", 0.1 if request.is_repeat else latency_s)
    old = centre.cards.connections[0]

    def sign_off():
        tell(centre, SIGN_OFF)
        old.send = None  # a further request would raise

    asyncio.get_running_loop().call_later(1.05, sign_off)
    assert await pay_for(centre, node, 6) == {"00"}
    assert len(centre.cards.connections) == 2


@in_virtual_time
async def test_payment_awaits_its_response_after_a_sign_off_if_it_cannot_be_repeated():
    centre, node, _ = await start(repeats=True)
    centre.cards.script = lambda request: ("00", 4.0)
    answer = node.submit(centre.sale())
    await sleep(0.1)
    centre.cards.is_reachable = False
    tell(centre, SIGN_OFF)
    approved(await answer)


@in_virtual_time
async def test_refused_echoes_cause_a_new_sign_on_but_no_decline():
    centre = Centre(timeout_ms=TIMEOUT_MS)
    answer_network_requests(centre, lambda each: ("00" if each.kind is Kind.SIGN_ON else "91", 0))
    node = await centre.start_node()
    assert await pay_for(centre, node, 6) == {"00"}
    assert "cards: down: the echo was refused with code 91" in centre.logged


@in_virtual_time
async def test_lost_connection_costs_only_the_payments_in_flight():
    centre, node, _ = await start()
    lost = [node.submit(centre.sale()) for _ in range(2 * policy.BREAKER_FAILURES)]
    await sleep(LATENCY_S / 2)
    centre.cards.disconnect()
    await sleep(0.001)
    assert await pay_for(centre, node, 1) == {"00"}
    assert {each.result().response_code for each in lost} == {"68"}


@in_virtual_time
async def test_payment_is_declined_unsent_as_soon_as_the_reconnection_fails():
    centre, node, _ = await start()
    centre.cards.is_reachable = False
    centre.cards.disconnect()
    await sleep(0.001)
    answer = node.submit(centre.sale())
    await sleep(0.1)
    declined(answer.result(), "91")
    assert not centre.cards.received


@in_virtual_time
async def test_Q7_timeouts_of_one_issuer_leave_the_breaker_closed_while_others_are_answered():
    centre, node, _ = await start()
    centre.cards.script = lambda each: None if each.card_token == "tok-dead" else ("00", 0.1)
    burst = [node.submit(replace(centre.sale(), card_token="tok-dead")) for _ in range(20)]
    assert await pay_for(centre, node, 8) == {"00"}
    assert {each.result().response_code for each in burst} == {"68"}


@pytest.mark.parametrize("slow_step", ["connect", "sign-on"])
@in_virtual_time
async def test_link_comes_up_although_its_setup_takes_longer_than_a_payment_may(slow_step):
    centre = Centre(timeout_ms=1000)
    connect = centre.cards.connect

    async def connect_slowly():
        await sleep(3)
        return await connect()

    if slow_step == "connect":
        centre.cards.connect = connect_slowly
    else:
        answer_network_requests(centre, lambda each: ("00", 3 * (each.kind is Kind.SIGN_ON)))
    link = (await centre.start_node()).links["cards"]
    assert await link.wait_until_up(7)
    await sleep(5)
    centre.cards.disconnect()
    await sleep(0.01)
    assert await link.wait_until_up(3.2)  # at the first attempt


@in_virtual_time
async def test_link_signs_on_within_a_timeout_after_a_long_silence():
    centre, _, link = await start()
    go_silent(centre)
    await sleep(100)
    centre.cards.answers_echoes = True
    assert await link.wait_until_up(1.1 * TIMEOUT_MS / 1000 + 1)


@pytest.mark.parametrize("pause_s", [5.1, 60])
@in_virtual_time
async def test_Q7_paused_node_reads_the_responses_that_arrived_meanwhile(pause_s):
    centre, node, link = await start()
    loop = asyncio.get_running_loop()
    centre.cards.script = lambda request: None
    answers = [node.submit(centre.sale()) for _ in range(2 * policy.BREAKER_FAILURES)]
    await sleep(0.1)
    loop._timeline.after(0, loop.pause)
    loop._timeline.after(1000 * pause_s, loop.wake)
    await sleep(pause_s + 0.05)  # every timer has fired before the socket is read
    for request in centre.cards.received:
        tell(centre, Response("0200", request.rrn, "00", request.amount_minor))
    assert {each.response_code for each in await asyncio.gather(*answers)} == {"00"}
    assert (len(centre.cards.connections), link.problem) == (1, "")
