"""Generates a game day's drill from a seed: rounds of overlapping faults, each with a recovery.

On the embedded engine, some rounds begin with a planned handover. Faults are healed in random
order. All replicas must then be in sync, every process in service, and throughput steady.
"""

import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from deploy.clusters.interface import Ability
from deploy.topology import Topology
from loadtest.drills.definition.drill import Drill, DrillError, Load, Thresholds, unsupported_steps
from loadtest.drills.faults import Fault
from loadtest.drills.faults.planned import HandOver
from loadtest.drills.game_day.budget import Loss, is_tolerated
from loadtest.drills.game_day.menu import WEIGHTS, draw_candidates
from loadtest.drills.steps.base import Step
from loadtest.drills.steps.load import Hold, Steady
from loadtest.drills.steps.repair import AwaitRecovery, Heal
from loadtest.drills.steps.replication import Await, AwaitInSync
from loadtest.drills.steps.service import Services

_FAULTS_PER_ROUND: Final = (2, 2, 3, 3, 4)
_GAPS_S: Final = (0.0, 0.1, 0.3, 1.0, 3.0)  # the short ones hit the reaction to the last fault
_BRIEF_SHARE: Final = 0.25
_HANDOVER_SHARE: Final = 0.15
_STEADY_S: Final = 3.0
_DEADLINE_S: Final = 10
_EMBEDDED_FAILOVER_S: Final = 20.0
_EMBEDDED_DOWNTIME_MS: Final = 10_000.0  # a round's failovers can follow each other without a gap
_RECOVERY_S: Final = 120.0
_LEADER_SEEN_S: Final = 60.0
_RESTART_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class GameDaySettings:
    """What a game day is generated from.

    `duration_s` is the sum of its fixed waits. `is_supported` tells whether the backend can inject
    a fault. `hold_s` is how long each round's faults stay together; None draws it for each round.
    """

    topology: Topology
    seed: int
    duration_s: float
    is_supported: Callable[[Fault], bool]
    hold_s: float | None = None


def generate(settings: GameDaySettings) -> Drill:
    """Build a drill of random, overlapping faults; the same settings give the same drill.

    Raises `DrillError` if the topology tolerates no fault that the backend supports.
    """
    steps = _StepGenerator(settings).generate()
    failover_s = _failover_limit_s(settings.topology)
    faults = sum(isinstance(step, Fault) for step in steps)
    if settings.topology.postgres:
        # Its failover outlasts a request's deadline, so each terminal may time out meanwhile.
        timeouts = faults * Load().terminals * math.ceil(failover_s / _DEADLINE_S)
        thresholds = Thresholds(longest_gap_ms=1000 * failover_s, failed=timeouts)
    else:
        thresholds = Thresholds(
            longest_gap_ms=1000 * failover_s, built_in_gap_ms=_EMBEDDED_DOWNTIME_MS
        )
    return Drill(
        is_built_in=True,
        title=f"Random game day, seed {settings.seed}",
        title_ja=f"ランダム障害訓練（シード {settings.seed}）",
        about="Rounds of overlapping faults that the topology should tolerate.",
        steps=steps,
        thresholds=thresholds,
        # A cluster that hangs must fail a step, because this timeout is only inconclusive.
        longest_s=round(_sum_waits_s(steps) + faults * (failover_s + _RESTART_S) + 3 * _RECOVERY_S),
    )


def _failover_limit_s(topology: Topology) -> float:
    """Return the seconds that the steps wait for a failover, derived from the lease time."""
    if topology.postgres:
        return 3.0 * topology.postgres.patroni.ttl_s
    return max(_EMBEDDED_FAILOVER_S, 4 * topology.timings.lease_ms / 1000)


def _sum_waits_s(steps: Sequence[Step | Fault]) -> float:
    """Return the total seconds of the fixed waits (`Hold` and `Steady`) among the steps."""
    return sum(step.for_s for step in steps if isinstance(step, Hold | Steady))


