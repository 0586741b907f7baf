"""Virtual time, seeded randomness and an asyncio event loop per simulated process.

All time comes from `Timeline` and all randomness from `SeededRandom`, so a seed determines every
event. Equal trace hashes confirm that.

`VirtualLoop` supports callbacks, timers, futures, tasks and executors. A killed process runs
nothing further. A paused one runs its backlog in order when it resumes.
"""

import asyncio
import hashlib
import inspect
import random
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Executor, Future
from contextvars import Context, copy_context
from functools import partial
from heapq import heappop, heappush
from typing import Any, Final, Unpack

import msgspec

THREAD_MS = (0.05, 2.0)
"""Min and max duration of an executor job."""


_NEW = inspect.CORO_CREATED

_TRACE_BATCH: Final = 256
"""Times and notes are hashed in batches of about this many, which is several times cheaper."""


class Event(msgspec.Struct):
    """A cancellable callback scheduled in virtual time."""

    run: Callable[[], None]
    loop: VirtualLoop | None = None  # asyncio's running loop meanwhile
    is_dropped: bool = False

    def cancel(self) -> None:
        """Cancel the callback. Has no effect if it has already run."""
        self.is_dropped = True


class _Handle(msgspec.Struct, eq=False):
    """A process's scheduled callback: both an event of the timeline and asyncio's handle for it.

    Most events are of this kind, and asyncio's own handles cost several times as much.
    """

    loop: VirtualLoop
    callback: Callable[..., object] | None
    args: tuple[object, ...]
    context: Context
    due_s: float | None = None  # set for a timer
    is_dropped: bool = False

    def run(self) -> None:
        """Run the callback, or hold it back while the process is paused."""
        loop, callback = self.loop, self.callback
        if callback is None or not loop.alive:
            return
        if loop.paused:
            loop.enter(self.run)  # it may be cancelled meanwhile
            return
        try:
            if self.args:
                self.context.run(callback, *self.args)
            else:
                self.context.run(callback)  # the usual case, and much cheaper without the star
        except SystemExit, KeyboardInterrupt:
            raise
        except BaseException as problem:
            message = f"Exception in callback {getattr(callback, '__qualname__', callback)}"
            loop.call_exception_handler({"message": message, "exception": problem})

    def cancel(self) -> None:
        """Cancel the callback. Has no effect if it has already run."""
        self.callback = None
        self.args = ()
        # The garbage collector may cancel a dead process's timer, which must not change the trace.
        if self.due_s is not None and self.loop.alive:
            self.is_dropped = True

    def cancelled(self) -> bool:
        """Whether `cancel` was called."""
        return self.callback is None

    def when(self) -> float | None:
        """Return when a timer is due, on its process's clock."""
        return self.due_s


