"""Feeds the results of a planned load into Locust's statistics."""

from collections.abc import Callable
from typing import Any

from loadtest.client.history import Result, ResultRecord
from loadtest.client.request import Request
from loadtest.load.plan import LoadPlan, Progress
from loadtest.load.terminal_pool import HistoryWriter, TerminalPool, count, count_failure


class LocustRun:
    """A process's `pool` of terminals. Locust counts each request once, with its final outcome."""

    def __init__(
        self,
        environment: Any,
        plan: LoadPlan,
        history: HistoryWriter,
        on_progress: Callable[[Progress], None] = lambda progress: None,
    ) -> None:
        self._environment = environment
        self._timed_out: dict[str, tuple[Request, ResultRecord]] = {}
        self.pool = TerminalPool(plan, history, None, self._add, on_progress)
        environment.pool.set(self.pool)

    def finish(self) -> None:
        """Wait for the end of the load, and complete the history and the statistics."""
        self.pool.wait_until_over()
        self._environment.runner.stop()
        self.pool.close()
        for request, record in self._timed_out.values():
            count(self._environment, request, record)
        for _ in range(self.pool.unsent):
            count_failure(self._environment, "none", "never sent", "still queued at the end")

    def _add(self, request: Request, record: ResultRecord) -> None:
        """Add a request's result to Locust's statistics; set a timeout aside until it is final."""
        if record.ask.endswith("/reversal"):  # sent after a timeout, not scheduled
            return
        if record.result is Result.UNKNOWN:
            self._timed_out[record.ask] = (request, record)
        else:
            self._timed_out.pop(record.ask, None)
            count(self._environment, request, record)
