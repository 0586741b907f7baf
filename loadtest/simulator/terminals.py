"""The terminals of a simulated day: the real client contract, with a clerk who has a queue.

As under load (loadtest/load/terminals.py): slots follow their schedule, not the answers. A clerk
serves one customer at a time, and is free again when an answer is there, or a fault slip and the
customer's word. By card: the terminal goes on asking behind the clerk's back. Paid otherwise: it
reverses instead. Unlike there, an answer may come before that word, and whoever finds too many
waiting goes elsewhere: so the queue that an outage leaves is soon gone.
"""

from __future__ import annotations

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
from loadtest.simulator.events import Kind
from loadtest.simulator.grpc import Answer, Attempt, Status, settlement
from loadtest.simulator.node import ClusterContext, Life, Outsider

TAG: Final = "SIM"
BUSINESS_DATE: Final = 20300317
"""The day that every wall clock shows at first."""

_WORD_MS: Final = 3_000.0
"""How long a customer may think after a fault slip."""

_TIME_IS_OVER: Final = Status(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time")


@dataclass(frozen=True, slots=True)
class _Slot:
    """Something to do, and when it was meant to be begun."""

    intended_ms: float
    action: Action | None = None
    """None: whatever the till has next."""


class SimTerminal(Outsider):
    """One terminal. `record` takes its history."""

    def __init__(self, number: int, ground: ClusterContext, record: Callable[[Line], None]) -> None:
        super().__init__(f"t{number:04d}", ground)
        setup, dice = ground.setup, ground.dice
        self.is_off = True
        self._number = number
        self._record = record
        self._call_context = CallContext(
            lambda: ground.timeline.now, dice.of(f"terminal {self.name}").random, record
        )
        self._till = TrafficGenerator(
            seed=dice.seed, number=number, tag=TAG, business_date=BUSINESS_DATE
        )
        self._policy = RetryPolicy()
        self._selector = self._new_selector()
        self._schedule = arrivals(
            seed=dice.seed,
            terminal=number,
            terminals=setup.terminals,
            rate=setup.rate,
        )
        self._began_ms = 0.0
        self._stopped = False
        self._late: deque[_Slot] = deque()
        self._open: dict[str, RecordedCall] = {}
        self._told: dict[str, ResultRecord] = {}
        self._clerk = ""  # what the clerk waits for
        self._asks_customer = False  # whose word comes next, after a fault slip
        self._unheard: list[Request] = []  # given up when it was switched off
        self._asked = 0

    @property
    def idle(self) -> bool:
        """Is everything that was meant to be asked answered?"""
        return not (self._open or self._late or self._asks_customer)

    # -- its day ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Open the shop: slots count from now."""
        self.is_off = False
        self._began_ms = self._ground.timeline.now
        self._expect()

    def stop(self) -> None:
        """No new slots. What is late or under way goes on until it is heard."""
        self._stopped = True

    def ask(self, request: Request) -> None:
        """A customer comes with this."""
        self._late.append(_Slot(self._ground.timeline.now, Action(request)))
        self._serve()

    def switch_off(self) -> None:
        """Somebody pulls the plug: what is under way is given up, customers go elsewhere."""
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
        """It is there again, and first asks for what it never heard of, with the same keys."""
        if not self.is_off:
            return
        self.is_off = False
        self._selector = self._new_selector()
        unheard, self._unheard = self._unheard, []
        now = self._ground.timeline.now
        self._late.extend(_Slot(now, Action(request, again=True)) for request in unheard)
        self._serve()

    def _new_selector(self) -> EndpointSelector:
        sites = self._ground.setup.nodes
        return EndpointSelector.create(tuple(sites), self._number, sites)

    def _expect(self) -> None:
        """Wait for the next customer."""
        intended_ms = self._began_ms + next(self._schedule)

        def arrive() -> None:
            if self._stopped:
                return
            if len(self._late) >= self._ground.setup.queue:
                self._record(Unsent(self._till.terminal, 1))
            elif not self.is_off:
                self._late.append(_Slot(intended_ms))
                self._serve()
            self._expect()

        self._ground.timeline.at(intended_ms, arrive)

    def _serve(self) -> None:
        """Begin with whoever has waited longest, if the clerk is free."""
        if self._clerk or not self._late or self.is_off:
            return
        slot = self._late.popleft()
        action = slot.action or self._till.next()
        call = RecordedCall(
            f"{self._till.terminal}/{self._asked}",
            action.request,
            intended_ms=slot.intended_ms,
            selector=self._selector,
            policy=self._policy,
            context=self._call_context,
            again=action.again,
        )
        self._asked += 1
        self._clerk = call.call_id
        self._open[call.call_id] = call
        self._do(call, call.begin())

    def _decide(self, call: RecordedCall) -> None:
        """The customer says how to pay, whatever has been heard meanwhile."""
        if self._clerk != call.call_id:
            return  # it was switched off since
        self._clerk, self._asks_customer = "", False
        if not call.needs_reversal:  # else it is reversed already
            self._reverse(call, self._till.after_slip(call.request))
        self._serve()

    def _reverse(self, call: RecordedCall, request: Request | None) -> None:
        """Ask for this in place of `asking`, until it is answered."""
        if request is not None:
            self._open.pop(call.call_id, None)
            reversal = call.reversal(request)
            self._open[reversal.call_id] = reversal
            self._do(reversal, reversal.begin())

    # -- one asking ------------------------------------------------------------------------------

    def _do(self, call: RecordedCall, doing: Send | WaitUntil | None) -> None:
        self._heard(call)
        if isinstance(doing, Send):
            self._send(call, doing)
        elif isinstance(doing, WaitUntil):
            self._ground.timeline.at(doing.at_ms, lambda: self._woke(call))
        self._serve()

    def _woke(self, call: RecordedCall) -> None:
        if not call.done:
            self._do(call, call.on_timer())

    def _send(self, call: RecordedCall, send: Send) -> None:
        """Exactly one of answer, refused connection and time-out is heard."""
        method = METHODS[call.request.call]
        waiting = True

        def hear(answer: Answer) -> None:
            nonlocal waiting
            if waiting and not call.done:
                waiting = False
                alarm.cancel()
                self._do(call, call.on_attempt(_word(call.request, answer)))

        alarm = self._ground.timeline.after(send.timeout_ms, lambda: hear(_TIME_IS_OVER))
        data = method.serialize(encode(call.request))
        attempt: Attempt[Life] = Attempt(
            self.name, settlement(method.path, data), send.timeout_ms, hear
        )
        self._ground.nodes[send.endpoint].front.call(attempt, f"{call.call_id} #{send.attempt}")

    # -- what is told ----------------------------------------------------------------------------

    def _heard(self, call: RecordedCall) -> None:
        """Tell of a new line about what was heard; either an answer or a slip frees the clerk."""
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
                word_ms = self._call_context.clock() + self._call_context.random() * _WORD_MS
                self._ground.timeline.at(word_ms, lambda: self._decide(call))
            else:
                self._clerk = ""
        observer.hear(self._ground, self.name, last)
        unknown = last.result is Result.UNKNOWN
        self._ground.happened(
            Kind.UNKNOWN if unknown else Kind.ANSWERED, self.name, _words(call.request, last)
        )
        if call.needs_reversal:
            self._reverse(call, self._till.take_back(call.request))


def _word(request: Request, answer: Answer) -> AttemptResult:
    """What the real shells make of the same bytes or status."""
    if isinstance(answer, bytes):
        return decode(METHODS[request.call].parse(answer))
    return decode_status(answer.code, answer.message, answer.details)


def _words(request: Request, heard: ResultRecord) -> str:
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
