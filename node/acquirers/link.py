"""One acquirer's link: its connections, matching responses to requests, and the breaker (Q7, Q11).

A link that is up opens its next connection beside the current one, so that no response is lost.
"""

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final

from msgspec.structs import replace

from coordinator.runtime.clocks import wait_for_event
from node.acquirers.addresses import LINGER_S, RETURN_S, TRIAL_ECHOES, AddressChooser
from node.acquirers.messages import (
    MESSAGE_TYPE,
    ONLINE_KINDS,
    Connection,
    InvalidMessage,
    Kind,
    Request,
    Response,
)
from node.acquirers.policy import CircuitBreaker
from node.acquirers.session import Session, Waiter, finish
from node.acquirers.tasks import Tasks
from node.acquirers.timers import AwakeTimer, awake_timeout
from node.ledger.services import APPROVED
from node.settings import Acquirer

RECONNECT_S: Final = (0.05, 0.1, 0.2, 0.5, 1.0)
"""Delays after consecutive failed or short-lived connections; the last one repeats."""

SETUP_MAX_S: Final = 20.0
"""The limit for connecting, and that for signing on, doubles up to this after each timeout."""

DRAIN_ALONE_S: Final = 1.0
"""How long a connection drains after a sign-off before the next one is opened beside it."""

HANG_UP_GRACE_S: Final = 10.0
"""After closing a stalled connection, a link has its timeout and this long to sign on again."""

HOLD_S: Final = 2.0
"""How long a new payment waits for the first reconnection of a link that was working."""

REMEMBERED_REQUESTS: Final = 4096
"""How many finished requests a link remembers, to tell late responses from unsolicited ones."""

IGNORED_REPORT_S: Final = 300.0
"""How long a link's status says why it last ignored a message."""

LOG_INTERVAL_S: Final = 1.0
"""At most one invalid and one late message are logged per interval. All are counted."""

CONNECTING: Final = "connecting"
"""A link's problem until its first attempt has ended. Payments wait for that attempt."""

_QUICK_RECONNECTIONS: Final = 2
"""After more short-lived connections in a row, new payments no longer wait for the next."""

Log = Callable[[str, str], None]
_RequestId = tuple[str, str]


