"""The connections of dropped instances are released, or else the result says so."""

import gc
import json
import socket
import threading
from pathlib import Path

import pytest

from kessai import Outcome, Payment, System
from loadtest.own_system.sending.calls import UserCode
from loadtest.own_system.sending.leftovers import count_sockets
from loadtest.own_system.sending.pool import ConnectionPool
from tests.waiting import LIMIT_S, until_async

DROPS = 30


class Line:
    """A connection in a reference cycle, like those of an ORM."""

    def __init__(self):
        self.socket, self.cycle = socket.socket(), self

    def __del__(self):
        self.socket.close()


@pytest.fixture(autouse=True)
def no_automatic_collection():
    gc.collect()
    gc.freeze()  # as in the load
    gc.disable()
    yield
    gc.enable()
    gc.unfreeze()


async def drop_instances(connect):
    class Bank(System):
        def pay(self, payment):
            connect(self)
            return Outcome.APPROVED

    pool = ConnectionPool(UserCode(Bank, Path("bank.py")), LIMIT_S, per_terminal=False)
    await pool.warm_up(range(1))
    for _ in range(DROPS):
        pooled = await pool.acquire(0)
        await pool.call(pooled, "pay", Payment("ABCDE0000001", 100, 0), close_after=True)
    return pool


@pytest.mark.parametrize("place", ["instance", "thread"])
async def test_connections_that_are_garbage_are_closed_during_the_load(place):
    before, local = count_sockets(), threading.local()
    pool = await drop_instances(
        lambda instance: setattr(local if place == "thread" else instance, "line", Line())
    )
    await until_async(lambda: count_sockets() < before + 10)
    await pool.close()
    assert await pool.leftovers.describe() == ""


async def test_connections_that_stay_open_are_reported():
    kept = []
    pool = await drop_instances(lambda _: kept.append(Line()))
    await pool.close()
    warning = await pool.leftovers.describe()
    assert warning.startswith(f"{DROPS} connections")
    assert "method close" in warning


async def test_pool_that_the_instances_share_is_not_reported():
    shared = []
    pool = await drop_instances(lambda _: len(shared) < 8 and shared.append(Line()))
    await pool.close()
    assert await pool.leftovers.describe() == ""


LEAKING = """
import socket
kept = []
def __init__(self):
    self.kept.append(self.socket.socket())
"""


@pytest.mark.soak
def test_drill_warns_of_connections_that_stay_open(shop):
    shop.write(LEAKING)
    shop.shorten_quiet_period()
    drill = shop.run("drill", "show", "retries").stdout
    shop.drill.write_text(drill.replace("for_s = 25", "for_s = 2").replace("= 30", "= 75"))
    arguments = "--system", shop.path, "--only", "lost-reply", "--json"
    (run,) = json.loads(shop.run("drill", "run", shop.drill, *arguments).stdout)["runs"]
    assert ["method close" in warning for warning in run["warnings"]] == [True]
