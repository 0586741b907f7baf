"""Generates a run's cluster configuration and faults from its seed."""

import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

import msgspec

from coordinator.monitor.settings import Mode, Switching
from loadtest.verification.simulator.events import ACQUIRER_POINTS, ProtocolPoint
from loadtest.verification.simulator.faults.scenarios import duration_near, scenarios
from loadtest.verification.simulator.network import LinkProfile
from loadtest.verification.simulator.plan import (
    SLOW_TIMINGS,
    At,
    DiskProfile,
    EtcdProfile,
    Fault,
    FaultKind,
    Plan,
    Setup,
    Target,
    Trigger,
    When,
    earliest,
    in_order,
)
from node.settings import Limits, Timings

FAST_TIMINGS: Final = Timings(
    suspicion_ms=200, eviction_ms=400, etcd_deadline_ms=200, lease_ms=2_000, retransmit_ms=100
)
"""Short timeouts, so that one run has many elections and set changes."""

FIRST_MS: Final = 1_600.0
"""By then the cluster is initialised, and has a leader that serves."""
LAST_MS: Final = 1_400.0
_SCENARIOS: Final = 3
_LASTING_ROUNDS: Final = 2


@dataclass(frozen=True, slots=True)
class FaultProfile:
    """A category of simulation run: which protocol points and subsystems its faults target.

    `stressed` may contain "links", "disks", "etcd", "load" (a higher payment rate) and "log"
    (aggressive pruning). `max_random_faults` limits the additional, randomly timed faults.
    """

    name: str
    points: tuple[ProtocolPoint, ...] = ()
    stressed: tuple[str, ...] = ()
    max_random_faults: int = 1


_SWITCHING: Final = (
    ProtocolPoint.SWITCH_DRAINING,
    ProtocolPoint.SWITCH_SENT,
    ProtocolPoint.SWITCHED,
    ProtocolPoint.OVERTAKEN,
)
_PROMOTION: Final = (ProtocolPoint.FENCING, ProtocolPoint.FENCED, ProtocolPoint.PROMOTED)

PROFILES: Final = (
    FaultProfile("calm", max_random_faults=3),
    FaultProfile(
        "takeover",
        (
            ProtocolPoint.CAMPAIGN,
            ProtocolPoint.WON,
            ProtocolPoint.VOWED,
            ProtocolPoint.FETCHING,
            ProtocolPoint.STARTING,
            ProtocolPoint.STARTED,
            ProtocolPoint.SERVING,
        ),
        ("load",),
    ),
    FaultProfile(
        "network",
        (ProtocolPoint.COMMITTED, ProtocolPoint.READING, ProtocolPoint.REPLACING),
        ("links",),
    ),
    FaultProfile(
        "disks",
        (
            ProtocolPoint.PLACED,
            ProtocolPoint.COMMITTED,
            ProtocolPoint.DOWN,
            ProtocolPoint.RESTARTED,
        ),
        ("disks",),
    ),
    FaultProfile(
        "etcd",
        (
            ProtocolPoint.CAMPAIGN,
            ProtocolPoint.UNKNOWN,
            ProtocolPoint.LEASE_GONE,
            ProtocolPoint.ETCD_BACK,
        ),
        ("etcd",),
    ),
    FaultProfile(
        "churn",
        (ProtocolPoint.COVERING, ProtocolPoint.SENT, ProtocolPoint.UNKNOWN, ProtocolPoint.CHANGED),
        ("load",),
    ),
    FaultProfile(
        "handovers",
        (ProtocolPoint.DRAINING, ProtocolPoint.HANDED, ProtocolPoint.DEPOSED, ProtocolPoint.WOKEN),
        ("load",),
    ),
    FaultProfile("sites", _SWITCHING, ("load",)),
    FaultProfile(
        "snapshots",
        (
            ProtocolPoint.SNAPSHOT_WANTED,
            ProtocolPoint.SNAPSHOT_OFFERED,
            ProtocolPoint.SNAPSHOT_FETCHING,
            ProtocolPoint.SNAPSHOT_INSTALLING,
            ProtocolPoint.SNAPSHOT_INSTALLED,
            ProtocolPoint.PRUNING,
        ),
        ("load", "log"),
    ),
    FaultProfile("promotion", _PROMOTION),
    FaultProfile(
        "storm",
        tuple(point for point in ProtocolPoint if point not in ACQUIRER_POINTS),
        ("links", "disks", "etcd", "log"),
        max_random_faults=7,
    ),
)
"""Consecutive seeds cycle through these profiles."""

