"""Serves what a load's terminals have met so far as Prometheus metrics.

The `load` command follows the run's history file, to which every process and remote worker already
sends its records. One port therefore serves them all, the terminals do no extra work, and the
counts come from the same records as the report's (`loadtest.evidence.requests`).
"""

import math
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from wsgiref.types import StartResponse, WSGIEnvironment

import msgspec
from prometheus_client import CollectorRegistry, Counter, Histogram, make_wsgi_app
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from loadtest.client.history import Intent, Line, Mark, Result, ResultRecord, Unsent
from loadtest.client.services import label
from loadtest.evidence.outcomes import is_answered
from loadtest.evidence.situations import is_abandoned

LAST_SCRAPE_WAIT_S: Final = 20.0
"""Longer than the job's interval of 5 s, and than the common one of 15 s."""

_BUCKETS_S: Final = (0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)

_RESULTS: Final = {
    Result.OK: "approved",
    Result.DECLINED: "declined",
    Result.MISMATCH: "mismatched",
    Result.READ: "read",
    Result.REFUSED: "refused",
    Result.UNKNOWN: "timed_out",
    Result.REVERSED: "timed_out",
}


@dataclass(slots=True)
class _OpenRequest:
    """A request without a final result. `has_latency` is false if no customer waits for it."""

    type: str
    due_ms: float
    has_latency: bool
    is_counted: bool = False


class LoadMetrics(Collector):
    """Counts each request once, at its first result, and times it at its last. Thread-safe."""

    def __init__(self, history: Path) -> None:
        self._history = history
        self._offset = 0
        self._decode = msgspec.json.Decoder(Line).decode
        self._began_ms = math.inf
        self._open: dict[str, _OpenRequest] = {}
        self._types: set[str] = set()
        self._lock = threading.Lock()
        self._is_finished = False
        self._last_scrape = threading.Event()
        self.was_scraped = False
        self._requests = Counter(
            "kessai_load_requests",
            "The terminals' requests, by their first result",
            ("type", "result"),
            registry=None,
        )
        self._unsent = Counter(
            "kessai_load_unsent", "Requests that were due, but never sent", registry=None
        )
        self._latency = Histogram(
            "kessai_load_latency_seconds",
            "The time from a request's scheduled start to its outcome",
            ("type",),
            buckets=_BUCKETS_S,
            registry=None,
        )
        registry = CollectorRegistry(support_collectors_without_names=True)  # for `name[]`
        registry.register(self)
        self._application = make_wsgi_app(registry)

    def respond(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterator[bytes]:
        """Answer a scrape, as a WSGI application."""
        is_last = self._is_finished
        self.was_scraped = True
        yield from self._application(environ, start_response)
        if is_last:  # only now that the response is sent, because the process will exit
            self._last_scrape.set()

    def collect(self) -> list[Metric]:
        """Return the metrics of everything that the history has so far."""
        with self._lock:
            self._read_new_lines()
            parts = (self._requests, self._unsent, self._latency)
            return [metric for part in parts for metric in part.collect()]

    def catch_up(self) -> None:
        """Read the history's new lines, so that a scrape never has many to read."""
        with self._lock:
            self._read_new_lines()

    def finish(self) -> None:
        """Count the requests that the load has left without any result as timed out."""
        with self._lock:
            self._read_new_lines()
            for request in self._open.values():
                self._count(request, Result.UNKNOWN)
            self._is_finished = True

    def wait_for_last_scrape(self) -> bool:
        """Wait a limited time for a scrape after `finish`, and return whether there was one."""
        return self._last_scrape.wait(LAST_SCRAPE_WAIT_S)

    def _read_new_lines(self) -> None:
        # The generator creates the file. If it is unreadable or damaged, the verdict says so.
        with suppress(OSError), self._history.open("rb") as file:
            file.seek(self._offset)
            for text in file:
                if not text.endswith(b"\n"):  # still being written
                    break
                self._offset += len(text)
                with suppress(msgspec.MsgspecError):
                    self._add(self._decode(text))

    def _add(self, line: Line) -> None:
        match line:
            case Intent():
                self._add_intent(line)
            case ResultRecord():
                self._add_result(line)
            case Unsent():
                self._unsent.inc(line.slots)
            case Mark(name="load began"):
                self._began_ms = min(self._began_ms, line.at_ms)

    def _add_intent(self, intent: Intent) -> None:
        if intent.instead_of:  # a reversal, which ends the wait of the request that timed out
            if original := self._open.pop(intent.instead_of, None):
                self._count(original, Result.UNKNOWN)
                self._open[intent.ask] = original
        elif intent.intended_ms >= self._began_ms:
            name = label(intent.request).lower()
            has_latency = not (intent.again or is_abandoned(intent.request))
            self._open[intent.ask] = _OpenRequest(name, intent.intended_ms, has_latency)
            if name not in self._types:  # start at zero, or `rate()` would miss the first error
                self._types.add(name)
                for result in _RESULTS.values():
                    self._requests.labels(name, result)

    def _add_result(self, record: ResultRecord) -> None:
        if (request := self._open.get(record.ask)) is None:
            return
        self._count(request, record.result)
        if record.result is Result.UNKNOWN:
            return
        del self._open[record.ask]
        if request.has_latency and is_answered(record):
            self._latency.labels(request.type).observe((record.heard_ms - request.due_ms) / 1000)

    def _count(self, request: _OpenRequest, result: Result) -> None:
        if not request.is_counted:
            request.is_counted = True
            self._requests.labels(request.type, _RESULTS[result]).inc()
