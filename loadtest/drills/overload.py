"""The drill step that overloads a cluster."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from deploy.clusters.interface import Ability
from loadtest.drills.faults.process import Kill
from loadtest.drills.steps import Step, StepContext
from loadtest.evidence.events import Healed, Injected, Overloaded
from loadtest.stress.overload import OverloadPlan, run_overload

_TARGET: Final = "cluster"


class Overload(Step, frozen=True, tag="overload"):
    """Offer `times` the measured peak goodput for `for_s`, then time the recovery.

    The added callers do not wait for responses. The drill's terminals keep paying throughout.

    `retries`: per failed call, after about 100 ms. `node_cpu`: limit each node to this many cores,
    so that the generator can outrun it. `kill_leader_after_s`: kill the leader during the overload.
    `connections`: how many the callers share.
    """

    for_s: float = 15.0
    times: Annotated[float, Meta(gt=0, le=10)] = 2.0
    retries: Annotated[int, Meta(ge=0, le=100)] = 0
    node_cpu: Annotated[float, Meta(ge=0.05, le=1024)] | None = None
    kill_leader_after_s: Annotated[float, Meta(ge=0)] | None = None
    connections: Annotated[int, Meta(ge=1, le=1000)] = 1

    needs = frozenset({Ability.KILL, Ability.PAUSE})

    def __post_init__(self) -> None:
        """Raise `ValueError` unless the overload lasts beyond 0 and the leader's kill time."""
        if not self.for_s > (self.kill_leader_after_s or 0):
            raise ValueError("for_s must be above 0, and above kill_leader_after_s")

    def __call__(self, context: StepContext) -> None:
        """Overload the cluster, optionally kill the leader meanwhile, and log the result."""
        fault = None
        if self.kill_leader_after_s is not None:
            # Found beforehand, because an overloaded node may not report its status in time.
            (leader,) = context.nemesis.find(["leader"])
            fault = (self.kill_leader_after_s, lambda: context.nemesis.inject(Kill(leader)))
        number = len(context.nemesis.done)
        context.log.add(Injected(number, "overload", (_TARGET,)))
        plan = OverloadPlan(self.for_s, self.times, self.retries, self.node_cpu, self.connections)
        try:
            result = run_overload(context.cluster, plan, fault)
        finally:
            context.log.add(Healed(number, _TARGET))
        context.log.add(Overloaded(result))
