"""Terminals that pay through a user's file, and handle an unknown outcome as it declares."""

from __future__ import annotations

import math
import random
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from coordinator.runtime.open_files import raise_file_limit
from kessai_client.call import RecordedCall
from kessai_client.endpoints import Directory
from kessai_client.records import Exchange
from kessai_client.retry import AttemptFailed, GiveUp, Refused, Responded, RetryPolicy, Send
from kessai_client.transport import monotonic_ms
from kessai_client.wire import AttemptResult
from loadtest.client.history import Result
from loadtest.client.request import Request, Type
from loadtest.client.services import Service
from loadtest.client.system import Outcome, Payment
from loadtest.evidence.charges import payment_id, terminal_number
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM, UNANSWERED_REPEAT
from loadtest.load.own_system.environment import redirect_streams, unwrap_environment
from loadtest.load.own_system.pool import NO_TURN, Lease, open_pool
from loadtest.load.own_system.threads import CallResult
from loadtest.load.plan import LoadPlan, SystemPlan
from loadtest.load.traffic import Action, TrafficGenerator

_APPROVED: Final = AttemptResult(Responded(), Result.OK)
# Not `Result.DECLINED`, which ends downtime: a host may decline everything during a failover.
_DECLINED: Final = AttemptResult(
    Refused(), Result.REFUSED, code=DECLINED_BY_SYSTEM, detail="by the system"
)
_NOT_SENT: Final = "NOT_SENT"
_NEVER_SENT: Final = AttemptResult(
    Refused(), Result.REFUSED, code=_NOT_SENT, detail="no connection before the deadline"
)
_NOTHING_NOTED: Final = Exchange()
_LEAST_CONNECT_MS: Final = 0.1  # an idle connection is taken faster than this


class SystemTraffic(TrafficGenerator):
    """Generates sales only, and repeats a share of the approved ones."""

    def __init__(
        self, repeated_share: float, *, seed: int, number: int, tag: str, business_date: int
    ) -> None:
        super().__init__(seed=seed, number=number, tag=tag, business_date=business_date)
        self._repeated_share = repeated_share
        self._repeats = random.Random(f"repeats/{seed}/{number}")
        self._approved: Request | None = None

    def next(self) -> Action:
        """Return a new sale, or now and then the previous one again."""
        approved, self._approved = self._approved, None
        if approved and self._repeats.random() < self._repeated_share:
            return Action(approved, again=True)
        amount = self._amount(Service.CREDIT, Type.SALE)
        return Action(self.request(Service.CREDIT, Type.SALE, amount, "none"))

    def record_approval(self, request: Request) -> None:
        """Keep a sale for a repeat. A declined one might rightly be charged the second time."""
        self._approved = request

    def after_slip(self, request: Request) -> Request | None:
        """Reverse nothing at random: `SystemConnections` applies the declared policy."""
        return None


class SystemConnections:
    """The `Destination` of a user's own system. Raises `InputError`.

    It takes over the process's environment, working directory and output for the user's code.
    """

    def __init__(self, plan: LoadPlan, system: SystemPlan) -> None:
        unwrap_environment()
        redirect_streams(Path(system.log))
        sys.stdout = sys.stderr  # which is not buffered
        raise_file_limit()
        self._terminals = plan.own_terminals
        own_share = range(plan.worker_index, system.max_connections, self._terminals.step)
        self._pool = open_pool(system.file, len(own_share) or math.inf)
        self._file = system.file
        self.nodes = Directory((system.file.name,))
        self.clients = [self]
        self.traffic = partial(SystemTraffic, system.repeated_share)

    async def open(self, inquiry: Request, policy: RetryPolicy) -> str:
        """Open the first connections. There is no leader to return."""
        await self._pool.warm_up(self._terminals)
        return ""

    async def close(self) -> None:
        """Let the user's code release what it holds."""
        await self._pool.close()

    def allow_for_lag(self, policy: RetryPolicy, lag_ms: Callable[[float], float]) -> RetryPolicy:
        """Return the policy of a call that never hedges, whatever the lag.

        An overdue call backs off no further, because its wait would count as the system's outage.
        """
        return replace(policy, overdue_backoff_cap_ms=policy.backoff_cap_ms)

    async def send(
        self, call: RecordedCall, send: Send, within_ms: float = math.inf
    ) -> AttemptResult:
        """Make one attempt, and translate its outcome for the call's retry state machine.

        What was not sent is tried again until the call's deadline, under every policy.
        """
        request = call.request
        is_reversal = request.type == Type.REVERSAL
        noted = call.attempt.exchange or _NOTHING_NOTED
        cannot_connect = call.attempt.code == _NOT_SENT and call.attempt.detail != NO_TURN.cause
        if call.last is not None and cannot_connect and not self._is_endless(call):
            overdue = self._stop_retrying(call, "deadline") if call.in_doubt else _NEVER_SENT
            return replace(overdue, exchange=noted)
        payment = Payment(
            payment_id(request.original_key or request.key),
            request.amount_minor,
            terminal_number(request.terminal),
            call.is_repeat,
        )
        began_ms = monotonic_ms()
        lease = await self._pool.acquire(payment.terminal, is_retry=is_reversal or call.is_repeat)
        connect_ms = monotonic_ms() - began_ms
        if isinstance(lease, Lease):
            result = await self._pool.call(lease, "reverse" if is_reversal else "pay", payment)
        else:
            result = lease
        unanswered = noted.unanswered + (result.outcome is Outcome.UNKNOWN)
        attempt = self._translate(call, result, unanswered)
        if connect_ms < _LEAST_CONNECT_MS and not unanswered:
            return attempt
        return replace(attempt, exchange=Exchange(round(connect_ms, 2), unanswered))

    def _translate(self, call: RecordedCall, result: CallResult, unanswered: int) -> AttemptResult:
        """Say what a terminal does after an attempt."""
        if result.outcome is Outcome.APPROVED:
            return _APPROVED
        if result.outcome is None:
            not_sent = AttemptFailed(outcome_unknown=False)
            return AttemptResult(not_sent, code=_NOT_SENT, detail=result.cause)
        if call.is_repeat and not call.in_doubt:
            # Some APIs answer a known id with an error. The first approval stands, and only the
            # charges judge the repeat.
            return replace(_APPROVED, code=UNANSWERED_REPEAT, detail=result.cause)
        if result.outcome is Outcome.DECLINED:
            return _DECLINED
        cause = result.cause or "returned by the file"
        if self._is_endless(call) or unanswered <= self._file.retries:
            return AttemptResult(AttemptFailed(), code="UNKNOWN", detail=cause)
        return self._stop_retrying(call, cause)

    def _is_endless(self, call: RecordedCall) -> bool:
        """Whether a call is retried until it has an answer."""
        return call.request.type == Type.REVERSAL or self._file.on_unknown == "retry"

    def _stop_retrying(self, call: RecordedCall, cause: str) -> AttemptResult:
        """Reverse a sale whose outcome is unknown, or give it up."""
        reverses = self._file.on_unknown == "reverse"
        # Once a call has been reported as overdue, only a refusal is news to its terminal.
        if reverses and call.last is None:
            return AttemptResult(GiveUp(reverse=True), code="UNKNOWN", detail=cause)
        refused = Refused(temporary=reverses)
        return AttemptResult(refused, Result.REFUSED, code="GAVE_UP", detail=cause)
