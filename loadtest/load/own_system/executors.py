"""Notes when an asynchronous client hands its work to a thread, and when that thread starts it.

`asyncio.to_thread` and Django's `sync_to_async` both go through the loop's `run_in_executor`.
While work waits there for a thread, the system has not received it. That wait is therefore no part
of the system's latency, and two calls that only queue together have not raced.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final

from loadtest.load.own_system.calls import Call, Handover

CURRENT_CALL: Final[ContextVar[Callable[[], Call | None]]] = ContextVar("current call")
"""Returns the call that a connection is making. The tasks that the call starts inherit it."""


def watch_executors(max_threads: int) -> None:
    """Record the handovers on the running loop, and let its default executor grow as needed.

    Python's own default has only four threads more than the machine has cores.
    """
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(max_threads))
    submit = loop.run_in_executor

    def run_in_executor(
        executor: Executor | None, work: Callable[..., Any], *arguments: object
    ) -> asyncio.Future[Any]:
        call = CURRENT_CALL.get(lambda: None)()
        # Work for another process must stay as it is, because it is pickled.
        if call is None or not isinstance(executor, ThreadPoolExecutor | None):
            return submit(executor, work, *arguments)
        handover = Handover(time.monotonic())

        def run() -> Any:
            handover.started_s = time.monotonic()
            try:
                return work(*arguments)
            finally:
                handover.ended_s = time.monotonic()

        def note_return(_: object) -> None:
            handover.returned_s = time.monotonic()

        future = submit(executor, run)
        future.add_done_callback(note_return)
        call.handovers.append(handover)
        return future

    vars(loop)["run_in_executor"] = run_in_executor
