"""Starts and stops Locust."""

import contextlib
import os
import shutil
import signal
import site
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, Self

import msgspec

from deploy.environment import child_environment
from loadtest.client.history_file import read
from loadtest.client.request import Request
from loadtest.load.plan import (
    ChangeRate,
    Failure,
    KeepBusy,
    LoadPlan,
    NoteOperation,
    Order,
    Progress,
    RollOver,
    SendBatch,
    Stop,
    Workers,
)
from loadtest.load.user_environment import wrap_environment

_PROJECT: Final = Path(__file__).resolve().parents[2]


def environment(folder: Path) -> dict[str, str]:
    """Return environment variables for Locust, with `HOME` at `folder` to hide user settings.

    Locust reads `LOCUST_*`, `~/.locust.conf`, and configuration files in its working directory.
    """
    inherited = child_environment()
    if tls := os.environ.get("KESSAI_TLS"):  # Locust runs in another directory
        inherited["KESSAI_TLS"] = str(Path(tls).resolve())
    libraries = [Path(each) for each in inherited.get("PYTHONPATH", "").split(os.pathsep) if each]
    return inherited | {
        "HOME": str(folder),
        "PYTHONUSERBASE": site.getuserbase(),  # otherwise derived from HOME
        "PYTHONPATH": os.pathsep.join(str(each.resolve()) for each in (_PROJECT, *libraries)),
    }


def web_page(endpoints: Sequence[str], port: int, arguments: Sequence[str]) -> list[str]:
    """Return the command line that starts Locust's interactive web UI against `endpoints`."""
    page = ("--web-host", "127.0.0.1", "--web-port", str(port))
    return [*_locust_command("locustfile.py"), "--host", ",".join(endpoints), *page, *arguments]


def worker_command(workers: Workers, main: str = "locust") -> list[str]:
    """The command that starts one Locust worker, by running the module `main`."""
    master = (f"--master-host={workers.host}", f"--master-port={workers.port}")
    return [*_locust_command("planned.py", main), "--worker", *master]


def _master_options(workers: Workers) -> list[str]:
    """Return the command-line options that run Locust as the master of `workers`."""
    return [
        *("--master", f"--master-bind-host={workers.host}", f"--master-bind-port={workers.port}"),
        *(f"--expect-workers={workers.count}", f"--expect-workers-max-wait={WORKER_WAIT_S}"),
    ]


def _locust_command(file: str, main: str = "locust") -> list[str]:
    """Return the command that runs Locust with a locustfile of this package.

    Locust splits `-f` at commas, and has no escape. A folder with a comma in its path is therefore
    passed as an open descriptor, which works from any directory and leaves no file behind.
    """
    folder = Path(__file__).parent
    locust = [sys.executable, "-m", main, "-f"]
    if "," in str(folder):
        return ["/bin/sh", "-c", 'exec "$@" 9<"$0"', str(folder), *locust, f"/dev/fd/9/{file}"]
    return [*locust, str(folder / file)]


@contextlib.contextmanager
def _share_privately(content: bytes) -> Iterator[Path]:
    """Yield a path at which only this user can read `content`. It ends with the process."""
    with tempfile.TemporaryFile() as file:
        file.write(content)
        file.flush()
        yield Path(f"/proc/{os.getpid()}/fd/{file.fileno()}")


_SPARE_S: Final = 20.0
"""How long a run may exceed its planned duration."""

_COUNT_UNSENT_S: Final = 1e-4
"""Extra time per scheduled request: after an overload, Locust counts each one that is left."""

WORKER_WAIT_S: Final = 120
"""How long the master waits for its workers to connect."""

_PREPARE_S: Final = 3_600.0
"""Extra time before the load, for a scenario's own start-up or for opening many connections."""

_POLL_INTERVAL_S: Final = 0.05
_FULL_DISK_BYTES: Final = 16 * 1024


class GeneratorFailed(RuntimeError):
    """The load generator failed or exited early; the message has the cause or its log."""


