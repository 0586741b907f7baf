"""The built-in drill `retries`, which provokes every situation and needs no fault."""

import math
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from loadtest.drills.definition.drill import Drill
from loadtest.drills.steps.load import Hold
from loadtest.own_system.drill import definition

FILE: Final = Path(__file__).with_suffix(".toml")

_LEAST_PAYMENTS: Final = 150
"""Enough for each situation to run several times."""

_SPARE_S: Final = 300.0


def create_drill(system: str) -> Drill:
    """Return the drill for the system with this name."""
    return definition.load(FILE, system)


def fit_to_rate(drill: Drill) -> Drill:
    """Return `retries`, or a user's copy of it, with the length that its rate needs."""
    rate, thresholds = drill.load.rate, drill.thresholds
    held_s = sum(step.for_s for step in drill.steps if isinstance(step, Hold))
    duration_s = max(held_s, _LEAST_PAYMENTS / rate)
    if thresholds.unserved is None:  # the payments that a slow system had no time for
        thresholds = replace(thresholds, unserved=math.ceil(2 * rate * duration_s))
    longest_s = max(drill.longest_s, duration_s + _SPARE_S)
    return replace(drill, steps=(Hold(duration_s),), thresholds=thresholds, longest_s=longest_s)
