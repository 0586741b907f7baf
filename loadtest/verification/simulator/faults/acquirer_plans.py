"""Generates the plan of a run with acquirers: a seed's usual plan, plus acquirers and faults."""

import random
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

import msgspec

from loadtest.verification.simulator.events import ACQUIRER_POINTS, ProtocolPoint
from loadtest.verification.simulator.faults.generator import (
    FIRST_MS,
    LAST_MS,
    generate_plan,
    random_fault,
)
from loadtest.verification.simulator.faults.scenarios import duration_near
from loadtest.verification.simulator.plan import (
    AcquirerProfile,
    AcquirerSetup,
    At,
    Fault,
    FaultKind,
    Plan,
    Target,
    Trigger,
    When,
    in_order,
)
from node.settings import Acquirer, Timings

_SCENARIOS: Final = 1
_RATE_MAX: Final = 10.0
_SMALLER_SHARE: Final = 0.7
"""Runs with acquirers are shorter, slower and often on fewer nodes than the others, because each
payment takes several log entries. Many short runs meet more combinations than a few long ones."""

_LINE_SHARE: Final = 0.3

_OVERTAKING_EVERY: Final = 20
"""One in so many runs has acquirers that often approve a payment after both of its reversals (Q6).
It has no scheduled faults, because every failover repeats the reversals and so hides that case."""

_SILENCE_SHARE: Final = 0.2
_SILENCE_MS: Final = 3_000.0
"""In this share of runs, an acquirer is silent for the end of the safety phase. That is long enough
to open its circuit breaker, which the liveness phase must then close (Q7)."""

_ROUTES: Final = (
    (Acquirer("cards", "cards", ("CREDIT", "UNIONPAY", "DCC")),),
    (
        Acquirer("cards", "cards", ("CREDIT", "DCC")),
        Acquirer("bank", "bank", ("CREDIT",), brands=("JCB", "AMEX")),
    ),
    (
        Acquirer("cards", "cards", ("CREDIT",)),
        Acquirer("bank", "bank", ("UNIONPAY", "J_DEBIT", "DCC")),
    ),
)
"""The ways to divide payments among acquirers. The first two leave some unrouted (Q12)."""

_MAGNITUDES: Final[Mapping[FaultKind, tuple[float, ...]]] = {
    FaultKind.ACQUIRER_DOWN: (0.0,),
    FaultKind.ACQUIRER_RESETS: (0.0,),
    FaultKind.ACQUIRER_SLOW: (500.0, 2_000.0),
    FaultKind.ACQUIRER_SILENT: (0.5, 1.0),
    FaultKind.ACQUIRER_LOSES: (0.5, 1.0),
    FaultKind.ACQUIRER_DELAYS: (0.5, 1.0),
    FaultKind.ACQUIRER_ERRORS: (0.5, 1.0),
    FaultKind.ACQUIRER_GARBLES: (0.5, 1.0),
    FaultKind.ACQUIRER_CUTOVER: (1.0,),
    FaultKind.ACQUIRER_DEFERS: (0.5, 1.0),
    FaultKind.ACQUIRER_REJECTS: (0.5, 1.0),
    FaultKind.CUT_ACQUIRERS: (0.0,),
}
"""The faults of acquirers and their links, with the magnitudes to choose from."""

_LEADER_FAULTS: Final = (FaultKind.PAUSE, FaultKind.PAUSE, FaultKind.CRASH, FaultKind.CUT_OFF)


def generate_acquirer_plan(seed: int) -> Plan:
    """Generate a simulation with one or two acquirers from `seed` alone.

    One run in twenty has no scheduled faults. Its acquirers instead approve many payments only
    after both reversals, which a failover would hide.
    """
    plan, rng = generate_plan(seed, _SCENARIOS), random.Random(f"acquirers/{seed}")
    timings, end_ms = plan.setup.timings, plan.setup.safety_ms - LAST_MS
    acquirers = tuple(_random_acquirer(rng, route) for route in rng.choice(_ROUTES))
    faults = [*plan.faults, *_leader_faults(rng, timings, end_ms)]
    for _ in range(rng.randint(1, 3)):
        since_ms = round(rng.uniform(FIRST_MS, end_ms))
        point = rng.choice((*ACQUIRER_POINTS, ProtocolPoint.SERVING))
        when: When = rng.choice((At(since_ms), Trigger(point, since_ms=since_ms)))
        faults.append(_acquirer_fault(rng, when, acquirers))
    setup = replace(plan.setup, acquirers=acquirers, rate=min(plan.setup.rate, _RATE_MAX))
    if len(setup.nodes) > 4 and rng.random() < _SMALLER_SHARE:
        setup = replace(setup, sites={site: nodes[:2] for site, nodes in setup.sites.items()})
    if rng.random() < _SILENCE_SHARE:
        silent_from = At(max(FIRST_MS, setup.safety_ms - _SILENCE_MS))
        faults.append(Fault(silent_from, FaultKind.ACQUIRER_SILENT, Target.ACQUIRER, magnitude=1.0))
    faults += _line_faults(random.Random(f"lines/{seed}"), end_ms)
    if seed % _OVERTAKING_EVERY == _OVERTAKING_EVERY - 1:
        setup = replace(setup, acquirers=tuple(map(_with_overtaking_reversals, acquirers)))
        faults = []
    return replace(plan, setup=setup, faults=tuple(in_order(faults)))


