"""The steps of a drill that are no faults: what is waited for, and what must be so.

A step is one class. Its tag is what a drill's file says after `do`, its fields are the other keys
there, and its docstring is what `kessai drill steps` prints. It is played by calling it.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.interface import SITE, Ability, Cluster
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms import alarms
from loadtest.compat.drill_files import alarm_contains
from loadtest.drills.load_control import LoadControl
from loadtest.drills.nemesis import Nemesis
from loadtest.drills.operators import Duty, Rehearsal
from loadtest.drills.watch import (
    LOOK_EVERY_S,
    DrillFailed,
    Lookout,
    NotReached,
    PromiseBroken,
    in_words,
    lacking,
    together,
)
from loadtest.evidence.events import (
    Carried,
    DateEnded,
    EventLog,
    Healed,
    Injected,
    Observed,
    RateChanged,
    Surveyed,
    journal,
)

_SHORTEST_MS: Final = 50.0


@dataclass(frozen=True, slots=True)
class Stage:
    """What steps are played with. `survey` asks for one payment of each service, and takes so many
    seconds at most."""

    cluster: Cluster
    lookout: Lookout
    nemesis: Nemesis
    load: LoadControl
    operators: Duty
    log: EventLog
    survey: Callable[[float], Surveyed]
    rehearsal: Rehearsal | None = None


class Step(msgspec.Struct, frozen=True, tag_field="do", forbid_unknown_fields=True):
    """One step. It raises `PromiseBroken` where the cluster does not do what it demands, and
    `DrillFailed` where it cannot be played."""

    needs: ClassVar[frozenset[Ability]] = frozenset()
    """What the cluster must be able to do."""

    def __call__(self, stage: Stage) -> None:
        raise NotImplementedError


class Steady(Step, frozen=True, tag="steady"):
    """Wait until terminals are served at the full rate, then so long again.

    `required` false: a machine too slow for the rate is told of, and the drill goes on.
    """

    for_s: float
    within_s: float = 30.0
    required: bool = True

    def __call__(self, stage: Stage) -> None:
        _if_required(self.required, stage, lambda: stage.load.await_steady(self.within_s))
        stage.load.hold(self.for_s)


class Hold(Step, frozen=True, tag="hold"):
    """Let so much time pass."""

    for_s: float

    def __call__(self, stage: Stage) -> None:
        stage.load.hold(self.for_s)


class Heal(Step, frozen=True, tag="heal"):
    """Undo everything that was done and not undone yet, or only the `latest` of it, or only what
    was done to `target`."""

    latest: bool = False
    target: str = ""

    def __call__(self, stage: Stage) -> None:
        stage.nemesis.heal(self.target, everything=not self.latest)


class Operators(Step, frozen=True, tag="operators"):
    """The people on duty do what the runbooks ask of them now, if anything: they promote a standby
    that does not take over by itself, or give returned nodes new disks.

    Where settling goes on by itself `within_s`, they do nothing at all.
    """

    within_s: float = 6.0

    def __call__(self, stage: Stage) -> None:
        stage.operators.act(self.within_s, stage.nemesis.done)


class Whole(Step, frozen=True, tag="whole"):
    """Wait until all nodes are in sync, there and close, but for those that a fault holds down,
    which must not count any more. Whichever site is active by now.

    `required` false: where that does not come, the drill goes on, and the record says so.
    `all_nodes`: nodes with an active fault must be in sync too.
    """

    within_s: float = 60.0
    required: bool = True
    all_nodes: bool = False

    def __call__(self, stage: Stage) -> None:
        topology = stage.cluster.topology
        down = () if self.all_nodes else stage.nemesis.down()

        def wait() -> None:
            leader = stage.lookout.await_leader(
                self.within_s, lambda leader: lacking(leader, topology, down)
            )
            stage.log.note("whole", in_words(leader))

        _if_required(self.required, stage, wait)


class Await(Step, frozen=True, tag="await"):
    """Wait until the leader reports all of the given values. `mode`: "in sync", "degraded",
    "batches" or "one site". `active`: the active site. `in_sync`, `standby_in_sync`: the exact
    size of the active and the standby site's in-sync set, with all members caught up."""

    mode: str = ""
    active: str = ""
    within_s: float = 30.0
    in_sync: int | None = None
    standby_in_sync: int | None = None

    def __call__(self, stage: Stage) -> None:
        def lacks(leader: NodeStatus) -> str:
            if self.active not in ("", leader.active_site):
                return f"site {self.active} to be active"
            for site, size, replicas in (
                ("active", self.in_sync, leader.in_sync),
                ("standby", self.standby_in_sync, leader.standby_in_sync),
            ):
                if size is not None and (size != len(replicas) or not together(leader)):
                    return f"{size} caught-up replicas in the {site} site's in-sync set"
            return "" if self.mode in ("", leader.mode) else f"the mode {self.mode!r}"

        stage.log.note("as awaited", in_words(stage.lookout.await_leader(self.within_s, lacks)))


