"""Terminals that pay through a user's file, and handle an unknown outcome as it declares."""

from __future__ import annotations

import math
import random
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from coordinator.runtime.open_files import raise_file_limit
from kessai_client.call import RecordedCall
from kessai_client.endpoints import Directory
from kessai_client.retry import AttemptFailed, GiveUp, Refused, Responded, RetryPolicy, Send
from kessai_client.wire import AttemptResult
from loadtest.client.history import Result
from loadtest.client.request import Request, Type
from loadtest.client.services import Service
from loadtest.client.system import Outcome, Payment
from loadtest.evidence.charges import payment_id
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM
from loadtest.load.own_system.environment import redirect_streams, unwrap_environment
from loadtest.load.own_system.file import load_system
from loadtest.load.own_system.threads import ConnectionPool
from loadtest.load.plan import SystemPlan
from loadtest.load.traffic import Action, TrafficGenerator

_APPROVED: Final = AttemptResult(Responded(), Result.OK)
# Not `Result.DECLINED`, which ends downtime: a host may decline everything during a failover.
_DECLINED: Final = AttemptResult(
    Refused(), Result.REFUSED, code=DECLINED_BY_SYSTEM, detail="by the system"
)
_NEVER_SENT: Final = AttemptResult(
    Refused(), Result.REFUSED, code="NOT_SENT", detail="no connection before the deadline"
)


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
    """Stands in for `Connections` and its gRPC clients. Raises `InputError`.

    It takes over the process's environment, working directory and output for the user's code.
    """

    def __init__(self, plan: SystemPlan) -> None:
        file = plan.file
        unwrap_environment()
        redirect_streams(Path(plan.log))
        sys.stdout = sys.stderr  # which is not buffered
        raise_file_limit()
        with ThreadPoolExecutor(1) as thread:  # the file may run an event loop of its own
            _, system = thread.submit(load_system, Path(file.path), file.sha256).result()
        self._pool = ConnectionPool(system, Path(file.path), file.timeout_s)
        self._on_unknown = file.on_unknown
        self.nodes = Directory((file.name,))
        self.clients = [self]
        self.traffic = partial(SystemTraffic, plan.repeated_share)

    async def open(self, inquiry: Request, policy: RetryPolicy) -> str:
        """Open the first connection. There is no leader to return."""
        await self._pool.warm_up()
        return ""

    async def close(self) -> None:
        """Let the user's code release what it holds."""
        await self._pool.close()

    def allow_for_lag(self, policy: RetryPolicy, lag_ms: Callable[[float], float]) -> RetryPolicy:
        """Return the policy unchanged, because these terminals never hedge."""
        return policy

    async def send(
        self, call: RecordedCall, send: Send, within_ms: float = math.inf
    ) -> AttemptResult:
        """Make one attempt, and translate its outcome for the call's retry state machine.

        What was not sent is tried again until the call's deadline, under every policy.
        """
        request = call.request
        is_reversal = request.type == Type.REVERSAL
        retries = is_reversal or self._on_unknown == "retry"
        if call.last is not None and not retries:
            return _NEVER_SENT
        payment = Payment(
            payment_id(request.original_key or request.key),
            request.amount_minor,
            int(request.terminal[-4:]),
            call.is_repeat,
        )
        outcome, cause = await self._pool.call("reverse" if is_reversal else "pay", payment)
        if outcome is Outcome.APPROVED:
            return _APPROVED
        if outcome is Outcome.DECLINED:
            return _DECLINED
        if outcome is None:
            return AttemptResult(
                AttemptFailed(outcome_unknown=False), code="NOT_SENT", detail=cause
            )
        cause = cause or "returned by the file"
        if retries:
            return AttemptResult(AttemptFailed(), code="UNKNOWN", detail=cause)
        if self._on_unknown == "reverse":
            return AttemptResult(GiveUp(reverse=True), code="UNKNOWN", detail=cause)
        return AttemptResult(Refused(), Result.REFUSED, code="GAVE_UP", detail=cause)
