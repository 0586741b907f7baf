"""A first attempt that is sent directly leaves the same history as any other."""

import asyncio
import heapq
import math
import sys

import pytest
from msgspec.structs import replace

from kessai_client.records import Exchange
from loadtest.client.history import Intent, Result, ResultRecord, gathered
from loadtest.load import terminal_loop
from loadtest.load.own_system import direct, terminals
from loadtest.load.own_system.file import load_system
from loadtest.load.plan import NO_NODES, ChangeRate, LoadPlan, Stop, SystemPlan
from loadtest.load.terminal_loop import TerminalLoop
from tests.loadtest.own_system.shop import TAG

VARIED = """
    timeout_s = 60
    {kind}def pay(self, payment):
        from loadtest.client.system import Reply
        if payment.amount % 9 == 0 and not payment.is_repeat:
            raise OSError
        if payment.amount % 9 == 1:
            return Outcome.DECLINED
        return Reply(Outcome.APPROVED, payment.id, "db") if payment.amount % 2 else Outcome.APPROVED
    reverse = pay
"""


@pytest.fixture
def run(shop, in_process, monkeypatch):
    monkeypatch.setattr(terminals, "redirect_streams", lambda path: None)
    monkeypatch.setattr(sys, "stdout", sys.stdout)

    async def run(members, write=lambda line: None, max_connections=0, unsent=0, **changes):
        system = SystemPlan(load_system(shop.write(members))[0], "", 0.2, max_connections)
        plan = LoadPlan("run", NO_NODES, "", 500, 8, 1, TAG, 20270101, 0.199, 60, constant=True)
        lines = []
        plan = replace(plan, system=system, **changes)
        loop = TerminalLoop(plan, None, lambda e: write(e) or lines.append(e), lambda *_: None)
        await loop.connect()
        assert await loop.run() == unsent
        return gathered(lines)

    return run


def without_times(history):
    times = dict.fromkeys(("intended_ms", "sent_ms", "heard_ms", "retry_ms", "lag_ms"), 0)
    assert len(history.intents) == len(history.heard) >= 100
    return {
        replace(intent, intended_ms=0, written_ms=0): replace(
            last, exchange=replace(last.exchange or Exchange(), connect_ms=0, blocked_ms=0), **times
        )
        for intent, last in history.calls()
    }


@pytest.mark.parametrize("kind", ["", "async "])
@pytest.mark.parametrize(("policy", "limit"), [("retry", 0), ("reverse", 0), ("give up", 1)])
async def test_history_equals_that_of_the_retry_state_machine(
    run, monkeypatch, kind, policy, limit
):
    members = f"{VARIED.format(kind=kind)}    on_unknown = {policy!r}"
    send, sent = direct.DirectCalls.send, []
    monkeypatch.setattr(direct.DirectCalls, "send", lambda *a: sent.append(send(*a)) or sent[-1])
    fast = await run(members, max_connections=limit)
    assert any(sent)
    monkeypatch.setattr(direct.DirectCalls, "send", lambda *_: False)
    assert without_times(fast) == without_times(await run(members, max_connections=limit))


async def test_attempt_that_times_out_is_retried_and_keeps_its_time_of_sending(run):
    members = """
        timeout_s = 0.2
        async def pay(self, payment):
            import asyncio
            return await asyncio.sleep(0 if payment.is_repeat else 1e6, Outcome.APPROVED)
    """
    ((intent, last),) = (await run(members, rate=1)).calls()
    assert last.result is Result.OK
    assert intent.written_ms <= last.sent_ms <= last.heard_ms - 200
    assert last.retry_ms >= 200
    assert last.exchange.unanswered


async def test_attempt_in_flight_at_the_end_is_recorded_as_unknown(run, monkeypatch):
    monkeypatch.setattr(LoadPlan, "finish_s", 0)
    members = "timeout_s = 60\nasync def pay(self, _): await __import__('asyncio').Future()"
    ((_, last),) = (await run(members, rate=1, drain_s=0.01)).calls()
    assert last.result is Result.UNKNOWN


@pytest.fixture
def taken(monkeypatch):
    """The requests that are built early: all that remain, however slow the machine is."""
    take, turns = TerminalLoop._take_upcoming, []

    def take_all(loop, until_ms, count):
        turns.extend(new := take(loop, math.inf, count))
        return new

    monkeypatch.setattr(terminal_loop, "BEHIND_MS", math.inf)
    monkeypatch.setattr(direct, "_SWEEP_MS", 1)
    monkeypatch.setattr(TerminalLoop, "_take_upcoming", take_all)
    return turns


async def test_request_that_is_built_early_is_sent_once_and_not_before_it_is_due(run, taken):
    history = await run(VARIED.format(kind=""), terminals=100)
    assert taken
    assert len(history.intents) == len({each.ask for each in history.intents}) == 100
    assert all(each.written_ms >= each.intended_ms for each in history.intents)


async def test_stop_withdraws_the_requests_that_are_not_due_yet(run, taken, monkeypatch):
    take = TerminalLoop._take_upcoming

    def take_and_stop(loop, *limits):
        asyncio.get_running_loop().call_soon(loop.apply, Stop())
        return take(loop, *limits)

    monkeypatch.setattr(TerminalLoop, "_take_upcoming", take_and_stop)
    history = await run("", rate=0.01, duration_s=1000)
    assert len(taken) >= 7
    assert len(history.intents) == 1


async def test_rate_changes_after_the_requests_that_are_already_built(run, taken, monkeypatch):
    take, gaps_ms = TerminalLoop._take_upcoming, []

    def take_and_slow_down(loop, until_ms, count):
        turns = take(loop, until_ms, 3)
        if turns and not gaps_ms:
            loop.apply(ChangeRate(0.5))
            gaps_ms.append(loop._next_due_ms() - turns[-1].due_ms)
            asyncio.get_running_loop().call_soon(loop.apply, Stop())
        return turns

    monkeypatch.setattr(TerminalLoop, "_take_upcoming", take_and_slow_down)
    await run("", rate=0.01, duration_s=1000)
    assert gaps_ms == [pytest.approx(200_000)]


async def test_request_that_is_built_but_never_sent_is_counted(run, taken, monkeypatch):
    monkeypatch.setattr(LoadPlan, "finish_s", 0)
    monkeypatch.setattr(direct.DirectCalls, "_send_upcoming", lambda _: None)
    # Only the first request is sent on time. The sweep that follows it takes the other.
    monkeypatch.setattr(TerminalLoop, "_start_due_request", send_only_the_first)
    await run("", rate=10, drain_s=0.01, unsent=1)
    assert len(taken) == 1


def send_only_the_first(loop):
    if not loop._terminals[0].sent:
        due_ms = loop._next_due_ms()
        loop._send(heapq.heappop(loop._idle)[1], due_ms)
        loop._direct.start()


@pytest.mark.parametrize("kind", [Intent, ResultRecord])
async def test_full_disk_ends_the_load_and_nothing_unrecorded_is_sent(run, shop, kind):
    def write(line):
        if isinstance(line, kind):
            raise OSError("full")

    with pytest.raises(OSError, match="full"):
        await run("", write)
    assert (shop.folder / "book").exists() == (kind is ResultRecord)
