"""The drill steps that follow the runbook for the last site."""

from coordinator.configuration import SwitchRefused
from deploy.clusters.interface import Ability
from loadtest.drills.steps.base import Step, StepContext
from loadtest.drills.targets import INITIAL_STANDBY_SITE
from loadtest.runs.watch import StepCheckFailed


class LastSite(Step, frozen=True, tag="last-site"):
    """Make the site `place` serve alone, as `kessai site switch --last-site` does.

    `place`: "initial-standby-site", "initial-active-site" or a name.
    """

    place: str = INITIAL_STANDBY_SITE

    needs = frozenset({Ability.NEW_DISK})

    def __call__(self, context: StepContext) -> None:
        """Let the scripted operator run the command, which must not be refused."""
        site = context.resolve_site(self.place)
        try:
            context.operators.take_over_alone(site)
        except SwitchRefused as problem:
            raise StepCheckFailed(f"site {site} could not take over: {problem}") from problem


class Rejoin(Step, frozen=True, tag="rejoin"):
    """Bring the other site and the witness back after `last-site`, as `kessai site rejoin` does."""

    needs = frozenset({Ability.NEW_DISK})

    def __call__(self, context: StepContext) -> None:
        """Let the scripted operator run the command, which must leave nothing out."""
        if pending := context.operators.rejoin():
            reasons = "; ".join(f"{name}: {why}" for name, why in pending.items())
            raise StepCheckFailed(f"not everything has rejoined: {reasons}")
