"""Runs work that cannot be interrupted safely in a thread, so that its caller stays responsive."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import Empty, SimpleQueue


class DaemonCall[T]:
    """A call in a daemon thread. Unlike an executor's, it does not delay the process's exit."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._future: Future[T] = Future()
        self._is_done = False
        # A KeyboardInterrupt in `Event.wait` or `Thread.join` can leave their locks inconsistent.
        self._wake: SimpleQueue[None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, args=(function,), daemon=True)

    def start(self) -> None:
        """Starts running the wrapped function in a background thread."""
        self._thread.start()

    def wait(self, timeout_s: float) -> bool:
        """Returns whether the call has ended, after waiting up to `timeout_s` for that."""
        if not self._is_done:
            with suppress(Empty):
                self._wake.get(timeout=timeout_s)
        return self._is_done

    def result(self) -> T:
        """Returns the call's result, or raises its exception."""
        return self._future.result()

    def _run(self, function: Callable[[], T]) -> None:
        """Runs the wrapped function in the thread, and stores its result or exception."""
        try:
            self._future.set_result(function())
        except BaseException as problem:
            self._future.set_exception(problem)
        self._is_done = True
        self._wake.put(None)