class Timeline:
    """The simulation's event queue and virtual clock. Only `run` advances `now` (ms)."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        """How many events have happened."""
        self._heap: list[tuple[float, int, Event | _Handle]] = []
        self.ready: deque[Event | _Handle] = deque()
        """The events that were scheduled for this instant, during it."""
        self._order = 0
        self._halted = False
        self._failure: Exception | None = None
        self._trace = hashlib.blake2b(digest_size=16)
        self._unhashed: list[object] = []

    def at(self, when_ms: float, run: Callable[[], None]) -> Event:
        """Schedule a callback at a virtual time, or now if that time has passed.

        Ties run in FIFO order.
        """
        event = Event(run)
        self.schedule(when_ms, event)
        return event

    def after(self, ms: float, run: Callable[[], None]) -> Event:
        """Schedule a callback after a delay in virtual milliseconds."""
        event = Event(run)
        self.schedule(self.now + ms, event)
        return event

    def schedule(self, when_ms: float, event: Event | _Handle) -> None:
        """Queue an existing event, as `at` does."""
        if when_ms <= self.now:
            self.ready.append(event)
        else:
            self._order += 1
            heappush(self._heap, (when_ms, self._order, event))

    def run(self, until_ms: float) -> None:
        """Run all events due by `until_ms` and advance `now` to that time.

        An exception, `halt` or `fail` stops early and leaves `now` at the current event.
        """
        heap, ready = self._heap, self.ready
        outer: asyncio.AbstractEventLoop | None = asyncio._get_running_loop()
        running = outer
        # From Python 3.15, a thread has only one current task, whichever loop it belongs to.
        caller = asyncio.current_task(outer) if outer else None
        if caller:
            asyncio._leave_task(caller.get_loop(), caller)
        try:
            while self.now <= until_ms and not self._halted:
                if heap and heap[0][0] <= (self.now if ready else until_ms):
                    when, _, event = heappop(heap)
                elif ready:
                    when, event = self.now, ready.popleft()
                else:
                    break
                if event.is_dropped:
                    continue
                self.now = when
                self.events += 1
                self._unhashed.append(when)
                if event.loop is not running:
                    running = event.loop
                    asyncio._set_running_loop(running)
                event.run()
        finally:
            asyncio._set_running_loop(outer)
            if caller:
                asyncio._enter_task(caller.get_loop(), caller)
        if self._failure is not None:
            raise self._failure
        if not self._halted:
            self.now = max(self.now, until_ms)

    def halt(self) -> None:
        """Stop running events permanently."""
        self._halted = True

    def fail(self, failure: Exception) -> None:
        """Halt the simulation with an error; `Timeline.run` raises the first one reported."""
        self._failure = self._failure or failure
        self.halt()

    def note(self, *facts: str | int | bytes) -> None:
        """Add facts to the hash that shows whether two simulations ran identically."""
        self._unhashed.append(facts)
        if len(self._unhashed) >= _TRACE_BATCH:
            self._trace.update(msgspec.msgpack.encode(self._unhashed))
            self._unhashed.clear()

    @property
    def trace(self) -> str:
        """The hash of all events so far, in hexadecimal. Identical runs have equal hashes."""
        trace = self._trace.copy()  # so that reading it does not end a batch
        trace.update(msgspec.msgpack.encode(self._unhashed))
        return trace.hexdigest()


class SeededRandom:
    """Derives an independent random number generator per purpose from one seed.

    Removing a fault therefore changes the rest of a run as little as possible, which helps
    shrinking.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self._streams: dict[str, random.Random] = {}

    def of(self, purpose: str) -> random.Random:
        """Return the seeded random number generator for one named use, creating it if needed."""
        stream = self._streams.get(purpose)
        if stream is None:
            stream = self._streams[purpose] = random.Random(f"{self.seed}/{purpose}")
        return stream


class UnhandledError(Exception):
    """The code under test raised an exception that nothing caught."""


def _close_unstarted(coroutine: object) -> None:
    """Close an unstarted coroutine and those passed to it, to avoid "never awaited" warnings."""
    if inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) == _NEW:
        for argument in inspect.getcoroutinelocals(coroutine).values():
            _close_unstarted(argument)
        coroutine.close()


class _Task[T](asyncio.Task[T]):
    """A task whose hash is not its address, so that a set of tasks has one order in every run.

    `TaskGroup`, `wait` and `as_completed` all keep their tasks in sets.
    """

    __slots__ = ("_hash",)

    def __init__(self, coro: Any, hash_: int, **options: Any) -> None:
        self._hash = hash_  # first, because asyncio adds a new task to a set
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._hash


