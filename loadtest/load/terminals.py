"""Runs the simulated terminals of one load generator process under gevent.

A terminal that is still waiting for a response starts its next request late, and latency counts
from the scheduled start. When the load ends, late and in-flight requests have `drain_s` to finish,
and those never sent are counted.
"""

from __future__ import annotations

import itertools
import os
import random
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

import gevent
import gevent.event
from grpc.experimental import gevent as grpc_gevent

from kessai_client.call import CallContext, RecordedCall
from kessai_client.retry import RetryPolicy
from kessai_client.transport import ChannelPool, monotonic_ms, run_call
from loadtest.client.batch import send_batch
from loadtest.client.history import Header, Line, Mark, Result, ResultRecord, Stall, Unsent
from loadtest.client.request import Request, Type
from loadtest.client.services import label
from loadtest.evidence.metrics import is_payment, quantile
from loadtest.load.mix import MixedTraffic
from loadtest.load.plan import ChangeRate, LoadPlan, Order, Progress, RollOver, SendBatch, Stop
from loadtest.load.replay.script import ReplayedTraffic, Script
from loadtest.load.schedule import ScheduleClock, arrivals
from loadtest.load.traffic import TrafficGenerator

_STALL_CHECK_MS: Final = 20.0
_STALL_MS: Final = 50.0

Report = Callable[[Request, ResultRecord], None]


class HistoryWriter(Protocol):
    """Where a process's history goes: a file, or the Locust master."""

    def write(self, line: Line) -> None:
        """Append one line to the request history."""

    def close(self) -> None:
        """Finish writing the request history."""


class RequestFailed(Exception):
    """A refusal or timeout, reported to Locust as a failure."""


def count(environment: Any, request: Request, heard: ResultRecord) -> None:
    """Add a request's result to Locust's statistics, timed from its scheduled start."""
    bad = heard.result in (Result.REFUSED, Result.UNKNOWN)
    environment.events.request.fire(
        request_type=request.call.value,
        name=label(request),
        response_time=heard.heard_ms - heard.intended_ms,
        response_length=0,
        exception=RequestFailed(f"{heard.result}: {heard.code}") if bad else None,
        context={"payment": heard.result} if is_payment(request) else {},
    )


def count_failure(environment: Any, call: str, name: str, reason: str) -> None:
    """Adds a failed request that has no latency to Locust's statistics."""
    environment.events.request.fire(
        request_type=call,
        name=name,
        response_time=None,
        response_length=0,
        exception=RequestFailed(reason),
        context={},
    )


def open_lines(tls: str) -> ChannelPool:
    """Create the gRPC channels for gevent. Call once, before any other channel is opened.

    KESSAI_TLS overrides the directory of the client certificate.
    """
    grpc_gevent.init_gevent()
    return ChannelPool(os.environ.get("KESSAI_TLS", tls), timing=True)


Begin = Callable[[RecordedCall, Callable[[RecordedCall], None]], object]
"""Starts a call in the background, with a callback for each result."""


def serve(asking: RecordedCall, till: TrafficGenerator, begin: Begin) -> ResultRecord:
    """Send one payment terminal request, and block until its first response or timeout.

    After a timeout, retries continue in the background, or the payment is reversed if the customer
    paid by another method.
    """
    first_result: gevent.event.AsyncResult[ResultRecord] = gevent.event.AsyncResult()

    def reverse(request: Request | None) -> None:
        """Start sending the reversal `request` without waiting for it; do nothing for None."""
        if request is not None:
            begin(asking.reversal(request), lambda reversal: None)

    def on_result(asking: RecordedCall) -> None:
        """Pass a result to the waiting terminal, and reverse the payment if that is required."""
        if asking.needs_reversal:
            reverse(till.take_back(asking.request))
        if asking.last is not None and asking.last.result is Result.DECLINED:
            till.record_decline(asking.request)
        first_result.set(asking.last)

    begin(asking, on_result)
    last: ResultRecord = first_result.get()
    if not asking.done:
        reverse(till.after_slip(asking.request))
    return last


