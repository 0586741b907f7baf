"""A free connection's thread may reserve an upcoming request, and send it without the loop."""

import asyncio
import math
import random
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from loadtest.client.system import Outcome, Payment, System
from loadtest.load import terminal_loop
from loadtest.load.own_system.calls import NO_REPLY, Call, CallResult, UserCode
from loadtest.load.own_system.flights import Flight
from loadtest.load.own_system.threads import ThreadConnection, call_on_thread
from loadtest.load.own_system.upcoming import UpcomingRequests
from tests.loadtest.own_system.stepping import TIMEOUT_MS, SteppedLoad, SteppedLoop, turn_at
from tests.waiting import LIMIT_S, until_async


@pytest.fixture
def begin(monkeypatch):
    return partial(SteppedLoad, monkeypatch)


async def test_reserved_request_is_recorded_and_sent_only_by_its_thread(begin):
    load = begin(150)
    (thread,) = load.connections
    assert thread.reply() == 150
    load.loop.run_until(300)
    assert (load.intents, load.idle) == ([0], [])
    assert load.direct.has_requests
    assert thread.wake()
    assert load.intents == thread.sent == [0, 150]
    assert thread.reply() is None
    load.loop.run_until(400)
    assert load.idle == [thread]
    assert not load.direct.has_requests


@pytest.mark.parametrize("outcome", [Outcome.UNKNOWN, Outcome.DECLINED])
async def test_only_an_approval_leads_to_a_reservation(begin, outcome):
    assert begin(150).connections[0].reply(CallResult(outcome)) is None


async def test_terminals_own_connection_reserves_nothing(begin):
    assert begin(150, connection="terminal").connections[0].reply() is None


async def test_asynchronous_client_reserves_nothing(begin):
    class Client(System):
        async def pay(self, payment): ...

    assert begin(150, client=Client).connections[0].reply() is None


@pytest.mark.parametrize("is_late", [True, False])
async def test_connection_reserves_nothing_after_its_timeout(begin, is_late):
    load = begin(9000)
    (thread,) = load.connections
    load.loop.run_until(TIMEOUT_MS + (2 if is_late else -2))
    assert thread.reply() == (None if is_late else 9000)
    load.loop.run_until(2 * TIMEOUT_MS)
    assert thread.is_closed == is_late


async def test_reserved_request_times_out_like_any_other(begin):
    load = begin(150)
    (thread,) = load.connections
    thread.reply()
    thread.wake()
    load.loop.run_until(148 + TIMEOUT_MS)
    assert not load.handed_over
    load.loop.run_until(152 + TIMEOUT_MS)
    assert load.direct.handed_over == {150: (NO_REPLY, 0)}
    assert thread.is_closed


async def test_retry_that_waits_gets_the_connection_before_an_upcoming_request(begin):
    load = begin(150)
    (thread,) = load.connections
    retry = asyncio.create_task(load.pool.acquire(0, is_retry=True))
    await until_async(lambda: load.pool.waiters)
    assert thread.reply() is None
    load.loop.run_until(100)
    assert (await retry).connection is thread


async def test_pool_takes_back_only_the_newest_reservation(begin):
    load = begin(150, 160, connections=2)
    first, second = load.connections
    assert (first.reply(), second.reply()) == (150, 160)
    assert load.pool.take_idle(0).connection is second
    assert (first.wake(), second.wake()) == (True, False)
    load.loop.run_until(160)
    assert (load.intents, load.handed_over) == ([0, 0, 150], [160])


async def test_pool_prefers_a_connection_without_a_reservation(begin):
    load = begin(150, connections=2)
    first, second = load.connections
    assert (first.reply(), second.reply()) == (150, None)
    assert load.pool.take_idle(0).connection is second
    assert first.wake()
    assert load.pool.take_idle(0) is None


async def test_idle_connection_gets_the_first_request(begin):
    load = begin(150, 160, connections=2)
    first, second = load.connections
    first.reply(CallResult(Outcome.DECLINED))
    load.loop.run_until(100)
    assert second.reply() == 160
    load.loop.run_until(150)
    assert first.sent == [0, 150]


