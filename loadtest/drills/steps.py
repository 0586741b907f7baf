"""Drill steps other than faults: waits, assertions and load changes.

Each step is a callable class. Its tag is the value of `do` in a drill file, its fields are the
other keys, and its docstring is printed by `kessai drill steps`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import msgspec

from deploy.clusters import ClusterError, ClusterNotReady
from deploy.clusters.interface import SITE, Ability, Cluster
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms import alarms
from loadtest.drills.alert_watch import AlertWatch
from loadtest.drills.load_control import LoadControl
from loadtest.drills.nemesis import Nemesis
from loadtest.drills.old_drill_files import alarm_contains
from loadtest.drills.operators import CutoverRehearsal, OperatorPolicy, ScriptedOperator
from loadtest.drills.targets import resolve_site
from loadtest.evidence.events import (
    CapacityMeasured,
    DateEnded,
    EventLog,
    Healed,
    Injected,
    Observed,
    RateChanged,
    ServicesProbed,
    parse_process_log,
)
from loadtest.runs.watch import (
    POLL_INTERVAL_S,
    ClusterObserver,
    DrillFailed,
    StepCheckFailed,
    StepCheckTimedOut,
    WaitTimeout,
    all_caught_up,
    describe_leader,
    replication_gaps,
)

_SHORTEST_MS: Final = 50.0


@dataclass(frozen=True, slots=True)
class StepContext:
    """The cluster, load and helpers that steps act on.

    `survey` sends one payment per service, with a timeout in seconds. `initial_site` is the site
    that was active when the drill began; by default, the topology's.
    """

    cluster: Cluster
    observer: ClusterObserver
    nemesis: Nemesis
    load: LoadControl
    operators: ScriptedOperator
    log: EventLog
    survey: Callable[[float], ServicesProbed]
    rehearsal: CutoverRehearsal | None = None
    initial_site: str = ""
    alerts: AlertWatch | None = None

    def resolve_site(self, site: str) -> str:
        """Resolve a site's name or initial role to its name. Raises `NoTarget`."""
        topology = self.cluster.topology
        return resolve_site(site, topology, self.initial_site or topology.active_site)


class Step(msgspec.Struct, frozen=True, tag_field="do", forbid_unknown_fields=True):
    """Base class of drill steps.

    Calling one raises `StepCheckFailed` if the cluster fails its check, and `DrillFailed` if the
    step cannot run.
    """

    needs: ClassVar[frozenset[Ability]] = frozenset()
    """Capabilities required of the cluster."""

    def __call__(self, context: StepContext) -> None:
        """Run this drill step. Every subclass implements it."""
        raise NotImplementedError


class Steady(Step, frozen=True, tag="steady"):
    """Wait until throughput reaches the target rate, then keep running for `for_s`.

    With `required` false, a timeout is logged and the drill continues.
    """

    for_s: float
    within_s: float = 30.0
    required: bool = True

    def __call__(self, context: StepContext) -> None:
        """Wait for the load to reach a steady state, then keep it for `for_s`."""
        _if_required(self.required, context, lambda: context.load.await_steady(self.within_s))
        context.load.hold(self.for_s)


class Hold(Step, frozen=True, tag="hold"):
    """Wait for `for_s` seconds while the load continues."""

    for_s: float

    def __call__(self, context: StepContext) -> None:
        """Wait for `for_s` while the load keeps running."""
        context.load.hold(self.for_s)


class Heal(Step, frozen=True, tag="heal"):
    """Undo all active faults, only the `latest` one, or only those on `target`."""

    latest: bool = False
    target: str = ""

    def __call__(self, context: StepContext) -> None:
        """Heal all faults, only the latest one, or those on `target`."""
        context.nemesis.heal(self.target, everything=not self.latest)


class Operators(Step, frozen=True, tag="operators"):
    """Follow the runbooks as an on-call operator would.

    If payments do not resume in `within_s` and failover is manual, promote the standby. Then
    reinitialise any node whose data was discarded by a forced failover. With the `policy`
    "fail-over", also promote it where automatic failover did not; with "wait", never.
    """

    within_s: float = 6.0
    policy: OperatorPolicy = OperatorPolicy.RUNBOOK

    def __call__(self, context: StepContext) -> None:
        """Let the scripted operator take any recovery action that the faults require."""
        context.operators.act(self.within_s, context.nemesis.done, self.policy)


class AwaitInSync(Step, frozen=True, tag="whole"):
    """Wait until all healthy nodes are in sync and all faulty ones have left the in-sync set.

    Either site may be active. With `required` false, a timeout is logged and the drill continues.
    With `all_nodes`, nodes with an active fault must be in sync too.
    """

    within_s: float = 60.0
    required: bool = True
    all_nodes: bool = False

    def __call__(self, context: StepContext) -> None:
        """Wait until the replicas are in sync, ignoring faulted nodes unless `all_nodes`."""
        topology = context.cluster.topology
        down = () if self.all_nodes else context.nemesis.down()

        def wait() -> None:
            """Wait until the cluster is fully replicated, and log its state."""
            leader = context.observer.await_leader(
                self.within_s, lambda leader: replication_gaps(leader, topology, down)
            )
            context.log.note("replicas in sync", describe_leader(leader))

        _if_required(self.required, context, wait)


