"""The drill steps that check what terminals and operators see of the service."""

from loadtest.drills.steps.base import Step, StepContext
from loadtest.runs.watch import (
    POLL_INTERVAL_S,
    StepCheckFailed,
    StepCheckTimedOut,
    WaitTimeout,
)
lazy from deploy.operations.alarms import alarms


class Services(Step, frozen=True, tag="services"):
    """Send one payment for each of the seven services, and require all to be approved.

    With `required` false, the number approved is only checked against `thresholds.services`.
    With a downtime limit, first wait as `heal` does.
    """

    within_s: float = 10.0
    required: bool = True

    def __call__(self, context: StepContext) -> None:
        """Send a test payment per service, and fail on a refusal if `required` is set."""
        context.load.outlast_outage()
        survey = context.survey(self.within_s)
        context.log.add(survey)
        if survey.refused and self.required:
            raise StepCheckFailed(f"not every service is accepted: {'; '.join(survey.refused)}")


class ExpectOutage(Step, frozen=True, tag="stalled"):
    """Require that payments stop (too few replicas) and that a node's status gives the reason."""

    within_s: float = 10.0

    def __call__(self, context: StepContext) -> None:
        """Wait until payments have stopped and a node reports the reason."""
        until_ms = context.cluster.now_ms() + self.within_s * 1000
        while context.cluster.now_ms() < until_ms:
            context.load.hold(POLL_INTERVAL_S)
            reasons = context.observer.reasons()
            if context.load.is_stalled and reasons:
                details = "; ".join(f"{node}: {reason}" for node, reason in reasons.items())
                context.log.note("payments have stopped", details)
                return
        raise WaitTimeout(f"no outage with a reported reason within {self.within_s:.0f} s")


class Alarm(Step, frozen=True, tag="alarm"):
    """Require that `kessai status` raises an alarm with the given code, or containing that text."""

    contains: str
    within_s: float = 10.0

    def __call__(self, context: StepContext) -> None:
        """Wait for an alarm that contains the expected text, and fail if none is raised."""
        raised: list[str] = []

        def matching_alarms() -> list[str]:
            """Return the cluster's current alarms that contain the expected text."""
            current = list(alarms(context.cluster.view()))
            raised[:] = [each.sentence for each in current]
            by_code = [each.sentence for each in current if each.kind == self.contains]
            return [each for each in raised if self.contains in each] or by_code

        found = context.cluster.wait(matching_alarms, self.within_s, POLL_INTERVAL_S)
        if not found:
            there = "; ".join(raised) or "none"
            raise StepCheckTimedOut(f"no alarm contains {self.contains!r}; active alarms: {there}")
        context.log.note("alarm", found[0])
