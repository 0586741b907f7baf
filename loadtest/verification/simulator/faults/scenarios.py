"""Fault sequences that drive the cluster to a given protocol point."""

import random
from collections.abc import Callable
from typing import Final

from loadtest.verification.simulator.events import ProtocolPoint
from loadtest.verification.simulator.plan import At, Fault, FaultKind, Target, Trigger
from node.settings import Timings

Scenario = Callable[[random.Random, Timings, float], list[Fault]]

_AROUND: Final = (0.4, 0.9, 1.0, 1.1, 1.6, 2.5)


def duration_near(rng: random.Random, ms: float) -> float:
    """Return a random duration below, near or above the timeout `ms`, in whole milliseconds."""
    return float(max(5, round(ms * rng.choice(_AROUND) + rng.uniform(-20, 20))))


def normal_traffic(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return the mildest fault scenario: at most a slow disk on the leader (D4)."""
    magnitude = rng.choice((0.0, 0.0, 60.0, 700.0))
    return [Fault(At(from_ms), FaultKind.DISK_SLOW, Target.LEADER, 3_000.0, magnitude=magnitude)]


def leader_gone(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return a fault that makes the leader fail or appear to fail.

    If the leader is partitioned, its new entries may be truncated (M2).
    """
    what = rng.choice(
        (
            *(FaultKind.CRASH, FaultKind.CRASH, FaultKind.PAUSE, FaultKind.PAUSE),
            *(FaultKind.CUT_OFF, FaultKind.DUMB, FaultKind.CUT_ETCD, FaultKind.LEASE_ENDS),
        )
    )
    min_ms = timings.lease_ms if what is FaultKind.CUT_ETCD else timings.eviction_ms
    ms = round(min_ms * rng.uniform(1.1, 2.5))
    return [Fault(At(from_ms), what, Target.LEADER, ms)]


def lagging_successor(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that make a lagging follower win the election after a leader crash (T5)."""
    deaf = round(timings.eviction_ms * 0.7)
    heir = rng.randint(0, 1)
    crashed = At(from_ms + round(deaf * 0.8))
    return [
        Fault(At(from_ms), FaultKind.DEAF, Target.FOLLOWER, deaf, pick=heir),
        Fault(At(from_ms + 1), FaultKind.CUT_ETCD, Target.FOLLOWER, deaf + 1_500.0, pick=heir + 1),
        Fault(crashed, FaultKind.CRASH, Target.LEADER, timings.lease_ms),
    ]


def site_to_drop(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that crash the leader and the standby site, forcing a site eviction.

    The successor must evict that site before it can serve (S5).
    """
    ms = round(timings.eviction_ms * rng.uniform(2, 3))
    return [
        Fault(At(from_ms), FaultKind.CRASH, Target.STANDBY_SITE, ms),
        Fault(At(from_ms + 1), FaultKind.CRASH, Target.LEADER, ms),
    ]


def member_gone(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return a fault that gets a replica evicted; it may need a snapshot to rejoin (M4)."""
    what = rng.choice(
        (FaultKind.CRASH, FaultKind.PAUSE, FaultKind.CUT_OFF, FaultKind.DUMB, FaultKind.LOSE_DISK)
    )
    part = rng.choice((Target.FOLLOWER, Target.STANDBY))
    ms = round(timings.eviction_ms * rng.uniform(1.1, 3))
    return [Fault(At(from_ms), what, part, ms, pick=rng.randint(0, 2))]


def empty_rejoin(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that make a node restart at once with an empty disk (M4).

    If the snapshot is slow, its old replica is evicted in the meantime.
    """
    part = rng.choice((Target.FOLLOWER, Target.STANDBY))
    slow = rng.choice((0.0, timings.eviction_ms * 2.0))
    return [
        Fault(
            At(from_ms),
            FaultKind.DISK_SLOW,
            Target.LEADER,
            timings.eviction_ms * 4.0,
            magnitude=slow,
        ),
        Fault(At(from_ms), FaultKind.LOSE_DISK, part, 80.0, pick=rng.randint(0, 2)),
    ]


def slow_admission(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that disconnect the standby site, then let it rejoin over slow links (S2).

    An eviction never waits, because the remaining replicas already store every commit.
    """
    away = round(timings.eviction_ms * rng.uniform(1.2, 1.6))
    magnitude = round(timings.retransmit_ms * rng.uniform(0.2, 0.4))
    back = At(from_ms + away)
    return [
        Fault(At(from_ms), FaultKind.CUT_OFF, Target.ACTIVE_SITE, away),
        Fault(
            back,
            FaultKind.LAGGING,
            Target.STANDBY_SITE,
            timings.eviction_ms * 3.5,
            magnitude=magnitude,
        ),
    ]


def unconfirmed_change(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that get a replica evicted, then drop etcd's reply to the leader (S4)."""
    ms = duration_near(rng, timings.etcd_deadline_ms * 2)
    trigger = Trigger(ProtocolPoint.SENT, 1, rng.choice((0.0, 2.0, 6.0)), from_ms)
    unheard = Fault(trigger, FaultKind.DEAF_TO_ETCD, Target.CUED, ms)
    return [*member_gone(rng, timings, from_ms), unheard]


def stale_change(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that end the leader's lease while its eviction is on the way to etcd (E4)."""
    sent = Trigger(ProtocolPoint.SENT, since_ms=from_ms)
    return [*member_gone(rng, timings, from_ms), Fault(sent, FaultKind.LEASE_ENDS, Target.CUED)]


def handover(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that request a handover (H1), which a slow follower disk may prolong."""
    magnitude = rng.choice((0.0, 40.0, 90.0, 250.0))
    return [
        Fault(At(from_ms), FaultKind.DISK_SLOW, Target.FOLLOWER, 900.0, magnitude=magnitude),
        Fault(At(from_ms + 100), FaultKind.HANDOVER, Target.LEADER),
    ]


def handover_amid_eviction(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that hand over to a node cut off from etcd, just as an eviction is due."""
    eviction = timings.eviction_ms
    asked = At(from_ms + eviction - round(rng.uniform(90, 150)))
    return [
        Fault(At(from_ms), FaultKind.CRASH, Target.STANDBY, eviction * 2.0),
        Fault(At(from_ms), FaultKind.CUT_ETCD, Target.FOLLOWER, eviction + 600.0),
        Fault(At(from_ms), FaultKind.CUT_ETCD, Target.FOLLOWER, eviction + 600.0, pick=1),
        Fault(asked, FaultKind.HANDOVER, Target.LEADER),
    ]


def switch(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that request a site switchover (H2), which standby latency may prolong."""
    magnitude = rng.choice((0.0, 40.0, 80.0, 150.0))
    return [
        Fault(At(from_ms), FaultKind.LAGGING, Target.STANDBY_SITE, 900.0, magnitude=magnitude),
        Fault(At(from_ms + 100), FaultKind.SWITCH, Target.STANDBY_SITE),
    ]


def site_gone(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return a fault that crashes or isolates the active site, causing a site failover (E5)."""
    what = rng.choice((FaultKind.CRASH, FaultKind.ISOLATE))
    ms = round(timings.eviction_ms + rng.uniform(600, 1_600))
    return [Fault(At(from_ms), what, Target.ACTIVE_SITE, ms)]


def overtaken(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that isolate a just-elected leader while the other site is made active.

    When it reconnects, its peers know the new configuration but not the new leader (W2).
    """
    alone = round(rng.uniform(2_600, 3_200))
    campaign, won = (
        Trigger(ProtocolPoint.CAMPAIGN, since_ms=from_ms),
        Trigger(ProtocolPoint.WON, since_ms=from_ms),
    )
    return [
        Fault(At(from_ms), FaultKind.CRASH, Target.LEADER, alone + 500.0),
        Fault(campaign, FaultKind.DUMB, Target.CUED, alone),
        Fault(campaign, FaultKind.SWITCH, Target.STANDBY_SITE),
        Fault(won, FaultKind.DEAF_TO_ETCD, Target.CUED, alone + 300.0),
        Fault(won, FaultKind.CUT_OFF, Target.ACTIVE_SITE, alone + 300.0),
    ]


def promotion(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return faults that cut the link between the sites, then force a failover (X2, X4).

    The active site may or may not have failed by then.
    """
    dropped_ms = round(rng.uniform(50, 700))
    dropped = Trigger(ProtocolPoint.CHANGED, 1, dropped_ms, from_ms)
    asked = Trigger(ProtocolPoint.CHANGED, 1, round(dropped_ms + rng.uniform(0, 900)), from_ms)
    cut_ms = round(timings.eviction_ms * 1.5 + rng.uniform(1_500, 4_000))
    then = rng.choice((FaultKind.CRASH, FaultKind.ISOLATE, FaultKind.CUT_ETCD))
    return [
        Fault(At(from_ms), FaultKind.CUT_OFF, Target.ACTIVE_SITE, cut_ms),
        Fault(asked, FaultKind.PROMOTE, Target.STANDBY_SITE),
        *rng.choice(([], [Fault(dropped, then, Target.ACTIVE_SITE, duration_near(rng, 2_000))])),
    ]


def etcd_gone(rng: random.Random, timings: Timings, from_ms: float) -> list[Fault]:
    """Return an etcd outage (W1) that may be shorter or longer than a lease."""
    ms = duration_near(rng, rng.choice((timings.etcd_deadline_ms, timings.lease_ms)))
    return [Fault(At(from_ms), FaultKind.ETCD_AWAY, Target.ETCD, ms)]


def scenarios(point: ProtocolPoint) -> tuple[Scenario, ...]:
    """Return functions that each build faults to bring about the protocol moment `point`."""
    match point:
        case ProtocolPoint.PLACED | ProtocolPoint.COMMITTED | ProtocolPoint.READING:
            return (normal_traffic,)
        case ProtocolPoint.FETCHING:
            return (lagging_successor,)
        case ProtocolPoint.REPLACING:
            return leader_gone, lagging_successor
        case ProtocolPoint.STARTING:
            return leader_gone, site_to_drop
        case ProtocolPoint.OVERTAKEN:
            return (overtaken,)
        case ProtocolPoint.COVERING:
            return (slow_admission,)
        case ProtocolPoint.SENT:
            return member_gone, stale_change
        case ProtocolPoint.CHANGED:
            return (member_gone,)
        case ProtocolPoint.UNKNOWN:
            return (unconfirmed_change,)
        case ProtocolPoint.DRAINING | ProtocolPoint.HANDED:
            return handover, handover_amid_eviction
        case ProtocolPoint.SWITCH_DRAINING | ProtocolPoint.SWITCH_SENT:
            return (switch,)
        case ProtocolPoint.SWITCHED:
            return switch, site_gone
        case ProtocolPoint.FENCING | ProtocolPoint.FENCED | ProtocolPoint.PROMOTED:
            return (promotion,)
        case ProtocolPoint.ETCD_BACK:
            return (etcd_gone,)
        case ProtocolPoint.PRUNING:
            return normal_traffic, member_gone
        case _ if point.name.startswith("SNAPSHOT"):
            return member_gone, empty_rejoin
        case _:
            return (leader_gone,)