class Await(Step, frozen=True, tag="await"):
    """Wait until the leader reports all of the given values.

    `mode`: "in sync", "degraded", "batches" or "one site". `active`: the active site, as
    "initial-active-site", "initial-standby-site" or a name. `in_sync`, `standby_in_sync`: the exact
    size of the active and the standby site's in-sync set, with all members caught up.
    """

    mode: str = ""
    active: str = ""
    within_s: float = 30.0
    in_sync: int | None = None
    standby_in_sync: int | None = None

    def __call__(self, context: StepContext) -> None:
        """Wait until the leader reports the expected site, in-sync set sizes and mode."""
        active = self.active and context.resolve_site(self.active)

        def unmet_condition(leader: NodeStatus) -> str:
            """Name what is still awaited (active site, replica count or mode), or return ""."""
            if active not in ("", leader.active_site):
                return f"site {active} to be active"
            for site, size, replicas in (
                ("active", self.in_sync, leader.in_sync),
                ("standby", self.standby_in_sync, leader.standby_in_sync),
            ):
                if size is not None and (size != len(replicas) or not all_caught_up(leader)):
                    return f"{size} caught-up replicas in the {site} site's in-sync set"
            return "" if self.mode in ("", leader.mode) else f"the mode {self.mode!r}"

        context.log.note(
            "state reached",
            describe_leader(context.observer.await_leader(self.within_s, unmet_condition)),
        )


class Services(Step, frozen=True, tag="services"):
    """Send one payment for each of the seven services, and require all to be approved.

    With `required` false, the number approved is only checked against `thresholds.services`.
    """

    within_s: float = 10.0
    required: bool = True

    def __call__(self, context: StepContext) -> None:
        """Send a test payment per service, and fail on a refusal if `required` is set."""
        survey = context.survey(self.within_s)
        context.log.add(survey)
        if survey.refused and self.required:
            raise StepCheckFailed(f"not every service is accepted: {'; '.join(survey.refused)}")


class Rate(Step, frozen=True, tag="rate"):
    """Set the load to `times` the drill's base rate."""

    times: float

    def __call__(self, context: StepContext) -> None:
        """Set the request rate to `times` the drill's base rate, and log the new rate."""
        context.log.add(RateChanged(context.load.change_rate(self.times)))


class RollOver(Step, frozen=True, tag="roll-over"):
    """End the business date: each terminal sends its end-of-day close (日計)."""

    def __call__(self, context: StepContext) -> None:
        """End the terminals' business date, and log the next one."""
        context.log.add(DateEnded(context.load.roll_over()))


class MeasureCapacity(Step, frozen=True, tag="carries"):
    """Measure the cluster's current capacity, which must reach the drill's rate (the planned peak).

    `state` labels the result.
    """

    state: str
    state_ja: str = ""
    within_s: float = 90.0

    def __call__(self, context: StepContext) -> None:
        """Measure and log the cluster's highest throughput, then wait for the load to be steady."""
        rate, peak = context.load.measure_capacity(), context.load.requested_rate
        labels = self.state, self.state_ja or self.state
        limit = context.load.limited_by
        context.log.add(CapacityMeasured(*labels, rate, peak, limit is not None, limit))
        context.load.await_steady(30.0)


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


class StarveCpu(Step, frozen=True, tag="busy"):
    """Simulate CPU starvation by repeatedly pausing all of the cluster's processes for `for_s`.

    Each pause lasts from 50 ms to `longest_ms`, and is followed by an equal time running.
    """

    for_s: float
    longest_ms: float = 2000.0

    needs = frozenset({Ability.PAUSE})

    def __call__(self, context: StepContext) -> None:
        """Pause and resume all processes at random intervals for `for_s`."""
        number, target = len(context.nemesis.done), "all processes"
        context.log.add(Injected(number, "busy", (target,)))
        until_ms = context.cluster.now_ms() + self.for_s * 1000
        draw = random.Random(0)
        paused: bool | None = False
        while context.cluster.now_ms() < until_ms:
            # Log-uniform, like the pauses of a busy machine.
            for_ms = _SHORTEST_MS * (self.longest_ms / _SHORTEST_MS) ** draw.random()
            running = context.cluster.running()
            try:
                context.cluster.pause(running)
                context.cluster.sleep(for_ms / 1000)
                paused = paused or context.cluster.is_paused(running[-1])
            finally:
                context.cluster.resume(running)
            context.cluster.sleep(for_ms / 1000)
        context.log.add(Observed("busy", target, paused))
        context.log.add(Healed(number, target))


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
            return [each for each in raised if alarm_contains(each, self.contains)] or by_code

        found = context.cluster.wait(matching_alarms, self.within_s, POLL_INTERVAL_S)
        if not found:
            there = "; ".join(raised) or "none"
            raise StepCheckTimedOut(f"no alarm contains {self.contains!r}; active alarms: {there}")
        context.log.note("alarm", found[0])


