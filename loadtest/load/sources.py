"""Chooses what each terminal of a load plan sends, and when."""

import itertools
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from loadtest.load.mix import MixedTraffic
from loadtest.load.plan import LoadPlan
from loadtest.load.replay.script import ReplayedTraffic, Script
from loadtest.load.schedule import arrivals
from loadtest.load.traffic import TrafficGenerator


class Sources:
    """A plan's replay, mix or default traffic, unless its destination has traffic of its `own`."""

    def __init__(self, plan: LoadPlan, own: Callable[..., TrafficGenerator] | None) -> None:
        self._plan = plan
        self._script = Script(Path(plan.script)) if plan.script else None
        self._create: Callable[..., TrafficGenerator] = TrafficGenerator
        if own:
            self._create = own
        elif self._script:
            self._create = partial(ReplayedTraffic, self._script)
        elif plan.mix:
            self._create = partial(MixedTraffic, plan.mix)

    def create_traffic(self, number: int) -> TrafficGenerator:
        """Create the generator of a terminal's requests."""
        plan = self._plan
        return self._create(
            seed=plan.seed, number=number, tag=plan.tag, business_date=plan.business_date
        )

    def create_schedule(self, number: int) -> Iterator[float]:
        """Return a terminal's send times in ms from the load's start, before any rate change."""
        plan = self._plan
        if self._script:
            return (step.at_ms for step in self._script.steps(number))
        if plan.constant:
            return (1000.0 * slot / plan.rate for slot in itertools.count(number, plan.terminals))
        return arrivals(seed=plan.seed, terminal=number, terminals=plan.terminals, rate=plan.rate)
