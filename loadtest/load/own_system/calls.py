"""One call of a user's method, whether a thread or a task makes it."""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec

from deploy.inputs.values import InputError
from loadtest.client.system import Outcome, Payment, System
from loadtest.evidence.usage import BLOCKING_REMEDY
from loadtest.load.own_system.blocking import STUCK_S, BlockingMeter
from loadtest.load.own_system.file import check_reply

ADVICE: Final = "give your client library a timeout, or use fewer terminals"
_LOGGED_PER_TYPE: Final = 3
_CAN_SUSPEND: Final = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR | inspect.CO_GENERATOR


class CallResult(NamedTuple):
    """The end of one call. `outcome` is None if nothing was sent; `cause` says what went wrong."""

    outcome: Outcome | None
    cause: str = ""
    reference: str = ""
    note: str = ""


APPROVED: Final = CallResult(Outcome.APPROVED)
NO_REPLY: Final = CallResult(Outcome.UNKNOWN, "timeout")


class UserCode:
    """The class in a user's file. Any thread may use it."""

    def __init__(self, system: type[System], path: Path) -> None:
        self.system = system
        self.path = path
        self.blocking = BlockingMeter()
        self._exceptions: Counter[str] = Counter()

    def to_result(self, method: str, returned: object) -> CallResult | InputError:
        """Interpret what one of the user's methods has returned."""
        if returned is APPROVED.outcome:
            return APPROVED
        try:
            reply = check_reply(self.path, method, returned)
        except InputError as problem:
            return problem
        return CallResult(reply.outcome, "", reply.reference, reply.note)

    def check_not_stuck(self) -> None:
        """Raise `InputError` if a method had to be interrupted."""
        if method := self.blocking.stuck:
            raise InputError(
                f"{self.path}: {method} blocked the event loop for {STUCK_S:g} s; {BLOCKING_REMEDY}"
            )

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
        for frame, _ in traceback.walk_tb(problem.__traceback__):
            # Clearing would end a task that has only passed the exception on.
            if not frame.f_code.co_flags & _CAN_SUSPEND:
                with suppress(RuntimeError):  # it is still running
                    frame.clear()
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
        self._is_open = asyncio.Event()
        self._running: list[None] = []  # threads can change a list safely, unlike a count

    def abort(self) -> None:
        """Let a call go ahead, because the other has no connection. Event loop only."""
        self._barrier.abort()
        self._is_open.set()

    def take_offset_s(self) -> float:
        """Return the delay of the next call. Event loop only."""
        offset_s = self._offsets_s.pop()
        if not self._offsets_s:
            self._is_open.set()
        return offset_s

    def wait_on_thread(self, offset_s: float) -> None:
        """Block until it is this call's time."""
        with suppress(threading.BrokenBarrierError):
            self._barrier.wait()
        if offset_s:
            time.sleep(offset_s)

    async def wait_in_task(self, offset_s: float) -> None:
        """Wait until it is this call's time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self.within_s):
                await self._is_open.wait()
        await asyncio.sleep(offset_s)

    @contextmanager
    def passing(self) -> Iterator[None]:
        """Count a call as running within the block."""
        self._running.append(None)
        if len(self._running) > 1:
            self.has_overlapped = True
        try:
            yield
        finally:
            self._running.pop()


class Call(msgspec.Struct, eq=False):
    """A call for a connection to make. `on_result` may run on any thread, and after the timeout.

    On a thread, `on_result` may return a call that it has reserved. Unless the thread is given
    another call first, it makes that one at `due_s`, if `confirm` agrees.
    """

    method: str
    payment: Payment
    on_result: Callable[[CallResult | InputError], Call | None]
    gate: Gate | None = None
    offset_s: float = 0.0
    due_s: float = 0.0
    confirm: Callable[[Connection], bool] | None = None


class Connection(Protocol):
    """One instance of the user's class. Event loop only.

    It is created with two callbacks, which run on the event loop. `on_opened` gets the type of the
    exception if connecting raised one, and otherwise "". `on_closed` follows only the latter.
    """

    def start(self, call: Call) -> None:
        """Begin a call. The previous one must have ended."""

    def close(self) -> None:
        """Close the instance as soon as possible. A call that has not begun is never made."""
