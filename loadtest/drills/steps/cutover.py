"""The drill step that rehearses a cutover."""

from deploy.clusters import ClusterError, ClusterNotReady
from deploy.clusters.interface import Ability
from loadtest.drills.steps.base import Step, StepContext
from loadtest.evidence.events import (
    Injected,
)
from loadtest.runs.watch import (
    DrillFailed,
    StepCheckFailed,
    StepCheckTimedOut,
)


class Cutover(Step, frozen=True, tag="cutover"):
    """Advance a cutover to the step `to`, like `kessai cutover next`, or roll it "back".

    The drill must set `begins_as`. With `refused`, the step must fail with an error containing that
    text.
    """

    to: str
    refused: str = ""
    within_s: float = 300.0

    needs = frozenset({Ability.BECOME, Ability.NEW_DISK})

    def __call__(self, context: StepContext) -> None:
        """Run the cutover up to `to`, and check that it succeeds or is refused as expected."""
        if context.rehearsal is None:
            raise DrillFailed("a cutover step requires `begins_as`")
        number = len(context.nemesis.done)
        context.log.add(Injected(number, "cutover", (self.to,), lasts=False))
        try:
            context.rehearsal.go(self.to)
        except ClusterError as problem:
            if self.refused and self.refused in str(problem):
                context.log.note(f"{self.to} is refused", str(problem))
                return
            error = StepCheckTimedOut if isinstance(problem, ClusterNotReady) else StepCheckFailed
            raise error(f"the cutover failed: {problem}") from problem
        if self.refused:
            raise StepCheckFailed(f"{self.to} was not refused")
