"""A blocking client is called on threads that can be abandoned."""

import asyncio
import threading
from pathlib import Path

import pytest

from deploy.inputs.values import InputError
from loadtest.client.system import Outcome, Payment, System
from loadtest.load.own_system import threads
from loadtest.load.own_system.threads import ConnectionPool, Reply
from tests.waiting import LIMIT_S, until, until_async

PAYMENT = Payment("ABCDE0000001", 100, 0)
APPROVED = Reply(Outcome.APPROVED)


class Client:
    """Records what the pool does with the connections of its `System`."""

    def __init__(self, pay=lambda: Outcome.APPROVED, connect=lambda: None, timeout_s=LIMIT_S):
        self.opened, self.paid, self.closed = [], [], []
        client = self

        class Recorded(System):
            def __init__(self):
                connect()
                client.opened.append(threading.current_thread())

            def pay(self, payment):
                client.paid.append(threading.current_thread())
                return pay()

            def close(self):
                client.closed.append(threading.current_thread())

        self.pool = ConnectionPool(Recorded, Path("shop.py"), timeout_s)

    async def pay(self):
        return await self.pool.call("pay", PAYMENT)


def fail():
    raise OSError("hunter2")


@pytest.mark.parametrize("outcome", [Outcome.APPROVED, Outcome.DECLINED])
async def test_connection_is_reused_on_its_own_thread(outcome):
    client = Client(lambda: outcome)
    assert [await client.pay() for _ in range(3)] == [Reply(outcome)] * 3
    assert client.paid == client.opened * 3


async def test_concurrent_calls_each_have_a_connection():
    together = threading.Barrier(50)
    client = Client(lambda: together.wait(LIMIT_S) >= 0 and Outcome.APPROVED)
    assert await asyncio.gather(*(client.pay() for _ in range(50))) == [APPROVED] * 50


@pytest.mark.parametrize(("pay", "cause"), [(fail, "OSError"), (lambda: Outcome.UNKNOWN, "")])
async def test_connection_is_closed_after_an_unknown_outcome(pay, cause):
    client = Client(pay)
    assert [await client.pay(), await client.pay()] == [Reply(Outcome.UNKNOWN, cause)] * 2
    until(lambda: len(client.closed) == 2)
    assert set(client.closed) == set(client.opened)


async def test_idle_connections_are_dropped_with_a_broken_one():
    client = Client(fail)
    for _ in range(3):
        await client.pool.warm_up()
    await client.pay()
    until(lambda: len(client.closed) == 3)
    assert len(client.paid) == 1


async def test_failure_to_connect_means_not_sent():
    assert await Client(connect=fail).pay() == Reply(None, "OSError")


async def test_payment_is_not_sent_on_a_connection_that_opens_after_its_timeout():
    opens = threading.Event()
    client = Client(connect=opens.wait, timeout_s=0.01)
    assert await client.pay() == Reply(None, "timeout")
    opens.set()
    await until_async(lambda: client.pool._idle)
    assert client.paid == []
    client.pool._timeout_s = LIMIT_S
    assert (await client.pay(), len(client.opened)) == (APPROVED, 1)


async def test_reply_after_the_timeout_is_ignored():
    replies = threading.Event()
    client = Client(lambda: replies.wait() and Outcome.APPROVED, timeout_s=0.01)
    await client.pool.warm_up()
    paying = asyncio.ensure_future(client.pay())
    await asyncio.sleep(0)
    until(lambda: client.paid)  # blocks the loop, so the timeout cannot come first
    assert await paying == Reply(Outcome.UNKNOWN, "timeout")
    replies.set()
    until(lambda: client.closed)


async def test_hanging_calls_are_limited_until_they_return(monkeypatch):
    monkeypatch.setattr(threads, "MAX_HANGING", 3)
    returns = threading.Event()
    client = Client(connect=returns.wait, timeout_s=0.01)
    for _ in range(3):
        await client.pay()
    with pytest.raises(InputError, match="3 calls have not returned"):
        await client.pay()
    returns.set()
    await until_async(lambda: not client.pool._abandoned)
    await client.pay()


async def test_value_that_is_no_outcome_ends_the_load():
    with pytest.raises(InputError, match="pay returned None"):
        await Client(lambda: None).pay()


async def test_time_to_connect_does_not_shorten_the_wait_for_a_reply(monkeypatch):
    loop, waits_s = asyncio.get_running_loop(), []
    call_later = loop.call_later
    monkeypatch.setattr(loop, "call_later", lambda s, *a: waits_s.append(s) or call_later(s, *a))
    assert await Client().pay() == APPROVED
    assert waits_s == [LIMIT_S, LIMIT_S]


@pytest.mark.parametrize(("max_idle_s", "used"), [(LIMIT_S, 3), (-1, 1)])
async def test_connections_take_turns_and_stale_ones_are_closed(monkeypatch, max_idle_s, used):
    monkeypatch.setattr(threads, "_MAX_IDLE_S", max_idle_s)
    client = Client()
    for _ in range(3):
        await client.pool.warm_up()
    for _ in range(6):
        await client.pay()
    assert (len(set(client.paid)), len(client.opened)) == (used, 3)
    await client.pool.close()
    until(lambda: len(client.closed) == 3)
