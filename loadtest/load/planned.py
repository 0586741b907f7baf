"""The locustfile for drills and `kessai load`: terminals that follow a plan.

loadtest/load/generator.py starts it with `--plan PLAN.json`. Importing locust patches the standard
library for gevent, so nothing but a locust process imports this.
"""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path
from typing import Any, Final

import gevent
import gevent.socket
import msgspec
from locust import User, events, task
from locust.exception import StopUser

from loadtest.client.history import Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request
from loadtest.load.plan import Order, Stop, load_plan
from loadtest.load.shutdown import OrderlyShutdown
from loadtest.load.terminals import TerminalPool, count, count_failure, open_lines

_LINE: Final = 1 << 10


class Terminal(User):
    """A Locust user that follows its own arrival schedule instead of Locust's wait times."""

    @task
    def day(self) -> None:
        """Run this terminal until the load ends."""
        crowd: TerminalPool = self.environment.crowd
        crowd.work()
        raise StopUser


class _Statistics:
    """Adds each scheduled request to Locust's statistics once, with its final outcome."""

    def __init__(self, environment: Any) -> None:
        self._environment = environment
        self._timed_out: dict[str, tuple[Request, ResultRecord]] = {}

    def add(self, request: Request, heard: ResultRecord) -> None:
        if heard.ask.endswith("/reversal"):  # sent after a timeout, not scheduled
            return
        if heard.result is Result.UNKNOWN:
            self._timed_out[heard.ask] = (request, heard)
        else:
            self._timed_out.pop(heard.ask, None)
            count(self._environment, request, heard)

    def close(self, unsent: int) -> None:
        for request, heard in self._timed_out.values():
            count(self._environment, request, heard)
        for _ in range(unsent):
            count_failure(self._environment, "none", "never sent", "still queued at the end")


@events.init_command_line_parser.add_listener  # type: ignore[untyped-decorator]
def _add_arguments(parser: Any) -> None:
    parser.add_argument("--plan", help="the load plan, JSON")


@events.init.add_listener  # type: ignore[untyped-decorator]
def _prepare(environment: Any, **_: Any) -> None:
    plan = load_plan(Path(environment.parsed_options.plan))
    OrderlyShutdown(environment)
    statistics = _Statistics(environment)
    recorder, lines = Recorder(Path(plan.history)), open_lines(plan.nodes.tls)
    crowd = environment.crowd = TerminalPool(plan, recorder, lines, statistics.add)
    environment.events.spawning_complete.add_listener(lambda **_: crowd.begin())
    gevent.spawn(_listen, crowd)
    gevent.spawn(_run, environment, crowd, statistics)
    gevent.spawn(_tell, crowd)


def _run(environment: Any, crowd: TerminalPool, statistics: _Statistics) -> None:
    crowd.wait_until_over()
    environment.runner.stop()
    crowd.close()
    statistics.close(crowd.unsent)
    environment.process_exit_code = 0  # the verdict comes from the history
    environment.runner.quit()


def _listen(crowd: TerminalPool) -> None:
    """Apply commands from standard input. EOF before "stop" means that the parent died."""
    received = b""
    while True:
        gevent.socket.wait_read(sys.stdin.fileno())
        piece = os.read(sys.stdin.fileno(), _LINE)
        if not piece:
            crowd.abandon()
            return
        *lines, received = (received + piece).split(b"\n")
        for line in lines:
            order = msgspec.json.decode(line, type=Order)
            crowd.obey(order)
            if order == Stop():
                return


def _tell(crowd: TerminalPool) -> None:
    """One line of progress a second on standard output."""
    try:
        while True:
            gevent.sleep(1.0)
            sys.stdout.buffer.write(msgspec.json.encode(crowd.progress()) + b"\n")
            sys.stdout.buffer.flush()
    except BrokenPipeError:
        logging.getLogger(__name__).info("nobody reads our progress any more")
        crowd.stop()
