"""What a review measures, and how several measurements are combined into one drill."""

from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from deploy.bilingual import BilingualText
from deploy.local.kinds import Kind
from deploy.topology import Topology
from loadtest.drills import targets
from loadtest.drills.control.operator_policy import OperatorPolicy, RecoveryPath, recovery_path
from loadtest.drills.definition.drill import Drill, Load, Thresholds
from loadtest.drills.faults import Fault
from loadtest.drills.faults.machine import SlowDisk
from loadtest.drills.faults.network import Cut, Isolate, LossySwitch, SwitchDown
from loadtest.drills.faults.planned import HandOver
from loadtest.drills.faults.process import Kill, Pause, Stop
from loadtest.drills.steps.base import Step
from loadtest.drills.steps.leadership import NoteEtcdLeader
from loadtest.drills.steps.load import Hold, MeasureCapacity, Steady
from loadtest.drills.steps.repair import Heal, Operators
from loadtest.drills.steps.replication import AwaitInSync
from loadtest.drills.steps.service import Services
from loadtest.review import traits

STANDBY_OUTAGE_S: Final = 10.0
"""How long the standby is cut off before the active site is lost; a forced failover loses that."""

_STEADY_REQUESTS: Final = 2200  # arrivals are random, and the p99 should rest on at least 2,000
_MIN_STEADY_S: Final = 10.0
_RECONNECTING_S: Final = 5.0  # the lost site stays down while the fleet's terminals reconnect
_BASELINE_S: Final = 1.5
_RECOVERY_TIMEOUT_S: Final = 90.0
_PATRONI_FAILOVER_S: Final = 60.0
_PHASE_STEP: Final = 0.618  # its multiples spread evenly over a cycle, however many there are
_CAPACITY_TERMINALS: Final = 1500  # enough for a long round trip; the step uses what it needs


@dataclass(frozen=True, slots=True)
class Scenario:
    """One row of the review. The last of `faults` is measured; earlier ones set the scene.

    A `crashes_only` review has only the `basic` scenarios. If `outage_expected`, no design can
    continue without losing payments, so the right result is to stop until the repair. If
    `delay_expected`, the design accepts slower payments until the repair, to lose none. A `planned`
    event is shown, but does not count as a failure. A fault that only slows payments down is kept
    in place for `degraded_s`. Topologies share its runs only if they agree in `depends_on`.
    """

    name: str
    title: BilingualText
    faults: tuple[Fault, ...] = ()
    basic: bool = True
    outage_expected: bool = False
    delay_expected: bool = field(default=False, kw_only=True)
    planned: bool = False
    degraded_s: float = 0.0
    depends_on: Callable[[traits.Traits], Hashable] = field(kw_only=True)

    @property
    def loses_site(self) -> bool:
        """Whether the measured fault takes the whole active site away."""
        hits_site = bool(self.faults) and self.faults[-1].target == "active-site"
        return hits_site and self is not SLOW_SITE

    @property
    def depends_on_etcd_leader(self) -> bool:
        """Whether the measured fault can also take away the active site's etcd member."""
        return self.loses_site or self in (SWITCH, LOSSY_SWITCH)

    def unsupported(self, topology: Topology) -> str:
        """Why the scenario does not apply to a topology; empty if it does."""
        if topology.postgres and self in (SLOW_DISK, SLOW_SITE, SLOW_STANDBY):
            return "disk faults cannot be injected into PostgreSQL"
        has_witness = len(topology.places()) > len(topology.sites)
        if self in (WITNESS, SITE_WITHOUT_WITNESS) and not has_witness:
            return "the cluster has no witness"
        needed = [fault.target for fault in self.faults]
        if self is HANDOVER:
            needed.append("follower")
        return targets.missing(needed, topology, topology.active_site)


