"""One acquirer's connection: sign-on, echo, reconnection, and matching responses to requests."""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable
from itertools import count
from typing import Final

from node.acquirers.messages import (
    MESSAGE_TYPE,
    Connect,
    Connection,
    InvalidMessage,
    Kind,
    Request,
    Response,
)
from node.acquirers.policy import CircuitBreaker
from node.ledger.services import APPROVED
from node.settings import Acquirer

RECONNECT_S: Final = (0.05, 0.1, 0.2, 0.5, 1.0)
"""Delays after consecutive failed or short-lived connections; the last one repeats."""

REMEMBERED_REQUESTS: Final = 4096
"""How many finished requests a link remembers, to tell late responses from unsolicited ones."""

LOG_INTERVAL_S: Final = 1.0
"""At most one invalid message is logged per interval. All are counted."""

CONNECTING: Final = "connecting"
"""A link's problem until its first attempt has ended. Payments wait for that attempt."""

Log = Callable[[str, str], None]
_RequestId = tuple[str, str]
_Waiter = asyncio.Future[Response | None]


class Link:
    """Keeps one acquirer signed on while `run` runs, and exchanges messages with it.

    `on_late_response` gets each response that no request awaits, and returns whether it knows the
    payment.
    """

    def __init__(
        self,
        settings: Acquirer,
        connect: Connect,
        log: Log,
        clock_ms: Callable[[], int],
        on_late_response: Callable[[Link, Response], bool],
    ) -> None:
        self.settings = settings
        self.timeout_s = settings.timeout_ms / 1000
        self.breaker = CircuitBreaker()
        self.counts: Counter[str] = Counter()
        """Totals since the start, by the name of their field in `AcquirerStatus`."""
        self.payments_in_flight = 0
        self.problem = CONNECTING
        """Why the link is down; empty while it is signed on."""
        self._on_late_response = on_late_response
        self._loop = asyncio.get_running_loop()
        self._connect = connect
        self._log = log
        self._clock_ms = clock_ms
        self._connection: Connection | None = None
        self._signed_on = asyncio.Event()
        self._waiting: dict[_RequestId, tuple[Request, list[_Waiter]]] = {}
        self._finished: OrderedDict[_RequestId, None] = OrderedDict()
        self._network_requests = count(1)
        self._next_log_at = 0.0

    async def run(self) -> None:
        """Connect, sign on and send echoes, and start again after any failure, until cancelled."""
        failures = 0
        while True:
            started = self._loop.time()
            try:
                async with asyncio.timeout(self.timeout_s):
                    connection = await self._connect()
                await self._serve(connection)
            except OSError as problem:  # includes TimeoutError
                was_stable = not self.problem and self._loop.time() - started >= RECONNECT_S[-1]
                failures = 0 if was_stable else failures + 1
                self._mark_down(str(problem) or "the connection timed out")
            await asyncio.sleep(RECONNECT_S[min(failures, len(RECONNECT_S) - 1)])

    async def _serve(self, connection: Connection) -> None:
        """Use one connection until it fails, and raise the `OSError` that says why."""
        self._connection = connection
        reading = asyncio.create_task(self._read(connection))
        checking = asyncio.create_task(self._sign_on_and_echo())
        try:
            await asyncio.wait((reading, checking), return_when=asyncio.FIRST_COMPLETED)
            raise (reading if reading.done() else checking).result()
        finally:
            reading.cancel()
            checking.cancel()
            self._connection = None
            self._signed_on.clear()
            connection.close()
            for _, waiters in self._waiting.values():
                for waiter in waiters:
                    _finish(waiter, None)

    async def _sign_on_and_echo(self) -> OSError:
        """Sign on, then send echoes. Return the reason once one of them fails."""
        kind = Kind.SIGN_ON
        while True:
            request = Request(kind, f"{next(self._network_requests):012d}", self._clock_ms())
            response = await self._send_and_wait(request, self.timeout_s)
            name = "sign-on" if kind is Kind.SIGN_ON else "echo"
            if response is None:
                return ConnectionError(f"no response to the {name}")
            if response.code != APPROVED:
                return ConnectionError(f"the {name} was refused with code {response.code}")
            if kind is Kind.SIGN_ON:
                self.problem, kind = "", Kind.ECHO
                self._signed_on.set()
                self.log("signed on")
            await asyncio.sleep(self.settings.echo_ms / 1000)

    def _mark_down(self, problem: str) -> None:
        """Record why the link is down, and log each change of the reason."""
        if problem != self.problem:
            self.problem = problem
            self.log(f"down: {problem}")

    def log(self, detail: str) -> None:
        """Log an event about this acquirer."""
        self._log("acquirer", f"{self.settings.name}: {detail}")

    def reason_to_refuse(self) -> str:
        """Return why a new payment cannot be sent now, or else "" (Q7)."""
        if self.problem not in ("", CONNECTING):
            return "the link to the acquirer is down"
        if self.payments_in_flight >= self.settings.max_in_flight:
            return "too many payments await the acquirer"
        return "" if self.breaker.admit(self._loop.time()) else "the acquirer is not responding"

    async def wait_until_up(self, timeout_s: float) -> bool:
        """Wait for the link to be signed on, and return whether it is."""
        if not self._signed_on.is_set():
            try:
                async with asyncio.timeout(timeout_s):
                    await self._signed_on.wait()
            except TimeoutError:
                return False
        return True

    async def exchange(self, request: Request, timeout_s: float) -> Response | None:
        """Send a request, and return its response, or None after a timeout or a disconnection."""
        if not self._signed_on.is_set():
            return None
        return await self._send_and_wait(request, timeout_s)

    async def _send_and_wait(self, request: Request, timeout_s: float) -> Response | None:
        """Send a request on the current connection, and wait for the response."""
        if self._connection is None:
            return None
        identity = (MESSAGE_TYPE[request.kind], request.rrn)
        waiter: _Waiter = self._loop.create_future()
        _, waiters = self._waiting.setdefault(identity, (request, []))
        waiters.append(waiter)
        timer = self._loop.call_later(timeout_s, _finish, waiter, None)
        try:
            try:
                self._connection.send(request)
            except OSError:
                self._connection.close()  # which ends `_read`, and with it this wait
            return await waiter
        finally:
            timer.cancel()
            waiters.remove(waiter)
            if not waiters:
                del self._waiting[identity]
                self._finished[identity] = None
                if len(self._finished) > REMEMBERED_REQUESTS:
                    self._finished.popitem(last=False)

    async def _read(self, connection: Connection) -> OSError:
        """Pass each response to the request that awaits it. Return the error that ends this."""
        while True:
            try:
                self._deliver(await connection.receive())
            except InvalidMessage as problem:
                self._report_invalid(str(problem))
                await asyncio.sleep(0)  # a flood of them must not hold the event loop
            except OSError as problem:
                return problem

    def _deliver(self, response: Response) -> None:
        """Complete the request that a response answers. Raises `InvalidMessage`."""
        identity = (response.request_type, response.rrn)
        request, waiters = self._waiting.get(identity, (None, []))
        if request is None or all(waiter.done() for waiter in waiters):
            is_known = self._on_late_response(self, response)
            if not is_known and request is None and identity not in self._finished:
                # Its fields are the acquirer's text, so they are not logged.
                raise InvalidMessage("a response to no request of this node")
            self.counts["late_responses"] += 1
            self._log_sparingly(f"a late or duplicate response to {response.rrn}")
        elif response.code == APPROVED and response.amount_minor != request.amount_minor:
            raise InvalidMessage(f"the response to {request!r} has another amount")
        else:
            for waiter in waiters:
                _finish(waiter, response)

    def _report_invalid(self, problem: str) -> None:
        """Count and log a message that was ignored."""
        self.counts["invalid_messages"] += 1
        self._log_sparingly(f"ignored a message: {problem}")

    def _log_sparingly(self, detail: str) -> None:
        """Log a line about a received message, unless another was logged just before."""
        if (now := self._loop.time()) >= self._next_log_at:
            self._next_log_at = now + LOG_INTERVAL_S
            self._log("acquirer-message", f"{self.settings.name}: {detail}")

    def record_payment(self, *, is_answered: bool) -> None:
        """Update the circuit breaker with a payment's outcome, and log any change of its state."""
        was_open = self.breaker.is_open
        if is_answered:
            self.breaker.record_response()
        else:
            self.counts["timeouts"] += 1
            self.breaker.record_timeout(self._loop.time())
        if self.breaker.is_open != was_open:
            self.log("responding again" if was_open else "not responding: declining its payments")


def _finish(waiter: _Waiter, response: Response | None) -> None:
    """Give a waiter its response, unless it has one or was cancelled."""
    if not waiter.done():
        waiter.set_result(response)