class Link:
    """Keeps one acquirer signed on while `run` runs, and exchanges messages with it.

    `connect` opens a connection to the `address` of its argument. `on_late_response` gets each
    response that no request awaits, and returns whether it knows the payment.
    """

    def __init__(
        self,
        settings: Acquirer,
        connect: Callable[[Acquirer], Awaitable[Connection]],
        log: Log,
        clock_ms: Callable[[], int],
        on_late_response: Callable[[Link, Response], bool] = lambda link, response: False,
    ) -> None:
        self.settings = settings
        self.timeout_s = settings.timeout_ms / 1000
        self.breaker = CircuitBreaker()
        self.addresses = AddressChooser(settings.all_addresses)
        self.counts: Counter[str] = Counter()
        """Totals since the start, by the name of their field in `AcquirerStatus`."""
        self.payments_in_flight = 0
        self.problem = CONNECTING
        """Why the link is down; empty while it is signed on."""
        self._hung_up_at = -math.inf  # on a stalled connection; the next sign-on resets it
        self._unreachable: set[str] = set()  # the addresses that accepted no connection last time
        self._on_late_response = on_late_response
        self._loop = asyncio.get_running_loop()
        self._connect = connect
        self._log = log
        self._clock_ms = clock_ms
        self._current: Session | None = None  # not one that is on trial, or has been replaced
        self._session: Session | None = None  # the same, while it is signed on
        self._tasks = Tasks()  # an ended or replaced session may still be reading
        self._replacing = Tasks()  # runs while the link is signed on
        self._stalled = asyncio.Event()  # the connection is to be replaced: it answers no payments
        self._ended = asyncio.Event()
        self._signed_on = asyncio.Event()
        self._signed_on_at = 0.0
        self._reconnected = asyncio.Event()  # clear while new payments wait for a reconnection
        self._reconnected.set()
        self._failures = 0
        self.setup_limit_s = self.timeout_s
        """The time that the next attempt gets for connecting, and again for signing on."""
        self._logged_problems: set[str] = set()  # in this outage; each address may have its own
        self._timeouts_count_from = -math.inf
        self._waiting: dict[_RequestId, tuple[Request, list[Waiter]]] = {}
        self._finished: OrderedDict[_RequestId, None] = OrderedDict()
        self._network_requests = count(1)
        self._ignored, self._ignored_at = "", -math.inf
        self._next_log_at: dict[str, float] = {}  # by counter

    # -- connections -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Connect, sign on and send echoes, and start again after any failure, until cancelled."""
        try:
            while True:
                await self._run_session()
                await asyncio.sleep(RECONNECT_S[min(self._failures, len(RECONNECT_S) - 1)])
        finally:
            self._replacing.cancel()
            self._tasks.cancel()

    async def _run_session(self) -> None:
        """Open a connection, and use it and its replacements until the link is down."""
        started = self._loop.time()
        try:
            session = await self._open_session(self.addresses.take_next())
        except OSError as problem:
            if isinstance(problem, TimeoutError):
                self._lengthen_setup_limit()
            self._record_down(str(problem) or "the connection timed out")
            return
        self._current = session
        self._ended.clear()
        if not await session.sign_on(self.setup_limit_s):
            self._lengthen_setup_limit()
        elif not session.has_ended:  # the next attempt gets the time that this acquirer needs
            needed_s = min(2 * (self._loop.time() - started), SETUP_MAX_S)
            self.setup_limit_s = max(self.timeout_s, needed_s)
        self._tasks.start(session.keep_open())
        await self._ended.wait()
        await wait_for_event(self._current.closed, DRAIN_ALONE_S)

    async def _open_session(self, address: str) -> Session:
        """Connect to one address, and start reading. Raises `OSError`."""
        settings = replace(self.settings, address=address, backup_addresses=())
        try:
            async with awake_timeout(self.setup_limit_s):
                session = Session(await self._connect(settings), address, self)
        except OSError:
            self._unreachable.add(address)
            raise
        self._unreachable.discard(address)
        self._tasks.start(session.read()).add_done_callback(lambda _: session.close())
        return session

    def _lengthen_setup_limit(self) -> None:
        """Give the next attempt more time, since a handshake may be slower than any payment."""
        self.setup_limit_s = max(self.timeout_s, min(2 * self.setup_limit_s, SETUP_MAX_S))

    def build_network_request(self, kind: Kind) -> Request:
        """Build a sign-on or an echo with a new number."""
        rrn = f"{next(self._network_requests):012d}"
        terminal = self.settings.sign_on_name if kind is Kind.SIGN_ON else ""
        return Request(kind, rrn, self._clock_ms(), terminal=terminal)

    def on_signed_on(self, session: Session) -> None:
        """Start sending requests on `session`, unless it is on trial."""
        if session is not self._current:
            return
        if session.address != self.settings.address:
            self.log(f"using the backup address {session.address}")
        self._use_session(session)
        self.problem = ""
        self._hung_up_at = -math.inf
        self._signed_on_at = self._loop.time()
        self.breaker.record_response()
        self._signed_on.set()
        self._reconnected.set()
        self._logged_problems.clear()
        self.log("signed on")
        self._replacing.start(self._replace_when_due())

    def _use_session(self, session: Session) -> None:
        """Send new requests on `session`. Earlier timeouts say nothing about it."""
        self._current = self._session = session
        self.addresses.in_use = session.address
        self._timeouts_count_from = self._loop.time()
        self._stalled.clear()

    def on_ended(self, session: Session, problem: str) -> None:
        """Take the link down, unless `session` is on trial or has been replaced."""
        if session is not self._current:
            return
        if session is self._session:
            now = self._loop.time()
            self.addresses.record_disconnection(now, has_answered=session.has_answered)
        self._replacing.cancel()
        self._ended.set()
        self._record_down(problem)

    def _record_down(self, problem: str) -> None:
        """Record why the current session or connection attempt has ended."""
        now, was_signed_on = self._loop.time(), self._session is not None
        was_stable = was_signed_on and now - self._signed_on_at >= RECONNECT_S[-1]
        self._failures = 0 if was_stable else self._failures + 1
        self._session, self._timeouts_count_from = None, math.inf
        self._signed_on.clear()
        if was_signed_on and self._failures <= _QUICK_RECONNECTIONS:
            self._reconnected.clear()
        else:
            self._reconnected.set()
        self.problem = problem
        if problem not in self._logged_problems:
            self._logged_problems.add(problem)
            self.log(f"down: {problem}")

    @property
    def is_suspect(self) -> bool:
        """Whether the link is signed on, but has lately answered neither requests nor echoes.

        This is the earliest sign of a silent failure. The link still takes payments, because a
        stalled acquirer may yet answer them in time.
        """
        return self._session is not None and self._session.liveness.is_suspect

    @property
    def has_hung_up(self) -> bool:
        """Whether it is down because it has just closed a stalled connection."""
        return self._loop.time() - self._hung_up_at < self.timeout_s + HANG_UP_GRACE_S

    @property
    def is_connecting(self) -> bool:
        """Whether the link's first attempt to connect has not ended yet."""
        return self.problem == CONNECTING

    @property
    def detail(self) -> str:
        """Why the link is down or, if it is up, why it has recently ignored a message."""
        is_recent = self._loop.time() - self._ignored_at < IGNORED_REPORT_S
        return self.problem or (f"ignored a message: {self._ignored}" if is_recent else "")

    def log(self, detail: str) -> None:
        """Log an event about this acquirer."""
        self._log("acquirer", f"{self.settings.name}: {detail}")

    # -- replacing a connection (Q11) --------------------------------------------------------------

    async def _replace_when_due(self) -> None:
        """Leave a connection that answers no payments, and return to a preferred address."""
        addresses = self.addresses
        while True:
            if await wait_for_event(self._stalled, RETURN_S):
                await self._leave_stalled_connection()
            elif await self._replace(addresses.list_preferred(self._loop.time()), TRIAL_ECHOES):
                self.log(f"returned to {addresses.in_use}")

    async def _leave_stalled_connection(self) -> None:
        """Replace a connection that answers no payments.

        If no address takes a second sign-on, end this connection: the acquirer may allow only one.
        Keep it if its address cannot even be reached, or an outage for all would look like a lost
        line to each leader in turn (Q10).
        """
        self._stalled.clear()
        problem = f"{self.addresses.in_use} answers no payments"
        candidates = self.addresses.start_replacement(self._loop.time())
        is_every_address = len(candidates) == len(self.settings.all_addresses)
        if await self._replace(candidates, echoes=1):
            self.log(f"{problem}: using a new connection to {self.addresses.in_use}")
        elif self.addresses.in_use in self._unreachable:
            self.log(f"{problem}, and accepts no new connection")
        elif is_every_address and self.breaker.is_open and self._session is not None:
            self._hung_up_at = self._loop.time()
            self._session.drain(problem)

    async def _replace(self, addresses: list[str], echoes: int) -> bool:
        """Move to the first of `addresses` that passes a trial, and return whether one did."""
        for address in addresses:
            try:
                session = await self._open_session(address)
            except OSError:
                continue
            try:
                if await self._run_trial(session, echoes) and self._session is not None:
                    self._tasks.start(self._close_later(self._session))
                    self._use_session(session)
                    self._tasks.start(session.keep_open())
                    return True
            finally:
                if session is not self._session:
                    session.close()
        return False

    async def _run_trial(self, session: Session, echoes: int) -> bool:
        """Sign on and send one echo a second. Return whether all were approved in time."""
        await session.sign_on(self.setup_limit_s)
        for _ in range(echoes):
            if await wait_for_event(session.closed, 1.0):
                return False
            echo = self.build_network_request(Kind.ECHO)
            response = await self._exchange_on(session, echo, self.timeout_s)
            if response is None or response.code != APPROVED:
                return False
        return not session.has_ended

    async def _close_later(self, session: Session) -> None:
        """Keep a replaced session open for its late responses, and then close it."""
        await wait_for_event(session.closed, self.timeout_s + LINGER_S)
        session.close()

    # -- requests ----------------------------------------------------------------------------------

    @property
    def is_reconnecting(self) -> bool:
        """Whether the link was working until just now, and no attempt to reconnect has failed."""
        return not self._reconnected.is_set()

    async def wait_for_reconnection(self) -> None:
        """Wait while `is_reconnecting`, but not for so long that a terminal would give up."""
        await wait_for_event(self._reconnected, min(HOLD_S, self.timeout_s))

    def reason_to_refuse(self) -> str:
        """Return why a new payment cannot be sent now, or else "" (Q7)."""
        if self.problem and not self.is_connecting:
            return "the link to the acquirer is down"
        if self.payments_in_flight >= self.settings.max_in_flight:
            return "too many payments await the acquirer"
        return "" if self.breaker.admit(self._loop.time()) else "the acquirer is not responding"

    async def wait_until_up(self, timeout_s: float) -> bool:
        """Wait for the link to be signed on, and return whether it is."""
        return self._signed_on.is_set() or await wait_for_event(self._signed_on, timeout_s)

    async def exchange(self, request: Request, timeout_s: float) -> Response | None:
        """Send a request, and return its response, or None after a timeout or a disconnection."""
        if self._session is None:
            return None
        return await self._exchange_on(self._session, request, timeout_s)

    async def _exchange_on(
        self, session: Session, request: Request, timeout_s: float
    ) -> Response | None:
        """Do the work of `exchange` on one session."""
        identity = (MESSAGE_TYPE[request.kind], request.rrn)
        waiter: Waiter = self._loop.create_future()
        _, waiters = self._waiting.setdefault(identity, (request, []))
        waiters.append(waiter)
        spare_s = 0.0 if request.is_repeat else self.timeout_s - timeout_s

        def expire() -> None:
            """End the wait, unless it would end early for a repeat that cannot be sent."""
            nonlocal spare_s
            if self._session is None and spare_s > 0:
                timer.restart(spare_s)
                spare_s = 0.0
            else:
                finish(waiter, None)

        timer = AwakeTimer(timeout_s, expire)
        try:
            session.send(request, waiter)
            return await waiter
        finally:
            timer.cancel()
            session.release(waiter)
            waiters.remove(waiter)
            if not waiters:
                del self._waiting[identity]
                self._finished[identity] = None
                if len(self._finished) > REMEMBERED_REQUESTS:
                    self._finished.popitem(last=False)

    def deliver(self, response: Response) -> None:
        """Complete the request that a response answers. Raises `InvalidMessage`."""
        identity = (response.request_type, response.rrn)
        request, waiters = self._waiting.get(identity, (None, []))
        if request is None or all(waiter.done() for waiter in waiters):
            is_known = self._on_late_response(self, response)
            if not is_known and request is None and identity not in self._finished:
                # Its fields are the acquirer's text, so they are not logged.
                raise InvalidMessage("it answers no request of this node")
            self._count_and_log("late_responses", f"a late or duplicate response to {response.rrn}")
            return
        if response.code == APPROVED and response.amount_minor != request.amount_minor:
            if response.amount_minor:
                raise InvalidMessage(f"the response to {request!r} has another amount in field 4")
            if request.kind in ONLINE_KINDS:
                raise InvalidMessage(f"field 4 is missing or zero in the approval of {request!r}")
        for waiter in waiters:
            finish(waiter, response)

    def report_invalid(self, problem: str) -> None:
        """Count and log a message that was ignored."""
        self._ignored, self._ignored_at = problem, self._loop.time()
        self._count_and_log("invalid_messages", f"ignored a message: {problem}")

    def _count_and_log(self, counter: str, detail: str) -> None:
        """Count a message, and log it unless another of its kind was logged just before."""
        self.counts[counter] += 1
        if (now := self._loop.time()) >= self._next_log_at.get(counter, 0.0):
            self._next_log_at[counter] = now + LOG_INTERVAL_S
            self._log("acquirer-message", f"{self.settings.name}: {detail}")

    def record_payment(self, *, is_answered: bool, started_at: float = math.inf) -> None:
        """Update the circuit breaker with a payment's outcome, and log any change of its state.

        A timeout does not count if, since `started_at` on the event loop's clock, another payment
        was answered, or the connection was lost or replaced.
        """
        was_open, now = self.breaker.is_open, self._loop.time()
        if is_answered:
            self.breaker.record_response()
            self.addresses.record_answered_payment()
            self._stalled.clear()
            self._timeouts_count_from = max(self._timeouts_count_from, now)
        else:
            self.counts["timeouts"] += 1
            if started_at >= self._timeouts_count_from:
                self.breaker.record_timeout(now)
                if self.breaker.is_open and now >= self.addresses.may_replace_at:
                    self._stalled.set()
        if self.breaker.is_open != was_open:
            self.log("responding again" if was_open else "not responding: declining its payments")