FAULT_TARGETS: Final[Mapping[FaultKind, tuple[Target, ...]]] = {
    FaultKind.CRASH: (
        *(Target.CUED, Target.FOLLOWER, Target.STANDBY, Target.COORDINATOR),
        *(Target.ACTIVE_SITE, Target.STANDBY_SITE, Target.EVERYTHING),
    ),
    FaultKind.PAUSE: (Target.CUED, Target.FOLLOWER, Target.COORDINATOR),
    FaultKind.STOP: (Target.CUED, Target.FOLLOWER),
    FaultKind.BUSY: (Target.LEADER, Target.FOLLOWER, Target.COORDINATOR, Target.EVERYTHING),
    FaultKind.LOSE_DISK: (Target.CUED, Target.FOLLOWER),
    FaultKind.LIE: (Target.CUED,),
    FaultKind.DISK_ERROR: (Target.CUED,),
    FaultKind.DISK_FULL: (Target.CUED,),
    FaultKind.DISK_SLOW: (Target.CUED, Target.FOLLOWER),
    FaultKind.DISK_HANGS: (Target.LEADER,),
    FaultKind.UNREADABLE: (Target.CUED,),
    FaultKind.DEAF: (Target.CUED,),
    FaultKind.DUMB: (Target.CUED,),
    FaultKind.CUT_OFF: (Target.CUED, Target.ACTIVE_SITE),
    FaultKind.CUT_ONE: (Target.CUED,),
    FaultKind.CUT_ETCD: (Target.CUED, Target.COORDINATOR),
    FaultKind.DEAF_TO_ETCD: (Target.CUED,),
    FaultKind.CUT_TERMINALS: (Target.CUED,),
    FaultKind.ISOLATE: (Target.ACTIVE_SITE,),
    FaultKind.LOSSY: (Target.EVERYTHING,),
    FaultKind.LAGGING: (Target.LEADER, Target.EVERYTHING),
    FaultKind.REPEATING: (Target.EVERYTHING,),
    FaultKind.ETCD_AWAY: (Target.ETCD,),
    FaultKind.UNHEARD: (Target.ETCD,),
    FaultKind.COMPACT: (Target.ETCD,),
    FaultKind.LEASE_ENDS: (Target.CUED,),
    FaultKind.CLOCK_JUMP: (Target.LEADER,),  # the leader's clock timestamps entries (C3)
    FaultKind.CLOCK_DRIFT: (Target.CUED,),
    FaultKind.HANDOVER: (Target.LEADER,),
    FaultKind.SWITCH: (Target.STANDBY_SITE,),
    FaultKind.SWITCH_OFF: (Target.TERMINAL,),
}
"""The possible targets of each kind of random fault."""

_INSTANTANEOUS: Final = (
    *(FaultKind.COMPACT, FaultKind.LEASE_ENDS, FaultKind.HANDOVER, FaultKind.SWITCH),
    *(FaultKind.DISK_ERROR, FaultKind.UNREADABLE),
)
_SEVERAL: Final = (Target.FOLLOWER, Target.STANDBY, Target.COORDINATOR, Target.TERMINAL)
_MAGNITUDES: Final[Mapping[FaultKind, tuple[float, ...]]] = {
    FaultKind.CRASH: (0.0, 50.0, 400.0),
    FaultKind.DISK_SLOW: (20.0, 100.0, 400.0, 900.0),
    FaultKind.BUSY: (200.0, 700.0, 2_000.0),
    FaultKind.LAGGING: (20.0, 80.0, 200.0),
    FaultKind.LOSSY: (0.1, 0.3, 0.6),
    FaultKind.REPEATING: (0.2, 0.6),
    FaultKind.CLOCK_JUMP: (-3_600_000.0, 40 * 86_400_000.0, 2_000.0, 8 * 86_400_000.0),
    FaultKind.CLOCK_DRIFT: (-0.2, -0.05, 0.05, 0.25),
}


