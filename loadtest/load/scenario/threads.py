"""Makes each greenlet of a scenario look like a thread, as it does under Locust.

gevent's own patches would also turn threads into greenlets, which gRPC's asyncio cannot bear.
Here threads stay real, and only identity and waiting change. Python builds its conditions, events,
semaphores, barriers, queues and futures on one kind of lock, so replacing that covers them all.
"""

import _thread
import concurrent.futures.thread
import math
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from gevent import Greenlet, get_hub, getcurrent
from gevent.event import Event
from gevent.hub import sleep
from gevent.local import local

from loadtest.load.scenario.failures import BLOCKED_S, Blocked

_HUB: Final = get_hub()
_JOIN_POLL_S: Final = 0.001
_START: Final = threading.Thread.start
_JOIN: Final = threading.Thread.join
_IS_STARTING_THREAD: Final = ContextVar("is_starting_thread", default=False)


class _Lock:
    """A lock for both threads and greenlets. A greenlet that waits lets the others run.

    It passes to the longest waiter. A terminal runs on to its next request without a pause, so it
    would otherwise take the lock again every time.
    """

    def __init__(self) -> None:
        self._at_fork_reinit()

    def _at_fork_reinit(self) -> None:
        self._mutex = _thread.RLock()  # reentrant, because a finaliser may run at any point
        self._holder: object = None
        self._waiters: deque[tuple[object, Callable[[], object]]] = deque()

    def locked(self) -> bool:
        """Whether anyone holds the lock."""
        return self._holder is not None

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> bool:
        """Take the lock, and return whether that succeeded in time."""
        current = getcurrent()
        with self._mutex:
            if self._holder is None:
                self._holder = current
                return True
            if not blocking:
                return False
            limit_s = None if timeout == -1 else timeout
            # While a listener waits, nothing is sent, so a terminal in `pay` never lets go.
            may_deadlock = (
                limit_s is None and current is _HUB.parent and isinstance(self._holder, Greenlet)
            )
            wait, wake = _create_signal(BLOCKED_S if may_deadlock else limit_s)
            waiter = (current, wake)
            self._waiters.append(waiter)
        try:
            wait()
        except BaseException:
            if self._stop_waiting(waiter):
                self.release()
            raise
        has_lock = self._stop_waiting(waiter)
        if may_deadlock and not has_lock:
            raise Blocked(f"a listener waited for {BLOCKED_S} s for a lock")
        return has_lock

    def release(self) -> None:
        """Free the lock, or pass it on. Raises `RuntimeError` if nobody holds it."""
        with self._mutex:
            if self._holder is None:
                raise RuntimeError("release unlocked lock")
            if self._waiters:
                self._holder, wake = self._waiters.popleft()
                wake()
            else:
                self._holder = None

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()

    def _stop_waiting(self, waiter: tuple[object, Callable[[], object]]) -> bool:
        """Leave the queue, and return whether the lock has been passed to `waiter`."""
        with self._mutex:
            if waiter not in self._waiters:
                return True
            self._waiters.remove(waiter)
            return False


def patch_threading() -> None:
    """Change `threading` and `queue` for the whole process."""
    vars(threading).update(
        Lock=_Lock,
        _allocate_lock=_Lock,
        _CRLock=None,  # selects the RLock that is built on `_allocate_lock` and `get_ident`
        get_ident=_get_ident,
        local=local,
        _thread_local_info=local(),  # from Python 3.13, it keeps `current_thread()` alive
    )
    thread: Any = threading.Thread
    thread.start = _start
    thread.join = _join
    vars(queue).update(SimpleQueue=vars(queue)["_PySimpleQueue"])
    # `submit` holds this while it waits for other locks.
    vars(concurrent.futures.thread).update(_global_shutdown_lock=_Lock())
    # From Python 3.13, a child process fails an assertion if its greenlet has no thread object.
    os.register_at_fork(before=threading.current_thread)


def _can_yield() -> bool:
    current = getcurrent()
    return (current.parent is _HUB or current is _HUB.parent) and not _IS_STARTING_THREAD.get()


def _create_signal(limit_s: float | None) -> tuple[Callable[[], object], Callable[[], object]]:
    """Return a function with which the caller waits, and one with which any thread wakes it."""
    if _can_yield():
        event = Event()
        # Without a timer, gevent would take the wait for a thread to be a deadlock.
        wait = partial(event.wait, threading.TIMEOUT_MAX if limit_s is None else limit_s)
        return wait, partial(_HUB.loop.run_callback_threadsafe, event.set)
    lock = _thread.allocate_lock()
    lock.acquire()
    return partial(lock.acquire, timeout=-1 if limit_s is None else limit_s), lock.release


def _get_ident() -> int:
    current = getcurrent()
    return id(current) if isinstance(current, Greenlet) else _thread.get_ident()


def _start(thread: threading.Thread) -> None:
    """Start a thread without yielding, because the caller may be halfway through an import."""
    token = _IS_STARTING_THREAD.set(True)
    try:
        _START(thread)
    finally:
        _IS_STARTING_THREAD.reset(token)


def _join(thread: threading.Thread, timeout: float | None = None) -> None:
    if not _can_yield():
        _JOIN(thread, timeout)
        return
    deadline = time.monotonic() + (math.inf if timeout is None else timeout)
    _JOIN(thread, 0)  # raises if the thread cannot be joined
    while thread.is_alive() and time.monotonic() < deadline:
        sleep(_JOIN_POLL_S)
