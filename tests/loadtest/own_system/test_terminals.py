"""Terminals follow the policy that the file declares."""

import asyncio
import os
import sys
from collections import Counter
from functools import partial

import msgspec
import pytest

from kessai_client.retry import RetryPolicy
from loadtest.client.history import Result, gathered
from loadtest.evidence.attribution import Stage, attribute
from loadtest.load import terminal_loop
from loadtest.load import user_environment as environment
from loadtest.load.plan import NO_NODES, LoadPlan, SystemPlan
from loadtest.load.terminal_loop import TerminalLoop
from loadtest.own_system.sending import terminals
from loadtest.own_system.sending.loader import load_system
from loadtest.own_system.sending.pool import NO_TURN, ConnectionPool
from loadtest.own_system.sending.traffic import SALES, SystemTraffic
from tests.loadtest.own_system.shop import TAG
from tests.loadtest.own_system.simulated import system_file

LOSES_FIRST_RESPONSE = """
    timeout_s = 60
    def pay(self, payment):
        book("repeat" if payment.is_repeat else "pay", payment.amount)
        return Outcome.APPROVED if payment.is_repeat else Outcome.UNKNOWN
    def reverse(self, payment):
        book("reverse", payment.amount)
        return Outcome.APPROVED if payment.is_repeat else Outcome.UNKNOWN
"""


@pytest.fixture
def pay_once(shop, in_process, monkeypatch):
    """Run a load of one payment, and return its final result."""
    monkeypatch.setattr(terminals, "redirect_streams", lambda path: None)
    monkeypatch.setattr(sys, "stdout", sys.stdout)

    async def pay_once(members, **changes):
        file, _ = load_system(shop.write(members))
        plan = LoadPlan(
            run="run",
            nodes=NO_NODES,
            history="",
            rate=0.1,
            terminals=1,
            seed=1,
            tag=TAG,
            business_date=20270101,
            duration_s=0.01,
            constant=True,
            system=SystemPlan(file, ""),
        )
        lines = []
        plan = msgspec.structs.replace(plan, **changes)
        await TerminalLoop(plan, None, lines.append, lambda *_: None).run()
        ((_, last),) = gathered(lines).customer_calls()
        return last

    return pay_once


@pytest.mark.parametrize(
    ("policy", "result", "calls"),
    [
        ("retry", Result.OK, {"pay": 1, "repeat": 1}),
        ("reverse", Result.REVERSED, {"pay": 1, "reverse": 2}),
        ("give up", Result.REFUSED, {"pay": 1}),
    ],
)
async def test_unknown_outcome_is_handled_as_declared(shop, pay_once, policy, result, calls):
    last = await pay_once(f"{LOSES_FIRST_RESPONSE}\n    on_unknown = {policy!r}")
    assert (last.result, shop.bookings()) == (result, calls)


@pytest.mark.parametrize("deadline_ms", [1e6, 1])
@pytest.mark.parametrize(("policy", "reversals"), [("reverse", 1), ("give up", 0)])
async def test_terminal_retries_as_often_as_declared_and_then_applies_its_policy(
    shop, pay_once, monkeypatch, policy, reversals, deadline_ms
):
    monkeypatch.setattr(terminal_loop, "RetryPolicy", partial(RetryPolicy, deadline_ms=deadline_ms))
    members = f"""
        on_unknown = {policy!r}
        retries = 2
        timeout_s = 60
        def pay(self, payment):
            return book("repeat" if payment.is_repeat else "pay", 0) or Outcome.UNKNOWN
        def reverse(self, payment):
            return book("reverse", 0) or Outcome.APPROVED
    """
    last = await pay_once(members)
    assert last.result is (Result.REVERSED if reversals else Result.REFUSED)
    assert shop.bookings() == Counter(pay=1, repeat=2, reverse=reversals)


async def test_overdue_sale_is_reversed_after_its_first_unknown_outcome(
    shop, pay_once, monkeypatch
):
    """It had only waited for a free connection until then."""
    results = iter([NO_TURN, NO_TURN])
    acquire = ConnectionPool.acquire

    async def wait_in_vain(pool, terminal, **options):
        await asyncio.sleep(0.002)
        return next(results, None) or await acquire(pool, terminal, **options)

    monkeypatch.setattr(ConnectionPool, "acquire", wait_in_vain)
    monkeypatch.setattr(terminal_loop, "RetryPolicy", partial(RetryPolicy, deadline_ms=1))
    last = await pay_once(f"{LOSES_FIRST_RESPONSE}\n    on_unknown = 'reverse'")
    assert (last.result, shop.bookings()) == (Result.REVERSED, {"pay": 1, "reverse": 2})