STEADY: Final = Scenario(
    "steady", BilingualText("Steady state", "定常状態"), depends_on=traits.size
)
CAPACITY: Final = Scenario(
    "capacity", BilingualText("Capacity", "処理能力"), depends_on=traits.size
)
LEADER: Final = Scenario(
    "leader",
    BilingualText("Leader fails", "リーダー停止"),
    (Kill("leader"),),
    depends_on=traits.quorum,
)
FOLLOWER: Final = Scenario(
    "follower",
    BilingualText("Follower fails", "フォロワー停止"),
    (Kill("follower"),),
    depends_on=traits.quorum,
)
HANDOVER: Final = Scenario(
    "handover",
    BilingualText("Planned handover", "計画的なリーダー交代"),
    (HandOver("leader"),),
    planned=True,
    depends_on=traits.quorum,
)
SWITCH: Final = Scenario(
    "switch",
    BilingualText("Network switch fails", "スイッチ停止"),
    (SwitchDown("switch-1"),),
    depends_on=traits.switches,
)
LOSSY_SWITCH: Final = Scenario(
    "switch-lossy",
    BilingualText("Network switch drops packets", "スイッチのパケット損失"),
    (LossySwitch("switch-1", 0.3),),
    degraded_s=5.0,
    depends_on=traits.packet_loss,
)
STANDBY: Final = Scenario(
    "standby",
    BilingualText("Link to the standby is cut", "サイト間回線の切断"),
    (Cut("between-sites"),),
    depends_on=traits.replication,
)
SITE: Final = Scenario(
    "site",
    BilingualText("Active site is lost", "稼働系サイトの全損"),
    (Kill("active-site"),),
    depends_on=traits.ending_only,
)
WITNESS: Final = Scenario(
    "witness",
    BilingualText("Witness is lost", "第三拠点の全損"),
    (Kill("site:witness"),),
    basic=False,
    depends_on=traits.ending_only,
)
SITE_WITHOUT_WITNESS: Final = Scenario(
    "site-without-witness",
    BilingualText("Active site is lost after the witness", "第三拠点に続く稼働系サイト全損"),
    (*WITNESS.faults, *SITE.faults),
    basic=False,
    outage_expected=True,
    depends_on=traits.ending_only,
)
SITE_FLEET: Final = Scenario(
    "site-fleet",
    BilingualText(
        "Active site is lost, and each terminal reconnects", "稼働系サイトの全損と端末ごとの再接続"
    ),
    SITE.faults,
    basic=False,
    depends_on=traits.ending_only,
)
DURING_MAINTENANCE: Final = Scenario(
    "leader-during-maintenance",
    BilingualText("Leader fails during a follower's maintenance", "フォロワー保守中のリーダー停止"),
    (Stop("follower"), Kill("leader")),
    depends_on=traits.quorum,
)
DURING_OUTAGE: Final = Scenario(
    "leader-during-standby-outage",
    BilingualText("Leader fails during a standby outage", "待機サイト停止中のリーダー停止"),
    (Kill("standby-site"), Kill("leader")),
    depends_on=traits.quorum,
)
SITE_DURING_MAINTENANCE: Final = Scenario(
    "site-during-maintenance",
    BilingualText(
        "Active site is lost during standby maintenance", "待機系保守中の稼働系サイト全損"
    ),
    (Stop("standby-node"), Kill("active-site")),
    depends_on=traits.ending_only,
)
SITE_DURING_OUTAGE: Final = Scenario(
    "site-during-standby-outage",
    BilingualText(
        "Active site is lost during a standby outage", "待機サイト切断中の稼働系サイト全損"
    ),
    (Cut("between-sites"), Kill("active-site")),
    basic=False,
    outage_expected=True,
    depends_on=traits.replication,
)
LEADER_HANGS: Final = Scenario(
    "leader-hangs",
    BilingualText("Leader hangs", "リーダーのハング"),
    (Pause("leader"),),
    basic=False,
    depends_on=traits.quorum_and_takeover,
)
LEADER_VANISHES: Final = Scenario(
    "leader-vanishes",
    BilingualText("Leader's host vanishes", "リーダーのホスト消失"),
    (Isolate("leader"),),
    basic=False,
    depends_on=traits.quorum_and_takeover,
)
SLOW_DISK: Final = Scenario(
    "leader-slow-disk",
    BilingualText("Leader's disk is slow", "リーダーのディスク遅延"),
    (SlowDisk("leader", 300),),
    basic=False,
    degraded_s=5.0,
    depends_on=traits.quorum_and_takeover,
)
SLOW_SITE: Final = Scenario(
    "site-slow-disks",
    BilingualText("Active site's disks are slow", "稼働系サイトのディスク遅延"),
    (SlowDisk("active-site", 100),),
    basic=False,
    degraded_s=20.0,
    depends_on=traits.takeover,
)
SLOW_STANDBY: Final = Scenario(
    "standby-slow-disks",
    BilingualText("Standby site's disks are slow", "待機サイトのディスク遅延"),
    (SlowDisk("standby-site", 100),),
    basic=False,
    delay_expected=True,
    degraded_s=SLOW_SITE.degraded_s,
    depends_on=traits.replication,
)
SITE_HANGS: Final = Scenario(
    "site-hangs",
    BilingualText("Active site hangs", "稼働系サイトのハング"),
    (Pause("active-site"),),
    basic=False,
    depends_on=traits.ending_only,
)
SITE_VANISHES: Final = Scenario(
    "site-vanishes",
    BilingualText("Active site vanishes", "稼働系サイトの消失"),
    (Isolate("active-site"),),
    basic=False,
    depends_on=traits.ending_only,
)