class TerminalPool:
    """Runs all terminals of a load plan and records their history.

    `report` is called for every final result and every timeout.
    """

    def __init__(
        self, plan: LoadPlan, recorder: HistoryWriter, lines: ChannelPool, report: Report
    ) -> None:
        self.plan = plan
        self.unsent = 0
        self._recorder = recorder
        self._channels = lines
        self._report = report
        self._numbers = iter(plan.own_terminals)
        self._script = Script(Path(plan.script)) if plan.script else None
        self._clock = ScheduleClock()
        for at_s, times in plan.tempo:
            self._clock.change(at_s * 1000.0, times)
        self._dates = 0  # how often the business date has ended
        self._begin = gevent.event.AsyncResult()
        self._changed = gevent.event.Event()  # set, and replaced, when slots move
        self._stopping = gevent.event.Event()
        self._stop_ms = float("inf")
        self._calls: list[RecordedCall] = []
        self._active_terminals = 0
        self._stall_monitor: gevent.Greenlet | None = None
        self._drain_s = plan.drain_s
        self._second: list[ResultRecord] = []
        self._responses = 0

    # --- lifecycle -------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the terminals' arrival schedules. Further calls have no effect."""
        if self._begin.ready():
            return
        # Rounded like the requests' times, so that none appears to precede the start.
        now_ms = round(monotonic_ms(), 3)
        plan = self.plan
        unix_at_zero_ms = time.time() * 1000.0 - now_ms
        self._recorder.write(
            Header(plan.run, plan.seed, unix_at_zero_ms, plan.rate, plan.terminals)
        )
        self._recorder.write(Mark("load began", now_ms))
        for_ms = 0.0 if self._stopping.is_set() else plan.duration_s * 1000.0
        self._stop_ms = now_ms + for_ms
        self._begin.set(now_ms)
        self._stall_monitor = gevent.spawn(self._record_stalls)

    def obey(self, order: Order) -> None:
        """Apply a generator command, such as a rate change or a stop.

        Rate changes and roll-overs are recorded in the history.
        """
        match order:
            case Stop():
                self.stop()
                return
            case SendBatch(requests, history, within_s):
                gevent.spawn(send_batch, self.plan.nodes, requests, Path(history), within_s)
                return
            case ChangeRate(times):
                begin_ms = self._begin.get() if self._begin.ready() else monotonic_ms()
                self._clock.change(monotonic_ms() - begin_ms, times)
                self._wake()
            case RollOver():
                self._dates += 1
        self._recorder.write(Mark(str(order), monotonic_ms()))

    def stop(self) -> None:
        """Stop starting new requests; those in flight continue."""
        if not self._stopping.is_set():
            self._stop_ms = min(self._stop_ms, monotonic_ms())
            self._stopping.set()
            self._wake()

    def _wake(self) -> None:
        """Wake the waiting terminals, so that they notice a rate change or a stop."""
        previous, self._changed = self._changed, gevent.event.Event()
        previous.set()

    def abandon(self) -> None:
        """Stop the load without waiting for requests in flight, as the parent has exited."""
        self._drain_s = 0.0
        self.stop()

    def wait_until_over(self) -> None:
        """Block until the load has ended and draining is complete or has timed out."""
        self._begin.get()
        gevent.spawn_later(self.plan.duration_s, self.stop)
        self._stopping.wait()
        self._recorder.write(Mark("arrivals stopped", self._stop_ms))
        deadline_ms = monotonic_ms() + self._drain_s * 1000.0
        while (self._active_terminals or self._in_flight()) and monotonic_ms() < deadline_ms:
            gevent.sleep(0.05)

    def close(self) -> None:
        """Abandon open calls and close the history. The terminals must have stopped."""
        for call in self._in_flight():
            previous = call.last
            call.give_up()
            if call.last is not previous:  # otherwise its timeout was already reported
                self._on_result(call)
        self.stop()
        if self._stall_monitor is not None:
            self._stall_monitor.join()  # it may have a last stall to write
        self._recorder.write(Mark("drained", monotonic_ms()))
        self._recorder.close()

    def _record_stalls(self) -> None:
        """Loop until stopped, writing a `Stall` record whenever a short sleep wakes up late.

        That shows that the load generator itself is starved of CPU.
        """
        while not self._stopping.is_set():
            before_ms = monotonic_ms()
            gevent.sleep(_STALL_CHECK_MS / 1000.0)
            late_ms = monotonic_ms() - before_ms - _STALL_CHECK_MS
            if late_ms >= _STALL_MS:
                self._recorder.write(Stall(round(before_ms, 3), round(late_ms, 3)))

    # --- one terminal ----------------------------------------------------------------------------

    def work(self) -> None:
        """Send one simulated terminal's requests in the current greenlet until the load ends."""
        number = next(self._numbers, None)
        if number is None:
            return
        plan = self.plan
        traffic = self._create_traffic(number)
        call_context = CallContext(
            monotonic_ms,
            random.Random(f"terminal/{plan.seed}/{number}").random,
            self._recorder.write,
        )
        selector = plan.nodes.selector(number)
        policy = RetryPolicy().with_hedging(not plan.no_hedge)
        begin_ms = self._begin.get()
        self._active_terminals += 1
        sent, dates = 0, 0
        try:
            for slot in self._scheduled_times_ms(number):
                if not self._wait_for(begin_ms, slot):
                    break
                while dates < self._dates:
                    traffic.roll_over()
                    dates += 1
                intended_ms = begin_ms + self._clock.when(slot)
                action = traffic.next()
                call = RecordedCall(
                    f"{traffic.terminal}/{sent}",
                    action.request,
                    intended_ms=intended_ms,
                    selector=selector,
                    policy=policy,
                    context=call_context,
                    again=action.again,
                )
                sent += 1
                serve(call, traffic, self._start_call)
        finally:
            self._active_terminals -= 1
            self._count_unsent(traffic.terminal, number, begin_ms, sent)

    def _create_traffic(self, number: int) -> TrafficGenerator:
        """Create a terminal's traffic generator: a replay, a user's mix or the default mix."""
        plan = self.plan
        create: Callable[..., TrafficGenerator] = TrafficGenerator
        if self._script:
            create = partial(ReplayedTraffic, self._script)
        elif plan.mix:
            create = partial(MixedTraffic, plan.mix)
        return create(seed=plan.seed, number=number, tag=plan.tag, business_date=plan.business_date)

    def _wait_for(self, begin_ms: float, slot: float) -> bool:
        """Sleep until the send time of the request scheduled at `slot`; False if the load ends."""
        while (intended_ms := begin_ms + self._clock.when(slot)) <= self._stop_ms:
            left_ms = intended_ms - monotonic_ms()
            if left_ms <= 0:
                return True
            self._changed.wait(timeout=left_ms / 1000.0)
        return False

    def _start_call(self, call: RecordedCall, callback: Callable[[RecordedCall], None]) -> None:
        """Run a call with its retries in a new greenlet."""

        def on_result(call: RecordedCall) -> None:
            """Record a call's result, then pass it to the terminal's callback."""
            self._on_result(call)
            callback(call)

        self._calls.append(call)
        gevent.spawn(run_call, call, self._channels, on_result)

    def _in_flight(self) -> list[RecordedCall]:
        """Return the calls that have not finished."""
        self._calls = [each for each in self._calls if not each.done]
        return self._calls

    def _on_result(self, call: RecordedCall) -> None:
        """Count a call's response or timeout in the progress statistics, and report it."""
        assert call.last is not None
        if call.request.type != Type.REVERSAL or call.last.result is Result.REFUSED:
            self._second.append(call.last)
        self._responses += call.last.result is not Result.UNKNOWN
        self._report(call.request, call.last)

    def _count_unsent(self, terminal: str, number: int, begin_ms: float, sent: int) -> None:
        """Record how many of a terminal's requests were due but never sent."""
        end_ms = min(self._stop_ms, monotonic_ms())
        left = itertools.islice(self._scheduled_times_ms(number), sent, None)
        due_ms = (begin_ms + self._clock.when(slot) for slot in left)
        unsent = sum(1 for _ in itertools.takewhile(lambda at_ms: at_ms <= end_ms, due_ms))
        if unsent:
            self.unsent += unsent
            self._recorder.write(Unsent(terminal, unsent))

    def _scheduled_times_ms(self, number: int) -> Iterator[float]:
        """Return an iterator of terminal `number`'s send times, in ms from the load's start.

        Later rate changes are not applied.
        """
        plan = self.plan
        if self._script:
            return (step.at_ms for step in self._script.steps(number))
        if plan.constant:
            return (1000.0 * slot / plan.rate for slot in itertools.count(number, plan.terminals))
        return arrivals(seed=plan.seed, terminal=number, terminals=plan.terminals, rate=plan.rate)

    # --- progress --------------------------------------------------------------------------------

    def progress(self) -> Progress:
        """Return the throughput and latency statistics since the previous call."""
        second, self._second = self._second, []
        results = [line for line in second if line.result is not Result.REFUSED]
        in_flight = self._in_flight()
        begin_ms = self._begin.get() if self._begin.ready() else monotonic_ms()
        waits_ms = [line.heard_ms - line.intended_ms for line in results]
        return Progress(
            at_s=round((monotonic_ms() - begin_ms) / 1000.0, 1),
            rate=sum(line.result is not Result.UNKNOWN for line in results),
            p50_ms=round(quantile(waits_ms, 0.50), 1),
            p99_ms=round(quantile(waits_ms, 0.99), 1),
            heard=self._responses,
            unknown=sum(each.last is not None for each in in_flight),
            waiting=len(in_flight),
            refused=len(second) - len(results),
        )


# Names from earlier releases.
Crowd = TerminalPool
Unsettled = RequestFailed
