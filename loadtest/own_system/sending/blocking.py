"""Measures for how long a user's coroutines keep the event loop from running.

A *step* is the run of a coroutine from one `await` that suspends it to the next. It blocks if its
thread sleeps, or if it computes for long. A step that only waited for a core does not count.
Nor does the garbage collector's work.
"""

import asyncio
import gc
import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final, Self

STUCK_S: Final = 10.0
"""A step is then interrupted, because not even a timeout can end the call."""

_GRACE_S: Final = 5.0
"""If it goes on this much longer, as a call into C may, only ending the process stops it."""

_LEAST_SLEEP_S: Final = 0.0005
_LEAST_CPU_S: Final = 0.02


class Stuck(BaseException):
    """Raised in a step that has lasted `STUCK_S`."""


class BlockingMeter:
    """Adds up the blocked time by method. Event loop only.

    `total_s` is that of all methods so far, and `stuck` names one that had to be interrupted.
    """

    def __init__(self) -> None:
        self.total_s = 0.0
        self.stuck = ""
        self._recent_ms: dict[str, float] = {}
        self._running = ""
        self._steps = 0
        self._gc_step = 0  # the latest step with a garbage collection
        self._gc_s = self._gc_began_s = 0.0

    def install(self) -> None:
        """Also watch the tasks that a method starts, and interrupt a step that is stuck."""
        loop = asyncio.get_running_loop()
        loop.set_task_factory(self._create_task)
        gc.callbacks.append(self._time_collection)
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGUSR2, self._interrupt)
            threading.Thread(target=self._guard, args=(loop,), daemon=True).start()

    def watch[T](self, method: str, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Return `work`, with its steps counted under the name `method`."""
        return _Watched(self, method, work)

    def take_ms(self) -> dict[str, float]:
        """Return the blocked time of each method since the previous call."""
        recent_ms, self._recent_ms = self._recent_ms, {}
        return {method: round(ms, 1) for method, ms in recent_ms.items()}

    def run_step[T](self, method: str, step: Callable[..., T], *arguments: object) -> T:
        """Run one step of a coroutine."""
        before = resource.getrusage(resource.RUSAGE_THREAD)
        began_s = time.monotonic()
        self._steps += 1
        self._running = method
        try:
            return step(*arguments)
        finally:
            self._running = ""
            if (took_s := time.monotonic() - began_s) >= _LEAST_SLEEP_S:
                after = resource.getrusage(resource.RUSAGE_THREAD)
                has_slept = after.ru_nvcsw > before.ru_nvcsw
                gc_s = self._gc_s if self._gc_step == self._steps else 0.0
                if has_slept or after.ru_utime - before.ru_utime - gc_s >= _LEAST_CPU_S:
                    self.total_s += took_s
                    self._recent_ms[method] = self._recent_ms.get(method, 0.0) + 1000 * took_s

    def _time_collection(self, phase: str, _: object) -> None:
        if not self._running:
            return
        if self._gc_step != self._steps:
            self._gc_step = self._steps
            self._gc_s = 0.0
        if phase == "start":
            self._gc_began_s = time.thread_time()
        else:
            self._gc_s += time.thread_time() - self._gc_began_s

    def _create_task(
        self, loop: asyncio.AbstractEventLoop, work: Any, /, **options: Any
    ) -> asyncio.Task[Any]:
        if self._running and asyncio.iscoroutine(work):
            work = self.watch(self._running, work)
        return asyncio.Task(work, loop=loop, **options)

    def _guard(self, loop: asyncio.AbstractEventLoop) -> None:
        """Signal a stuck step. Counting sleeps keeps a paused process from looking stuck."""
        step, sleeps = 0, 0
        while not loop.is_closed():
            time.sleep(STUCK_S / 10)
            sleeps = sleeps + 1 if self._running and self._steps == step else 0
            step = self._steps
            if sleeps >= 10:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)
            if sleeps * STUCK_S / 10 >= STUCK_S + _GRACE_S:
                try:  # not with `print`, whose lock the step may hold
                    os.write(2, f"{self._running} blocked the event loop for too long\n".encode())
                finally:
                    os._exit(1)

    def _interrupt(self, *_: object) -> None:
        if self._running:
            self.stuck = self._running
            raise Stuck


class _Watched[T](Coroutine[Any, Any, T], Generator[Any, Any, T]):
    """A coroutine whose steps run through a meter."""

    def __init__(self, meter: BlockingMeter, method: str, work: Coroutine[Any, Any, T]) -> None:
        self._meter = meter
        self._method = method
        self._work = work

    def __await__(self) -> Self:
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)  # libraries inspect the coroutines of their tasks

    def send(self, value: Any) -> Any:
        if self._meter.stuck:  # the run is ending, and each further call could be stuck as long
            return self.throw(Stuck())
        return self._meter.run_step(self._method, self._work.send, value)

    def throw(self, *problem: Any) -> Any:
        return self._meter.run_step(self._method, self._work.throw, *problem)

    def close(self) -> None:
        self._work.close()
