"""Calls a user's `prepare` before a payment, and keeps that time out of the payment's latency."""

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Sequence

from kessai_client.system import Outcome, Payment
from kessai_client.transport import monotonic_ms
from loadtest.own_system.sending.calls import CallResult
from loadtest.own_system.sending.pool import ConnectionPool, PooledConnection
from loadtest.own_system.sending.preparations import Preparations


class Preparer:
    """Gives up a call of `prepare` after `within_s`. Event loop only."""

    def __init__(self, pool: ConnectionPool, kept: Preparations, within_s: float) -> None:
        self.kept = kept
        self._pool = pool
        self._within_s = within_s
        self._periods_ms: defaultdict[int, deque[tuple[float, float]]] = defaultdict(deque)
        self._quickest_ms = math.inf
        self._stalls_ms: dict[str, float] = {}

    async def prepare_ahead(self, payments: Sequence[Payment], due_ms: float) -> float:
        """Try to prepare one terminal's next payments, and return when they are due after that.

        The terminal may also have been late because it was preparing an earlier payment.
        """
        began_ms = monotonic_ms()
        results = await asyncio.gather(*map(self._call, payments))
        periods_ms = self._periods_ms[payments[0].terminal]
        while periods_ms and periods_ms[0][1] <= due_ms:
            periods_ms.popleft()
        periods_ms.append((began_ms, ended_ms := monotonic_ms()))
        if all(result.outcome is Outcome.APPROVED for result in results):
            self._quickest_ms = min(self._quickest_ms, ended_ms - began_ms)
        stall_ms = max(0.0, ended_ms - began_ms - self._quickest_ms)
        self._stalls_ms |= {payment.id: stall_ms for payment in payments}
        return due_ms + sum(to_ms - max(from_ms, due_ms) for from_ms, to_ms in periods_ms)

    def take_stall_ms(self, id_: str) -> float:
        """Return, only once, how much longer than the quickest a payment's preparation took."""
        return self._stalls_ms.pop(id_, 0.0)

    async def attach(self, payment: Payment) -> Payment | CallResult:
        """Return the payment with its result, after another try if needed, or why it has none."""
        if prepared := self.kept.attach(payment):
            return prepared
        result = await self._call(payment)
        return self.kept.attach(payment) or CallResult(None, f"prepare: {result.cause}")

    async def _call(self, payment: Payment) -> CallResult:
        pooled = await self._pool.acquire(payment.terminal)
        if not isinstance(pooled, PooledConnection):
            return pooled
        result, _ = await self._pool.call(pooled, "prepare", payment, within_s=self._within_s)
        if result.outcome is Outcome.APPROVED:
            self.kept.add(payment.id, result.prepared)
        return result
