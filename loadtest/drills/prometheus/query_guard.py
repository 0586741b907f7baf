"""Aborts a drill when a Prometheus query is out of bounds or has no data."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from deploy.clusters.clock import Clock
from loadtest.drills.prometheus.client import NoData, PrometheusClient, PrometheusSettings
from loadtest.evidence.events import EventLog, Injected
from loadtest.runs.watch import DrillFailed, StepCheckFailed

_POLL_INTERVAL_S: Final = 1.0


def find_breach(settings: PrometheusSettings) -> str:
    """Describe the first abort condition that holds now, or return "".

    Raises `NoData` if none holds, but one cannot be evaluated.
    """
    client, missing = PrometheusClient(settings.url), None
    for condition in settings.abort:
        try:
            for sample in client.query(condition.query):
                if breach := condition.describe_breach(float(sample.value[1])):
                    return breach
        except NoData as problem:
            missing = missing or problem
    if missing:
        raise missing
    return ""


class QueryGuard:
    """Polls the abort conditions on a thread, so that a hung Prometheus delays no step.

    Like `AbortGuard`, it raises from the steps' waits and never interrupts an injection.
    """

    def __init__(self, settings: PrometheusSettings, clock: Clock, log: EventLog) -> None:
        self._settings = settings
        self._clock = clock
        self._log = log
        self._breach = self._error = ""
        self._evaluated_ms = 0.0

    @contextmanager
    def armed(self) -> Iterator[None]:
        """Within the block, poll the Prometheus abort conditions and raise if one is breached.

        `check` runs before every sleep. The queries must return data at the start and at
        the end.
        """
        other_check, finished = self._clock.before_sleep, threading.Event()

        def check_both() -> None:
            """Run the clock's earlier check, if any, and then this one."""
            if other_check:
                other_check()
            self.check()

        def poll() -> None:
            """Evaluate the conditions repeatedly until the block ends."""
            while not finished.wait(_POLL_INTERVAL_S):
                try:
                    self._evaluate()
                except NoData as problem:
                    self._error = str(problem)

        self._evaluate()
        self.check()
        threading.Thread(target=poll, name="query-guard", daemon=True).start()
        self._clock.before_sleep = check_both
        try:
            yield
        finally:
            finished.set()
            self._clock.before_sleep = other_check
        self.check()
        self._evaluate()
        self.check()

    def check(self) -> None:
        """Raise if the drill must abort. A breach after a fault also fails the drill."""
        if self._breach:
            injected = any(isinstance(each, Injected) for each in self._log.events)
            raise (StepCheckFailed if injected else DrillFailed)(f"aborted: {self._breach}")
        if self._clock.now_ms() - self._evaluated_ms > self._settings.no_data_s * 1000:
            raise NoData(
                f"aborted after {self._settings.no_data_s:g} s without data (no_data_s): "
                f"{self._error or 'Prometheus does not respond'}"
            )

    def _evaluate(self) -> None:
        """Evaluate the conditions once, and keep the first breach. Raises `NoData`."""
        breach = find_breach(self._settings)
        self._breach = self._breach or breach
        self._evaluated_ms, self._error = self._clock.now_ms(), ""
