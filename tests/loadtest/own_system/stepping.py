"""Runs `DirectCalls` one step at a time, so that a test chooses how threads and loop interleave."""

import math
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

from loadtest.client.history import Intent
from loadtest.client.system import Payment, System
from loadtest.load.meter import Meter
from loadtest.load.own_system import direct, pool, upcoming
from loadtest.load.own_system.calls import APPROVED
from loadtest.load.own_system.flights import Turn
from loadtest.load.own_system.traffic import Ordinary
from tests.loadtest.own_system.clients import pool_for
from tests.loadtest.own_system.simulated import system_file

TIMEOUT_MS = 2000


@dataclass(eq=False)
class Timer:
    timers: list
    at_ms: float
    run: object

    def cancel(self):
        with suppress(ValueError):
            self.timers.remove(self)


class SteppedLoop:
    """Stands for the event loop and the clock."""

    def __init__(self, monkeypatch):
        self.now_ms = 0
        self.timers = []
        for module in (direct, upcoming):
            monkeypatch.setattr(module, "asyncio", SimpleNamespace(get_running_loop=lambda: self))
        for module in (direct, upcoming, pool):
            monkeypatch.setattr(module, "time", self)

    def monotonic(self):
        return self.monotonic_ns() / 1e9

    def monotonic_ns(self):
        return self.now_ms * 1_000_000 + 1  # so that rounding never makes it early

    def call_later(self, delay_s, call, *arguments):
        at_ms = self.now_ms + max(0, round(delay_s * 1e3))
        self.timers.append(Timer(self.timers, at_ms, partial(call, *arguments)))
        return self.timers[-1]

    def call_soon_threadsafe(self, call, *arguments):
        self.call_later(0, call, *arguments)

    def run_until(self, until_ms):
        while due := [timer for timer in self.timers if timer.at_ms <= until_ms]:
            timer = min(due, key=lambda timer: timer.at_ms)
            timer.cancel()
            self.now_ms = max(self.now_ms, timer.at_ms)
            timer.run()
        self.now_ms = max(self.now_ms, until_ms)


class SteppedConnection:
    """Stands for a connection's thread. `sent` has the ids of its payments."""

    def __init__(self, loop):
        self.loop = loop
        self.sent = []
        self.call = self.reserved = None
        self.is_closed = False

    def start(self, call):
        assert self.call is None
        assert not self.is_closed
        self.call = call
        self.sent.append(call.payment.id)

    def close(self):
        self.is_closed = True

    def reply(self, result=APPROVED):
        """End its call, and return the id of the payment that it has reserved."""
        call, self.call = self.call, None
        self.reserved = call.on_result(result)
        return self.reserved and self.reserved.payment.id

    def wake(self):
        """Move the clock to its reserved payment, and return whether it has sent that."""
        self.loop.now_ms = max(self.loop.now_ms, round(self.reserved.due_s * 1e3))
        if is_confirmed := self.reserved.confirm(self):
            self.start(self.reserved)
        return is_confirmed


def turn_at(due_ms):
    """Return an ordinary request, whose ids are its time."""
    action = Ordinary(None, False, due_ms, "pay", Payment(due_ms, 100, 0), Mock())
    return Turn(0, due_ms, action, due_ms, due_ms)


class SteppedLoad:
    """Begins at 100 ms, with `upcoming_ms` built and each connection in a call since 0 ms."""

    def __init__(self, monkeypatch, *upcoming_ms, connections=1, client=System, **changes):
        self.loop = SteppedLoop(monkeypatch)
        self.lines, self.handed_over, self.failures = [], [], []
        self.on_write = lambda: None
        self.schedule = list(map(turn_at, upcoming_ms))
        self.pool = pool_for(client, limit=connections)
        owner = direct.Owner(
            write=lambda line: self.on_write() or self.lines.append(line),
            write_all=self.lines.extend,
            meter=Meter(0, self.lines.append),
            on_approved=lambda *_: None,
            hand_over=lambda turn: self.handed_over.append(turn.call_id),
            on_failure=self.failures.append,
            take_upcoming=self._take_upcoming,
        )
        file = system_file(timeout_s=TIMEOUT_MS / 1000, **changes)
        self.direct = direct.DirectCalls(self.pool, file, owner)
        self.connections = [SteppedConnection(self.loop) for _ in range(connections)]
        for connection in self.connections:
            lease = pool.Lease(self.pool._shared)
            lease.connection = connection
            self.pool._on_opened(lease, "")
            assert self.direct.send(turn_at(0))
        self.direct.start()
        self.loop.run_until(100)

    def _take_upcoming(self, until_ms, count):
        turns, self.schedule = self.schedule, []
        return turns

    @property
    def intents(self):
        return [line.ask for line in self.lines if isinstance(line, Intent)]

    @property
    def idle(self):
        return [lease.connection for lease in self.pool._shared.idle]

    def withdraw(self, after_ms=-math.inf):
        return [turn.call_id for turn in self.direct.withdraw(after_ms)]
