"""A locustfile of payment terminals, for use with Locust's own options and web UI.

    locust -f loadtest/load/locustfile.py --host 127.0.0.1:7101

KESSAI_TLS names the directory of the client certificate (docs/operations/certificates.md).

A scenario of your own is a short file with a subclass of `Terminal`: see docs/scenarios.md.
"""

import argparse
import datetime
import itertools
import logging
import os
import random
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from functools import cache, cached_property
from typing import Any, Final

import gevent
from gevent.lock import Semaphore
from locust import TaskSet, User, events, task
from locust.exception import InterruptTaskSet, RescheduleTask, StopTest, StopUser
from locust.user.task import LOCUST_STATE_STOPPING

from deploy.inputs.values import InputError, Unit, parse_duration
from kessai_client.call import CallContext, RecordedCall
from kessai_client.discovery import discover
from kessai_client.endpoints import Directory, EndpointSelector
from kessai_client.retry import RetryPolicy
from kessai_client.transport import ChannelPool, monotonic_ms, run_call
from loadtest.client.history import Result, ResultRecord
from loadtest.client.request import JST, Request, Type, date_of
from loadtest.client.services import Service, label
from loadtest.evidence.payments import is_payment
from loadtest.load.locust_verdict import LocustVerdict
from loadtest.load.plan import new_tag
from loadtest.load.preflight import certificate_problem
from loadtest.load.request_listeners import pass_only_named_arguments
from loadtest.load.request_stats import RequestFailed
from loadtest.load.terminal_pool import count_failure
from loadtest.load.terminals import open_lines, serve
from loadtest.load.traffic import TrafficGenerator

_DISCOVERY_TIMEOUT_MS: Final = 3_000.0
_DISCOVERY_LOCK: Final = Semaphore()
_DIRECTORIES: Final[dict[tuple[str, ...], Directory]] = {}
_NUMBERS: Final = itertools.count()
_ENDS_WITHIN_S: Final = 12.0  # a payment completes or times out within 10 s


