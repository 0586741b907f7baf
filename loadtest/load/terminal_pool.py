"""Runs the terminals of a load plan in a child of a Locust process, and counts their results.

Only the child sends requests, so this module avoids the slow import of gRPC.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, Protocol

import gevent
import gevent.lock
import gevent.socket
import msgspec

from loadtest.client.history import Line, Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request
from loadtest.client.services import label
from loadtest.evidence.payments import is_payment
from loadtest.load.generator import GeneratorFailed
from loadtest.load.plan import Failure, LoadPlan, Order, Progress, Stop
from loadtest.load.request_stats import RequestFailed
from loadtest.load.terminal_messages import Batch, Begin, Setup
lazy from kessai_client.transport import ChannelPool
lazy from loadtest.load.terminal_loop import Report

_CHILD_MODULE: Final = "loadtest.load.terminal_process"
_READ_BYTES: Final = 1 << 18


class HistoryWriter(Protocol):
    """Where a process's history goes: a file, or the Locust master."""

    def write(self, line: Line) -> None:
        """Append one line to the request history."""

    def close(self) -> None:
        """Finish writing the request history."""


def count(environment: Any, request: Request, heard: ResultRecord) -> None:
    """Add a request's result to Locust's statistics, timed from its scheduled start."""
    bad = heard.result in (Result.REFUSED, Result.UNKNOWN)
    environment.events.request.fire(
        request_type=request.call.value,
        name=label(request),
        response_time=heard.heard_ms - heard.intended_ms,
        response_length=0,
        exception=RequestFailed(f"{heard.result}: {heard.code}") if bad else None,
        context={"payment": heard.result} if is_payment(request) else {},
    )


def count_failure(environment: Any, call: str, name: str, reason: str) -> None:
    """Adds a failed request that has no latency to Locust's statistics."""
    environment.events.request.fire(
        request_type=call,
        name=name,
        response_time=None,
        response_length=0,
        exception=RequestFailed(reason),
        context={},
        response=None,
        start_time=None,
        url=None,
    )


class TerminalPool:
    """Runs all terminals of a load plan in a child process, and records their history.

    The terminals are connected when this returns. They use the client certificate of `lines`, or
    else that of KESSAI_TLS or the plan. Once a second, `report` is called for every final result
    and timeout, and then `on_progress`. Waiting methods raise `GeneratorFailed` if the child fails.
    """

    def __init__(
        self,
        plan: LoadPlan,
        recorder: HistoryWriter,
        lines: ChannelPool | None,
        report: Report,
        on_progress: Callable[[Progress], None] = lambda progress: None,
    ) -> None:
        self.plan = plan
        self.unsent = 0
        self.scenario_failure: Failure | None = None
        self._recorder = recorder
        self._report = report
        self._on_progress = on_progress
        self._progress = Progress(0.0, 0.0, 0.0, 0.0, 0, 0, 0)
        self._sending = gevent.lock.Semaphore()
        self._socket, theirs = gevent.socket.socketpair()
        with theirs:
            command = [sys.executable, "-P", "-m", _CHILD_MODULE]
            self._child = subprocess.Popen(command, stdin=theirs.fileno())
        tls = lines.tls if lines else os.environ.get("KESSAI_TLS", plan.nodes.tls)
        # The child appends to a file itself, so that each request is recorded before it is sent.
        history = str(recorder.path) if isinstance(recorder, Recorder) else ""
        self._send(Setup(plan, tls, history))
        batches = self._read_batches()
        next(batches)
        self._receiver = gevent.spawn(self._receive, batches)

    @property
    def scenario_error(self) -> str:
        """The text of the scenario's failure, if any."""
        return self.scenario_failure.text if self.scenario_failure else ""

    def begin(self) -> None:
        """Start the terminals' arrival schedules. Further calls have no effect."""
        self._send(Begin())

    def obey(self, order: Order) -> None:
        """Apply a generator command, such as a rate change or a stop."""
        self._send(order)

    def stop(self) -> None:
        """Stop starting new requests; those in flight continue."""
        self._send(Stop())

    def abandon(self) -> None:
        """Stop the load without waiting for requests in flight."""
        with self._sending, suppress(OSError):  # the child has exited
            self._socket.shutdown(socket.SHUT_WR)

    def work(self) -> None:
        """Block the Locust user that stands for a terminal until the load has ended."""
        self._receiver.join()

    def wait_until_over(self) -> None:
        """Block until the load has ended and draining is complete or has timed out."""
        self._receiver.get()

    def close(self) -> None:
        """Abandon open calls and close the history."""
        self.abandon()
        try:
            self._receiver.get()
        finally:
            self._socket.close()
            self._child.wait()
            self._recorder.close()

    def progress(self) -> Progress:
        """Return the throughput and latency statistics of the latest second."""
        return self._progress

    def _send(self, message: msgspec.Struct) -> None:
        """Send a message to the child. If it has exited, reading from it says so."""
        with self._sending, suppress(OSError):
            self._socket.sendall(msgspec.json.encode(message) + b"\n")

    def _read_batches(self) -> Iterator[Batch]:
        """Yield the child's batches. Raises `GeneratorFailed` if another is asked for in vain."""
        decode = msgspec.json.Decoder(Batch).decode
        with suppress(ConnectionError), self._socket.makefile("rb", _READ_BYTES) as messages:
            for batch in (decode(line) for line in messages if line.endswith(b"\n")):
                if batch.failure and not batch.failure.in_scenario:
                    raise GeneratorFailed(batch.failure.text)
                yield batch
        raise GeneratorFailed(f"the terminals' process exited with status {self._child.wait()}")

    def _receive(self, batches: Iterator[Batch]) -> None:
        """Pass on the history, results and statistics of each batch, up to the last."""
        for batch in batches:
            for line in batch.lines:
                self._recorder.write(line)
            for request, last in batch.results:
                self._report(request, last)
            if batch.progress:
                self._progress = batch.progress
                self._on_progress(batch.progress)
            if batch.failure:
                self.scenario_failure = batch.failure
            if batch.unsent is not None:
                self.unsent = batch.unsent
                return
