"""Selects a healthy etcd member and classifies failed calls.

A call was either not executed, rejected, refers to an expired lease or compacted history, or has an
unknown outcome. The default is unknown: such a write must be read back, and never retried without a
guard.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Final

import grpc
import grpc.aio

from coordinator.keyvalue import (
    Compacted,
    EtcdRequestError,
    LeaseGone,
    OutcomeUnknown,
    QuotaExceeded,
    Refused,
    Unavailable,
)

_TRANSIENT_CODES: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.INTERNAL,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.DATA_LOSS,
    }
)
_NOT_EXECUTED: Final = ("etcdserver: no leader", "etcdserver: too many requests")

STALE_LOGIN: Final = ("invalid auth token", "revision of auth store is old")
"""The token has expired, or a user or role changed while the request was in flight."""


def to_request_error(problem: grpc.aio.AioRpcError, endpoint: str) -> EtcdRequestError:
    """Map a gRPC error to an `EtcdRequestError`, by default `OutcomeUnknown`."""
    code, details = problem.code(), problem.details() or ""
    description = f"etcd at {endpoint}: {details or code.name}"
    if code is grpc.StatusCode.NOT_FOUND and "lease not found" in details:
        return LeaseGone(description)
    if code is grpc.StatusCode.OUT_OF_RANGE and "compacted" in details:
        return Compacted(description)
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and "database space exceeded" in details:
        return QuotaExceeded(
            f"{description} (NOSPACE); failover is impossible until etcd has space"
        )
    if details.endswith(STALE_LOGIN):
        return Unavailable(description)
    if code not in _TRANSIENT_CODES:
        return Refused(description)
    if details in _NOT_EXECUTED:
        return Unavailable(description)
    return OutcomeUnknown(description)


def describe_error(problem: Exception) -> str:
    """A short description of a stream error."""
    if isinstance(problem, grpc.aio.AioRpcError):
        return problem.details() or problem.code().name
    return "timed out" if isinstance(problem, TimeoutError) else str(problem)


CHECK_INTERVAL_S: Final = 0.25
"""Health-check interval for the current member while a fault is suspected."""

FRESH_S: Final = 2.0
"""A member that responded this recently needs no health check. Lease renewals and coordinator
reports are more frequent.
"""

LONG_OUTAGE_S: Final = 3.0
"""Once searches have failed for this long, which exceeds an election in etcd, they are spaced out.
A process that is cut off would otherwise search without a break, for each of its callers in turn.
"""

SEARCH_PAUSE_S: Final = (0.5, 1.5)
"""The range of the pause between those searches. It is random, so that the processes of a site do
not all return at once."""

MAX_HEDGE_FACTOR: Final = 4
"""While health checks are slow, the current member gets up to this multiple of its usual time."""


class MemberSelector[M]:
    """Chooses the etcd member to use, and fails over when it stops responding.

    `check_health` returns or raises `EtcdRequestError` in bounded time. The other
    members are checked `soon_s` after the current one, or later if checks have just been slow.
    Create and use it on one running event loop.
    """

    def __init__(
        self,
        members: Sequence[M],
        check_health: Callable[[M], Coroutine[Any, Any, None]],
        soon_s: float,
    ) -> None:
        self._members = members
        self._check_health = check_health
        self._soon_s = soon_s
        self._loop = asyncio.get_running_loop()
        self._last_success_at = -math.inf
        self._suspected = False
        self._failing_since = math.inf
        self._next_search_at = -math.inf
        self._failure = ""
        self._last_check_s = 0.0
        self._last_check_at = -math.inf
        self._search: asyncio.Task[M] | None = None
        self._checks_enabled = asyncio.Event()
        self.in_use = members[0]
        """The member that answered last."""
        self.switched: asyncio.Future[None] = self._loop.create_future()
        """Done as soon as another member is in use than now."""

    async def healthy_member(self) -> M:
        """Return a recently responsive member. Raises `Unavailable` if all health checks fail."""
        if not self._suspected and self._loop.time() - self._last_success_at <= FRESH_S:
            return self.in_use
        return await self._join_search()

    def set_health_checks(self, enabled: bool) -> None:
        """Turn continuous health checks on or off."""
        if enabled:
            self._checks_enabled.set()
        else:
            self._checks_enabled.clear()

    async def run_health_checks(self) -> None:
        """Run the continuous health checks until cancelled."""
        while True:
            await self._checks_enabled.wait()
            with contextlib.suppress(Unavailable):
                await self._join_search()
            await asyncio.sleep(CHECK_INTERVAL_S)

    def record_success(self, member: M) -> None:
        """Record a successful response, which counts as a health check."""
        if member is self.in_use:
            self._last_success_at = self._loop.time()
            self._failing_since = math.inf

    def record_failure(self, member: M) -> None:
        """Record a failure, so that the next call searches for a healthy member."""
        if member is self.in_use:
            self._suspected = True

    async def close(self) -> None:
        """Cancel the running search for a healthy etcd member, and the callers waiting for it."""
        if self._search is not None:
            self._search.cancel()
            await asyncio.gather(self._search, return_exceptions=True)

    async def _join_search(self) -> M:
        """Wait for and return a healthy etcd member, starting a search unless one is running.

        Cancelling a waiter does not cancel the search. During the pause after a failed search,
        this raises its error at once.
        """
        if self._loop.time() < self._next_search_at:
            raise Unavailable(self._failure)
        if self._search is None or self._search.done():
            self._search = asyncio.ensure_future(self._find_healthy())
            self._search.add_done_callback(_consume_exception)
        return await asyncio.shield(self._search)

    async def _find_healthy(self) -> M:
        """Health-check the members, the current one first unless it failed, and select one."""
        in_use, suspected = self.in_use, self._suspected
        checks: dict[asyncio.Task[None], M] = {}
        # By then the connections are lost, so each check that gets through costs a handshake.
        stagger_s = self._soon_s if self._is_outage_long() else 0.0

        def start_checks(members: Iterable[M]) -> None:
            """Start a health check for each of `members`."""
            for position, member in enumerate(members):
                check = self._time_check(member, after_s=position * stagger_s)
                checks[asyncio.ensure_future(check)] = member

        try:
            start_checks(each for each in self._members if (each is in_use) is not suspected)
            found = await _first_healthy(checks, self._hedge_delay_s())
            if found is None:
                self._last_success_at = -math.inf  # new callers wait for the search
                start_checks(each for each in self._members if (each is in_use) is suspected)
                found = await _first_healthy(checks, None)
        finally:
            for task in checks:
                task.cancel()
            ended = await asyncio.gather(*checks, return_exceptions=True)
        if found is None:
            reasons = [str(problem) for problem in ended if isinstance(problem, EtcdRequestError)]
            self._record_failed_search("; ".join(reasons))
            raise Unavailable(self._failure)
        self._select_member(found)
        return found

    async def _time_check(self, member: M, *, after_s: float) -> None:
        """Health-check a member after a delay, and keep the duration if it passes."""
        if after_s:
            await asyncio.sleep(after_s)
        began_at = self._loop.time()
        await self._check_health(member)
        self._last_check_at = self._loop.time()
        self._last_check_s = self._last_check_at - began_at

    def _hedge_delay_s(self) -> float:
        """Return how long to wait for the first checks before the other members are checked.

        To a busy process every member is slow. Checking all of them, and moving the streams to
        whichever answers first, would keep it busy.
        """
        if self._loop.time() - self._last_check_at > FRESH_S:
            return self._soon_s
        return min(max(self._soon_s, 3 * self._last_check_s), MAX_HEDGE_FACTOR * self._soon_s)

    def _is_outage_long(self) -> bool:
        """Whether all searches have failed for `LONG_OUTAGE_S`."""
        return self._loop.time() - self._failing_since >= LONG_OUTAGE_S

    def _record_failed_search(self, reason: str) -> None:
        """Keep the reason, and postpone the next search if the outage is long."""
        now = self._loop.time()
        self._failure = reason
        self._failing_since = min(self._failing_since, now)
        if self._is_outage_long():
            self._next_search_at = now + random.uniform(*SEARCH_PAUSE_S)

    def _select_member(self, member: M) -> None:
        """Make `member` the current one, and notify the streams on the previous member."""
        self._last_success_at = self._loop.time()
        self._suspected = False
        self._failing_since = math.inf
        if member is not self.in_use:
            self.in_use = member
            self.switched.set_result(None)
            self.switched = self._loop.create_future()


async def _first_healthy[M](
    checks: dict[asyncio.Task[None], M], within_s: float | None
) -> M | None:
    """Return the first etcd member to pass its health check; None if none does in time."""
    waiting = set(checks)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while waiting:
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    problem = task.exception()
                    if problem is None:
                        return checks[task]
                    if not isinstance(problem, EtcdRequestError):
                        raise problem
    return None


def _consume_exception[M](search: asyncio.Task[M]) -> None:
    """Retrieve a finished task's exception, so that asyncio does not log it as unhandled."""
    if not search.cancelled():
        search.exception()
