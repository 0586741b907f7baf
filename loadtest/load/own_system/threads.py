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
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from deploy.inputs.values import InputError
from loadtest.client.system import Outcome, Payment, System
from loadtest.load.own_system.file import check_reply, create_instance

ADVICE: Final = "give your client library a timeout, or use fewer terminals"
_LOGGED_PER_TYPE: Final = 3
_AT_ONCE: Final = nullcontext()

_T = TypeVar("_T")


class CallResult(NamedTuple):
    """The end of one call. `outcome` is None if nothing was sent; `cause` says what went wrong."""

    outcome: Outcome | None
    cause: str = ""
    reference: str = ""
    note: str = ""


NO_REPLY: Final = CallResult(Outcome.UNKNOWN, "timeout")


class UserCode:
    """The class in a user's file. Its methods run on the connections' threads."""

    def __init__(self, system: type[System], path: Path) -> None:
        self.system = system
        self.path = path
        self._exceptions: Counter[str] = Counter()

    def send(self, instance: System, method: str, payment: Payment) -> CallResult | InputError:
        """Run one of the user's methods."""
        try:
            returned = getattr(instance, method)(payment)
        except BaseException as problem:
            return CallResult(Outcome.UNKNOWN, self.log(problem))
        try:
            reply = check_reply(self.path, method, returned)
        except InputError as problem:
            return problem
        return CallResult(reply.outcome, "", reply.reference, reply.note)

    def log(self, problem: BaseException) -> str:
        """Print the first exceptions of each type. Return only the type, as text may be secret."""
        name = type(problem).__name__
        self._exceptions[name] += 1
        if self._exceptions[name] <= _LOGGED_PER_TYPE:
            with suppress(Exception):  # a full disk must not end the thread
                text = "".join(traceback.format_exception(problem))
                # One write, so that the threads' tracebacks are not interleaved.
                sys.stderr.write(f"{time.strftime('%H:%M:%S')} {text}")
        # An `__init__` that failed may hold a socket, and the load collects garbage only rarely.
        traceback.clear_frames(problem.__traceback__)
        return name


class Gate:
    """Starts the calls of two connections together, and notes whether they have overlapped.

    The second to be handed to a connection starts `offset_s` later. If the other has not come
    `within_s`, a call goes ahead alone.
    """

    def __init__(self, offset_s: float, within_s: float) -> None:
        self.within_s = within_s
        self.has_overlapped = False
        self._offsets_s = [offset_s, 0.0]
        self._barrier = threading.Barrier(2, timeout=within_s)
        self._running: set[int] = set()

    def abort(self) -> None:
        """Let a call go ahead, because the other has no connection."""
        self._barrier.abort()

    def take_offset_s(self) -> float:
        """Return the delay of the next call. Event loop only."""
        return self._offsets_s.pop()

    @contextmanager
    def passing(self, offset_s: float) -> Iterator[None]:
        """Wait for the other call, and then run the block. Runs on a connection's thread."""
        with suppress(threading.BrokenBarrierError):
            self._barrier.wait()
        if offset_s:
            time.sleep(offset_s)
        self._running.add(threading.get_ident())
        if len(self._running) > 1:
            self.has_overlapped = True
        try:
            yield
        finally:
            self._running.discard(threading.get_ident())


class _Call(NamedTuple):
    method: str
    payment: Payment
    result: asyncio.Future[CallResult]
    start: AbstractContextManager[None]


class Connection:
    """One instance of the user's class, on a thread of its own. Raises `InputError`.

    `on_opened` gets the type of the exception if `__init__` raised one, and otherwise "".
    `on_closed` follows only a successful start. Both run on the event loop.
    """

    def __init__(
        self,
        code: UserCode,
        terminal: int | None,
        on_opened: Callable[[str], None],
        on_closed: Callable[[], None],
    ) -> None:
        self._code = code
        self._loop = asyncio.get_running_loop()
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        arguments = terminal, on_opened, on_closed
        try:
            threading.Thread(target=self._serve, args=arguments, daemon=True).start()
        except RuntimeError as problem:
            raise InputError(f"{code.path}: cannot start another thread; {ADVICE}") from problem

    async def call(
        self, method: str, payment: Payment, within_s: float, gate: Gate | None = None
    ) -> CallResult:
        """Run a method, or return `NO_REPLY`. Raises `InputError` for a faulty file."""
        result: asyncio.Future[CallResult] = self._loop.create_future()
        start = gate.passing(gate.take_offset_s()) if gate else _AT_ONCE
        self._calls.put(_Call(method, payment, result, start))
        within_s += gate.within_s if gate else 0.0
        timer = self._loop.call_later(within_s, _finish, result, NO_REPLY)
        try:
            return await result
        finally:
            timer.cancel()

    def close(self) -> None:
        """Have the thread close its instance and end, once it is free."""
        self._calls.put(None)

    def _serve(
        self, terminal: int | None, on_opened: Callable[[str], None], on_closed: Callable[[], None]
    ) -> None:
        """Connect, make each call, and close. Runs on the thread."""
        code = self._code
        try:
            instance = create_instance(code.system, terminal)
        except BaseException as problem:
            self._call_on_loop(on_opened, code.log(problem))
            return
        self._call_on_loop(on_opened, "")
        while call := self._calls.get():
            with call.start:
                if call.result.done():  # this thread was starved until the timeout
                    continue
                result = code.send(instance, call.method, call.payment)
            self._call_on_loop(_finish, call.result, result)
        try:
            instance.close()
        except BaseException as problem:
            code.log(problem)
        self._call_on_loop(on_closed)

    def _call_on_loop(self, call: Callable[..., None], *args: object) -> None:
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(call, *args)


def call_on_thread(function: Callable[..., _T], *arguments: object) -> _T:
    """Run a function on a new thread, and wait for its result."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


def _finish(future: asyncio.Future[CallResult], result: CallResult | InputError) -> None:
    """Pass on a call's first result, and ignore one after the timeout."""
    if future.done():
        return
    if isinstance(result, InputError):
        future.set_exception(result)
    else:
        future.set_result(result)
