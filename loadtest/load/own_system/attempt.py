"""The calls of one attempt at a payment, and what the history notes about them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kessai_client.records import Exchange
from kessai_client.transport import monotonic_ms
from loadtest.client.system import Outcome, Payment
from loadtest.load.own_system.calls import CallResult, Gate
from loadtest.load.own_system.pool import ConnectionPool, Lease

_LEAST_CONNECT_MS: Final = 0.1  # an idle connection is taken faster than this

_MAX_REFERENCES: Final = 4
"""Two already show a duplicate."""

_NOTHING: Final = Exchange()


@dataclass(slots=True)
class Attempt:
    """Sends calls through a pool. `earlier` is what the payment's previous attempts have noted."""

    pool: ConnectionPool
    earlier: Exchange = _NOTHING
    connect_ms: float = 0.0
    unanswered: int = 0
    resent: int = 0
    references: list[str] = field(default_factory=list)
    note: str = ""
    story: list[str] = field(default_factory=list)
    is_provoked: bool = False
    blocked_s: float = 0.0

    async def call(
        self,
        method: str,
        payment: Payment,
        *,
        hangs_up: bool = False,
        gate: Gate | None = None,
        is_spare: bool = False,
    ) -> CallResult:
        """Run one of the user's methods. A terminal that `hangs_up` closes the connection."""
        began_ms = monotonic_ms()
        is_retry = payment.is_repeat or method == "reverse"
        lease = await self.pool.acquire(payment.terminal, is_retry=is_retry, is_spare=is_spare)
        self.connect_ms = monotonic_ms() - began_ms
        if not isinstance(lease, Lease):
            if gate:
                gate.abort()
            return lease
        result = await self.pool.call(lease, method, payment, hangs_up=hangs_up, gate=gate)
        return self.add(payment, result)

    def add(self, payment: Payment, result: CallResult) -> CallResult:
        """Note the result of a call that was sent, and return it."""
        self.resent += payment.is_repeat
        self.unanswered += result.outcome is Outcome.UNKNOWN
        self.note = result.note or self.note
        if result.reference and result.outcome is Outcome.APPROVED:
            self.references.append(result.reference)
        return result

    def to_exchange(self) -> Exchange | None:
        """Return what is noted about the payment so far; None if that is nothing."""
        earlier = self.earlier
        exchange = Exchange(
            connect_ms=round(self.connect_ms, 2) if self.connect_ms >= _LEAST_CONNECT_MS else 0.0,
            unanswered=earlier.unanswered + self.unanswered,
            resent=earlier.resent + self.resent,
            references=tuple(dict.fromkeys((*earlier.references, *self.references)))[
                :_MAX_REFERENCES
            ],
            note=self.note or earlier.note,
            story=(*earlier.story, *self.story),
            is_provoked=earlier.is_provoked or self.is_provoked,
            blocked_ms=round(earlier.blocked_ms + 1000 * self.blocked_s, 1),
        )
        return None if exchange == _NOTHING else exchange