class _StepGenerator:
    """Draws the steps of one game day."""

    def __init__(self, settings: GameDaySettings) -> None:
        self._settings = settings
        self._topology = settings.topology
        self._rng = random.Random(f"game day {settings.seed}")  # as a number, -1 would equal 1
        self._failover_s = _failover_limit_s(settings.topology)
        # Generous, as a busy leader can miss status polls. The threshold limits the downtime.
        self._await_leader = Await(within_s=max(_LEADER_SEEN_S, self._failover_s))
        self._usable: dict[Fault, bool] = {}
        # A local cluster supports disk faults or clock faults, but not both.
        self._left_out = self._rng.choice((Ability.CLOCK, Ability.CLOCK, Ability.DISK_FAULTS))

    def generate(self) -> tuple[Step | Fault, ...]:
        """Return a warm-up, and then rounds until their waits add up to the duration."""
        steps: list[Step | Fault] = [AwaitInSync(_RECOVERY_S), Steady(_STEADY_S)]
        while True:
            steps += self._draw_round()
            if _sum_waits_s(steps) >= self._settings.duration_s:
                return tuple(steps)

    def _draw_round(self) -> Iterator[Step | Fault]:
        """Yield steps that inject faults, heal them in random order, and require a recovery."""
        rng, faults = self._rng, self._draw_faults()
        if rng.random() < _HANDOVER_SHARE and self._can_hand_over():
            yield HandOver("leader")
        for position, fault in enumerate(faults):
            if position:
                yield from self._draw_gap()
                if fault.target in ("leader", "follower"):
                    yield self._await_leader  # these roles need a leader
            yield fault
        yield from self._draw_hold()
        for position, fault in enumerate(rng.sample(faults, len(faults))):
            if position:
                yield from self._draw_gap()
            yield Heal(target=fault.target)
        yield AwaitInSync(_RECOVERY_S)
        yield AwaitRecovery(_RECOVERY_S)
        yield Steady(_STEADY_S, within_s=_RECOVERY_S)

    def _draw_faults(self) -> list[Fault]:
        """Draw one round's faults, which the topology tolerates even if all are active at once."""
        losses: list[Loss] = []
        faults: list[Fault] = []
        for _ in range(self._rng.choice(_FAULTS_PER_ROUND)):
            taken = {fault.target for fault in faults}  # a heal step names its fault by the target
            options = {
                loss: usable
                for loss in Loss
                if is_tolerated([*losses, loss], self._topology)
                and (usable := [f for f in self._draw_usable(loss) if f.target not in taken])
            }
            if not options:
                break
            (loss,) = self._rng.choices(list(options), [WEIGHTS[each] for each in options])
            losses.append(loss)
            faults.append(self._rng.choice(options[loss]))
        if not faults:
            raise DrillError(
                f"{self._topology.cluster} tolerates no fault that this backend can inject: "
                "a game day needs redundant nodes, etcd members or network switches"
            )
        return faults

    def _draw_usable(self, loss: Loss) -> list[Fault]:
        """Return random faults that cause the failure `loss` and can be injected on this cluster.

        Both the topology and the backend must support them.
        """
        return list(filter(self._is_usable, draw_candidates(loss, self._topology, self._rng)))

    def _is_usable(self, fault: Fault) -> bool:
        """Whether the fault is not excluded and both backend and topology support it (cached)."""
        if fault not in self._usable:
            self._usable[fault] = (
                self._left_out not in fault.needs
                and self._settings.is_supported(fault)
                and not any(unsupported_steps(Drill("", "", (fault,)), self._topology))
            )
        return self._usable[fault]

    def _draw_gap(self) -> Iterator[Step]:
        """Yield a pause of random length, or nothing, to put between two faults or two repairs."""
        if gap_s := self._rng.choice(_GAPS_S):
            yield Hold(gap_s)

    def _draw_hold(self) -> Iterator[Step]:
        """Yield a wait with the faults active, usually followed by leader and payment checks."""
        rng, hold_s = self._rng, self._settings.hold_s
        if hold_s is None and rng.random() < _BRIEF_SHARE:  # repair during the failover
            yield Hold(round(rng.uniform(0.01, 0.1) * self._failover_s, 1))
            return
        yield Hold(hold_s or round(rng.uniform(0.25, 0.6) * self._failover_s, 1))
        yield self._await_leader
        # A site that offers only some services refuses the others by design.
        offers_all = not any(site.services for site in self._topology.sites)
        yield Services(self._failover_s, required=offers_all)

    def _can_hand_over(self) -> bool:
        """Whether leader handover is possible: not PostgreSQL, and every site has 2+ nodes."""
        topology = self._topology
        return not topology.postgres and all(len(site.nodes) > 1 for site in topology.sites)
