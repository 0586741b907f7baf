"""The drill steps that require a Prometheus alert to fire and to clear."""

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import field

from loadtest.drills.faults import Fault
from loadtest.drills.prometheus.alert_watch import AlertWatch
from loadtest.drills.prometheus.client import NoData, PrometheusClient, PrometheusSettings
from loadtest.drills.steps.base import Step, StepContext, describe_step
from loadtest.runs.watch import DrillFailed, StepCheckFailed

_POLL_INTERVAL_S: Final = 1.0


class AlertFires(Step, frozen=True, tag="alert-fires"):
    """Wait until Prometheus fires the alert `name`, with at least the given `labels`.

    The drill needs a `prometheus` table, and does not start if the alert is already active.
    """

    name: str
    labels: dict[str, str] = field(default_factory=dict)
    within_s: float = 110.0

    def __call__(self, context: StepContext) -> None:
        """Wait for the alert to fire, and fail the drill if it does not."""

        def unmet_condition(watch: AlertWatch) -> str:
            """Describe the alert's state unless it is firing."""
            alerts, _ = watch.fetch_alerts(self.name, self.labels)
            if any(each.state == "firing" for each in alerts):
                return ""
            return "it is pending" if alerts else "it is inactive"

        _await_alert(context, f"{self.name} did not fire", self.within_s, unmet_condition)
        context.log.note("alert fires", self.name)


class AlertClears(Step, frozen=True, tag="alert-clears"):
    """Wait until the alert of an earlier `alert-fires` step is neither firing nor pending.

    It must stay so for two evaluations of its rule, while Prometheus scrapes the cluster.
    """

    name: str
    labels: dict[str, str] = field(default_factory=dict)
    within_s: float = 110.0

    def __call__(self, context: StepContext) -> None:
        """Wait for the alert to clear, and fail the drill if it does not."""
        clear_since: list[str] = []  # when each rule was first evaluated without the alert

        def unmet_condition(watch: AlertWatch) -> str:
            """Describe the alert's state unless two evaluations in a row have found it clear."""
            before, clear_since[:] = clear_since[:], []
            alerts, rules = watch.fetch_alerts(self.name, self.labels)
            if alerts:
                return f"it is {alerts[0].state}"
            watch.require_targets(context.nemesis.down())
            evaluated = [rule.last_evaluation for rule in rules]
            clear_since[:] = before or evaluated
            if set(evaluated) & set(clear_since):
                raise NoData(f"the rule {self.name} has not been evaluated again")
            return ""

        _await_alert(context, f"{self.name} did not clear", self.within_s, unmet_condition)
        context.log.note("alert clears", self.name)


def _await_alert(
    context: StepContext,
    failure: str,
    within_s: float,
    unmet_condition: Callable[[AlertWatch], str],
) -> None:
    """Poll until `unmet_condition` is empty.

    After `within_s`, raises `NoData` if the last poll had none, and otherwise `StepCheckFailed`.
    """
    if context.alerts is None:
        raise DrillFailed("an alert step needs a real cluster and a `prometheus` table")
    until_ms = context.cluster.now_ms() + within_s * 1000
    while True:
        error: DrillFailed
        try:
            if not (state := unmet_condition(context.alerts)):
                return
            error = StepCheckFailed(f"the alert {failure} within {within_s:g} s: {state}")
        except NoData as problem:
            error = NoData(f"cannot tell the alert's state after {within_s:g} s: {problem}")
        if context.cluster.now_ms() >= until_ms:
            raise error
        context.load.hold(_POLL_INTERVAL_S)


def check_alert_steps(steps: Sequence[Step | Fault], settings: PrometheusSettings | None) -> None:
    """Raise `ValueError` if an alert step has no Prometheus, or would pass without an alert."""
    fired: list[AlertFires] = []
    for step in steps:
        if isinstance(step, AlertFires | AlertClears) and settings is None:
            example = 'prometheus.url = "http://127.0.0.1:9090"'
            raise ValueError(f"{describe_step(step)}: needs a server, such as {example}")
        if isinstance(step, AlertFires):
            fired.append(step)
        elif isinstance(step, AlertClears) and not any(
            each.name == step.name and step.labels.items() <= each.labels.items() for each in fired
        ):
            raise ValueError(
                f"{describe_step(step)}: needs an earlier `alert-fires` with this name and labels"
            )


def start_alert_watch(
    steps: Sequence[Step | Fault], settings: PrometheusSettings, cluster: str
) -> AlertWatch:
    """Return a watch for the steps' alerts, after checking that each exists and is inactive.

    Raises `DrillFailed`.
    """
    watch = AlertWatch(PrometheusClient(settings.url), cluster)
    expected = [step for step in steps if isinstance(step, AlertFires)]
    for step in expected:
        if alerts := watch.fetch_alerts(step.name, step.labels)[0]:
            raise DrillFailed(f"the alert {step.name} is {alerts[0].state} before any fault")
    if expected:
        watch.record_targets()
    return watch
