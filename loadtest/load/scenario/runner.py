"""The Locust environment, events and runner that a scenario sees under `kessai load -f`.

They behave as in a headless Locust without workers, except that the load plan starts and stops the
users. Import this module only after Locust's patches are turned off.
"""

import math
import sys
import time
from argparse import SUPPRESS, ArgumentParser, HelpFormatter, Namespace
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final, NoReturn

import locust
from locust import argument_parser, log
from locust.dispatch import UsersDispatcher
from locust.env import Environment
from locust.event import EventHook
from locust.exception import InterruptTaskSet, RescheduleTask, RescheduleTaskImmediately, StopUser
from locust.runners import STATE_CLEANUP, STATE_SPAWNING, STATE_STOPPED, LocalRunner
from locust.user.task import filter_tasks_by_tags

from loadtest.load.plan import LoadPlan, ScenarioFile
from loadtest.load.request_stats import RequestFailed, forget_old_seconds
from loadtest.load.scenario.failures import Failures, ScenarioError, describe
from loadtest.load.scenario.processes import MasterCheck
from loadtest.load.scenario.refusals import NO_SHAPE
from loadtest.load.scenario.secret_options import hide_values, list_possible_values, list_spellings
from loadtest.load.user_environment import redirect_streams

_CONTROL_FLOW: Final = (StopUser, InterruptTaskSet, RescheduleTask, RescheduleTaskImmediately)
_DISTRIBUTED_EVENTS: Final = frozenset(
    {"report_to_master", "worker_report", "worker_connect", "heartbeat_sent", "heartbeat_received"}
)
_PLAIN_LOCUST_OPTIONS: Final = frozenset({"pace", "no_hedge", "max_p99_ms"})
_TAG_OPTIONS: Final = frozenset({"tags", "exclude_tags"})


class _StrictHook(EventHook):
    """An event whose listeners fail the run with their exceptions. Locust's only logs them."""

    def __init__(self, failures: Failures, name: str, check: MasterCheck | None) -> None:
        self._failures = failures
        self._name = name
        self._check = check
        self._listeners: list[Callable[..., object]] = []

    def add_listener(self, handler: Callable[..., object]) -> Callable[..., object]:
        """Add a listener. Raises `ScenarioError` if it matters and the event cannot fire."""
        if self._check and self._name in _DISTRIBUTED_EVENTS:
            self._check.check_listener(handler, f"the event {self._name} cannot fire")
        self._listeners.append(handler)
        return handler

    def remove_listener(self, handler: Callable[..., object]) -> None:
        """Remove a listener."""
        self._listeners.remove(handler)

    def fire(self, *, reverse: bool = False, **arguments: object) -> None:
        """Call every listener, even after one has failed."""
        for listener in self._listeners[:: -1 if reverse else 1]:
            try:
                listener(**arguments)
            except _CONTROL_FLOW:
                raise
            except Exception as problem:
                self._failures.add_exception(problem)


def install_events(failures: Failures, check: MasterCheck | None) -> None:
    """Replace the hooks of `locust.events`. Call this before any listener is added."""
    for name in list(vars(locust.events)):
        setattr(locust.events, name, _StrictHook(failures, name, check))


