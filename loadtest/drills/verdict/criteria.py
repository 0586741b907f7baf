"""What a load test must meet, beyond the limits that it shares with a drill."""

from dataclasses import dataclass, replace
from typing import Final

from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import Baseline, Workload
from loadtest.load.replay.compiler import Totals
from loadtest.load.schedule import Profile

RAMP_NAME: Final = "ramp"


@dataclass(frozen=True, slots=True)
class Criteria:
    """What a load test must meet. `verify`: whether the money is checked.

    `totals` are those of a replay.
    The last fields say how it ended early: by a signal, by another cause that left it `unfinished`,
    or by a failure of its scenario, unless that came only after the load.
    """

    workload: Workload
    profile: Profile
    thresholds: Thresholds
    verify: bool = True
    totals: Totals | None = None
    baseline: Baseline | None = None
    interrupted: bool = False
    unfinished: str = ""
    scenario_error: str = ""
    scenario_failed_after_load: bool = False

    interrupted_listing: bool = False
    """Whether the signal came only while an own system's charges were being listed."""

    target: str = ""
    """The name of the tested cluster, for the report."""

    is_live_demo: bool = False
    """Whether the load was that of `kessai demo --live`, whose report has its own title."""

    @property
    def is_ramp(self) -> bool:
        """Whether the load rises until saturation."""
        return self.profile.name == RAMP_NAME

    @property
    def checks_money(self) -> bool:
        """Whether the run was to be checked, and got far enough for that."""
        return self.verify and not (self.interrupted or self.unfinished)

    @property
    def is_cut_short(self) -> bool:
        """Whether a signal, a failure or an error in the user's scenario ended the load early."""
        by_signal = self.interrupted and not self.interrupted_listing
        by_scenario = bool(self.scenario_error) and not self.scenario_failed_after_load
        return by_signal or by_scenario or bool(self.unfinished)

    def lasting(self, duration_s: float) -> Criteria:
        """Return the criteria for a steady load that turned out to take this long."""
        return replace(
            self,
            workload=replace(self.workload, duration_s=duration_s),
            profile=replace(self.profile, duration_s=duration_s),
        )