class VirtualLoop(asyncio.BaseEventLoop):
    """An asyncio event loop in virtual time for one process, which can be paused or killed.

    `rate` is the speed of its clock relative to virtual time.
    """

    def __init__(
        self, name: str, timeline: Timeline, rng: random.Random, *, rate: float = 1.0
    ) -> None:
        self.name = name
        self.alive = True
        self.paused = False
        self._timeline = timeline
        self._rng = rng
        self._rate = rate
        self._held: list[Callable[[], object]] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._began_ms = timeline.now
        # No two processes' monotonic clocks begin at the same number.
        self._zero_s = rng.uniform(100.0, 10_000.0)

    # -- process control ---------------------------------------------------------------------------

    def kill(self) -> None:
        """Stop the process permanently."""
        self.alive = False
        self._held.clear()
        for task in self._tasks:
            _close_unstarted(task.get_coro())

    def pause(self) -> None:
        """Suspend the process, like SIGSTOP. Its clock keeps running."""
        self.paused = True

    def wake(self) -> None:
        """Resume the process and run the callbacks that became due while it was paused."""
        self.paused = False
        held, self._held = self._held, []
        for run in held:
            self._timeline.after(0.0, partial(self.enter, run))

    def enter(self, run: Callable[[], object]) -> None:
        """Call `run` now with this loop as the running one; queue it if the process is paused.

        If the process is dead, the callback never runs.
        """
        if not self.alive:
            return
        if self.paused:
            self._held.append(run)
            return
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            run()
        finally:
            asyncio._set_running_loop(outer)

    # -- asyncio interface -------------------------------------------------------------------------

    def time(self) -> float:
        """The process's monotonic clock, in seconds."""
        return self._zero_s + (self._timeline.now - self._began_ms) * self._rate / 1000.0

    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule `callback` after everything that is already due."""
        handle = _Handle(self, callback, args, copy_context() if context is None else context)
        if self.alive:
            self._timeline.ready.append(handle)
        return handle  # type: ignore[return-value]

    call_soon_threadsafe = call_soon

    def call_later[*Ts](
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Schedule `callback` in `delay` seconds of this process's clock."""
        return self._start_timer(self.time() + delay, callback, args, context)

    def call_at[*Ts](
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Schedule `callback` for when this process's clock shows `when`."""
        return self._start_timer(when, callback, args, context)

    def _start_timer(
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[object, ...],
        context: Context | None,
    ) -> asyncio.TimerHandle:
        timer = _Handle(self, callback, args, copy_context() if context is None else context, when)
        if self.alive:
            at_ms = self._began_ms + (when - self._zero_s) * 1000.0 / self._rate
            self._timeline.schedule(at_ms, timer)
        return timer  # type: ignore[return-value]

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future attached to this loop."""
        return asyncio.Future(loop=self)

    def create_task[T](
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        **_: Any,
    ) -> asyncio.Task[T]:
        """Create a task and keep a strong reference to it until it finishes."""
        words = None if name is None else str(name)
        task: _Task[T] = _Task(coro, self._timeline.events, loop=self, name=words, context=context)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor[*Ts, T](
        self, executor: object, func: Callable[[Unpack[Ts]], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Run `func` atomically after a short random delay."""
        future: asyncio.Future[T] = self.create_future()

        def finish(set_outcome: Callable[[Any], None], outcome: object) -> None:
            """Pass the result or exception to the caller, if it still waits."""
            if not future.cancelled():
                set_outcome(outcome)

        def work() -> None:
            """Call `func`, and report back through the loop as a thread would."""
            try:
                self.call_soon(finish, future.set_result, func(*args))
            except Exception as problem:
                self.call_soon(finish, future.set_exception, problem)

        timer = self.call_later(self._rng.uniform(*THREAD_MS) / 1000, work)
        future.add_done_callback(lambda _: timer.cancel())
        return future

    @property
    def threads(self) -> Executor:
        """An executor that replaces this process's thread pool."""
        return _VirtualExecutor(self, self._rng)

    def get_debug(self) -> bool:
        """Debug mode is always off, for speed."""
        return False

    def is_running(self) -> bool:
        """Whether the process is alive."""
        return self.alive

    def is_closed(self) -> bool:
        """Whether the process has been killed."""
        return not self.alive

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Fail the run on an unhandled exception, unless the process is dead.

        Does not raise, because the caller may be a finaliser that would swallow the exception.
        """
        if self.alive:
            problem = context.get("exception")
            defect = UnhandledError(f"{self.name}: {context.get('message')}: {problem!r}")
            defect.__cause__ = problem
            self._timeline.fail(defect)


class _VirtualExecutor(Executor):
    """An executor that runs each job on the virtual loop after a short random delay."""

    def __init__(self, loop: VirtualLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rng = rng

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule `fn` on the virtual loop, and return a future for its result."""
        future: Future[T] = Future()

        def work() -> None:
            """Call `fn` and store its result or exception in the future, unless cancelled."""
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(fn(*args, **kwargs))
            except Exception as problem:
                future.set_exception(problem)

        self._loop.call_later(self._rng.uniform(*THREAD_MS) / 1000, work)
        return future