SINGLE_FAILURES: Final = (LEADER, FOLLOWER, HANDOVER, SWITCH, STANDBY, SITE)
"""The inputs of the availability model, which knows them by the same names."""

SILENT_LEADER_FAILURES: Final = (LEADER_HANGS, LEADER_VANISHES)
SILENT_SITE_FAILURES: Final = (SITE_HANGS, SITE_VANISHES)
SILENT_FAILURES: Final = (*SILENT_LEADER_FAILURES, *SILENT_SITE_FAILURES)
"""Failures that reset no connection. The availability model knows these by their names too."""

DOUBLE_FAILURES: Final = (DURING_MAINTENANCE, DURING_OUTAGE, SITE_DURING_MAINTENANCE)
FAILURES: Final = (
    *SINGLE_FAILURES,
    SITE_FLEET,
    WITNESS,
    *SILENT_FAILURES,
    SLOW_DISK,
    SLOW_SITE,
    SLOW_STANDBY,
    LOSSY_SWITCH,
    *DOUBLE_FAILURES,
    SITE_DURING_OUTAGE,
    SITE_WITHOUT_WITNESS,
)
SCENARIOS: Final = {each.name: each for each in (STEADY, CAPACITY, *FAILURES)}

UNPLANNED_SINGLE_FAILURES: Final = tuple(
    each for each in FAILURES if len(each.faults) == 1 and not each.planned
)
OVERLAPPING_FAILURES: Final = tuple(each for each in FAILURES if len(each.faults) > 1)
"""RTO and RPO are judged separately for these two groups."""

# A site failover must be the last event on its cluster: it swaps the sites' roles and starts the
# coordinators' cooldown. Network faults come first, because the scripted operator treats an outage
# as a network failure only if all faults so far were.
_SEQUENCES: Final = (
    (SWITCH, STANDBY, FOLLOWER, HANDOVER, LEADER, SITE),
    (STEADY,),  # it has a rate of its own
    (CAPACITY,),  # it needs more terminals, each of which would have to find a new leader
    (DURING_OUTAGE, DURING_MAINTENANCE),
    (LEADER_VANISHES, LEADER_HANGS, SITE_HANGS),
    (SITE_VANISHES,),
    (SLOW_DISK,),  # injectable disk faults slow a node down, which would distort other scenarios
    (SLOW_SITE,),
    (SLOW_STANDBY,),
    (SITE_DURING_MAINTENANCE,),
    (SITE_DURING_OUTAGE,),
    (LOSSY_SWITCH,),
    (SITE_FLEET,),
    (WITNESS, SITE_WITHOUT_WITNESS),
)


def batches(wanted: Collection[Scenario], topology: Topology) -> Iterator[tuple[Scenario, ...]]:
    """Group failure scenarios into batches that share one cluster, to save start-up time.

    Acquirers' books are compared once per cluster, so with acquirers no failures share one.
    """
    for sequence in _SEQUENCES:
        batch: list[Scenario] = []
        for scenario in (each for each in sequence if each in wanted):
            batch.append(scenario)
            needs_own_books = bool(topology.acquirers and scenario.faults)
            if needs_own_books or _forces_site_failover(scenario, topology):
                yield tuple(batch)
                batch = []
        if batch:
            yield tuple(batch)


def _forces_site_failover(scenario: Scenario, topology: Topology) -> bool:
    """Whether this failure is expected to make the cluster fail over to its standby site."""
    site = topology.site(topology.active_site)
    if scenario is SWITCH:
        waits = (RecoveryPath.REPAIR, RecoveryPath.ONE_SITE)
        return site.switches == 1 and recovery_path(topology, SWITCH.faults) not in waits
    if (
        scenario in SILENT_LEADER_FAILURES
    ):  # a pair's eviction can take longer than the coordinators
        return len(site.nodes) < 3 and len(topology.sites) > 1
    return scenario in (LEADER, DURING_OUTAGE) and len(site.nodes) == 1