def profile_of(seed: int) -> FaultProfile:
    """Return the fault profile (the mix of faults) that the simulation of `seed` uses."""
    return PROFILES[seed % len(PROFILES)]


def generate_plan(seed: int, scenario_count: int = _SCENARIOS) -> Plan:
    """Generate a simulation's cluster setup and fault schedule from `seed` alone.

    Beside the faults of its profile, two seeds in seven corrupt a disk, one in three has service
    windows, one in three changes `copies_min`, and one in four makes every clock jump and return.
    """
    profile, rng = profile_of(seed), random.Random(seed)
    points = rng.choices(profile.points, k=scenario_count) if profile.points else []
    # Stressing more subsystems at once stops all progress, which tests little.
    stressed = rng.sample(profile.stressed, min(2, len(profile.stressed)))
    timings = rng.choice((FAST_TIMINGS, FAST_TIMINGS, FAST_TIMINGS, SLOW_TIMINGS))
    faults: list[Fault] = []
    now = FIRST_MS + rng.uniform(0, 800)
    for point in points:
        faults += _scenario_faults(rng, timings, point, round(now))
        slow = point in (*_PROMOTION, ProtocolPoint.OVERTAKEN, ProtocolPoint.LEASE_GONE)
        now += rng.uniform(1_200, 2_000) + 1.5 * timings.eviction_ms + 3_000 * slow
    end = now if points else now + 3_000
    for _ in range(rng.randint(profile.max_random_faults // 2, profile.max_random_faults)):
        faults.append(random_fault(rng, timings, At(round(rng.uniform(FIRST_MS, end)))))
    if seed % 3 == 0:
        faults += _service_window_faults(rng, end)
    sites = _random_sites(rng, points)
    setup = _random_setup(rng, sites, timings, stressed, round(end + LAST_MS))
    if setup.switching.mode is Mode.MANUAL and seed % 2:
        setup = replace(setup, switching=Switching(Mode.OBSERVE_ONLY))
    # Corruption is drawn last, so that the rest of a plan does not depend on it.
    if seed % 7 == 0:
        target = rng.choice((Target.LEADER, Target.FOLLOWER, Target.STANDBY))
        faults.append(_corruption_fault(rng, end, target))
    elif seed % 7 == 6:
        faults += _corruption_before_catch_up(rng, timings, end)
        setup = replace(setup, limits=msgspec.structs.replace(setup.limits, entries_in_memory=4))
    if seed % 3 == 2:
        faults += _copies_min_faults(random.Random(f"copies_min/{seed}"), timings, end)
    if seed % 4 == 1:
        faults += _time_corrections(random.Random(f"time/{seed}"), end)
    return Plan(seed, profile.name, setup, tuple(in_order(faults)))


def _scenario_faults(
    rng: random.Random, timings: Timings, point: ProtocolPoint, from_ms: float
) -> Iterable[Fault]:
    """Yield faults that bring about the protocol moment `point`, plus one that fires then."""
    yield from rng.choice(scenarios(point))(rng, timings, from_ms)
    yield random_fault(rng, timings, _random_trigger(rng, point, from_ms))
    if rng.random() < 0.35:
        later = (
            point,
            ProtocolPoint.RESTARTED,
            ProtocolPoint.WON,
            ProtocolPoint.SERVING,
            ProtocolPoint.DEPOSED,
        )
        yield random_fault(rng, timings, _random_trigger(rng, rng.choice(later), from_ms))


def _random_trigger(rng: random.Random, point: ProtocolPoint, from_ms: float) -> Trigger:
    """Return a trigger that fires a fault at a given protocol step, or shortly after it.

    The delay lets an fsync or a message complete first.
    """
    after = rng.choice((0.0, 0.0, 0.0, *(rng.uniform(0, most) for most in (3, 30, 300))))
    often = point in (
        ProtocolPoint.PLACED,
        ProtocolPoint.COMMITTED,
        ProtocolPoint.FENCED,
        ProtocolPoint.VOWED,
    )
    return Trigger(point, rng.randint(1, 6) if often else 1, round(after, 1), from_ms)


def random_fault(rng: random.Random, timings: Timings, when: When) -> Fault:
    """Return a fault of random kind and victim that fires at `when`.

    Unless it is instantaneous, it lasts about as long as one of the protocol's timeouts.
    """
    what, part = rng.choice(
        [(what, part) for what in FAULT_TARGETS for part in FAULT_TARGETS[what]]
    )
    times = (60, timings.suspicion_ms, timings.eviction_ms, timings.eviction_ms, timings.lease_ms)
    return Fault(
        when,
        what,
        part,
        0.0 if what in _INSTANTANEOUS else duration_near(rng, rng.choice(times)),
        rng.randint(0, 2) if part in _SEVERAL else 0,
        rng.choice(_MAGNITUDES.get(what, (0.0,))),
    )


def _service_window_faults(rng: random.Random, end_ms: float) -> Iterable[Fault]:
    """Yield one to three service windows of random start and length that stop payments."""
    for _ in range(rng.randint(1, 3)):
        at, lasts = round(rng.uniform(FIRST_MS, end_ms)), round(rng.uniform(100, 2_500))
        yield Fault(At(at), FaultKind.WINDOW, Target.EVERYTHING, lasts)


def _copies_min_faults(rng: random.Random, timings: Timings, end_ms: float) -> Iterable[Fault]:
    """Yield requests for a random `copies_min`, some with a fault in the middle of the change."""
    for _ in range(rng.randint(2, 5)):
        at_ms = round(rng.uniform(FIRST_MS, end_ms))
        yield Fault(At(at_ms), FaultKind.SET_COPIES_MIN, Target.LEADER, magnitude=rng.randint(1, 4))
        if rng.random() < 0.3:
            yield random_fault(rng, timings, _random_trigger(rng, ProtocolPoint.SENT, at_ms))


def _time_corrections(rng: random.Random, end_ms: float) -> Iterable[Fault]:
    """Yield a jump of every clock that the ledger follows, and its correction once they return.

    The ledger follows through an operator's correction, or through a restart of every node.
    """
    jump_at, return_at = sorted(round(rng.uniform(FIRST_MS, end_ms)) for _ in range(2))
    jump_ms = rng.choice((-60_000.0, 8_000.0, 3_600_000.0))
    everything = Target.EVERYTHING
    yield Fault(
        At(jump_at), FaultKind.CLOCK_JUMP, everything, return_at - jump_at + 1, magnitude=jump_ms
    )
    if rng.random() < 0.25:
        yield Fault(At(jump_at + 1), FaultKind.CRASH, everything, 300.0)
    else:
        yield Fault(At(jump_at + 1), FaultKind.CORRECT_TIME, everything, magnitude=jump_ms)
    yield Fault(At(return_at + rng.randint(2, 500)), FaultKind.CORRECT_TIME, everything)


def _corruption_fault(rng: random.Random, end_ms: float, target: Target) -> Fault:
    """Return a fault that corrupts either the log or the ledger of `target` at a random time."""
    at = At(round(rng.uniform(FIRST_MS, end_ms)))
    if rng.random() < 0.5:
        return Fault(at, FaultKind.CORRUPT_LEDGER, target)
    return Fault(at, FaultKind.CORRUPT_LOG, target, magnitude=rng.choice((0, 5, 8, 30)))


def _corruption_before_catch_up(
    rng: random.Random, timings: Timings, end_ms: float
) -> Iterable[Fault]:
    """Yield two faults: crash a follower, then corrupt the leader's disk just before it returns."""
    damage = _corruption_fault(rng, end_ms, Target.LEADER)
    at = earliest(damage.when)
    crash_ms = max(FIRST_MS, at - 3 * timings.eviction_ms)
    yield Fault(At(crash_ms), FaultKind.CRASH, Target.FOLLOWER, at - crash_ms + 1)
    yield damage


# -- the cluster -----------------------------------------------------------------------------------


def _random_sites(
    rng: random.Random, points: Iterable[ProtocolPoint]
) -> Mapping[str, tuple[str, ...]]:
    """Return random node names per site; two sites of 2+ nodes if any of `points` needs them."""
    sizes: list[tuple[int, ...]] = [(3, 3), (3, 3), (3, 3), (2, 2)]
    if not {ProtocolPoint.COVERING, *_SWITCHING, *_PROMOTION} & set(points):
        sizes += [(3,), (3, 1), (2, 1)]
    return {
        site: tuple(f"{site}{number}" for number in range(1, size + 1))
        for site, size in zip("ab", rng.choice(sizes), strict=False)
    }


def _random_setup(
    rng: random.Random,
    sites: Mapping[str, tuple[str, ...]],
    timings: Timings,
    stressed: Iterable[str],
    safety_ms: float,
) -> Setup:
    """Return random cluster settings, with worse links, disks or etcd if named in `stressed`."""
    links, disk, etcd = (
        LinkProfile(loss=0.01, repeat=0.02),
        DiskProfile(install_ms=3_000),
        EtcdProfile(),
    )
    if "links" in stressed:
        links = LinkProfile(
            max_ms=rng.choice((2.0, 10.0, 30.0)),
            late=rng.uniform(0.02, 0.2),
            late_ms=rng.choice((60.0, 200.0, 500.0)),
            loss=rng.uniform(0.0, 0.15),
            repeat=rng.uniform(0.0, 0.2),
        )
    if "disks" in stressed:
        disk = DiskProfile(
            max_ms=rng.choice((4.0, 20.0, 60.0)),
            stall=rng.uniform(0.005, 0.08),
            stall_ms=rng.choice((150.0, 400.0, 900.0)),
            install_ms=3_000,
        )
    if "etcd" in stressed:
        etcd = EtcdProfile(
            max_ms=rng.choice((6.0, 40.0, 120.0)),
            answer_lost=rng.uniform(0.02, 0.25),
            late=rng.uniform(0.02, 0.25),
            watch_ms=rng.choice((5.0, 40.0, 300.0)),
        )
    small: dict[str, Any] = {}
    if "log" in stressed or rng.random() < 0.5:
        small = {
            "append_bytes": rng.choice((1, 600, 4_000)),
            "entries_in_memory": rng.choice((4, 12, 40)),
            "log_keep_entries": rng.choice((2, 6, 20)),
        }
    limits = Limits(
        batch_commands=rng.choice((1, 4, 64)),
        batches_under_way=rng.choice((1, 3, 8)),
        batch_interval_ms=rng.choice((2.0, 20.0)),
        **small,
    )
    return Setup(
        sites,
        copies_min=rng.choice((1, 2, 2)),
        timings=timings,
        limits=limits,
        switching=Switching(rng.choice((Mode.AUTOMATIC, Mode.AUTOMATIC, Mode.MANUAL))),
        profile=links,
        disk=disk,
        etcd=etcd,
        terminals=rng.randint(2, 8),
        rate=rng.choice((20.0, 40.0) if "load" in stressed else (8.0, 15.0, 25.0)),
        safety_ms=safety_ms,
        lasting_rounds=_LASTING_ROUNDS,
    )
