"""Calls a user's blocking client from the terminals' event loop.

Each connection has its own thread, because some libraries refuse a call from any other. A thread
cannot be stopped. After a timeout it is abandoned, and ends when its call returns.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import traceback
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from deploy.inputs.values import InputError
from loadtest.client.system import Outcome, Payment, System
from loadtest.load.system.file import check_outcome

MAX_HANGING: Final = 2_000
_LOGGED_PER_TYPE: Final = 3


class Reply(NamedTuple):
    """The end of one call. `outcome` is None if nothing was sent; `cause` says what went wrong."""

    outcome: Outcome | None
    cause: str = ""


@dataclass(frozen=True, slots=True)
class _Call:
    """One call of `pay` or `reverse`."""

    method: str
    payment: Payment
    reply: asyncio.Future[Reply]

    turn: threading.Lock
    """Taken by the thread before it sends, or by the loop at the timeout, whichever is first.

    A payment whose connection opens too late is thus never sent, and cannot follow its reversal.
    """

    def finish(self, reply: Reply | InputError) -> None:
        """Pass on the first reply, and ignore one after the timeout. Event loop only."""
        if self.reply.done():
            return
        if isinstance(reply, InputError):
            self.reply.set_exception(reply)
        else:
            self.reply.set_result(reply)

    def time_out(self) -> None:
        """End the wait for the thread. Event loop only."""
        is_unsent = self.turn.acquire(blocking=False)
        self.finish(Reply(None if is_unsent else Outcome.UNKNOWN, "timeout"))


_Calls = queue.SimpleQueue[_Call | None]
"""The queue of one connection's thread. None closes the connection."""


class ConnectionPool:
    """Opens as many connections as there are concurrent calls. Event loop only."""

    def __init__(self, system: type[System], path: Path, timeout_s: float) -> None:
        self._system = system
        self._path = path
        self._timeout_s = timeout_s
        self._idle: list[_Calls] = []
        self._closing: set[_Calls] = set()
        self._exceptions: Counter[str] = Counter()

    def warm_up(self) -> None:
        """Open one connection, so that the first payment need not wait for it."""
        self._idle.append(self._connect())

    async def call(self, method: str, payment: Payment) -> Reply:
        """Call `pay` or `reverse` within the timeout. Raises `InputError` for a faulty file."""
        loop = asyncio.get_running_loop()
        connection = self._idle.pop() if self._idle else self._connect()
        call = _Call(method, payment, loop.create_future(), threading.Lock())
        connection.put(call)
        timer = loop.call_later(self._timeout_s, call.time_out)
        try:
            reply = await call.reply
        except BaseException:
            call.time_out()  # the load was abandoned, so the payment must not be sent later
            self._close(connection)
            raise
        finally:
            timer.cancel()
        if reply.outcome in (Outcome.APPROVED, Outcome.DECLINED):
            self._idle.append(connection)
            return reply
        self._close(connection)
        # The idle connections lead to the same server. Each would cost a later payment its outcome.
        while self._idle and reply.cause != "timeout":
            self._close(self._idle.pop())
        return reply

    def _close(self, connection: _Calls) -> None:
        """Have a connection's thread end once it is free."""
        self._closing.add(connection)
        connection.put(None)

    def _connect(self) -> _Calls:
        """Start a connection's thread. Raises `InputError` if there are too many."""
        advice = "give your client library a timeout, or use fewer terminals"
        if len(self._closing) >= MAX_HANGING:
            raise InputError(f"{self._path}: {MAX_HANGING:,} calls have not returned; {advice}")
        calls = _Calls()
        try:
            threading.Thread(target=self._serve, args=(calls,), daemon=True).start()
        except RuntimeError as problem:
            raise InputError(f"{self._path}: cannot start another thread; {advice}") from problem
        return calls

    # --- on a connection's thread ----------------------------------------------------------------

    def _serve(self, calls: _Calls) -> None:
        """Connect, make each call, and close."""
        system: System | None = None
        try:
            system = self._system()
        except BaseException as problem:
            refusal = Reply(None, self._log(problem))
        while call := calls.get():
            if call.turn.acquire(blocking=False):
                reply = refusal if system is None else self._send(system, call)
                with suppress(RuntimeError):  # the loop has ended
                    call.reply.get_loop().call_soon_threadsafe(call.finish, reply)
        try:
            if system is not None:
                system.close()
        except BaseException as problem:
            self._log(problem)
        self._closing.discard(calls)

    def _send(self, system: System, call: _Call) -> Reply | InputError:
        """Run the user's method."""
        try:
            returned = getattr(system, call.method)(call.payment)
        except BaseException as problem:
            return Reply(Outcome.UNKNOWN, self._log(problem))
        try:
            return Reply(check_outcome(self._path, call.method, returned))
        except InputError as problem:
            return problem

    def _log(self, problem: BaseException) -> str:
        """Print the first exceptions of each type. Return only the type, as text may be secret."""
        name = type(problem).__name__
        self._exceptions[name] += 1
        if self._exceptions[name] <= _LOGGED_PER_TYPE:
            with suppress(Exception):  # a full disk must not end the thread
                traceback.print_exception(problem)
        return name