class Terminal(User):
    """Base Locust user: a payment terminal with random arrivals, `--pace` seconds apart.

    Latency includes the time that a customer queues behind earlier requests, but no time that the
    scenario spends itself. Under `kessai load -f`, the load profile replaces `--pace`. A subclass
    may replace `on_start` and `wait_time`.
    """

    abstract = True
    merchant = ""
    """The merchant id. If empty, every four terminals share a generated one."""

    _send_on_schedule: Callable[[Request], ResultRecord] | None = None
    _stopped_in: Sequence[traceback.FrameSummary] = ()

    def __init__(self, environment: Any) -> None:
        super().__init__(environment)
        self._terminal_number = next(_NUMBERS)
        self._till: TrafficGenerator | None = None
        self._applied_merchant = ""
        self._came_ms = monotonic_ms()
        # How long after the latest arrival the terminal is free, if only requests take time.
        self._busy_ms = 0.0
        # How long the customer of the next request has queued.
        self._queued_ms = 0.0
        _watch_on_stop(self, self)

    @property
    def till(self) -> TrafficGenerator:
        """Generates requests for `merchant` that are consistent with the earlier ones."""
        if self._till is None:
            self._till = TrafficGenerator(
                seed=random.getrandbits(32),
                number=self._terminal_number % 10_000,
                tag=new_tag(),
                business_date=date_of(datetime.datetime.now(JST)),
            )
        merchant = self.merchant
        if merchant and merchant != self._applied_merchant:  # a task may also set `till.merchant`
            self._till.merchant = merchant
            self._applied_merchant = merchant
        return self._till

    @till.setter
    def till(self, till: TrafficGenerator) -> None:
        self._till = till

    @cached_property
    def _selector(self) -> EndpointSelector:
        """This terminal's view of the cluster under plain Locust."""
        return _discover(_endpoints(self.host)).selector(self._terminal_number)

    def run_on_schedule(
        self, till: TrafficGenerator, send: Callable[[Request], ResultRecord]
    ) -> Sequence[traceback.FrameSummary]:
        """Run the tasks for `kessai load -f`, which supplies the terminal and its schedule.

        Return the stack of the code that stopped the user, if any did.
        """
        self.till = till
        self._applied_merchant = ""
        self._send_on_schedule = send
        self.run()  # type: ignore[no-untyped-call]
        return self._stopped_in

    def stop(self, force: bool = False) -> bool:
        """Stop the user after its task, or at once with `force`. Return whether it has stopped."""
        if not self._send_on_schedule:
            return bool(super().stop(force))
        self._stopped_in = traceback.extract_stack()
        self._state = LOCUST_STATE_STOPPING
        if force:
            raise StopUser
        return False

    def on_start(self) -> None:
        """Wait for the first customer, so that the terminals do not all start together."""
        if not self._send_on_schedule:
            _discover(_endpoints(self.host))
            self._came_ms = monotonic_ms()
            gevent.sleep(self.wait_time())

    def wait_time(self) -> float:
        """Return the seconds until the next customer arrives; 0 if one is already waiting."""
        if self._send_on_schedule:
            return 0.0
        pace_s = float(self.environment.parsed_options.pace)
        gap_ms = random.expovariate(1.0 / pace_s) * 1000.0
        self._came_ms += gap_ms
        self._busy_ms = max(0.0, self._busy_ms - gap_ms)
        self._queued_ms = self._busy_ms
        return max(0.0, self._came_ms - monotonic_ms()) / 1000.0

    def pay(
        self,
        service: Service,
        kind: Type = Type.SALE,
        *,
        amount: int | None = None,
        card: str | None = None,
        expect_decline: bool = False,
    ) -> ResultRecord:
        """Send a payment, or a follow-up to an earlier one, such as a refund.

        `amount` is in yen or points, and `card` is a token. Both are random by default. With
        `expect_decline`, a decline is no error.
        """
        if amount is None and card is None:
            request = self.till.pay(service, kind)
        else:
            request = self.till.pay_with(service, kind, amount, card)
        return self.send(self.till.expect_decline(request) if expect_decline else request)

    def send(self, request: Request) -> ResultRecord:
        """Send a request with retries.

        After 10 s the result is UNKNOWN. Retries then continue in the background, or the payment is
        reversed if the customer paid by another method.
        """
        result = (self._send_on_schedule or self._send_now)(request)
        latency_ms = result.heard_ms - result.intended_ms
        has_failed = result.result in (Result.REFUSED, Result.UNKNOWN)
        payment = {"payment": result.result} if is_payment(request) else {}
        context = self.context() if callable(self.context) else {}  # a subclass may store data here
        self.environment.events.request.fire(
            request_type=request.call.value,
            name=label(request),
            response_time=latency_ms,
            response_length=0,
            exception=RequestFailed(f"{result.result}: {result.code}") if has_failed else None,
            context={**context, **payment},
            # Listeners that were written for Locust's HTTP users expect these too.
            response=result,
            start_time=time.time() - latency_ms / 1000,
            url=self.host,
        )
        return result

    def _send_now(self, request: Request) -> ResultRecord:
        """Send a request under plain Locust."""
        gevent.sleep(0)  # Locust kills idle users asynchronously; let that happen before sending
        selector = self._selector  # the first use may have to discover the cluster
        started_ms = monotonic_ms()
        call = RecordedCall(
            f"{request.terminal}/{request.stan}",
            request,
            intended_ms=started_ms - self._queued_ms,
            selector=selector,
            policy=RetryPolicy().with_hedging(not self.environment.parsed_options.no_hedge),
            context=CallContext(monotonic_ms, random.random, lambda line: None),
        )
        self._queued_ms = 0.0
        try:
            return serve(call, self.till, _start_call)
        except gevent.GreenletExit:
            reason = "unknown: in flight when --stop-timeout expired"
            count_failure(self.environment, request.call.value, label(request), reason)
            raise
        finally:
            self._busy_ms += monotonic_ms() - started_ms


class Shop(Terminal):
    """The default Locust user: a terminal with a typical mix of all services."""

    @task
    def serve(self) -> None:
        """Send this simulated terminal's next request from the default traffic mix."""
        self.send(self.till.next().request)


def _watch_on_stop(owner: Any, terminal: Terminal) -> None:
    """Report an exception in the `on_stop` of a user or task set. Locust would only log it."""
    on_stop = owner.on_stop

    def report(problem: BaseException) -> None:
        """Fire the event by which Locust counts the exceptions of tasks."""
        user_error = terminal.environment.events.user_error
        user_error.fire(user_instance=owner, exception=problem, tb=problem.__traceback__)

    def watched_on_stop() -> None:
        """Run `on_stop`, which Locust calls while it handles the reason for stopping."""
        reason = sys.exception()
        if isinstance(reason, StopUser) and not terminal._stopped_in:
            terminal._stopped_in = traceback.extract_tb(reason.__traceback__)
        if isinstance(reason, StopTest) and terminal._send_on_schedule:
            report(reason)  # Locust would end only this user
        try:
            on_stop()
        except StopUser, InterruptTaskSet, RescheduleTask:
            raise
        except Exception as problem:
            report(problem)
            raise

    owner.on_stop = watched_on_stop


def _run_task_set(task_set: TaskSet, run: Callable[[TaskSet], None] = TaskSet.run) -> None:
    """Run a task set, and watch its `on_stop` if it belongs to a terminal."""
    if isinstance(task_set.user, Terminal):
        _watch_on_stop(task_set, task_set.user)
    run(task_set)