def parse_options(file: ScenarioFile, plan: LoadPlan, failures: Failures) -> Namespace:
    """Parse the scenario's options, and describe the plan in Locust's. Raises `ScenarioError`.

    From here on, the values of secret options reach neither `failures` nor the evidence's log.
    """

    def refuse(status: int = 0, message: str | None = None) -> NoReturn:
        """Raise the parser's message, which would otherwise reach only the log."""
        if message is None:  # after --help
            listed = _describe_options(parser, defaults.keys() - _TAG_OPTIONS)
            raise ScenarioError(f"{file.path}: nothing was sent. --scenario-args takes:\n{listed}")
        reason = " ".join(message.rpartition("error: ")[2].split())
        if secret_options:  # the value of a misspelt one is quoted as an unknown argument
            values = list(list_possible_values(file.arguments))
            reason = hide_values(reason, list_spellings(values))
        raise ScenarioError(f"{file.path}: --scenario-args: {reason}")

    parser: Any = argument_parser.get_parser(default_config_files=[])
    parser.exit = refuse
    secret_options = [action for action in parser._actions if getattr(action, "is_secret", False)]
    failures.secrets.update(list_spellings([action.default for action in secret_options]))
    if secret_options and file.log:
        _print_outside_evidence(Path(file.log))
    built_in = argument_parser.get_empty_argument_parser(default_config_files=[])
    argument_parser.setup_parser_arguments(built_in)  # type: ignore[no-untyped-call]
    defaults = vars(built_in.parse_args([]))
    defaults |= {name: parser.get_default(name) for name in _PLAIN_LOCUST_OPTIONS}
    options: Namespace = parser.parse_args(list(file.arguments))
    for action in secret_options:
        failures.secrets.update(list_spellings(getattr(options, action.dest, None)))
    for name in sorted(defaults.keys() - _TAG_OPTIONS):
        if getattr(options, name, None) not in (defaults[name], parser.get_default(name)):
            refuse(message=f"Locust's setting {name} has no effect; use kessai load's options")
    options.headless = True
    options.host = options.host or ",".join(plan.nodes.endpoints)
    options.num_users = plan.terminals
    options.spawn_rate = float(plan.terminals)  # they all start at once
    options.run_time = math.ceil(plan.duration_s)
    return options


def _print_outside_evidence(log: Path) -> None:
    """Send this process's output to `log`. It may have a secret in any encoding."""
    print(f"the scenario has secret options, so it prints to {log}", file=sys.stderr, flush=True)
    redirect_streams(log)


def _describe_options(parser: ArgumentParser, hidden: Collection[str]) -> str:
    """Return the help of a parser's options, except for the `hidden` ones."""
    formatter = HelpFormatter(parser.prog)
    formatter.add_arguments(
        action
        for action in parser._actions
        if action.dest not in hidden and action.default is not SUPPRESS  # --help and --version
    )
    return formatter.format_help().rstrip()


class _Environment(Environment):
    """Remembers the line that set `process_exit_code`."""

    failures: Failures
    exit_code_location = ""

    def __setattr__(self, name: str, value: object) -> None:
        if name == "process_exit_code" and value:
            self.exit_code_location = self.failures.locate()
        super().__setattr__(name, value)