class Services(Step, frozen=True, tag="services"):
    """A terminal asks for one payment of each of the seven services: all must be approved.

    `required` false: how many are goes on record, and is judged by the drill's thresholds.
    """

    within_s: float = 10.0
    required: bool = True

    def __call__(self, stage: Stage) -> None:
        survey = stage.survey(self.within_s)
        stage.log.add(survey)
        if survey.refused and self.required:
            raise PromiseBroken(f"not every service is accepted: {'; '.join(survey.refused)}")


class Rate(Step, frozen=True, tag="rate"):
    """From now on so many times the drill's own rate of payments."""

    times: float

    def __call__(self, stage: Stage) -> None:
        stage.log.add(RateChanged(stage.load.change_rate(self.times)))


class RollOver(Step, frozen=True, tag="roll-over"):
    """The business date ends now: each terminal closes its day (日計) and begins the next."""

    def __call__(self, stage: Stage) -> None:
        stage.log.add(DateEnded(stage.load.roll_over()))


class Carries(Step, frozen=True, tag="carries"):
    """Find out how many payments a second are served in time as things are now. It must be the
    drill's own rate, the planned peak, at least."""

    state: str
    state_ja: str = ""
    within_s: float = 90.0

    def __call__(self, stage: Stage) -> None:
        rate, peak = stage.load.most(), stage.load.asked
        stage.log.add(Carried(self.state, self.state_ja or self.state, rate, peak))
        stage.load.await_steady(30.0)


class Cutover(Step, frozen=True, tag="cutover"):
    """Take the steps of a cutover up to this one, as `kessai cutover next` does, or go "back".

    For a drill that `begins_as` the old system. `refused`: it must be, for such a reason.
    """

    to: str
    refused: str = ""
    within_s: float = 300.0

    needs = frozenset({Ability.BECOME, Ability.NEW_DISK})

    def __call__(self, stage: Stage) -> None:
        if stage.rehearsal is None:
            raise DrillFailed("the drill does not say what it `begins_as`")
        number = len(stage.nemesis.done)
        stage.log.add(Injected(number, "cutover", (self.to,), lasts=False))
        try:
            stage.rehearsal.go(self.to)
        except ClusterError as problem:
            if self.refused and self.refused in str(problem):
                stage.log.note(f"{self.to} is refused", str(problem))
                return
            raise PromiseBroken(f"the cutover does not go on: {problem}") from problem
        if self.refused:
            raise PromiseBroken(f"{self.to} was not refused")


class Busy(Step, frozen=True, tag="busy"):
    """For so long something else takes the machine's processor away again and again: every program
    of the cluster stands still for 50 ms to `longest_ms`, and then has as long to work."""

    for_s: float
    longest_ms: float = 2000.0

    needs = frozenset({Ability.PAUSE})

    def __call__(self, stage: Stage) -> None:
        number, target = len(stage.nemesis.done), "every program"
        stage.log.add(Injected(number, "busy", (target,)))
        until_ms = stage.cluster.now_ms() + self.for_s * 1000
        draw = random.Random(0)
        paused: bool | None = False
        while stage.cluster.now_ms() < until_ms:
            # As many short times as long ones, as busy machines have them.
            for_ms = _SHORTEST_MS * (self.longest_ms / _SHORTEST_MS) ** draw.random()
            running = stage.cluster.running()
            try:
                stage.cluster.pause(running)
                stage.cluster.sleep(for_ms / 1000)
                paused = paused or stage.cluster.is_paused(running[-1])
            finally:
                stage.cluster.resume(running)
            stage.cluster.sleep(for_ms / 1000)
        stage.log.add(Observed("busy", target, paused))
        stage.log.add(Healed(number, target))


class Stalled(Step, frozen=True, tag="stalled"):
    """Settling must stop (too few copies), and a node must say why in its status."""

    within_s: float = 10.0

    def __call__(self, stage: Stage) -> None:
        until_ms = stage.cluster.now_ms() + self.within_s * 1000
        while stage.cluster.now_ms() < until_ms:
            stage.load.hold(LOOK_EVERY_S)
            reasons = stage.lookout.reasons()
            if stage.load.stands_still and reasons:
                words = "; ".join(f"{node}: {reason}" for node, reason in reasons.items())
                stage.log.note("settling has stopped", words)
                return
        raise NotReached(f"settling did not stop with a reason within {self.within_s:.0f} s")


