"""The verdict of a plain Locust run. Workers report their payments, and the master decides."""

import logging
import math
import threading
import traceback
from collections import Counter
from typing import Any, Final

import gevent
from locust import log
from locust.runners import WorkerRunner
from locust.stats import calculate_response_time_percentile

from loadtest.client.history import Result
from loadtest.evidence.thresholds import is_at_most
from loadtest.load.scenario.failures import is_users_file
from loadtest.load.shutdown import OrderlyShutdown

_REPORT_KEY: Final = "kessai_payments"
_EXCEPTION_KEY: Final = "kessai_exception"


class LocustVerdict:
    """Logs one verdict per test. It can fail the process, but never passes one that has failed."""

    def __init__(self, environment: Any) -> None:
        self._environment = environment
        self._latencies_ms: Counter[int] = Counter()
        self._approved = 0
        self._logged = False
        _note_background_exceptions()
        events = environment.events
        events.request.add_listener(self._on_request)
        events.test_start.add_listener(self._reset)
        events.reset_stats.add_listener(self._reset)
        if environment.reset_stats:
            events.spawning_complete.add_listener(self._reset)
        if isinstance(environment.runner, WorkerRunner):
            events.report_to_master.add_listener(self._report)
        else:
            events.worker_report.add_listener(self._merge)
            events.test_stop.add_listener(self._log)
            events.quitting.add_listener(self.set_exit_code)
        # Locust calls `quitting` listeners in reverse order, so this drains before the verdict.
        self._shutdown = OrderlyShutdown(environment)

    def _on_request(self, response_time: float, context: Any = None, **_: Any) -> None:
        """Count a payment's approval and latency, unless it was refused."""
        result = (context or {}).get("payment")
        if result not in (None, Result.REFUSED):
            self._approved += result is Result.OK
            self._latencies_ms[math.ceil(response_time)] += 1

    def _reset(self, **_: Any) -> None:
        """Clear the approval count and latencies for a new test or reporting interval."""
        self._latencies_ms.clear()
        self._approved, self._logged = 0, False

    def _report(self, data: dict[str, Any], **_: Any) -> None:
        """Move this worker's payment counts into its report to the master."""
        data[_REPORT_KEY] = (self._approved, list(self._latencies_ms.items()))
        data[_EXCEPTION_KEY] = log.unhandled_greenlet_exception
        self._reset()

    def _merge(self, data: dict[str, Any], **_: Any) -> None:
        """Add a Locust worker's approval count and latencies to the master's totals."""
        approved, latencies_ms = data.get(_REPORT_KEY, (0, ()))
        self._approved += approved
        self._latencies_ms.update(dict(latencies_ms))
        if data.get(_EXCEPTION_KEY):
            log.unhandled_greenlet_exception = True

    def _check_p99(self) -> tuple[bool, str]:
        """Return whether p99 latency meets its threshold, and a description."""
        limit_ms = self._environment.parsed_options.max_p99_ms
        latencies = self._latencies_ms
        p99_ms = calculate_response_time_percentile(latencies, latencies.total(), 0.99)
        if not limit_ms:
            return True, f"p99 {p99_ms} ms"
        return is_at_most(p99_ms, limit_ms), f"p99 {p99_ms} ms, limit {limit_ms:g} ms"

    def _check(self) -> tuple[bool, str]:
        """Return whether the Locust test met its pass criteria, and the reason."""
        if self._shutdown.unreported:
            return False, f"statistics are missing from {len(self._shutdown.unreported)} worker(s)"
        return self._check_p99() if self._approved else (False, "no payment was approved")

    def _has_exception(self) -> bool:
        """Whether a task, a listener or background work has raised an exception."""
        return bool(self._environment.runner.exceptions or log.unhandled_greenlet_exception)

    def _log(self, **_: Any) -> None:
        """Log the load test's pass or fail result, unless it was already logged."""
        if self._logged:
            return
        self._logged = True
        passed, text = self._check()
        total = self._environment.stats.total
        text += f"; {total.num_failures} of {total.num_requests} requests failed"
        if self._has_exception():
            text += "; the scenario raised an exception"
        passed = passed and not total.num_failures and not self._has_exception()
        logging.getLogger(__name__).warning("%s: %s", "ok" if passed else "failed", text)

    def set_exit_code(self, **_: Any) -> None:
        """Log the verdict, and set exit status 1 if the run failed and has no other status."""
        environment = self._environment
        if isinstance(environment.runner, WorkerRunner):
            return
        self._log()
        passed, _text = self._check()
        if environment.process_exit_code:
            return
        if not passed:
            environment.process_exit_code = 1
        elif self._has_exception():
            # `--exit-code-on-error 0` accepts the exceptions of tasks, but Locust fails for others.
            code = environment.parsed_options.exit_code_on_error
            environment.process_exit_code = code or int(log.unhandled_greenlet_exception)


def _note_background_exceptions() -> None:
    """Tell Locust of an exception that ends a scenario's greenlet or thread. It is only printed."""
    hub = gevent.get_hub()
    print_greenlet_error = hub.print_exception
    print_thread_error = threading.excepthook

    def note(problem: BaseException | None) -> None:
        """Note an exception of the user's code, but not one of the web UI's server, for example."""
        if isinstance(problem, Exception):
            frames = traceback.extract_tb(problem.__traceback__)
            if any(is_users_file(frame.filename) for frame in frames):
                log.unhandled_greenlet_exception = True

    def on_greenlet_error(context: object, kind: type, problem: BaseException, tb: object) -> None:
        """Note and print the exception that ended a greenlet."""
        note(problem)
        print_greenlet_error(context, kind, problem, tb)

    def on_thread_error(error: threading.ExceptHookArgs) -> None:
        """Note and print the exception that ended a thread."""
        note(error.exc_value)
        print_thread_error(error)

    hub.print_exception = on_greenlet_error
    threading.excepthook = on_thread_error