class Generator:
    """Runs Locust as a child process to execute a load plan.

    `on_progress` is called about once a second on a separate thread. Commands go to Locust's
    standard input; it exits when that closes, so it cannot outlive this process. `on_host` wraps
    the command to run on the terminals' host. `options` are extra Locust options. `prefix`
    separates the plan and log files of two generators in one folder. After `wait`,
    `scenario_error` names the failure of the plan's scenario, if any, and `is_cut_short` says
    whether it stopped the load in any process.
    """

    def __init__(
        self,
        plan: LoadPlan,
        folder: Path,
        on_progress: Callable[[Progress], None],
        on_host: Callable[[list[str]], list[str]] = lambda command: command,
        options: Sequence[str] = (),
        prefix: str = "",
    ) -> None:
        folder = folder.resolve()
        folder.mkdir(parents=True, exist_ok=True)
        plan_file = folder / f"{prefix}load-plan.json"
        plan_file.write_bytes(plan.to_json())
        self._files = contextlib.ExitStack()
        if plan.scenario:  # the evidence lacks its source and options
            plan_file = self._files.enter_context(_share_privately(msgspec.json.encode(plan)))
        self._on_progress = on_progress
        self.scenario_error = ""
        self.is_cut_short = False
        self._cause = ""
        self._log = folder / f"{prefix}locust.log"
        self._day_s = plan.duration_s
        self._evening_s = plan.drain_s + _SPARE_S + _COUNT_UNSENT_S * plan.rate * plan.duration_s
        self._evening_s += plan.finish_s
        self._runs_system_file = plan.system is not None
        self._has_scenario = plan.scenario is not None
        if self._has_scenario or self._runs_system_file or plan.connections > 1:
            self._day_s += _PREPARE_S
        users = str(plan.terminals)
        if plan.workers:
            # Equal shares, since Locust chooses who gets a remainder. Spare users exit at once.
            users = str(len(plan.own_terminals) * plan.workers.count)
            options = [*options, *_master_options(plan.workers)]
            self._day_s += 2 * WORKER_WAIT_S  # to connect, and to fetch a replay
        command = [
            *(*_locust_command("planned.py"), "--plan", str(plan_file)),
            *("--headless", "--users", users, "--spawn-rate", users),  # all at once
            *("--only-summary", "--loglevel", "WARNING", "--exit-code-on-error", "0", *options),
        ]
        callers_variables = wrap_environment() if self._runs_system_file else {}
        with self._log.open("wb") as errors:
            self._process = subprocess.Popen(
                on_host(command),
                cwd=folder,
                env=environment(folder) | callers_variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,  # we handle Ctrl-C and stop it gracefully
            )
        self._reader = threading.Thread(target=self._read_progress, name="progress", daemon=True)
        self._reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *problem: object) -> None:
        self.kill()

    @property
    def pid(self) -> int:
        """Locust's process id."""
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether Locust has not exited yet."""
        return self._process.poll() is None

    def check(self) -> None:
        """Raise `GeneratorFailed` if Locust exited unexpectedly."""
        code = self._process.poll()
        if code is not None:
            raise self._explain(f"locust exited early with status {code}")

    def change_rate(self, times: float) -> None:
        """Set the request rate to `times` the load plan's base rate."""
        self._send_command(ChangeRate(times))

    def keep_busy(self, terminals: int) -> None:
        """Have this many terminals send a request whenever they are free; 0 ends that."""
        self._send_command(KeepBusy(terminals))

    def roll_over(self) -> None:
        """Make every simulated terminal close its business date and start the next."""
        self._send_command(RollOver())

    def note_operation(self, is_done: bool) -> None:
        """Tell the terminals that a planned operation begins, or is done."""
        self._send_command(NoteOperation(is_done))

    def ask(self, requests: Sequence[Request], history: Path, within_s: float) -> None:
        """Have Locust send these requests once, and wait until their results are recorded.

        The results go to the file `history`.
        Waits at most a little over `within_s`.
        """
        self._send_command(SendBatch(tuple(requests), str(history.resolve()), within_s))
        until_s = time.monotonic() + within_s + _SPARE_S
        while time.monotonic() < until_s:
            self.check()
            if history.exists() and len(read([history]).final()) == len(requests):
                return
            time.sleep(_POLL_INTERVAL_S)

    def stop(self) -> None:
        """Stop new arrivals and start draining the requests in flight."""
        self._send_command(Stop())
        self._close_stdin()
        self._day_s = 0.0

    def wait(self) -> None:
        """Wait for Locust to exit. Raises `GeneratorFailed` on an error or timeout."""
        try:
            code = self._process.wait(timeout=self._day_s + self._evening_s)
        except subprocess.TimeoutExpired as problem:
            self.kill()
            raise self._explain("locust did not exit") from problem
        self._reader.join(timeout=5)
        if code != 0:
            with contextlib.suppress(ProcessLookupError):  # its children may still be writing
                os.killpg(self._process.pid, signal.SIGKILL)
            raise self._explain(f"locust exited with status {code}")
        if self._has_scenario:  # its error may be queued behind progress for a paused output
            self._reader.join()

    def kill(self) -> None:
        """Kill Locust and its child processes if it is still running."""
        # The user's code may have started processes that outlive Locust.
        if self._process.poll() is None or self._runs_system_file:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self._close_stdin()
        self._reader.join(timeout=5)
        self._files.close()

    def _close_stdin(self) -> None:
        """Close the pipe that carries commands to Locust, ignoring a broken pipe."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # it has already exited
            self._process.stdin.close()

    def _send_command(self, order: Order) -> None:
        """Write a JSON command to Locust's standard input, unless it has exited."""
        pipe = self._process.stdin
        assert pipe is not None
        if not pipe.closed:
            with contextlib.suppress(BrokenPipeError):  # it has ended: `check` and `wait` say so
                pipe.write(msgspec.json.encode(order) + b"\n")
                pipe.flush()

    def _read_progress(self) -> None:
        """Pass each progress line from Locust's standard output to the callback."""
        assert self._process.stdout is not None
        decode = msgspec.json.Decoder(Progress).decode
        for line in self._process.stdout:
            try:
                progress = decode(line)
            except msgspec.MsgspecError:
                self._read_failure(line)
            else:
                self._on_progress(progress)

    def _read_failure(self, line: bytes) -> None:
        """Keep the first failure of each kind that Locust reports."""
        with contextlib.suppress(msgspec.MsgspecError):  # something a library printed
            failure = msgspec.json.decode(line, type=Failure)
            if failure.in_scenario:
                self.scenario_error = self.scenario_error or failure.text
                self.is_cut_short = self.is_cut_short or not failure.after_load
            else:
                self._cause = self._cause or failure.text

    def _explain(self, symptom: str) -> GeneratorFailed:
        """Build the error for Locust's end, with its cause or else the end of its log."""
        self._reader.join(timeout=5)
        if shutil.disk_usage(self._log.parent).free < _FULL_DISK_BYTES:
            return GeneratorFailed(f"the disk is full: no space is left in {self._log.parent}")
        tail = self._log.read_text(encoding="utf-8", errors="replace")[-2000:].strip()
        return GeneratorFailed(self._cause or f"{symptom}\n{tail}".strip())