class Alarm(Step, frozen=True, tag="alarm"):
    """`kessai status` must raise an alarm with these words in it."""

    contains: str
    within_s: float = 10.0

    def __call__(self, stage: Stage) -> None:
        raised: list[str] = []

        def look() -> list[str]:
            raised[:] = [each.sentence for each in alarms(stage.cluster.view())]
            return [each for each in raised if alarm_contains(each, self.contains)]

        found = stage.cluster.wait(look, self.within_s, LOOK_EVERY_S)
        if not found:
            there = "; ".join(raised) or "none"
            raise PromiseBroken(f"no alarm says {self.contains!r}; there are: {there}")
        stage.log.note("alarm", found[0])


class Refused(Step, frozen=True, tag="refused"):
    """A planned switch to the standby site, asked for now, must be refused for such a reason."""

    contains: str

    def __call__(self, stage: Stage) -> None:
        leader, site = stage.nemesis.find(["leader", "standby-site"])
        to = site.removeprefix(SITE)
        answer = stage.cluster.switch_site(leader, to)
        if answer.started:
            raise PromiseBroken(f"{leader} began a switch to {to}, which had to be refused")
        if self.contains not in answer.reason:
            raise PromiseBroken(
                f"a switch to {to} was refused, but for another reason: {answer.reason!r} "
                f"does not say {self.contains!r}"
            )
        stage.log.note(f"a switch to {to} is refused", answer.reason)


class Frozen(Step, frozen=True, tag="frozen"):
    """No node of this site may commit anything for so long: it is cut off. Each must say so, and
    has `within_s` to answer: silence is no proof."""

    place: str
    for_s: float = 2.0
    within_s: float = 5.0

    def __call__(self, stage: Stage) -> None:
        nodes = [node.name for node in stage.cluster.topology.site(self.place).nodes]
        at_start = stage.lookout.committed(nodes, self.within_s)
        stage.cluster.sleep(self.for_s)
        at_end = stage.lookout.committed(nodes, self.within_s)
        for node, index in at_end.items():
            before = at_start.get(node, index)
            if index > before:
                raise PromiseBroken(
                    f"{node} was cut off, and its commit index went from {before} to {index}"
                )
        silent = [node for node in nodes if node not in at_start or node not in at_end]
        if silent:
            raise DrillFailed(
                f"{', '.join(silent)} did not answer: whether {self.place} settles is not known"
            )
        seen = ", ".join(f"{node} at {at_start[node]}" for node in nodes)
        stage.log.note(f"{self.place} settles nothing", seen)


class Pruned(Step, frozen=True, tag="pruned"):
    """Wait until the leader no longer has the log that the node which is away would need next.

    A log is pruned in strides of about a thousand entries, so this needs its time.
    """

    within_s: float = 120.0

    def __call__(self, stage: Stage) -> None:
        last = stage.nemesis.absent_index

        def lacks(leader: NodeStatus) -> str:
            begins = f"the log of {leader.node}, which begins after {leader.prune_index},"
            return "" if leader.prune_index > last else f"{begins} to begin after {last}"

        try:
            leader = stage.lookout.await_leader(self.within_s, lacks)
        except NotReached as problem:  # too little load, which is not the cluster's failure
            raise DrillFailed(str(problem)) from problem
        stage.log.note("pruned", f"{leader.node} has nothing before {leader.prune_index + 1}")


class SnapshotTaken(Step, frozen=True, tag="snapshot-taken"):
    """The node that came back last must install a snapshot: the log alone cannot bring it back."""

    within_s: float = 30.0

    def __call__(self, stage: Stage) -> None:
        node, from_byte = stage.nemesis.returned
        cluster = stage.cluster
        index = cluster.wait(
            lambda: installed(cluster.read_log(node, from_byte)), self.within_s, LOOK_EVERY_S
        )
        if not index:
            raise PromiseBroken(f"{node} installed no snapshot within {self.within_s:.0f} s")
        stage.log.note(f"{node} installs a snapshot", f"as of index {index}")


def installed(log: bytes) -> int:
    """The index of the snapshot that a node's log says it installs; 0: none.

    Its status would not do: a small snapshot is in before anybody can look.
    """
    return max((int(each.facts.get("installing", 0)) for each in journal(log)), default=0)


def _if_required(required: bool, stage: Stage, wait: Callable[[], None]) -> None:
    """What is not required and does not come is told of, and the drill goes on."""
    try:
        wait()
    except NotReached as problem:
        if required:
            raise
        stage.log.note("going on without", str(problem))


def in_file_words(step: msgspec.Struct) -> str:
    """What is done, as in the drill's file, without what it leaves as it is."""
    told: dict[str, Any] = msgspec.to_builtins(step)
    usual = {each.name: each.default for each in msgspec.structs.fields(step)}
    said = [
        str(value) if name == "target" else f"{name} {_short(value)}"
        for name, value in told.items()
        if name != "do" and value != usual[name]
    ]
    return " ".join([told["do"], ", ".join(said)]).strip()


def _short(value: object) -> str:
    match value:
        case float():
            return f"{value:g}"
        case tuple():
            return " ".join(map(str, value))
    return str(value)
