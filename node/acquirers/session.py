"""One connection to an acquirer, from its sign-on to its end: echoes, sign-off and draining."""

import asyncio
from collections import deque
from typing import Final, Protocol

from coordinator.runtime.clocks import wait_for_event
from node.acquirers.liveness import Liveness
from node.acquirers.messages import (
    KEEP_ALIVE,
    MESSAGE_TYPE,
    NETWORK_KINDS,
    SIGN_OFF,
    Connection,
    InvalidMessage,
    Kind,
    Request,
    Response,
)
from node.acquirers.timers import awake_timeout
from node.ledger.services import APPROVED
from node.settings import Acquirer

REMEMBERED_ECHOES: Final = 256

Waiter = asyncio.Future[Response | None]


class SessionOwner(Protocol):
    """What a session needs from its link. Each call takes effect before the next message."""

    settings: Acquirer

    def build_network_request(self, kind: Kind) -> Request:
        """Build a sign-on or an echo with a new number."""

    def deliver(self, response: Response) -> None:
        """Complete the request that a response answers. Raises `InvalidMessage`."""

    def report_invalid(self, problem: str) -> None:
        """Count and log a message that was ignored."""

    def on_signed_on(self, session: Session) -> None:
        """Note that `session` can take requests."""

    def on_ended(self, session: Session, problem: str) -> None:
        """Note that `session` takes no more requests."""


class Session:
    """Signs on and watches a connection. `read` must run beside `keep_open`.

    A session that has *ended* takes no new requests. If it was ended in an orderly way,
    it stays open until the responses that are due have arrived or timed out.
    """

    def __init__(self, connection: Connection, address: str, owner: SessionOwner) -> None:
        settings = owner.settings
        self.address = address
        self.has_answered = False
        """Whether anything but a sign-off or a refused echo has followed the sign-on."""
        self.liveness = Liveness(settings.echo_ms / 1000, settings.timeout_ms / 1000)
        self.closed = asyncio.Event()
        self._connection = connection
        self._owner = owner
        self._sign_on = owner.build_network_request(Kind.SIGN_ON)
        self._sign_on_over = asyncio.Event()
        self._ended = asyncio.Event()
        self._echo_rrns: deque[str] = deque(maxlen=REMEMBERED_ECHOES)
        self._waiters: dict[Waiter, None] = {}  # ordered, for the simulator's sake
        self._ignored = ""  # why the latest message was ignored, if no response has followed it

    @property
    def has_ended(self) -> bool:
        """Whether the session takes no more requests."""
        return self._ended.is_set()

    async def sign_on(self, limit_s: float) -> bool:
        """Sign on, with a repeat after each timeout. Return False if `limit_s` passes first."""
        try:
            async with awake_timeout(limit_s):
                while not self._sign_on_over.is_set():
                    self._write(self._sign_on)
                    timeout_s = self._owner.settings.timeout_ms / 1000
                    # Slightly longer, so that no repeat coincides with the limit.
                    await wait_for_event(self._sign_on_over, 1.05 * timeout_s)
        except TimeoutError:
            if not self._sign_on_over.is_set():
                self.close(self._describe_silence("sign-on"))
                return False
        return True

    async def keep_open(self) -> None:
        """Send echoes until the session ends, and end it if nothing is answered."""
        liveness = self.liveness
        while not await wait_for_event(self._ended, liveness.tick_s):
            needs_echo = liveness.tick()
            if liveness.is_dead:
                self.close(self._describe_silence("echo"))
            elif needs_echo and not self.has_ended:
                echo = self._owner.build_network_request(Kind.ECHO)
                self._echo_rrns.append(echo.rrn)
                self._write(echo)

    def _describe_silence(self, request: str) -> str:
        """Say that a request had no response, and why any message that did arrive was ignored."""
        cause = f"; ignored a message: {self._ignored}" if self._ignored else ""
        return f"no response to the {request}{cause}"

    def send(self, request: Request, waiter: Waiter) -> None:
        """Send a request. `waiter` gets None if the connection closes before `release`."""
        self._waiters[waiter] = None
        if request.kind not in NETWORK_KINDS:
            self.liveness.record_request()
        self._write(request)

    def release(self, waiter: Waiter) -> None:
        """Forget a request that is over, and close an ended session after its last one."""
        del self._waiters[waiter]
        if self.has_ended and not self._waiters:
            self.close()

    def _write(self, request: Request) -> None:
        """Queue a request. One that cannot be sent stays unanswered, and costs no other."""
        try:
            self._connection.send(request)
        except InvalidMessage as problem:
            self._owner.report_invalid(f"{request!r} was not sent: {problem}")
        except OSError:
            self._connection.close()  # which ends `read`, with the connection's own error

    async def read(self) -> None:
        """Handle the received messages until the connection fails or is closed."""
        while not self.closed.is_set():
            try:
                self._handle(await self._connection.receive())
            except InvalidMessage as problem:
                self._ignored = str(problem)
                self._owner.report_invalid(self._ignored)
                await asyncio.sleep(0)  # a flood of them must not hold the event loop
            except OSError as problem:
                self.close(str(problem) or "the connection timed out")

    def _handle(self, response: Response) -> None:
        """Act on one message. Raises `InvalidMessage`."""
        if response is KEEP_ALIVE:
            self.has_answered = True
            self.liveness.record_keep_alive()
            return
        if response is SIGN_OFF:
            self.drain("the acquirer signed off")
            return
        is_network = response.request_type == MESSAGE_TYPE[Kind.ECHO]
        is_sign_on = is_network and response.rrn == self._sign_on.rrn
        if not is_network or (response.code == APPROVED and not is_sign_on):
            self.has_answered = True
        if is_sign_on:
            self._finish_sign_on(response.code)
        elif not is_network or response.rrn not in self._echo_rrns:
            self._owner.deliver(response)
        elif response.code != APPROVED:  # the acquirer may have forgotten the sign-on
            self.drain(f"the echo was refused with code {response.code}")
        self._ignored = ""
        self.liveness.record_response()

    def _finish_sign_on(self, code: str) -> None:
        """Act on the first response to the sign-on. Those to its repeats change nothing."""
        if self._sign_on_over.is_set():
            return
        self._sign_on_over.set()
        if code == APPROVED:
            self._owner.on_signed_on(self)
        else:
            self.close(f"the sign-on was refused with code {code}")

    def drain(self, problem: str) -> None:
        """End the session, but keep reading the responses that are due."""
        self._end(problem)
        if not self._waiters:
            self.close()

    def _end(self, problem: str) -> None:
        """Take no new requests, and tell the owner why, unless the session has already ended."""
        if not self.has_ended:
            self._sign_on_over.set()
            self._ended.set()
            self._owner.on_ended(self, problem)

    def close(self, problem: str = "the connection was closed") -> None:
        """Close the connection at once, and end the wait of its requests."""
        self._end(problem)
        if not self.closed.is_set():
            self.closed.set()
            self._connection.close()
            for waiter in self._waiters:
                finish(waiter, None)


def finish(waiter: Waiter, response: Response | None) -> None:
    """Give a waiter its response, unless it has one or was cancelled."""
    if not waiter.done():
        waiter.set_result(response)
