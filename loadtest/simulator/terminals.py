"""Simulated payment terminals that use the real client retry logic.

Arrivals are open-loop, as in loadtest/load/terminals.py. A terminal serves one customer at a time,
until it gets a response or prints a fault slip (outcome unknown). After a slip the customer either
keeps the card payment, which is retried in the background, or pays another way, which reverses it.

Unlike in a load test, the response may arrive before the customer decides, and the queue is bounded
so that it drains quickly after an outage.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import grpc

from deploy.cli.receipt import money
from kessai_client.call import CallContext, RecordedCall
from kessai_client.endpoints import EndpointSelector
from kessai_client.retry import RetryPolicy, Send, WaitUntil
from kessai_client.wire import METHODS, AttemptResult, decode, decode_status, encode
from loadtest.client.history import Line, Result, ResultRecord, Unsent
from loadtest.client.request import TYPE_NAMES, Request
from loadtest.load.schedule import arrivals
from loadtest.load.traffic import Action, TrafficGenerator
from loadtest.simulator import observer
from loadtest.simulator.events import EventKind
from loadtest.simulator.grpc import Answer, Attempt, Status, settlement
from loadtest.simulator.node import ClusterContext, ExternalHost, NodeIncarnation

TAG: Final = "SIM"
BUSINESS_DATE: Final = 20300317
"""The date on every wall clock at the start of a run."""

_MAX_DECISION_MS: Final = 3_000.0
"""Maximum time a customer takes to decide after a fault slip."""

_TIMED_OUT: Final = Status(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time")


@dataclass(frozen=True, slots=True)
class _Arrival:
    """A request queued at a terminal, with its scheduled start time."""

    intended_ms: float
    action: Action | None = None
    """None means the next request from the traffic generator."""


class SimTerminal(ExternalHost):
    """A simulated payment terminal that sends and retries requests and records its history."""

    def __init__(self, number: int, sim: ClusterContext, record: Callable[[Line], None]) -> None:
        super().__init__(f"t{number:04d}", sim)
        setup, rngs = sim.setup, sim.rngs
        self.is_off = True
        self._number = number
        self._record = record
        self._call_context = CallContext(
            lambda: sim.timeline.now, rngs.of(f"terminal {self.name}").random, record
        )
        self._till = TrafficGenerator(
            seed=rngs.seed, number=number, tag=TAG, business_date=BUSINESS_DATE
        )
        self.policy = RetryPolicy()
        self._selector = self._new_selector()
        self._schedule = arrivals(
            seed=rngs.seed,
            terminal=number,
            terminals=setup.terminals,
            rate=setup.rate,
        )
        self._began_ms = 0.0
        self._stopped = False
        self._late: deque[_Arrival] = deque()
        self._open: dict[str, RecordedCall] = {}
        self._told: dict[str, ResultRecord] = {}
        self._clerk = ""  # the ID of the foreground call
        self._asks_customer = False  # awaiting the customer's decision after a fault slip
        self._unheard: list[Request] = []  # abandoned at power-off
        self._asked = 0

    @property
    def idle(self) -> bool:
        """Whether no request is queued or in flight."""
        return not (self._open or self._late or self._asks_customer)

    # -- lifecycle ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the arrival schedule."""
        self.is_off = False
        self._began_ms = self._sim.timeline.now
        self._expect()

    def stop(self) -> None:
        """Stop new arrivals. Queued and in-flight requests still complete."""
        self._stopped = True

    def ask(self, request: Request) -> None:
        """Queue a specific request."""
        self._late.append(_Arrival(self._sim.timeline.now, Action(request)))
        self._serve()

    def switch_off(self) -> None:
        """Power off, abandoning in-flight calls and dropping the queue."""
        if self.is_off:
            return
        self.is_off = True
        for call in list(self._open.values()):
            call.give_up()
            self._unheard.append(call.request)
            self._heard(call)
        self._clerk, self._asks_customer = "", False
        if self._late:
            self._record(Unsent(self._till.terminal, len(self._late)))
            self._late.clear()

    def switch_on(self) -> None:
        """Power on and retry the abandoned requests with the same idempotency keys."""
        if not self.is_off:
            return
        self.is_off = False
        self._selector = self._new_selector()
        unheard, self._unheard = self._unheard, []
        now = self._sim.timeline.now
        self._late.extend(_Arrival(now, Action(request, again=True)) for request in unheard)
        self._serve()

    def _new_selector(self) -> EndpointSelector:
        sites = self._sim.setup.nodes
        return EndpointSelector.create(tuple(sites), self._number, sites)

    def _expect(self) -> None:
        """Schedule the next arrival."""
        intended_ms = self._began_ms + next(self._schedule)

        def arrive() -> None:
            if self._stopped:
                return
            if len(self._late) >= self._sim.setup.queue:
                self._record(Unsent(self._till.terminal, 1))
            elif not self.is_off:
                self._late.append(_Arrival(intended_ms))
                self._serve()
            self._expect()

        self._sim.timeline.at(intended_ms, arrive)

    def _serve(self) -> None:
        """Start the oldest queued request, unless a foreground call is in progress."""
        if self._clerk or not self._late or self.is_off:
            return
        slot = self._late.popleft()
        action = slot.action or self._till.next()
        call = RecordedCall(
            f"{self._till.terminal}/{self._asked}",
            action.request,
            intended_ms=slot.intended_ms,
            selector=self._selector,
            policy=self.policy,
            context=self._call_context,
            again=action.again,
        )
        self._asked += 1
        self._clerk = call.call_id
        self._open[call.call_id] = call
        self._do(call, call.begin())

    def _decide(self, call: RecordedCall) -> None:
        """Apply the customer's decision after a fault slip, even if a response has arrived."""
        if self._clerk != call.call_id:
            return  # it was switched off since
        self._clerk, self._asks_customer = "", False
        if not call.needs_reversal:  # else it is reversed already
            self._reverse(call, self._till.after_slip(call.request))
        self._serve()

    def _reverse(self, call: RecordedCall, request: Request | None) -> None:
        """Replace `call` with its reversal, if `request` is one."""
        if request is not None:
            self._open.pop(call.call_id, None)
            reversal = call.reversal(request)
            self._open[reversal.call_id] = reversal
            self._do(reversal, reversal.begin())

    # -- calls -------------------------------------------------------------------------------------

    def _do(self, call: RecordedCall, doing: Send | WaitUntil | None) -> None:
        self._heard(call)
        if isinstance(doing, Send):
            self._send(call, doing)
        elif isinstance(doing, WaitUntil):
            self._sim.timeline.at(doing.at_ms, lambda: self._woke(call))
        self._serve()

    def _woke(self, call: RecordedCall) -> None:
        if not call.done:
            self._do(call, call.on_timer())

    def _send(self, call: RecordedCall, send: Send) -> None:
        """Send one attempt and its hedges. The losers are not cancelled, and may still settle."""
        timeline, hedged = self._sim.timeline, call.hedge(send)
        decided = False

        def schedule_hedge() -> None:
            if (due_ms := hedged.due_ms) < math.inf:
                timeline.at(due_ms, lambda: send_hedge(due_ms))

        def send_hedge(due_ms: float) -> None:
            if not (decided or call.done) and due_ms == hedged.due_ms:
                if hedge := hedged.next_hedge(timeline.now):
                    self._start_rpc(call, hedge, on_result)
                schedule_hedge()

        def on_result(sent: Send, result: AttemptResult) -> None:
            nonlocal decided
            if decided:
                return
            if final := hedged.on_result(sent, result, timeline.now):
                decided = True
                self._do(call, call.on_attempt(final))
            else:
                schedule_hedge()

        self._start_rpc(call, send, on_result)
        schedule_hedge()

    def _start_rpc(
        self, call: RecordedCall, send: Send, on_result: Callable[[Send, AttemptResult], None]
    ) -> None:
        """Start one RPC, which ends in exactly one response, error or timeout."""
        method = METHODS[call.request.call]
        waiting = True

        def receive(answer: Answer) -> None:
            nonlocal waiting
            if waiting and not call.done:
                waiting = False
                alarm.cancel()
                on_result(send, _decode_attempt(call.request, answer))

        alarm = self._sim.timeline.after(send.timeout_ms, lambda: receive(_TIMED_OUT))
        data = method.serialize(encode(call.request))
        attempt: Attempt[NodeIncarnation] = Attempt(
            self.name, settlement(method.path, data), send.timeout_ms, receive
        )
        self._sim.nodes[send.endpoint].front.call(attempt, f"{call.call_id} #{send.attempt}")

    # -- results -----------------------------------------------------------------------------------

    def _heard(self, call: RecordedCall) -> None:
        """Process a call's new result, if any: free the terminal or await the customer."""
        last = call.last
        if call.done:
            self._open.pop(call.call_id, None)
        if last is None or last is self._told.get(call.call_id):
            return
        if call.done:
            self._told.pop(call.call_id, None)
        else:
            self._told[call.call_id] = last
        if self._clerk == call.call_id and not self._asks_customer:
            self._asks_customer = not call.done
            if self._asks_customer:
                word_ms = (
                    self._call_context.clock() + self._call_context.random() * _MAX_DECISION_MS
                )
                self._sim.timeline.at(word_ms, lambda: self._decide(call))
            else:
                self._clerk = ""
        observer.check_response(self._sim, self.name, last)
        unknown = last.result is Result.UNKNOWN
        self._sim.emit(
            EventKind.UNKNOWN if unknown else EventKind.ANSWERED,
            self.name,
            _describe(call.request, last),
        )
        if call.needs_reversal:
            self._reverse(call, self._till.take_back(call.request))


def _decode_attempt(request: Request, answer: Answer) -> AttemptResult:
    """Decode a response or status as the real client does."""
    if isinstance(answer, bytes):
        return decode(METHODS[request.call].parse(answer))
    return decode_status(answer.code, answer.message, answer.details)


def _describe(request: Request, heard: ResultRecord) -> str:
    """`ok: sale ¥1,200, from a2, attempt 2, settled before`; the first word is the result."""
    words = TYPE_NAMES[request.type][0] if request.type else str(request.call)
    if request.amount_minor:
        words += f" {money(request.amount_minor, request.currency)}"
    if heard.result is Result.UNKNOWN:
        return f"{heard.result}: {words}, {heard.attempts} attempts"
    words = f"{heard.result}: {words}, from {heard.endpoint}, attempt {heard.attempts}"
    if heard.reply is not None and heard.reply.replayed:
        words += ", settled before"
    return f"{words}: {heard.detail}" if heard.result is Result.REFUSED else words
