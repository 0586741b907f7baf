"""The verdict of a plain Locust run. Workers report their payments, and the master decides."""

from __future__ import annotations

import logging
import math
from collections import Counter
from typing import Any, Final

from locust.runners import WorkerRunner
from locust.stats import calculate_response_time_percentile

from loadtest.client.history import Result
from loadtest.evidence.thresholds import is_at_most
from loadtest.load.shutdown import OrderlyShutdown

_REPORT_KEY: Final = "kessai_payments"


class LocustVerdict:
    """Logs one verdict per test. It can fail the process, but never overrides Locust's failure."""

    def __init__(self, environment: Any) -> None:
        self._environment = environment
        self._latencies_ms: Counter[int] = Counter()
        self._approved = 0
        self._logged = False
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
            events.quitting.add_listener(self._on_quitting)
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
        self._reset()

    def _merge(self, data: dict[str, Any], **_: Any) -> None:
        """Add a Locust worker's approval count and latencies to the master's totals."""
        approved, latencies_ms = data.get(_REPORT_KEY, (0, ()))
        self._approved += approved
        self._latencies_ms.update(dict(latencies_ms))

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

    def _log(self, **_: Any) -> None:
        """Log the load test's pass or fail result, unless it was already logged."""
        if self._logged:
            return
        self._logged = True
        passed, text = self._check()
        total, exceptions = self._environment.stats.total, self._environment.runner.exceptions
        text += f"; {total.num_failures} of {total.num_requests} requests failed"
        if exceptions:
            text += "; the scenario raised an exception"
        passed = passed and not total.num_failures and not exceptions
        logging.getLogger(__name__).warning("%s: %s", "ok" if passed else "NO", text)

    def _on_quitting(self, **_: Any) -> None:
        """Log the verdict, and set exit status 1 if the run failed."""
        self._log()
        passed, _text = self._check()
        if not passed:
            self._environment.process_exit_code = 1
