"""Calls a user's blocking client from the terminals' event loop.

Each connection has its own thread, because some libraries refuse a call from any other. A thread
cannot be stopped. After a timeout it is abandoned, and ends when its call returns.
"""

from __future__ import annotations

import asyncio
import queue
import sys
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from deploy.inputs.values import InputError
from loadtest.client.system import Outcome, Payment, System
from loadtest.load.own_system.file import check_outcome

MAX_HANGING: Final = 10_000
_MAX_IDLE_S: Final = 1.0  # servers close idle connections after as little as two seconds
_WARM_UP_S: Final = 60.0
_CLOSE_S: Final = 2.0
_POLL_INTERVAL_S: Final = 0.01
_LOGGED_PER_TYPE: Final = 3
_ADVICE: Final = "give your client library a timeout, or use fewer terminals"


class Reply(NamedTuple):
    """The end of one call. `outcome` is None if nothing was sent; `cause` says what went wrong."""

    outcome: Outcome | None
    cause: str = ""


_NOT_CONNECTED: Final = Reply(None, "timeout")
_NO_REPLY: Final = Reply(Outcome.UNKNOWN, "timeout")

_Connection = queue.SimpleQueue[tuple[str, Payment, asyncio.Future[Reply]] | None]
"""The calls for one connection's thread: method, argument and result. None closes it."""


class ConnectionPool:
    """Opens as many connections as there are concurrent calls. Event loop only.

    Connecting and replying each get `timeout_s`. A payment is handed only to a connection that is
    already open, so one that opens too late cannot send a payment after its reversal.
    """

    def __init__(self, system: type[System], path: Path, timeout_s: float) -> None:
        self._system = system
        self._path = path
        self._timeout_s = timeout_s
        self._idle: deque[tuple[_Connection, float]] = deque()  # with the time of the last use
        self._abandoned: set[_Connection] = set()
        self._exceptions: Counter[str] = Counter()

    async def warm_up(self) -> None:
        """Open one connection, so that the first payment need not wait for it."""
        if not isinstance(connection := await self._connect(_WARM_UP_S), Reply):
            self._release(connection)

    async def call(self, method: str, payment: Payment) -> Reply:
        """Call `pay` or `reverse`. Raises `InputError` for a faulty file."""
        connection = self._take_idle() or await self._connect(self._timeout_s)
        if isinstance(connection, Reply):
            return connection
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        connection.put((method, payment, future))
        try:
            reply = await _wait_for(future, self._timeout_s, _NO_REPLY)
        except BaseException:
            self._close(connection)
            raise
        if reply.outcome is not Outcome.UNKNOWN:
            self._release(connection)
            return reply
        self._close(connection)
        if reply is not _NO_REPLY:
            # They lead to the same server, and each would cost a later payment its outcome.
            self._close_idle()
        return reply

    async def close(self) -> None:
        """Close the idle connections, and wait briefly for all threads to end."""
        until_s = time.monotonic() + _CLOSE_S
        while (self._idle or self._abandoned) and time.monotonic() < until_s:
            self._close_idle()
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _take_idle(self) -> _Connection | None:
        """Return the connection that has been idle longest, so that none goes stale.

        If they go stale anyway, there are too many.
        """
        while len(self._idle) > 1 and self._idle[0][1] < time.monotonic() - _MAX_IDLE_S:
            self._close(self._idle.popleft()[0])
        return self._idle.popleft()[0] if self._idle else None

    def _release(self, connection: _Connection) -> None:
        """Keep an open connection for a later call."""
        self._abandoned.discard(connection)
        self._idle.append((connection, time.monotonic()))

    def _close(self, connection: _Connection) -> None:
        """Have a connection's thread end once it is free."""
        self._abandoned.add(connection)
        connection.put(None)

    def _close_idle(self) -> None:
        """Close every idle connection."""
        while self._idle:
            self._close(self._idle.pop()[0])

    async def _connect(self, within_s: float) -> _Connection | Reply:
        """Return a new connection, or why there is none. One that opens later becomes idle."""
        if len(self._abandoned) >= MAX_HANGING:
            raise InputError(f"{self._path}: {MAX_HANGING:,} calls have not returned; {_ADVICE}")
        loop, connection = asyncio.get_running_loop(), _Connection()
        future: asyncio.Future[_Connection | Reply] = loop.create_future()

        def on_opened(failure: Reply | None) -> None:
            """Hand the connection to its caller if that is still waiting, or else to the pool."""
            if not future.done():
                future.set_result(failure or connection)
            elif failure:
                self._abandoned.discard(connection)
            else:
                self._release(connection)

        try:
            threading.Thread(
                target=self._serve, args=(loop, connection, on_opened), daemon=True
            ).start()
        except RuntimeError as problem:
            raise InputError(f"{self._path}: cannot start another thread; {_ADVICE}") from problem

        def give_up() -> None:
            """Stop waiting for the connection."""
            if not future.done():
                self._abandoned.add(connection)
                future.set_result(_NOT_CONNECTED)

        timer = loop.call_later(within_s, give_up)
        try:
            return await future
        finally:
            timer.cancel()

    # --- on a connection's thread ----------------------------------------------------------------

    def _serve(
        self,
        loop: asyncio.AbstractEventLoop,
        connection: _Connection,
        on_opened: Callable[[Reply | None], None],
    ) -> None:
        """Connect, make each call, and close."""
        try:
            system = self._system()
        except BaseException as problem:
            _call_on_loop(loop, on_opened, Reply(None, self._log(problem)))
            return
        _call_on_loop(loop, on_opened, None)
        while call := connection.get():
            method, payment, future = call
            if not future.done():  # otherwise this thread was starved until the timeout
                _call_on_loop(loop, _finish, future, self._send(system, method, payment))
        try:
            system.close()
        except BaseException as problem:
            self._log(problem)
        self._abandoned.discard(connection)

    def _send(self, system: System, method: str, payment: Payment) -> Reply | InputError:
        """Run the user's method."""
        try:
            returned = getattr(system, method)(payment)
        except BaseException as problem:
            return Reply(Outcome.UNKNOWN, self._log(problem))
        try:
            return Reply(check_outcome(self._path, method, returned))
        except InputError as problem:
            return problem

    def _log(self, problem: BaseException) -> str:
        """Print the first exceptions of each type. Return only the type, as text may be secret."""
        name = type(problem).__name__
        self._exceptions[name] += 1
        if self._exceptions[name] <= _LOGGED_PER_TYPE:
            with suppress(Exception):  # a full disk must not end the thread
                text = "".join(traceback.format_exception(problem))
                # One write, so that the threads' tracebacks are not interleaved.
                sys.stderr.write(f"{time.strftime('%H:%M:%S')} {text}")
        return name


def _call_on_loop(
    loop: asyncio.AbstractEventLoop, call: Callable[..., None], *args: object
) -> None:
    """Schedule a call from another thread, unless the loop has ended."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *args)


def _finish(future: asyncio.Future[Reply], reply: Reply | InputError) -> None:
    """Pass on a call's first reply, and ignore one after the timeout."""
    if future.done():
        return
    if isinstance(reply, InputError):
        future.set_exception(reply)
    else:
        future.set_result(reply)


async def _wait_for(future: asyncio.Future[Reply], within_s: float, default: Reply) -> Reply:
    """Return the future's reply, or `default` after `within_s`."""
    timer = future.get_loop().call_later(within_s, _finish, future, default)
    try:
        return await future
    finally:
        timer.cancel()
