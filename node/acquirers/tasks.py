"""A set of background tasks that are cancelled together, and whose failures are reported."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

_log = logging.getLogger(__name__)


class Tasks:
    """Owns running tasks. Unlike in a task group, one task's failure does not end the others."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[None], None] = {}  # ordered, for the simulator's sake

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background."""
        task = asyncio.create_task(work)
        self._running[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        """Forget a finished task, and log its exception."""
        del self._running[task]
        if not task.cancelled() and (problem := task.exception()) is not None:
            _log.error("an acquirer task failed with an unexpected error", exc_info=problem)

    def cancel(self) -> None:
        """Cancel every running task."""
        for task in self._running:
            task.cancel()