def _execute_next_task(task_set: Any) -> None:
    """Run a task, and under `kessai load -f` tell its terminal first."""
    next_task = task_set._task_queue.popleft()
    if terminal := getattr(gevent.getcurrent(), "scripted_terminal", None):
        terminal.begin_task(next_task)
    task_set.execute_task(next_task)


# A scenario's task sets derive from Locust's classes, which have no hook for this.
TaskSet.run = _run_task_set  # type: ignore[method-assign, misc]
TaskSet.execute_next_task = _execute_next_task  # type: ignore[method-assign]


pass_only_named_arguments(events.request)


def _start_call(call: RecordedCall, on_result: Callable[[RecordedCall], None]) -> None:
    """Run a call with its retries in a new greenlet."""
    gevent.spawn(run_call, call, _channels(), on_result)


@cache
def _channels() -> ChannelPool:
    """Return this process's gRPC channel pool."""
    return open_lines("")


def _discover(seeds: tuple[str, ...]) -> Directory:
    """Learn the cluster's nodes, once per process and test run."""
    with _DISCOVERY_LOCK:
        if seeds not in _DIRECTORIES:
            nodes = discover(seeds, _channels(), _DISCOVERY_TIMEOUT_MS)
            if nodes is None and len(seeds) == 1:
                logging.getLogger(__name__).warning(
                    "%s did not list its cluster; for failover, give --host every node", *seeds
                )
            _DIRECTORIES[seeds] = nodes or Directory(seeds)
        return _DIRECTORIES[seeds]


def _endpoints(host: str | None) -> tuple[str, ...]:
    """Split Locust's `--host` value into node addresses."""
    return tuple((host or "").replace(",", " ").split())


def _duration_parser(unit: Unit, minimum: float) -> Callable[[str], float]:
    """Return an argparse type for a duration in `unit` of at least `minimum`."""

    def parse(text: str) -> float:
        """Parse a duration option. Raises `argparse.ArgumentTypeError`."""
        try:
            value = parse_duration(text, unit)
        except InputError as error:
            raise argparse.ArgumentTypeError(str(error)) from error
        if value < minimum:
            raise argparse.ArgumentTypeError(f"expected at least {minimum:g} {unit}")
        return value

    return parse


@events.init_command_line_parser.add_listener  # type: ignore[untyped-decorator]
def _add_options(parser: Any) -> None:
    """Add Kessai's options to Locust's command line."""
    # Locust's default is every interface, and whoever opens its page can send payments.
    parser.set_defaults(web_host="127.0.0.1")
    parser.add_argument(
        "--pace",
        type=_duration_parser("s", 1e-6),
        default=1.0,
        help="Mean seconds between the requests of one user (a terminal): "
        "100 users at a pace of 2 send 50 requests/s",
    )
    parser.add_argument(
        "--no-hedge", action="store_true", help="Do not also send a late request to other nodes"
    )
    parser.add_argument(
        "--max-p99-ms",
        type=_duration_parser("ms", 0),
        default=0.0,
        help="Exit with status 1 if the p99 latency of payments is higher; 0: no threshold",
    )


@events.init.add_listener  # type: ignore[untyped-decorator]
def _prepare(environment: Any, **_: Any) -> None:
    """Check the certificate, and install the verdict and listeners when Locust starts."""
    if environment.runner is None or hasattr(environment.runner, "is_scheduled"):
        return  # `kessai load -f` has its own checks and verdict
    environment.stop_timeout = environment.stop_timeout or _ENDS_WITHIN_S
    if not _check_certificate(environment):
        sys.exit(2)
    if not environment.host or environment.web_ui:  # the master or the page names the host later
        environment.events.test_start.add_listener(_check_certificate)
    environment.events.test_stop.add_listener(lambda **_: _DIRECTORIES.clear())
    environment.kessai_verdict = LocustVerdict(environment)


@events.quitting.add_listener  # type: ignore[untyped-decorator]
def _enforce_verdict(environment: Any, **_: Any) -> None:
    """Keep a scenario's `process_exit_code = 0` from passing a run that has failed.

    Locust calls these listeners in reverse order, so the one added on import follows the file's.
    """
    if verdict := getattr(environment, "kessai_verdict", None):
        verdict.set_exit_code()


def _check_certificate(environment: Any, **_: Any) -> bool:
    """Whether the client certificate is usable. Logs the problem if it is not."""
    options = environment.parsed_options
    if options.master and not options.processes:  # its workers have their own environment
        return True
    problem = certificate_problem(os.environ.get("KESSAI_TLS", ""), _endpoints(environment.host))
    if problem:
        logging.getLogger(__name__).error(problem)
    return not problem