async def test_limited_retry_that_is_answered_is_not_reversed(shop, pay_once):
    last = await pay_once(f"{LOSES_FIRST_RESPONSE}\n    on_unknown = 'reverse'\n    retries = 1")
    assert (last.result, last.exchange.unanswered) == (Result.OK, 1)
    assert shop.bookings() == {"pay": 1, "repeat": 1}


async def test_wait_for_a_connection_is_a_stage_of_the_latency(pay_once):
    last = await pay_once("timeout_s = 60\ndef __init__(self): time.sleep(0.1)")
    (request,) = attribute(gathered([msgspec.structs.replace(last, lag_ms=0)]))
    assert request.stages[Stage.CONNECTING] >= 100


async def test_decline_is_a_refusal_and_so_ends_no_downtime(pay_once):
    last = await pay_once("timeout_s = 60\ndef pay(self, payment): return Outcome.DECLINED")
    assert (last.result, last.code) == (Result.REFUSED, "DECLINED")


@pytest.mark.parametrize("policy", ["retry", "reverse", "give up"])
async def test_payment_that_was_not_sent_is_sent_later_and_is_no_repeat(shop, pay_once, policy):
    members = f"""
        on_unknown = {policy!r}
        timeout_s = 60
        def __init__(self):
            book("connect", 0)
            assert len(read_book()) > 2
        def pay(self, payment):
            return Outcome.DECLINED if payment.is_repeat else Outcome.APPROVED
        reverse = pay
    """
    assert (await pay_once(members)).result is Result.OK
    assert shop.bookings() == {"connect": 3}


@pytest.mark.parametrize("policy", ["reverse", "give up"])
async def test_payment_that_was_never_sent_is_refused_at_its_deadline(
    pay_once, monkeypatch, policy
):
    monkeypatch.setattr(terminal_loop, "RetryPolicy", partial(RetryPolicy, deadline_ms=20))
    members = f"on_unknown = {policy!r}\ndef __init__(self): 1 / 0\ndef reverse(self, _): pass"
    last = await pay_once(members)
    assert (last.result, last.code) == (Result.REFUSED, "NOT_SENT")


async def test_call_that_is_open_at_the_end_of_the_drain_gets_its_timeout(pay_once):
    members = "timeout_s = 60\ndef pay(self, payment): return time.sleep(0.2) or Outcome.APPROVED"
    assert (await pay_once(members, drain_s=0.001)).result is Result.OK


def test_seed_gives_the_amounts_that_it_gave_in_the_first_release_with_own_systems():
    plan = SystemPlan(system_file(), "", repeated_share=0.5, overlapped_share=0.5)
    traffic = SystemTraffic(plan, SALES, seed=1, number=0, tag=TAG, business_date=20270101)
    amounts = [traffic.next().request.amount_minor for _ in range(6)]
    assert amounts == [3609, 4733, 4254, 7978, 1354, 13023]


def test_only_approved_sales_are_repeated():
    plan = SystemPlan(system_file(), "", repeated_share=1.0)
    traffic = SystemTraffic(plan, SALES, seed=1, number=0, tag=TAG, business_date=20270101)
    declined, approved = traffic.next(), traffic.next()
    traffic.record_original(approved.request, "")
    repeat = traffic.next()
    assert [each.again for each in (declined, approved, repeat)] == [False, False, True]
    assert repeat.request == approved.request


def test_callers_environment_is_restored_exactly(monkeypatch):
    caller = {"HOME": "/home/me", "PGPASSWORD": "hunter2", "ODD": "a=b\n\udcff"}
    monkeypatch.setattr(os, "environ", dict(caller))
    monkeypatch.setattr(
        os, "environ", {"HOME": "/evidence", "PYTHONPATH": "/"} | environment.wrap_environment()
    )
    environment.unwrap_environment()
    assert os.environ == caller