async def test_request_does_not_wait_behind_a_reserved_one_that_hangs(begin):
    load = begin(150, 160)
    (thread,) = load.connections
    thread.reply()
    load.loop.run_until(150)
    assert 160 not in [timer.at_ms for timer in load.loop.timers]  # the loop relies on the thread
    thread.wake()
    load.loop.run_until(159)
    assert not load.handed_over
    load.loop.run_until(160)
    assert load.handed_over == [160]


@pytest.mark.parametrize(("stop_ms", "withdrawn", "sent"), [(149, [150], [0]), (150, [], [0, 150])])
async def test_stop_withdraws_a_reserved_request_unless_it_is_due(begin, stop_ms, withdrawn, sent):
    load = begin(150)
    (thread,) = load.connections
    thread.reply()
    assert load.withdraw(stop_ms) == withdrawn
    load.direct.record()
    assert load.idle == [thread]
    assert not thread.wake()
    load.loop.run_until(300)
    assert load.intents == thread.sent == sent


async def test_full_disk_on_a_thread_fails_the_load_and_sends_nothing(begin):
    def fail():
        raise OSError("full")

    load = begin(150)
    (thread,) = load.connections
    thread.reply()
    load.on_write = fail
    assert not thread.wake()
    load.loop.run_until(300)
    assert list(map(str, load.failures)) == ["full"]
    assert load.idle == [thread]
    assert not load.direct.has_requests


def is_lock_free(load):
    """Return whether another thread could take the lock now."""
    lock = load.direct.lock

    def try_lock():
        if is_free := lock.acquire(blocking=False):
            lock.release()
        return is_free

    return call_on_thread(try_lock)


async def test_loop_cannot_look_while_a_thread_reserves_or_begins_a_request(begin, monkeypatch):
    load, was_free = begin(150), []
    load.on_write = lambda: was_free.append(is_lock_free(load))
    reserve = UpcomingRequests.reserve
    monkeypatch.setattr(UpcomingRequests, "reserve", lambda *a: load.on_write() or reserve(*a))
    load.connections[0].reply()
    load.connections[0].wake()
    assert was_free == [False, False]
    assert is_lock_free(load)


@pytest.mark.parametrize("is_sent", [True, False])
async def test_finished_attempt_is_in_no_reference_cycle(begin, is_sent):
    load = begin(150)
    (thread,) = load.connections
    flight, alone = load.direct._upcoming._free[0].flight, object()
    if is_sent:
        thread.reply()
        thread.wake()
        thread.reply()
    load.loop.run_until(300)
    assert sys.getrefcount(flight) == sys.getrefcount(alone)


@pytest.mark.parametrize("is_reserved", [True, False])
async def test_slow_write_of_an_intent_is_not_the_systems_time(begin, is_reserved):
    def stall():
        load.loop.now_ms += 2 * TIMEOUT_MS

    load = begin(150, connection="pool" if is_reserved else "terminal")
    (thread,) = load.connections
    load.on_write = stall
    if thread.reply():
        thread.wake()
    load.loop.run_until(155 + 2 * TIMEOUT_MS)
    assert not load.handed_over
    thread.reply()
    load.direct.record()
    record = load.lines[-1]
    assert (record.intended_ms, record.heard_ms - record.sent_ms) == (150, 5)


async def test_reply_that_waits_for_the_lock_does_not_time_out(begin):
    load = begin()
    (thread,) = load.connections
    (flight,) = load.direct._open
    with load.direct.lock:  # as by a thread that writes to a slow disk
        replying = asyncio.get_running_loop().run_in_executor(None, thread.reply)
        await until_async(lambda: flight.heard_ms)
        load.loop.run_until(2 * TIMEOUT_MS)
    await replying
    load.loop.run_until(3 * TIMEOUT_MS)
    assert (load.handed_over, load.idle) == ([], [thread])
    assert load.lines[-1].heard_ms == 100


