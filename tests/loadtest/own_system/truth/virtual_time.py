"""Runs threads and event loops in turn, on a clock that jumps over every wait.

A drill of a minute then costs only its CPU time, and a seed gives the same run on a busy machine.
Threads become greenlets. `install` changes the whole process for good, so only a child calls it.
"""

import asyncio
import heapq
import itertools
import queue
import threading
import time

import greenlet

_ITERATION_S = 5e-6  # so that a loop which polls the clock makes progress
_UNIX_AT_ZERO_S = 1_798_761_600.0


class _Scheduler:
    def __init__(self):
        self.now_s = 1000.0
        self._timers = []
        self._numbers = itertools.count()
        self.hub = greenlet.greenlet(self._run)

    def call_later(self, seconds, callback):
        heapq.heappush(self._timers, (self.now_s + seconds, next(self._numbers), callback))

    def suspend(self):
        """Let the others run. asyncio keeps its running loop for each real thread."""
        loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        self.hub.switch()
        asyncio._set_running_loop(loop)

    def _run(self):
        while True:
            at_s, _, callback = heapq.heappop(self._timers)
            self.now_s = max(self.now_s, at_s)
            callback()


_SCHEDULER = _Scheduler()
_LOOPS = []  # a job leaves its loop open, because its process would end


class _Lock:
    """A lock for one waiter. Every wait in `threading`, and so in `queue`, ends in such a lock."""

    def __init__(self):
        self._is_held = False
        self._resume = None

    def acquire(self, blocking=True, timeout=-1):
        if self._is_held and blocking:
            waiter = greenlet.getcurrent()

            def resume():
                if self._resume is resume:
                    self._resume = None
                    waiter.switch()

            self._resume = resume
            if timeout >= 0:
                _SCHEDULER.call_later(timeout, resume)
            _SCHEDULER.suspend()
        was_free, self._is_held = not self._is_held, True
        return was_free

    def release(self):
        self._is_held = False
        if self._resume:
            _SCHEDULER.call_later(0, self._resume)


class EventLoop(asyncio.BaseEventLoop):
    """An event loop without I/O, which is its own selector."""

    def __init__(self):
        super().__init__()
        _LOOPS.append(self)
        self._selector = self
        self._wakeup = _Lock()

    def select(self, timeout):
        _SCHEDULER.now_s += _ITERATION_S
        self._wakeup.acquire(timeout=-1 if timeout is None else timeout)

    def _process_events(self, events):
        pass

    def _write_to_self(self):
        self._wakeup.release()


def _sleep(seconds):
    _SCHEDULER.call_later(seconds + _ITERATION_S, greenlet.getcurrent().switch)
    _SCHEDULER.suspend()


def _start(thread):
    thread.ended = threading.Event()

    def run():
        thread.run()  # an exception ends the hub, and so reaches the test
        thread.ended.set()

    _SCHEDULER.call_later(0, greenlet.greenlet(run, _SCHEDULER.hub).switch)


def install():
    time.monotonic = threading._time = lambda: _SCHEDULER.now_s
    time.time = lambda: _UNIX_AT_ZERO_S + _SCHEDULER.now_s
    time.process_time = lambda: 0.0
    time.sleep = _sleep
    threading._allocate_lock = _Lock
    threading.Thread.start = _start
    threading.Thread.join = lambda thread, timeout=None: thread.ended.wait(timeout)
    queue.SimpleQueue = queue._PySimpleQueue
