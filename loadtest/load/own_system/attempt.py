"""The calls of one attempt at a payment, and what the history notes about them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kessai_client.records import Exchange
from kessai_client.transport import monotonic_ms
from loadtest.client.system import Outcome, Payment
from loadtest.load.own_system.calls import CallResult, StartBarrier
from loadtest.load.own_system.pool import ConnectionPool, PooledConnection

_MAX_REFERENCES: Final = 4
"""Two already show a duplicate."""

_NOTHING: Final = Exchange()


@dataclass(slots=True)
class Attempt:
    """Sends calls through a pool. `earlier` is what the payment's previous attempts have noted."""

    pool: ConnectionPool
    earlier: Exchange | None = None
    connect_ms: float = 0.0
    unanswered: int = 0
    resent: int = 0
    references: list[str] = field(default_factory=list)
    note: str = ""
    story: list[str] = field(default_factory=list)
    is_provoked: bool = False
    blocked_ms: float = 0.0
    queued_ms: float = 0.0
    stalled_ms: float = 0.0

    async def call(
        self,
        method: str,
        payment: Payment,
        *,
        close_after: bool = False,
        barrier: StartBarrier | None = None,
        is_spare: bool = False,
    ) -> CallResult:
        """Run one of the user's methods. With `close_after`, its connection is not reused."""
        self.connect_ms = 0.0
        pooled: PooledConnection | CallResult | None
        if (pooled := self.pool.take_idle(payment.terminal, is_spare=is_spare)) is None:
            began_ms, is_retry = monotonic_ms(), payment.is_repeat or method == "reverse"
            pooled = await self.pool.acquire(payment.terminal, is_retry=is_retry, is_spare=is_spare)
            self.connect_ms = monotonic_ms() - began_ms
        if not isinstance(pooled, PooledConnection):
            if barrier:
                barrier.abort()
            return pooled
        result, queued_s = await self.pool.call(
            pooled, method, payment, close_after=close_after, barrier=barrier
        )
        self.queued_ms += 1000 * queued_s
        self.resent += payment.is_repeat
        self.unanswered += result.outcome is Outcome.UNKNOWN
        self.note = result.note or self.note
        if result.reference and result.outcome is Outcome.APPROVED:
            self.references.append(result.reference)
        return result

    def to_exchange(self) -> Exchange | None:
        """Return what is noted about the payment so far; None if that is nothing."""
        has_waited = self.connect_ms or self.blocked_ms or self.queued_ms or self.stalled_ms
        has_news = self.unanswered or self.resent or self.references or self.note or self.story
        if not (self.earlier or has_waited or has_news or self.is_provoked):
            return None
        earlier = self.earlier or _NOTHING
        return Exchange(
            connect_ms=round(self.connect_ms, 2),
            unanswered=earlier.unanswered + self.unanswered,
            resent=earlier.resent + self.resent,
            references=tuple(dict.fromkeys((*earlier.references, *self.references)))[
                :_MAX_REFERENCES
            ],
            note=self.note or earlier.note,
            story=(*earlier.story, *self.story),
            is_provoked=earlier.is_provoked or self.is_provoked,
            blocked_ms=round(earlier.blocked_ms + self.blocked_ms, 1),
            queued_ms=round(earlier.queued_ms + self.queued_ms, 1),
            stalled_ms=round(earlier.stalled_ms + self.stalled_ms, 1),
        )