async def test_thread_sends_nothing_that_is_due_after_the_time_of_a_stop(begin, monkeypatch):
    def read_clock_and_lose_the_core():
        if is_lock_free(load):
            thread.wake()
        return 149

    load = begin(150)
    (thread,) = load.connections
    thread.reply()
    monkeypatch.setattr(terminal_loop, "monotonic_ms", read_clock_and_lose_the_core)
    terminals = SimpleNamespace(
        _direct=load.direct,
        _stop_ms=math.inf,
        _stopping=asyncio.Event(),
        _schedule_next=lambda index: None,
    )
    terminal_loop.TerminalLoop._stop(terminals)
    assert not thread.wake()
    assert (terminals._stop_ms, thread.sent) == (149, [0])


@pytest.mark.parametrize(
    ("wait_s", "is_confirmed", "expected"),
    [
        (0.02, True, ["first", "reserved", "other"]),
        (0.02, False, ["first", "other"]),
        (2 * LIMIT_S, None, ["first", "other"]),
    ],
)
async def test_thread_makes_a_reserved_call_only_if_due_and_confirmed(
    wait_s, is_confirmed, expected
):
    sent, was_due, closed = [], [], asyncio.Event()

    class Client(System):
        def pay(self, payment):
            sent.append(payment.id)
            return Outcome.APPROVED

    def confirm(connection):
        was_due.append(time.monotonic() >= reserved.due_s)
        return is_confirmed

    def call(name, then=None, **options):
        return Call("pay", Payment(name, 100, 0), lambda result: then, **options)

    reserved = call("reserved", due_s=time.monotonic() + wait_s, confirm=confirm)
    thread = ThreadConnection(UserCode(Client, Path("shop.py")), None, lambda _: None, closed.set)
    thread.start(call("first", then=reserved))
    await until_async(lambda: sent if is_confirmed is None else was_due)
    thread.start(call("other"))
    await until_async(lambda: "other" in sent)
    thread.close()
    await until_async(closed.is_set)
    assert sent == expected
    assert was_due == ([] if is_confirmed is None else [True])


def test_each_request_leaves_once_and_on_time_in_any_order_of_steps(monkeypatch):
    chance, loop = random.Random(100), SteppedLoop(monkeypatch)
    waiting, reserved, exits = set(), {}, set()
    group = SimpleNamespace(idle=[])

    def leave(turn, how):
        waiting.remove(turn)
        exits.add(how)
        assert how == "withdrawn" or turn.due_ms == loop.now_ms

    def on_due():
        while turn := upcoming.take_due(loop.now_ms):
            leave(turn, "by the loop")
        upcoming.set_timer()

    def add():
        turn = turn_at(loop.now_ms + chance.randint(1, 20))
        if chance.random() < 0.8:
            turn.flight = Flight(turn, turn.action, turn.due_ms)
            turn.flight.call = turn  # so that `reserve` says which it is
        waiting.add(turn)
        assert upcoming.add([turn]) in {other.due_ms for other in waiting}

    def reserve():
        group.idle = [None] * chance.choice([0, 0, 1, 2])
        lease = SimpleNamespace(group=group, connection=object())
        if turn := upcoming.reserve(lease):
            reserved[lease.connection] = turn
            loop.call_later((turn.due_ms - loop.now_ms) / 1e3, wake, lease.connection)

    def wake(connection):
        flight = upcoming.take_reserved(connection)
        assert (flight and flight.turn) is reserved.pop(connection, None)
        if flight:
            leave(flight.turn, "by a thread")

    def withdraw():
        after_ms = loop.now_ms + chance.randint(0, 20)
        expected = {turn for turn in waiting if turn.due_ms > after_ms}
        assert set(upcoming.withdraw(after_ms)) == expected
        for turn in expected:
            leave(turn, "withdrawn")

    def pass_time():
        loop.run_until(loop.now_ms + chance.randint(0, 6))
        assert all(turn.due_ms > loop.now_ms for turn in waiting)

    upcoming = UpcomingRequests(on_due, lambda lease: reserved.pop(lease.connection))
    steps = [add, reserve, pass_time, upcoming.cancel_reservation, withdraw]
    for step in chance.choices(steps, weights=[10, 10, 10, 3, 1], k=3000):
        step()
        assert len(upcoming) == len(waiting)
        assert sum(timer.run.func is on_due for timer in loop.timers) <= 1
    assert exits == {"by the loop", "by a thread", "withdrawn"}