class ScheduledRunner(LocalRunner):
    """Fires Locust's events in their order, and turns its exit code into a failure.

    The caller runs each step under `Failures.guard`, and keeps the running users in `users`.
    """

    is_scheduled = True

    def __init__(
        self,
        classes: list[Any],
        options: Namespace,
        plan: LoadPlan,
        failures: Failures,
        master_check: MasterCheck | None,
    ) -> None:
        self.users: set[Any] = set()
        self._failures = failures
        self._master_check = master_check
        self._failed_request = ""
        environment: Any = _Environment(
            events=locust.events, catch_exceptions=False, parsed_options=options, host=options.host
        )
        environment.failures = failures
        environment.user_classes = classes
        environment.runner = self
        self._environment: Any = environment
        super().__init__(environment)
        self.worker_index = plan.worker_index
        self.worker_count = plan.own_terminals.step
        self.target_user_count = len(plan.own_terminals)
        environment.events.request.add_listener(self._on_request)
        environment.events.user_error.add_listener(self._on_user_error)

    # --- what a scenario calls -------------------------------------------------------------------

    @property
    def user_count(self) -> int:
        """The number of this process's running terminals."""
        return len(self.users)

    @property
    def user_classes_count(self) -> dict[str, int]:
        """The number of this process's running terminals of each class."""
        counts = Counter(type(user) for user in self.users)
        return {user_class.__name__: counts[user_class] for user_class in self.user_classes}

    def stop(self) -> None:
        """End the load. The run fails, because a part of the profile shows nothing of the rest."""
        if self.state not in (STATE_CLEANUP, STATE_STOPPED):
            self._failures.add(f"{self._failures.locate()}: the scenario ended the load early")

    def quit(self) -> None:
        """End the load, as `stop` does."""
        self.stop()

    def register_message(self, msg_type: str, listener: Any, concurrent: bool = False) -> None:
        """Register a listener for messages, which can come only from this process."""
        if self._master_check:
            self._master_check.check_listener(listener, "messages cannot be exchanged")
        super().register_message(msg_type, listener, concurrent)

    def start(self, *_: Any, **__: Any) -> NoReturn:
        """Refuse to change the number of users."""
        self._refuse("a scenario cannot start or stop users; use --profile or --rate-table")

    spawn_users = stop_users = start_shape = start

    # --- the steps of a run ----------------------------------------------------------------------

    def fire_init(self) -> None:
        """Fire `init`, and select the tasks by their tags."""
        environment = self._environment
        environment.events.init.fire(environment=environment, runner=self, web_ui=None)
        if environment.shape_class or environment.dispatcher_class is not UsersDispatcher:
            self._refuse(NO_SHAPE if environment.shape_class else "dispatcher_class has no effect")
        options: Any = environment.parsed_options
        tags = set(environment.tags or options.tags or ())
        excluded = set(environment.exclude_tags or options.exclude_tags or ())
        for user_class in self.user_classes:
            user_class.host = user_class.host or environment.host
            if tags or excluded:
                filter_tasks_by_tags(user_class, tags or None, excluded or None)

    def fire_test_start(self) -> None:
        """Fire `test_start`."""
        self._environment.events.test_start.fire(environment=self._environment)
        self.update_state(STATE_SPAWNING)

    def fire_spawning_complete(self) -> None:
        """Fire `spawning_complete`. Locust's average rates count from now."""
        self.stats.total.start_time = time.time()
        self._environment.events.spawning_complete.fire(user_count=self.user_count)

    def trim_stats(self) -> None:
        """Keep the statistics of a long run from growing."""
        forget_old_seconds(self.stats)

    def fire_test_stopping(self) -> None:
        """Fire `test_stopping`."""
        self.update_state(STATE_CLEANUP)
        self._environment.events.test_stopping.fire(environment=self._environment)

    def finish(self) -> None:
        """Fire `test_stop`, `quitting` and `quit`, and fail where Locust would not exit with 0."""
        environment = self._environment
        self.update_state(STATE_STOPPED)
        try:
            environment.events.test_stop.fire(environment=environment)
            environment.events.quitting.fire(environment=environment, reverse=True)
            if failure := self._explain_exit_code():
                self._failures.add(failure)
            environment.events.quit.fire(exit_code=int(bool(self._failures.first)))
        except SystemExit as request:
            if request.code:
                raise

    def _explain_exit_code(self) -> str:
        """Return why Locust would fail. As there, an exit code of 0 accepts failed requests."""
        if self.exceptions or log.unhandled_greenlet_exception:
            return f"{self._failures.locate()}: Locust caught an exception; see locust.log"
        code = self._environment.process_exit_code
        if code is not None:
            location = self._environment.exit_code_location
            return f"{location}: process_exit_code is {code}" if code else ""
        # The thresholds decide about the terminals' own refusals and timeouts.
        errors = [row for row in self.errors.values() if not isinstance(row.error, RequestFailed)]
        if errors:
            first = self._failed_request or f"{self._failures.locate()}: {errors[0].to_name()}"
            return f"{first} (failed request events: {sum(row.occurrences for row in errors):,})"
        return ""

    def _on_request(self, name: str, exception: object = None, **_: object) -> None:
        """Note the line of the first failure that the scenario reports as a request event."""
        if exception and not self._failed_request and not isinstance(exception, RequestFailed):
            self._failed_request = f"{self._failures.locate()}: {name}: {describe(exception)}"

    def _on_user_error(self, exception: BaseException, **_: object) -> None:
        """Fail the run for an exception, even if Locust goes on."""
        self._failures.add_exception(exception)

    def _refuse(self, reason: str) -> NoReturn:
        """Raise `ScenarioError` at the scenario's current line."""
        raise ScenarioError(f"{self._failures.locate()}: {reason}")
