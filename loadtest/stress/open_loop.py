"""An open-loop client: independent unary calls that arrive without waiting for responses."""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Final

import grpc.aio

from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from loadtest.stress.closed_loop import SHED, Requests, is_shed, requests

_MAX_BURST: Final = 64
"""Late arrivals sent in a row before responses get a turn."""

_MAX_LAG_S: Final = 0.5
"""An arrival that the generator cannot send within this time stays unsent."""

_RETRY_DELAY_S: Final = (0.05, 0.15)


@dataclass(slots=True)
class Arrival:
    """One request. Times are `perf_counter` values; `approved_s` is infinite until approval."""

    scheduled_s: float
    attempts: int = 0
    approved_s: float = math.inf

    @property
    def latency_s(self) -> float:
        """Return the seconds from the scheduled start to the approval.

        A late generator therefore cannot hide a delay.
        """
        return self.approved_s - self.scheduled_s


class OpenLoopClient:
    """Sends Poisson arrivals to the first node, and moves to the next when one is unavailable.

    `channels` holds the connections to each node; requests are spread evenly over them.
    A failed call is retried `retries` times with the same key, without exponential backoff and
    ignoring the server's retry delay, like a badly behaved client. Leaving `tasks` waits for the
    calls in flight.
    """

    def __init__(
        self,
        channels: Sequence[Sequence[grpc.aio.Channel]],
        tasks: asyncio.TaskGroup,
        deadline_s: float,
        retries: int = 0,
        source: Requests | None = None,
    ) -> None:
        self.errors: Counter[grpc.StatusCode] = Counter()
        self._calls = [[SettlementStub(each).Settle for each in node] for node in channels]
        self._current = 0
        self._tasks = tasks
        self._deadline_s = deadline_s
        self._retries = retries
        self._requests = source or requests()
        self._schedule = random.Random(0)  # every target gets the same arrivals

    async def offer(self, rate: float, start_s: float, seconds: float) -> list[Arrival]:
        """Send sales at random times at a fixed mean rate, without waiting for responses.

        Returns the interval's Poisson arrivals before all have completed.
        """
        arrivals: list[Arrival] = []
        end_s, total = start_s + seconds, math.ceil(rate * seconds)
        # A Poisson process conditioned on its count, so that short runs have the exact rate too.
        for due_s in sorted(self._schedule.uniform(start_s, end_s) for _ in range(total)):
            arrivals.append(arrival := Arrival(due_s))
            if perf_counter() - due_s > _MAX_LAG_S:
                continue
            await _sleep_until(due_s)
            self._tasks.create_task(self._send(arrival))
            if len(arrivals) % _MAX_BURST == 0:
                await asyncio.sleep(0)
        await _sleep_until(end_s)
        return arrivals

    async def _send(self, arrival: Arrival) -> None:
        """Send one arrival's sale with retries, and record its outcome."""
        request = next(self._requests)
        while arrival.attempts <= self._retries:
            if arrival.attempts:
                await asyncio.sleep(random.uniform(*_RETRY_DELAY_S))
            arrival.attempts += 1
            used = self._current
            node = self._calls[used % len(self._calls)]
            call = node[request.stan % len(node)](request, timeout=self._deadline_s)
            code = await call.code()
            if code is grpc.StatusCode.OK:
                if (await call).outcome == pb.OUTCOME_APPROVED:
                    arrival.approved_s = perf_counter()
                return
            if is_shed(code, await call.details()):
                code = SHED
            self.errors[code] += 1
            if code is grpc.StatusCode.UNAVAILABLE and used == self._current:
                self._current += 1


async def _sleep_until(at_s: float) -> None:
    """Sleep until `perf_counter` reaches `at_s`."""
    # uvloop rounds timers to milliseconds: a shorter sleep would spin, and any may wake early.
    while (left_s := at_s - perf_counter()) > 0:  # noqa: ASYNC110
        await asyncio.sleep(max(left_s, 0.001))