class ExpectSwitchoverRefused(Step, frozen=True, tag="refused"):
    """Request a switchover to the standby site, and require a refusal containing the given text."""

    contains: str

    def __call__(self, context: StepContext) -> None:
        """Request a switchover to the standby site, and require a refusal for the given reason."""
        leader, site = context.nemesis.find(["leader", "standby-site"])
        to = site.removeprefix(SITE)
        response = context.cluster.switch_site(leader, to)
        if response.started:
            raise StepCheckFailed(f"{leader} started a switchover to {to} instead of refusing it")
        if self.contains not in response.reason:
            raise StepCheckFailed(
                f"a switchover to {to} was refused, but for another reason: {response.reason!r} "
                f"does not contain {self.contains!r}"
            )
        context.log.note(f"a switchover to {to} is refused", response.reason)


class ExpectNoCommits(Step, frozen=True, tag="frozen"):
    """Require that no node of the isolated site `place` commits anything for `for_s`.

    `place`: "initial-active-site", "initial-standby-site" or a name. The drill is inconclusive if a
    node does not report its commit index in `within_s`.
    """

    place: str
    for_s: float = 2.0
    within_s: float = 5.0

    def __call__(self, context: StepContext) -> None:
        """Check that no node of the site advances its commit index for `for_s`."""
        site = context.resolve_site(self.place)
        nodes = [node.name for node in context.cluster.topology.site(site).nodes]
        at_start = context.observer.committed(nodes, self.within_s)
        context.cluster.sleep(self.for_s)
        at_end = context.observer.committed(nodes, self.within_s)
        for node, index in at_end.items():
            before = at_start.get(node, index)
            if index > before:
                raise StepCheckFailed(
                    f"{node} was cut off, and its commit index went from {before} to {index}"
                )
        silent = [node for node in nodes if node not in at_start or node not in at_end]
        if silent:
            raise DrillFailed(
                f"{', '.join(silent)} did not respond: cannot tell whether {site} commits"
            )
        seen = ", ".join(f"{node} at {at_start[node]}" for node in nodes)
        context.log.note(f"site {site} commits nothing", seen)


class AwaitPruned(Step, frozen=True, tag="pruned"):
    """Wait until the leader has pruned the log entries that the killed node needs next.

    The log is pruned about a thousand entries at a time, so this can be slow.
    """

    within_s: float = 120.0

    def __call__(self, context: StepContext) -> None:
        """Wait until the leader has pruned its log past the absent node's last index."""
        last = context.nemesis.absent_index

        def unmet_condition(leader: NodeStatus) -> str:
            """Return "" once the leader has pruned its log far enough, else what is awaited."""
            begins = f"the log of {leader.node}, which begins after {leader.prune_index},"
            return "" if leader.prune_index > last else f"{begins} to begin after {last}"

        try:
            leader = context.observer.await_leader(self.within_s, unmet_condition)
        except WaitTimeout as problem:  # too little load, which is not the cluster's failure
            raise DrillFailed(str(problem)) from problem
        context.log.note("pruned", f"{leader.node} has nothing before {leader.prune_index + 1}")


class SnapshotTaken(Step, frozen=True, tag="snapshot-taken"):
    """Require that the most recently healed node catches up by installing a snapshot."""

    within_s: float = 30.0

    def __call__(self, context: StepContext) -> None:
        """Wait until the restarted node logs that it has installed a snapshot."""
        node, from_byte = context.nemesis.returned
        cluster = context.cluster
        index = cluster.wait(
            lambda: last_snapshot_index(cluster.read_log(node, from_byte)),
            self.within_s,
            POLL_INTERVAL_S,
        )
        if not index:
            raise StepCheckTimedOut(f"{node} installed no snapshot within {self.within_s:.0f} s")
        context.log.note(f"{node} installs a snapshot", f"as of index {index}")


def last_snapshot_index(log: bytes) -> int:
    """The index of the latest snapshot installation in a node's log, or 0.

    Polling the status would miss a small snapshot.
    """
    return max((int(each.facts.get("installing", 0)) for each in parse_process_log(log)), default=0)


def _if_required(required: bool, context: StepContext, wait: Callable[[], None]) -> None:
    """Call `wait`; re-raise its `WaitTimeout` if `required`, or else log it and continue."""
    try:
        wait()
    except WaitTimeout as problem:
        if required:
            raise
        context.log.note("continuing after a timeout", str(problem))


def describe_step(step: msgspec.Struct) -> str:
    """Describe a step with the keys of a drill file, omitting defaults."""
    keys: dict[str, Any] = msgspec.to_builtins(step)
    usual = {each.name: each.default for each in msgspec.structs.fields(step)}
    settings = [
        str(value) if name == "target" else f"{name} {_format_value(value)}"
        for name, value in keys.items()
        if name != "do" and value not in (usual[name], {})
    ]
    return " ".join([keys["do"], ", ".join(settings)]).strip()


def _format_value(value: object) -> str:
    """Format the value of a step's key compactly."""
    match value:
        case float():
            return f"{value:g}"
        case tuple():
            return " ".join(map(str, value))
    return str(value)