def drill_of(
    batch: Sequence[Scenario],
    name: str,
    topology: Topology,
    rate: float,
    policy: OperatorPolicy = OperatorPolicy.FAIL_OVER,
    seed: int = 1,
) -> Drill:
    """Build a drill that runs the given failure or load scenarios in turn on one cluster.

    It has no downtime threshold. Each `seed` starts at another point of an asynchronous standby's
    replication cycle, because that point decides how much a forced failover loses.
    """
    lag_s = max(site.batch_every_ms for site in topology.sites) / 1000
    delay_s = lag_s * ((seed - 1) * _PHASE_STEP % 1)
    steps: list[Step | Fault] = [Hold(delay_s)] if delay_s else []
    steady_s = _steady_duration_s(rate) if batch[0] is STEADY else _BASELINE_S
    steps.append(Steady(steady_s))
    for scenario in batch:
        steps += _scenario_steps(
            scenario, _failover_timeout_s(topology), policy, last=scenario is batch[-1]
        )
    return Drill(
        title=f"Design review of {name}",
        title_ja=f"{name} の設計レビュー",
        about=" ".join(f"{each.title.en}." for each in batch),
        steps=tuple(steps),
        # A limited standby may refuse the other services, and an outage may outlast a deadline.
        thresholds=Thresholds(services=0, max_error_percent=100, refused_percent=1, unserved=0),
        load=_load_of(batch, rate),
        topology=name,
        on=Kind.NETNS,
        longest_s=300.0 * len(batch) + topology.operators.decide_s + delay_s + steady_s,
        name="review",
    )


def _steady_duration_s(rate: float) -> float:
    """Return how long the steady scenario must run at this rate for a reliable p99."""
    return max(_MIN_STEADY_S, _STEADY_REQUESTS / rate)


def _load_of(batch: Sequence[Scenario], rate: float) -> Load:
    """Return the load of a batch. Except in a fleet, the terminals share their connections."""
    if CAPACITY in batch:
        return Load(rate, _CAPACITY_TERMINALS)
    if SITE_FLEET in batch:
        return Load(rate, connections=Load().terminals)
    return Load(rate)


def _failover_timeout_s(topology: Topology) -> float:
    """Return the seconds to wait for an automatic failover before giving up on it."""
    if topology.postgres:
        return _PATRONI_FAILOVER_S
    timings = topology.timings
    return (timings.lease_ms + 2 * timings.eviction_ms + topology.switching.agree_ms) / 1000


def _scenario_steps(
    scenario: Scenario, failover_s: float, policy: OperatorPolicy, *, last: bool
) -> Iterator[Step | Fault]:
    """Yield one scenario's drill steps: inject its faults, wait, repair and await recovery.

    The capacity scenario only measures, and the steady one needs only the drill's first step.
    """
    if scenario is STEADY:
        return
    if scenario is CAPACITY:
        yield MeasureCapacity("healthy", "全系稼働")
        yield AwaitInSync(_RECOVERY_TIMEOUT_S)
        return
    *earlier, measured = scenario.faults
    for fault in earlier:  # it may stop a small topology by itself
        yield fault
        if scenario is SITE_DURING_OUTAGE:  # the same time on every topology, to compare losses
            yield Hold(STANDBY_OUTAGE_S)
        else:
            yield AwaitInSync(2 * failover_s, required=False)
            yield Steady(_BASELINE_S, 2 * failover_s, required=False)
    if scenario.depends_on_etcd_leader:
        yield NoteEtcdLeader()
    yield measured
    # Without etcd's quorum, `site switch` cannot work. The remaining `--last-site` rests on the
    # operator's proof that the other site is off, which no review can assume.
    yield Operators(failover_s, OperatorPolicy.WAIT if scenario is SITE_WITHOUT_WITNESS else policy)
    yield Hold(_RECONNECTING_S if scenario is SITE_FLEET else scenario.degraded_s or 1.0)
    yield from (Services(4.0, required=False), Heal())
    if last:  # this reinitialises the nodes that a forced failover discarded
        yield Operators(failover_s, OperatorPolicy.WAIT)
    yield AwaitInSync(_RECOVERY_TIMEOUT_S, required=not last)
    yield Steady(0.0 if last else _BASELINE_S, _RECOVERY_TIMEOUT_S)
