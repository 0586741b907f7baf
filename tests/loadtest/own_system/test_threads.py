"""A blocking client is called on threads that can be abandoned."""

import asyncio
import threading
from pathlib import Path

import pytest

from deploy.inputs.values import InputError
from loadtest.client.system import Outcome, Payment, System
from loadtest.load.system import threads
from loadtest.load.system.threads import ConnectionPool, Reply
from tests.waiting import LIMIT_S, until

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
        client.pool.warm_up()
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
    until(lambda: client.closed)
    assert client.paid == []


async def test_reply_after_the_timeout_is_ignored():
    replies = threading.Event()
    client = Client(lambda: replies.wait() and Outcome.APPROVED, timeout_s=0.01)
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
    until(lambda: len(client.closed) == 3)
    for thread in client.closed[:]:
        thread.join()
    await client.pay()


async def test_value_that_is_no_outcome_ends_the_load():
    with pytest.raises(InputError, match="pay returned None"):
        await Client(lambda: None).pay()
