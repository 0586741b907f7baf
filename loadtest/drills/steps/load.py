"""The drill steps that wait under load, change it, or measure how much the cluster takes."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Final

import msgspec

from deploy.clusters.interface import Ability
from loadtest.drills.control.capacity import (
    MAX_NODE_CPU,
    MIN_NODE_CPU,
    choose_node_cpu,
    hold_peak,
    is_within_reach,
    list_sizes,
    meets_limits,
    saturate,
)
from loadtest.drills.faults.process import Kill
from loadtest.drills.steps.base import LoadContext, Step, StepContext, wait_if_required
from loadtest.evidence.events import (
    CapacityMeasured,
    DateEnded,
    Healed,
    Injected,
    Overloaded,
    RateChanged,
)
from loadtest.evidence.saturation import HeldPeak, Saturation
from loadtest.load.plan import Progress
from loadtest.runs.watch import DrillFailed
lazy from loadtest.stress.cpu_limit import cpu_limit
lazy from loadtest.stress.overload import OverloadPlan, run_overload


class Steady(Step, frozen=True, tag="steady"):
    """Wait until throughput reaches the target rate, then keep running for `for_s`.

    With `required` false, a timeout is logged and the drill continues.
    """

    for_s: float
    within_s: float = 30.0
    required: bool = True

    def __call__(self, context: LoadContext) -> None:
        """Wait for the load to reach a steady state, then keep it for `for_s`."""
        wait_if_required(self.required, context, lambda: context.load.await_steady(self.within_s))
        context.load.hold(self.for_s)


class Hold(Step, frozen=True, tag="hold"):
    """Wait for `for_s` seconds while the load continues."""

    for_s: float

    def __call__(self, context: LoadContext) -> None:
        """Wait for `for_s` while the load keeps running."""
        context.load.hold(self.for_s)


class Rate(Step, frozen=True, tag="rate"):
    """Set the load to `times` the drill's base rate."""

    times: float

    def __call__(self, context: LoadContext) -> None:
        """Set the request rate to `times` the drill's base rate, and log the new rate."""
        context.log.add(RateChanged(context.load.change_rate(self.times)))


class RollOver(Step, frozen=True, tag="roll-over"):
    """End the business date: each terminal sends its end-of-day close (日計)."""

    def __call__(self, context: StepContext) -> None:
        """End the terminals' business date, and log the next one."""
        context.log.add(DateEnded(context.load.roll_over()))


class MeasureCapacity(Step, frozen=True, tag="carries"):
    """Measure the cluster's capacity, and then hold the drill's rate (the planned peak).

    `state` labels the result. `node_cpu`: the cores that each node has for both. Without it, the
    capacity is measured with a share that suits this machine, and the peak is held without a limit.
    With a limit on latency at the peak, it is held at the smallest tried size that meets it.
    """

    state: str
    state_ja: str = ""
    within_s: float = 90.0
    node_cpu: Annotated[float, msgspec.Meta(ge=MIN_NODE_CPU, le=MAX_NODE_CPU)] | None = None

    def __call__(self, context: StepContext) -> None:
        """Saturate the leader, offer the peak, and wait for the load to be steady again."""
        cluster, load = context.cluster, context.load
        leader = context.observer.await_leader(self.within_s, lambda leader: "").node
        pids = {n.name: pid for n in cluster.topology.nodes if (pid := cluster.pid(n.name))}
        if self.node_cpu is not None and leader not in pids:
            raise DrillFailed("node_cpu needs nodes that run as processes on this machine")
        share, held = self.node_cpu or choose_node_cpu(), None
        with cpu_limit(pids.values(), share if pids else None):
            saturation = saturate(load, cluster, pids, leader, share)
        if (successor := context.observer.leader()) and successor.node != leader:
            saturation = replace(saturation, leader_cores=None)  # it was a follower's in part
        if is_within_reach(load.requested_rate, saturation, self.node_cpu):
            held = self._hold_peak(context, list(pids.values()), saturation)
        context.log.add(
            CapacityMeasured(
                state=self.state,
                state_ja=self.state_ja or self.state,
                rate=saturation.rate,
                peak=load.requested_rate,
                lower_bound=not saturation.is_conclusive,
                saturation=saturation,
                is_size_given=self.node_cpu is not None,
                held=held,
            )
        )
        load.await_steady(self.within_s)

    def _hold_peak(self, context: StepContext, pids: list[int], saturation: Saturation) -> HeldPeak:
        """Hold the peak, so that no size is advised at which a limit on latency went unchecked."""
        load, limits_ms = context.load, context.peak_latency_limits_ms
        sizes: Sequence[float | None] = [self.node_cpu]
        if limits_ms and self.node_cpu is None and saturation.leader_cores:
            sizes = list_sizes(load.requested_rate, saturation)
        for cores in sizes:
            seconds: list[Progress] = []
            with cpu_limit(pids, cores):
                held = hold_peak(load, context.cluster, seconds.append)
            if cores == sizes[-1] or (
                held.elapsed_percent == 100 and meets_limits(seconds, limits_ms)
            ):
                break
            load.await_steady(self.within_s)
        return replace(held, latency_cores=cores if limits_ms else None)


_TARGET: Final = "cluster"


class Overload(Step, frozen=True, tag="overload"):
    """Offer `times` the measured peak goodput for `for_s`, then time the recovery.

    The added callers do not wait for responses. The drill's terminals keep paying throughout.

    `retries`: per failed call, after about 100 ms. `node_cpu`: limit each node to this many cores,
    so that the generator can outrun it. `kill_leader_after_s`: kill the leader during the overload.
    `connections`: how many the callers share.
    """

    for_s: float = 15.0
    times: Annotated[float, msgspec.Meta(gt=0, le=10)] = 2.0
    retries: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    node_cpu: Annotated[float, msgspec.Meta(ge=0.05, le=1024)] | None = None
    kill_leader_after_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    connections: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 1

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
