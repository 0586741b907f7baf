"""Ends a Locust run so that its summary, CSV, HTML and JSON cover the same requests.

On its own, Locust rewrites the CSV files on a timer but not at exit, writes the HTML report before
it stops the users on Ctrl-C, and waits only half a second for the last statistics of its workers.
"""

import signal
import time
from pathlib import Path
from typing import Any, Final

import gevent
import gevent.lock
from locust import stats
from locust.html import get_html_report, process_html_filename
from locust.runners import STATE_STOPPING, MasterRunner, WorkerRunner

_DRAIN: Final = "kessai_drain"
_DRAINED: Final = "kessai_drained"
_REPORT_TIMEOUT_S: Final = 5.0


class OrderlyShutdown:
    """Drains requests and flushes Locust's statistics before the process exits.

    Create one per process, in Locust's `init` event. After a test, `unreported` holds the workers
    whose last statistics never arrived.
    """

    def __init__(self, environment: Any) -> None:
        self.unreported: set[str] = set()
        self._environment = environment
        self._runner = environment.runner
        self._draining = gevent.lock.RLock()
        self._csv_interval_s = stats.CSV_STATS_INTERVAL_SEC
        events = environment.events
        # Python would raise the interrupt in whichever greenlet is running, and lose its request.
        gevent.signal_handler(signal.SIGINT, _interrupt_main_greenlet)
        if isinstance(self._runner, WorkerRunner):
            self._runner.register_message(_DRAIN, self._drain_worker, concurrent=True)
            events.quitting.add_listener(self._drain_worker)
            return
        if isinstance(self._runner, MasterRunner):
            self._runner.register_message(_DRAINED, self._on_drained)
            events.test_start.add_listener(self._expect_worker_reports)
            events.test_stopping.add_listener(self._await_workers)
        events.quitting.add_listener(self._write_reports)

    def _drain_worker(self, **_: Any) -> None:
        """Stop this worker's users, and send its final statistics to the master."""
        with self._draining:
            self._runner.stop()
            data: dict[str, Any] = {}
            report = self._environment.events.report_to_master
            report.fire(client_id=self._runner.client_id, data=data)
            self._runner.send_message("stats", data)
            self._runner.send_message(_DRAINED)

    def _expect_worker_reports(self, **_: Any) -> None:
        """At test start, note which Locust workers must send final statistics before exit."""
        self.unreported = set(self._runner.clients)

    def _on_drained(self, msg: Any, **_: Any) -> None:
        """Record that a Locust worker has stopped and sent its final statistics."""
        self.unreported.discard(msg.node_id)

    def _await_workers(self, **_: Any) -> None:
        """Ask the workers to drain, and wait for their final statistics."""
        runner = self._runner
        runner.update_state(STATE_STOPPING)  # or a worker that quits has its users restarted
        if not runner.worker_count:
            return
        with self._draining:
            self.unreported.update(runner.clients)
            runner.send_message(_DRAIN)
            until_s = time.monotonic() + self._environment.stop_timeout + _REPORT_TIMEOUT_S
            while self.unreported.intersection(runner.clients) and time.monotonic() < until_s:
                gevent.sleep(0.05)

    def _write_reports(self, **_: Any) -> None:
        """Stop the users, and bring Locust's HTML and CSV reports up to date."""
        with self._draining:
            if isinstance(self._runner, MasterRunner):
                self._runner.stop(send_stop_to_client=False)
            else:
                self._runner.stop()
        options = self._environment.parsed_options
        if options.html_file:
            process_html_filename(options)
            path = Path(options.html_file)
            path.parent.mkdir(parents=True, exist_ok=True)
            report = get_html_report(self._environment, show_download_link=False)  # type: ignore[no-untyped-call]
            path.write_text(report, encoding="utf-8")
        if options.csv_prefix:
            # Locust does not expose its CSV writer. Wait for its next pass and make that the last:
            # a later one would find the files closed.
            stats.CSV_STATS_INTERVAL_SEC = 86_400
            gevent.sleep(self._csv_interval_s + 0.05)


def _interrupt_main_greenlet() -> None:
    """Raise KeyboardInterrupt in Locust's main greenlet, so that it shuts down normally."""
    gevent.get_hub().handle_system_error(KeyboardInterrupt, KeyboardInterrupt())
