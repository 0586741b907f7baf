"""A queue for an asynchronous client's threads is neither the system's time nor a race."""

import asyncio
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import pytest

from kessai import Outcome, Payment, System
from loadtest.own_system.sending.attempt import Attempt
from loadtest.own_system.sending.calls import (
    APPROVED,
    NO_REPLY,
    Call,
    Handover,
    StartBarrier,
    UserCode,
)
from loadtest.own_system.sending.pool import ConnectionPool
from tests.waiting import LIMIT_S

PAYMENT = Payment("ABCDE0000001", 100, 0)


def pool_of(executor, work, timeout_s=LIMIT_S):
    class Client(System):
        async def pay(self, payment):
            await asyncio.get_running_loop().run_in_executor(executor, work)
            return Outcome.APPROVED

    return ConnectionPool(UserCode(Client, Path("shop.py")), timeout_s, per_terminal=False)


async def test_default_executor_has_a_thread_for_every_call():
    together = threading.Barrier(100, timeout=LIMIT_S)
    pool = pool_of(None, together.wait)
    calls = (Attempt(pool).call("pay", PAYMENT) for _ in range(100))
    assert await asyncio.gather(*calls) == [APPROVED] * 100


@pytest.mark.parametrize("threads", [1, 2])
async def test_race_counts_only_if_its_threads_ran_at_once(threads):
    with ThreadPoolExecutor(threads) as executor:
        pool = pool_of(executor, threading.Barrier(threads, timeout=LIMIT_S).wait)
        barrier = StartBarrier(0, LIMIT_S)
        calls = (Attempt(pool).call("pay", PAYMENT, barrier=barrier) for _ in range(2))
        assert await asyncio.gather(*calls) == [APPROVED] * 2
    assert barrier.has_overlapped == (threads == 2)


def call(began_s, ended_s, *handovers):
    return Call("pay", PAYMENT, print, began_s, ended_s, [Handover(*each) for each in handovers])


@pytest.mark.parametrize(
    ("first", "second", "overlaps"),
    [
        (call(0, 10), call(5, 15), True),
        (call(0, 10), call(10, 15), False),
        (call(0, 11, (0, 0, 10, 11)), call(0, 21, (0, 10, 20, 21)), False),
        (call(0, 12, (0, 0, 10, 12)), call(11, 22, (11, 11, 21, 22)), False),
        (call(0, 11, (0, 0, 10, 11)), call(0, 11, (0, 1, 10, 11)), True),
        (call(0, 30, (0, 0, 1, 1)), call(0, 30, (0, 1, 2, 2)), True),
        (call(0, 11, (0, 0, 10, 11)), call(0, 11, (0,)), False),
    ],
    ids=["no threads", "in turn", "one thread", "late result", "two threads", "prelude", "queued"],
)
def test_overlap_of_two_calls(first, second, overlaps):
    assert first.overlaps(second) == second.overlaps(first) == overlaps


async def test_wait_for_a_thread_is_recorded_and_causes_no_timeout():
    is_free = threading.Event()
    with ThreadPoolExecutor(1) as executor:
        executor.submit(is_free.wait)
        attempt = Attempt(pool_of(executor, int, timeout_s=0.2))
        await attempt.pool.warm_up(range(1))
        paying = asyncio.ensure_future(attempt.call("pay", PAYMENT))
        done, _ = await asyncio.wait([paying], timeout=0.3)
        is_free.set()
        assert (done, await paying) == (set(), APPROVED)
    assert attempt.to_exchange().queued_ms >= 200


async def test_call_that_has_its_thread_times_out():
    returns = threading.Event()
    pool = pool_of(None, returns.wait, timeout_s=0.01)
    await pool.warm_up(range(1))
    assert await Attempt(pool).call("pay", PAYMENT) is NO_REPLY
    returns.set()


@pytest.mark.soak
async def test_work_for_another_process_is_passed_on_unchanged():
    with ProcessPoolExecutor(1) as executor:
        assert await Attempt(pool_of(executor, int)).call("pay", PAYMENT) == APPROVED


QUEUEING = """
    from concurrent.futures import ThreadPoolExecutor
    import asyncio
    threads = ThreadPoolExecutor({})
    async def pay(self, payment):
        await self.asyncio.get_running_loop().run_in_executor(self.threads, time.sleep, 0.2)
        return Outcome.APPROVED
"""


@pytest.mark.soak
@pytest.mark.parametrize(("threads", "ruling"), [(2, "inconclusive"), (40, "pass")])
def test_client_with_too_few_threads_is_named_and_fails_no_limit(shop, threads, ruling):
    shop.write(QUEUEING.format(threads))
    done, result = shop.load("--rate", 20, "--terminals", 80, "--max-p99-ms", 1200, "--no-verify")
    assert result["ruling"] == ruling, done.stderr
    assert ("thread pool" in done.stderr.splitlines()[-1]) == (threads == 2)
