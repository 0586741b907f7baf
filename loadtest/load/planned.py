"""The locustfile for drills and `kessai load`: terminals that follow a plan.

loadtest/load/generator.py starts it with `--plan PLAN.json`. Importing locust patches the standard
library for gevent, so nothing but a locust process imports this.
"""

import argparse
import os
import select
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import gevent
import gevent.event
import gevent.socket
import msgspec
from locust import User, events, task
from locust.exception import StopUser

from loadtest.client.history_file import Recorder
from loadtest.load.distributed.master import Master
from loadtest.load.distributed.worker import Worker
from loadtest.load.generator import GeneratorFailed
from loadtest.load.locust_run import LocustRun
from loadtest.load.plan import Failure, LoadPlan, Order, Progress, Stop, load_plan
from loadtest.load.request_stats import forget_old_seconds
from loadtest.load.shutdown import OrderlyShutdown

_LINE: Final = 1 << 10


class Terminal(User):
    """A Locust user that stands for one terminal of the pool, which has its own schedule."""

    @task
    def day(self) -> None:
        """Stay active until the load ends."""
        self.environment.pool.get().work()
        raise StopUser


@events.init_command_line_parser.add_listener  # type: ignore[untyped-decorator]
def _add_arguments(parser: Any) -> None:
    """Add the load plan's options to Locust's command line."""
    parser.add_argument("--plan", help="the load plan, JSON; workers get it from the master")
    parser.add_argument(
        "--system", type=_readable_path, help="a worker's own copy of the system's file"
    )
    parser.add_argument("--directory", default=".", help="where a worker's scenario finds files")
    parser.add_argument(
        "--exit-with-parent", action="store_true", help="a worker exits when standard input closes"
    )


def _readable_path(text: str) -> str:
    """Check a path before the worker joins its master, which would not wait for another."""
    path = Path(text).expanduser().absolute()
    if not (path.is_file() and os.access(path, os.R_OK)):
        raise argparse.ArgumentTypeError(f"cannot read {path}")
    return str(path)


@events.init.add_listener  # type: ignore[untyped-decorator]
def _prepare(environment: Any, **_: Any) -> None:
    """Set this Locust process up as a worker, a master or a standalone generator."""
    options = environment.parsed_options
    _ignore_clock_steps()
    OrderlyShutdown(environment)
    environment.pool = gevent.event.AsyncResult()
    if options.worker:
        with suppress(OSError):  # another user's folder, as under sudo
            os.chdir(options.directory)  # only now that Locust has its path and its settings
        worker = Worker(environment, options.system or "", is_local=options.exit_with_parent)
        if options.exit_with_parent:
            gevent.spawn(_read_commands, lambda order: None, worker.abandon)
        return
    plan = load_plan(Path(options.plan))
    _name_target(environment, plan)

    def on_progress(progress: Progress) -> None:
        """Pass a second's statistics to the parent, and keep Locust's from growing."""
        _, writable, _ = select.select([], [sys.stdout], [], 0)
        if writable:  # a paused parent must not hold up the load
            _tell_parent(progress)
        forget_old_seconds(environment.stats)

    if plan.workers:
        master = Master(environment, plan, plan.workers, on_progress, _tell_parent)
        gevent.spawn(_read_commands, master.obey, master.abandon)
        return
    environment.process_exit_code = 1  # until the load is complete; Locust gives 0 after SIGTERM
    try:
        run = LocustRun(environment, plan, Recorder(Path(plan.history)), on_progress)
    except (GeneratorFailed, OSError) as problem:
        _fail(problem)
    environment.events.spawning_complete.add_listener(lambda **_: run.pool.begin())
    gevent.spawn(_read_commands, run.pool.obey, run.pool.abandon)
    gevent.spawn(_finish, environment, run)


def _name_target(environment: Any, plan: LoadPlan) -> None:
    """Set what Locust's own report shows as its target and its script."""
    if plan.system:
        environment.host = plan.system.file.name
        environment.locustfile = Path(plan.system.file.path).name
    else:
        environment.host = ", ".join(plan.nodes.endpoints)
        environment.locustfile = Path(plan.scenario.path).name if plan.scenario else "kessai load"


def _ignore_clock_steps() -> None:
    """Make `time.time` follow the monotonic clock. Locust uses it for rates and heartbeats."""
    offset_s = time.time() - time.monotonic()
    time.time = lambda: offset_s + time.monotonic()


def _fail(problem: Exception) -> NoReturn:
    """Tell the parent why the load cannot go on, and exit."""
    _tell_parent(Failure(str(problem)))
    sys.exit(str(problem))


def _finish(environment: Any, run: LocustRun) -> None:
    """Wait for the load to end, then make Locust exit, with status 0 unless it failed."""
    try:
        run.finish()
    except GeneratorFailed as problem:
        _fail(problem)
    if run.pool.scenario_failure:
        _tell_parent(run.pool.scenario_failure)
    environment.process_exit_code = 0  # the verdict comes from the history
    environment.runner.quit()


def _read_commands(obey: Callable[[Order], None], abandon: Callable[[], None]) -> None:
    """Apply commands from standard input. EOF before "stop" means that the parent died."""
    received = b""
    while True:
        gevent.socket.wait_read(sys.stdin.fileno())
        piece = os.read(sys.stdin.fileno(), _LINE)
        if not piece:
            abandon()
            return
        *lines, received = (received + piece).split(b"\n")
        for line in lines:
            order = msgspec.json.decode(line, type=Order)
            obey(order)
            if order == Stop():
                return


def _tell_parent(message: Progress | Failure) -> None:
    """Write one message to standard output as a JSON line."""
    with suppress(BrokenPipeError):  # the parent died, which `_read_commands` handles
        os.write(sys.stdout.fileno(), msgspec.json.encode(message) + b"\n")