def _random_acquirer(rng: random.Random, route: Acquirer) -> AcquirerSetup:
    """Return an acquirer with random guarantees, timeouts, latency and background faults."""
    timeout_ms, reverse_again_ms = rng.choice((300, 800, 1_500)), rng.choice((300, 1_000, 2_000))
    settings = msgspec.structs.replace(
        route,
        repeats=rng.random() < 0.5,
        remembers_reversals=rng.random() < 0.5,
        timeout_ms=timeout_ms,
        echo_ms=rng.choice((700, 2_000)),
        reverse_again_ms=reverse_again_ms,
        max_in_flight=rng.choice((3, 1_000, 1_000)),
    )
    share = rng.choice((0.0, 0.02, 0.08))
    profile = AcquirerProfile(
        max_ms=rng.choice((20.0, 100.0, 280.0)),
        late_ms=timeout_ms + 1.5 * reverse_again_ms,
        late=share,
        request_loss=share / 2,
        response_loss=share / 2,
        repeat=share,
        errors=share / 2,
        invalid=share / 2,
        defers=share,
        rejects=2 * share,
        skipped_echoes=3 * share,
        keep_alives=share,
        sign_offs=share / 4,
    )
    return AcquirerSetup(settings, profile, decline_rate=rng.choice((0.0, 0.1)))


def _with_overtaking_reversals(acquirer: AcquirerSetup) -> AcquirerSetup:
    """Return an acquirer that forgets early reversals, and delays many payments beyond them."""
    settings = msgspec.structs.replace(acquirer.settings, repeats=False, remembers_reversals=False)
    late_ms = 2.0 * (settings.timeout_ms + settings.reverse_again_ms)
    profile = replace(acquirer.profile, late_ms=late_ms, late_payments=0.3)
    return replace(acquirer, settings=settings, profile=profile)


def _leader_faults(rng: random.Random, timings: Timings, end_ms: float) -> Iterator[Fault]:
    """Yield a fault that deposes the leader amid an exchange, and sometimes a random one."""
    since_ms = round(rng.uniform(FIRST_MS, end_ms))
    point = rng.choice((ProtocolPoint.PENDING, *ACQUIRER_POINTS))
    lasts_ms = round(timings.eviction_ms * rng.uniform(1.1, 3.0))
    yield Fault(
        Trigger(point, since_ms=since_ms), rng.choice(_LEADER_FAULTS), Target.CUED, lasts_ms
    )
    if rng.random() < 0.5:
        since_ms = round(rng.uniform(FIRST_MS, end_ms))
        after_ms = rng.choice((0.0, round(rng.uniform(0, 30), 1)))
        yield random_fault(
            rng, timings, Trigger(rng.choice(ACQUIRER_POINTS), 1, after_ms, since_ms)
        )


def _line_faults(rng: random.Random, end_ms: float) -> Iterator[Fault]:
    """Sometimes yield a cut of the leader's or its site's line, long enough to fail over (Q10)."""
    if rng.random() < _LINE_SHARE:
        what = rng.choice((FaultKind.REFUSED_BY_ACQUIRERS, FaultKind.CUT_ACQUIRERS))
        target = rng.choice((Target.LEADER, Target.ACTIVE_SITE))
        since = At(round(rng.uniform(FIRST_MS, (FIRST_MS + end_ms) / 2)))
        yield Fault(since, what, target, round(rng.uniform(1_500, 6_000)))


def _acquirer_fault(rng: random.Random, when: When, acquirers: tuple[AcquirerSetup, ...]) -> Fault:
    """Return a random fault of an acquirer or its links, which lasts about as long as a timeout."""
    what, pick = rng.choice(list(_MAGNITUDES)), rng.randrange(len(acquirers))
    lasts_ms = duration_near(rng, acquirers[pick].settings.timeout_ms)
    if what is FaultKind.CUT_ACQUIRERS:
        return Fault(when, what, Target.CUED, lasts_ms)
    for_ms = 0.0 if what is FaultKind.ACQUIRER_RESETS else lasts_ms
    return Fault(when, what, Target.ACQUIRER, for_ms, pick, rng.choice(_MAGNITUDES[what]))
