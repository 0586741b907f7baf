"""A Locust worker: fetches its part of the plan, and streams its history to the master."""

import hashlib
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import gevent
import gevent.queue
import msgspec
from msgspec.structs import replace

from deploy.clusters.clock import Clock
from deploy.state import STATE
from loadtest.client.history import Header, Line
from loadtest.load.distributed import messages
from loadtest.load.generator import GeneratorFailed
from loadtest.load.locust_run import LocustRun
from loadtest.load.plan import LoadPlan, Order, Progress
from loadtest.load.preflight import certificate_problem, network_problem

_CLOCK_SAMPLES: Final = 10
_TIMES: Final = frozenset({"at_ms", "intended_ms", "written_ms", "sent_ms", "heard_ms"})


class _RemoteHistory:
    """Sends history lines to the master, with their times converted to its clock."""

    def __init__(self, runner: Any, offset_ms: float) -> None:
        self._runner = runner
        self._offset_ms = offset_ms
        self._lines: list[Line] = []
        self.sent_bytes = 0

    def write(self, line: Line) -> None:
        """Buffer a history line, with its times converted to the master's clock."""
        times = _TIMES.intersection(line.__struct_fields__)
        changes = {name: round(getattr(line, name) + self._offset_ms, 3) for name in times}
        if isinstance(line, Header):
            # The terminals' process has this machine's wall clock, and this one the master's.
            changes["unix_at_zero_ms"] = time.time() * 1000 - Clock().now_ms() - self._offset_ms
        self._lines.append(replace(line, **changes))

    def flush(self) -> None:
        """Send the buffered history lines to the master."""
        lines, self._lines = self._lines, []
        data = msgspec.json.Encoder().encode_lines(lines)
        self.sent_bytes += len(data)
        self._runner.send_message(messages.HISTORY, data)

    def close(self) -> None:
        """Send the remaining history lines to the master."""
        self.flush()


