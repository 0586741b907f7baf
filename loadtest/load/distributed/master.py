"""The Locust master: starts the local workers, hands out the plan and writes the history."""

import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import gevent
import msgspec
from locust import runners

from deploy.clusters.clock import Clock
from loadtest.load.distributed import messages
from loadtest.load.distributed.admission import Admission
from loadtest.load.generator import worker_command
from loadtest.load.plan import Failure, LoadPlan, Order, Progress, Stop, Workers

_CHUNK_BYTES: Final = 1024 * 1024
_EXIT_TIMEOUT_S: Final = 5.0


class Master:
    """Supervises the workers. Losing one fails the run, because its requests would be missing."""

    def __init__(
        self,
        environment: Any,
        plan: LoadPlan,
        workers: Workers,
        show: Callable[[Progress], None],
        on_failure: Callable[[Failure], None] = lambda failure: None,
    ) -> None:
        self._environment = environment
        self._runner = environment.runner
        self._plan = plan
        self._expected = workers.count
        self._has_remote_workers = workers.remote > 0
        self._show = show
        self._on_failure = on_failure
        self._members: list[str] = []
        self._system_hashes: dict[str, str] = {}
        self._ready: set[str] = set()
        self._done: set[str] = set()
        self._history_bytes: Counter[str] = Counter()
        self._latest: dict[str, Progress] = {}
        self._failure = ""
        runners.HEARTBEAT_LIVENESS = messages.SILENCE_S
        Admission(self._runner, workers, self._members)
        for kind in messages.TO_MASTER:
            self._runner.register_message(kind, self._receive)
        environment.process_exit_code = 1  # until every worker is done
        environment.events.quit.add_listener(self._await_children)
        command = [*worker_command(workers), "--loglevel=WARNING", "--exit-with-parent"]
        if plan.system:
            command.append(f"--system={plan.system.file.path}")
        self._children = [
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
            for _ in range(workers.local)
        ]
        gevent.spawn(self._supervise)

    def obey(self, order: Order) -> None:
        """Forward a load command, such as a rate change or a stop, to the Locust workers."""
        if len(self._ready) < self._expected:
            self._fail("stopped before all workers were ready")
        self._runner.send_message(messages.ORDER, msgspec.json.encode(order))

    def abandon(self) -> None:
        """Abort the distributed load test, because the parent process has exited."""
        self._fail("the parent process exited")

    def _receive(self, msg: Any, **_: Any) -> None:
        """Handle a worker's message. An I/O error fails the run."""
        if self._failure:  # nothing may follow a torn line of the history
            return
        try:
            self._handle(msg.type, msg.node_id, msg.data)
        except OSError as problem:  # Locust would log it and continue
            self._failure = str(problem)

    def _handle(self, kind: str, worker: str, data: Any) -> None:
        """Act on a worker's message: a clock or plan request, history, progress or a result."""
        match kind:
            case messages.CLOCK:
                clocks_ms = (Clock().now_ms(), time.time() * 1000)
                self._runner.send_message(messages.REPLY, clocks_ms, worker)
            case messages.SYSTEM:
                self._system_hashes[worker] = data
            case messages.PLAN if mismatch := self._find_mismatch(worker, data):
                self._failure = f"worker {worker} {mismatch}"
                self._runner.send_message(messages.REFUSED, f"this worker {mismatch}", worker)
            case messages.PLAN:
                plan = msgspec.structs.replace(self._plan, worker_index=len(self._members))
                self._members.append(worker)
                self._runner.send_message(messages.REPLY, msgspec.json.encode(plan), worker)
            case messages.SCRIPT:
                with Path(self._plan.script).open("rb") as script:
                    script.seek(data)
                    self._runner.send_message(messages.REPLY, script.read(_CHUNK_BYTES), worker)
            case messages.READY:
                self._ready.add(worker)
                if len(self._ready) == self._expected:
                    self._environment.stats.clear_all()  # Locust's rates count from now
                    self._runner.send_message(messages.REPLY)
            case messages.HISTORY:
                with Path(self._plan.history).open("ab") as history:
                    self._history_bytes[worker] += history.write(data)
            case messages.PROGRESS:
                self._latest[worker] = msgspec.json.decode(data, type=Progress)
                if len(self._latest) == self._expected:
                    self._show(Progress.combine(list(self._latest.values())))
                    self._latest.clear()
            case messages.DONE if data != self._history_bytes[worker]:
                # ZeroMQ reconnects silently, and drops what a broken connection was carrying.
                self._failure = (
                    f"the history of worker {worker} is incomplete: "
                    f"{self._history_bytes[worker]:,} of {data:,} bytes arrived. Check the network"
                )
            case messages.DONE:
                self._done.add(worker)
            case messages.SCENARIO_FAILED:
                failure = msgspec.json.decode(data, type=Failure)
                self._on_failure(failure)
                if not failure.after_load:
                    self.obey(Stop())
            case messages.FAILED if not self._has_remote_workers:  # its name would say nothing
                self._failure = data
            case messages.FAILED:
                self._failure = f"worker {worker} failed: {data}"

    def _find_mismatch(self, worker: str, release: str) -> str:
        """Say why a worker must not take part, if its release or its system's file differs."""
        if release != messages.RELEASE:
            ours = messages.RELEASE
            return f"runs Kessai {release}. Install the master's release, {ours}, on every worker"
        system, sha256 = self._plan.system, self._system_hashes.get(worker)
        if system is None:
            return "has --system, but this test is of a Kessai cluster" if sha256 else ""
        if sha256 == system.file.sha256:
            return ""
        return (
            f"has {'another version of the' if sha256 else 'no'} system's file. Start every worker "
            f"with --system and an exact copy of {Path(system.file.path).name}"
        )

    def _supervise(self) -> None:
        """Watch the Locust workers: quit when all are done, or fail at the first problem."""
        while not (problem := self._failure or self._membership_problem()):
            if len(self._done) == self._expected:
                self._environment.process_exit_code = 0
                self._runner.quit()
                return
            gevent.sleep(0.1)
        self._fail(problem)

    def _membership_problem(self) -> str:
        """Return an error message if a Locust worker has exited or is lost; else ""."""
        clients = self._runner.clients
        for child in self._children:
            if child.poll() is not None:
                return f"a worker process exited with status {child.returncode}"
        for client in clients.missing:  # also one that has not asked for the plan yet
            return (
                f"worker {client.id} was lost: no heartbeat for {messages.SILENCE_S} s, so its "
                "process has ended or its network has failed. Without its requests, the run has no "
                "verdict"
            )
        for name in self._members:
            if name not in clients:
                return f"worker {name} was lost: it was stopped before the end of the run"
        if not self._members and not self._runner.greenlet:  # Locust has stopped listening
            return "the only worker so far was stopped before the run began; start the test again"
        return ""

    def _fail(self, reason: str) -> NoReturn:
        """Stop all workers, and exit with `reason` as the error."""
        self._on_failure(Failure(reason))
        self._runner.update_state(runners.STATE_STOPPING)  # or Locust redistributes the users
        self._runner.send_message("quit")
        for child in self._children:
            child.kill()
        gevent.sleep(0.5)  # lets the message leave
        sys.exit(reason)

    def _await_children(self, **_: Any) -> None:
        """Wait for the local workers to exit, so that the shared log is complete when sealed."""
        for child in self._children:
            with suppress(subprocess.TimeoutExpired):
                child.wait(_EXIT_TIMEOUT_S)
            child.kill()
