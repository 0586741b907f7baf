"""Notes when an asynchronous client hands its work to a thread, and when that thread starts it.

`asyncio.to_thread` and Django's `sync_to_async` both end in `ThreadPoolExecutor.submit`.
While work waits there for a thread, the system has not received it. That wait is therefore no part
of the system's latency, and two calls that only queue together have not raced.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

from loadtest.own_system.sending.calls import Call, Handover

CURRENT_CALL: Final[ContextVar[Callable[[], Call | None]]] = ContextVar("current call")
"""Returns the call that a connection is making. The tasks that the call starts inherit it."""

_submit: Final = ThreadPoolExecutor.submit


def watch_executors(max_threads: int) -> None:
    """Record the handovers in this process, and let the loop's default executor grow as needed.

    Python's own default has only four threads more than the machine has cores.
    """
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(max_threads))
    ThreadPoolExecutor.submit = _submit_and_record  # type: ignore[assignment, method-assign]


def _submit_and_record(
    executor: ThreadPoolExecutor, work: Callable[..., Any], /, *arguments: object, **named: object
) -> Future[Any]:
    call = CURRENT_CALL.get(lambda: None)()
    if call is None or (loop := asyncio._get_running_loop()) is None:
        return _submit(executor, work, *arguments, **named)
    only_thread = id(executor) if executor._max_workers == 1 else None
    handover = Handover(time.monotonic(), only_thread=only_thread)

    def run() -> Any:
        handover.started_s = time.monotonic()
        try:
            return work(*arguments, **named)
        finally:
            handover.ended_s = time.monotonic()

    def note_return() -> None:
        handover.returned_s = time.monotonic()

    def note_end(_: object) -> None:
        with suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(note_return)

    future = _submit(executor, run)
    future.add_done_callback(note_end)
    call.handovers.append(handover)
    return future