class Worker:
    """Runs a share of the terminals when the master starts the test.

    `system` is the path of its own copy of a system's file. Only its hash goes to the master.
    """

    def __init__(self, environment: Any, system: str = "", *, is_local: bool = False) -> None:
        self._system = system
        self._is_local = is_local
        self._environment = environment
        self._runner = runner = environment.runner
        self._replies = gevent.queue.Queue()
        runner.register_message(messages.REPLY, lambda msg, **_: self._replies.put(msg.data))
        runner.register_message(messages.ORDER, self._obey, concurrent=True)
        runner.register_message(messages.REFUSED, lambda msg, **_: sys.exit(msg.data))
        self._silent_s = 0
        environment.events.test_start.add_listener(self._start)
        environment.events.heartbeat_received.add_listener(self._on_heartbeat)
        gevent.spawn(self._watch_master)
        if is_local:
            runner.send_message(messages.LOCAL)

    def abandon(self) -> None:
        """Exit at once, because the master is gone."""
        sys.exit(1)

    def _start(self, **_: Any) -> None:
        """Start this worker's load in a greenlet, and report any failure to the master."""
        gevent.spawn(self._run_or_report)

    def _run_or_report(self) -> None:
        try:
            self._run()
        except Exception as problem:  # the master must hear of any failure, or it would wait
            self._runner.send_message(messages.FAILED, str(problem))
            self._environment.process_exit_code = 1
            if not isinstance(problem, GeneratorFailed):
                raise
            print(f"this worker failed: {problem}", file=sys.stderr)

    def _on_heartbeat(self, **_: Any) -> None:
        """Note that the master has answered."""
        self._silent_s = 0

    def _watch_master(self) -> None:
        """Exit once the master is silent, so as not to send payments that nobody records.

        Locust would go on for a minute, and exit with status 0. Counting sleeps instead of reading
        a clock keeps a pause of this process from looking like silence.
        """
        while self._silent_s < messages.SILENCE_S:
            gevent.sleep(1)
            self._silent_s += 1
        sys.exit(f"the master was lost: no heartbeat for {messages.SILENCE_S} s")

    def _obey(self, msg: Any, **_: Any) -> None:
        """Apply a generator command that the master forwarded."""
        self._environment.pool.get().obey(msgspec.json.decode(msg.data, type=Order))

    def _run(self) -> None:
        """Fetch the plan, run this worker's terminals, and stream the results to the master."""
        plan = self._fetch_plan()
        tls = os.environ.get("KESSAI_TLS", plan.nodes.tls)
        endpoints = plan.nodes.endpoints
        if endpoints and (
            problem := network_problem(endpoints) or certificate_problem(tls, endpoints)
        ):
            raise ValueError(problem)
        _, offset_ms, unix_at_zero_ms = min(self._sample_clock() for _ in range(_CLOCK_SAMPLES))
        self._adopt_wall_clock(unix_at_zero_ms + offset_ms)
        history = _RemoteHistory(self._runner, offset_ms)

        def on_progress(progress: Progress) -> None:
            """Send a second's history and statistics to the master."""
            history.flush()
            self._runner.send_message(messages.PROGRESS, msgspec.json.encode(progress))

        # The pool opens the script, which stays readable after it is deleted.
        with tempfile.NamedTemporaryFile(prefix="kessai-replay-") as script:
            if plan.script:
                while chunk := self._request(messages.SCRIPT, script.tell()):
                    script.write(chunk)
                script.flush()
                plan = replace(plan, script=script.name)
            run = LocustRun(self._environment, plan, history, on_progress)
        self._request(messages.READY)
        self._environment.stats.clear_all()  # or Locust's rates include the preparation
        run.pool.begin()
        run.finish()
        if failure := run.pool.scenario_failure:
            self._runner.send_message(messages.SCENARIO_FAILED, msgspec.json.encode(failure))
        self._runner.send_message(messages.DONE, history.sent_bytes)

    def _fetch_plan(self) -> LoadPlan:
        """Return this worker's plan, with the paths of this machine."""
        if self._system:
            sha256 = hashlib.sha256(Path(self._system).read_bytes()).hexdigest()
            self._runner.send_message(messages.SYSTEM, sha256)
        plan = msgspec.json.decode(self._request(messages.PLAN, messages.RELEASE), type=LoadPlan)
        if self._system and (plan.scenario or not plan.system):  # its code would see the secrets
            raise ValueError("a worker with --system runs only that file")
        if plan.scenario and not self._is_local:  # this worker's output is in no evidence
            plan = replace(plan, scenario=replace(plan.scenario, log=""))
        if not plan.system or self._is_local:
            return plan
        log = STATE.absolute() / "system-logs" / f"{Path(plan.run).name}-{plan.worker_index}.log"
        print(f"the output and exceptions of your code go to {log}", file=sys.stderr)
        file = replace(plan.system.file, path=self._system)
        return replace(plan, system=replace(plan.system, file=file, log=str(log), needs_trial=True))

    def _adopt_wall_clock(self, unix_at_zero_ms: float) -> None:
        """Give Locust the master's wall clock, whose time at our monotonic zero is passed.

        Locust divides the requests by the time from any process's start to any process's last
        request, so a difference between their clocks would count as part of the run.
        """
        time.time = lambda: (unix_at_zero_ms + Clock().now_ms()) / 1000
        # Locust has read the old clock for these. The heartbeat could now look overdue.
        self._runner.last_heartbeat_timestamp = time.time()
        self._environment.stats.clear_all()

    def _sample_clock(self) -> tuple[float, float, float]:
        """Return the round-trip time to the master, its clock's offset, and that clock's Unix zero.

        The offset is accurate to half the round-trip time.
        """
        sent_ms = Clock().now_ms()
        clocks_ms = self._request(messages.CLOCK)
        round_trip_ms = Clock().now_ms() - sent_ms
        master_ms, master_unix_ms = clocks_ms
        return round_trip_ms, master_ms - sent_ms - round_trip_ms / 2, master_unix_ms - master_ms

    def _request(self, kind: str, data: object = None) -> Any:
        """Send a message to the master, and wait for its reply."""
        self._runner.send_message(kind, data)
        return self._replies.get()
