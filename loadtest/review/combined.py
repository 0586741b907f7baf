"""Combines the published runs with a user's own, without I/O.

Own runs replace the published runs of the same scenario on the same topology, so no figure pools
the two. An own run that was measured under other conditions is reported as unused.

An own capacity replaces the published capacities of every topology. Even the same share of a core
is worth more or less on another processor.
"""

import dataclasses
from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from deploy.topology import Topology, find
from loadtest.availability.round_trip import added_downtime_ms, added_latency_ms, can_adjust
from loadtest.review.borrowing import borrow, list_other_settings
from loadtest.review.observations import Impact, Observation, Run, SteadyState
from loadtest.review.plan import Plan, ReviewError
from loadtest.review.scenarios import CAPACITY, SLOW_STANDBY, STEADY
from loadtest.review.summary import Origin, Review, UnusedRuns, summarise


def combine(
    published: tuple[Plan, Sequence[Run]],
    own: tuple[Plan, Sequence[Run]] = (Plan(), ()),
    rtt_ms: float | None = None,
    unmeasured: Sequence[str] = (),
    nodes: Sequence[int] = (),
    further: Sequence[Run] = (),
) -> Review:
    """Summarise the published and the own plan and runs, at one round trip between the sites.

    That is `rtt_ms`, or else the one that the `unmeasured` topologies set, or else the published.
    The `unmeasured` topologies, given as built-in names or files, become columns of estimates, and
    so does the design with other numbers of `nodes`. These can also borrow the `further` runs.
    Raises `ReviewError` or `TopologyError`.
    """
    plan, published_runs = published
    own_plan, own_runs = own
    if own_plan.earlier_procedure:
        raise ReviewError(
            "the stored review has an earlier release's procedure, so its runs cannot be compared "
            "with the published ones; choose another --out"
        )
    published_rtt_ms = plan.columns()[plan.design].rtt_ms
    # A published size or variant keeps the design's prices and rates, even if the user names it.
    derived = summarise(plan, ()).derived
    if rtt_ms is None:
        rtt_ms = _find_round_trip_ms(unmeasured) or published_rtt_ms
    # One own run is enough to replace a published figure.
    plan = replace(plan, repeat=1, rtt_ms=rtt_ms)
    lent = [*published_runs, *(run for run in further if run.name not in plan.all_topologies())]
    planned = plan.further_runs()
    plan, added = _with_estimated_columns(plan, unmeasured, nodes)
    names = {e.name: now.name for e, now in zip(planned, plan.further_runs(), strict=False)}
    published_runs = [replace(run, name=names.get(run.name, run.name)) for run in published_runs]
    estimated = [each for name in added for each in _estimate(plan, name, lent)]
    plan = _with_own_columns(plan, own_plan, own_runs)
    topologies = plan.all_topologies()
    reasons = [_other_setting(run, plan) or _other_topology(run, topologies) for run in own_runs]
    runs = [run for run, reason in zip(own_runs, reasons, strict=True) if reason is None]
    has_own_capacity = any(run.capacity for run in runs)
    if has_own_capacity:
        published_runs = [run.without(CAPACITY) for run in published_runs]
        estimated = [(run, origin) for run, origin in estimated if not run.capacity]
    origins: dict[str, dict[str, Origin]] = {name: {} for name in topologies}
    for run in _not_replaced(published_runs, tuple(runs)):
        is_as_measured = run.topology == topologies[run.name]
        runs.append(_at_round_trip(run, topologies[run.name].rtt_ms))
        origin = Origin.PUBLISHED if is_as_measured else Origin.ESTIMATED
        origins[run.name] |= dict.fromkeys(runs[-1].observations, origin)
    measured = tuple(runs)
    for run, origin in estimated:
        if any(_not_replaced([run], measured)):
            runs.append(_at_round_trip(run, topologies[run.name].rtt_ms))
            origins[run.name] |= dict.fromkeys(run.observations, origin)
    guessed = tuple(dict.fromkeys(run.name for run in runs[len(measured) :]))
    review = summarise(plan, runs)
    unused = Counter(filter(None, reasons))
    # Nobody asked to measure an estimated column, so its gaps leave the review complete.
    gaps = [each for job in plan.missing(runs) if job.name not in added for each in job.batch]
    # A published capacity holds neither for another round trip, nor beside an own one.
    if plan.rtt_ms != published_rtt_ms or has_own_capacity:
        gaps = [each for each in gaps if each is not CAPACITY]
    # A column that was complete in format 8 stays so, without the one scenario that it lacked.
    later = tuple(name for name in own_plan.later_scenarios if name == SLOW_STANDBY.name)
    gaps = [each for each in gaps if each.name not in later]
    return dataclasses.replace(
        review,
        later_scenarios=later,
        systems={
            name: dataclasses.replace(system, origins=system.origins | origins[name])
            for name, system in review.systems.items()
        },
        derived=tuple(dict.fromkeys((*derived, *review.derived))),
        published_rtt_ms=published_rtt_ms,
        estimated_columns=guessed,
        missing=len(gaps),
        unused_runs=tuple(dataclasses.replace(each, count=n) for each, n in unused.items()),
    )


def merge(published: Sequence[Run], own: Sequence[Run]) -> list[Run]:
    """Return the runs to publish after some scenarios were measured again."""
    kept = (run for run in _not_replaced(published, own) if run.observations)
    return [*kept, *own]


def _find_round_trip_ms(sources: Sequence[str]) -> float | None:
    """Return the round trip that these topologies set, if any. Raises `ReviewError` for several."""
    by_source = {source: rtt_ms for source in sources if (rtt_ms := find(source).rtt_ms)}
    if len(set(by_source.values())) > 1:
        listed = ", ".join(f"{source} has {rtt_ms:g}" for source, rtt_ms in by_source.items())
        raise ReviewError(
            f"--published compares all designs at one round trip, but rtt_ms differs: {listed}; "
            "review them one at a time, or choose one with --rtt-ms"
        )
    return next(iter(by_source.values()), None)


def _with_estimated_columns(
    plan: Plan, sources: Sequence[str], nodes: Sequence[int]
) -> tuple[Plan, list[str]]:
    """Add topologies and sizes of the design to the published plan, and return their names."""
    if not (sources or nodes):
        return plan, []
    columns = plan.columns()
    variants = {each.name: each.topology for each in plan.variants()}
    plan = replace(plan, nodes=(*plan.nodes, *nodes)).with_topologies(sources, None)
    for name, topology in plan.columns().items():
        if (columns | variants).get(name, topology) != topology:
            raise ReviewError(f"a published topology is named {name!r} too; rename the file")
    return plan, [name for name in plan.columns() if name not in columns]


def _estimate(plan: Plan, name: str, published: Sequence[Run]) -> Iterator[tuple[Run, Origin]]:
    """Yield the runs that a column can borrow, at the published round trip. Raises `ReviewError`.

    A run counts as published if it was measured on this very topology.
    """
    topology, first = plan.columns()[name], published[0].topology
    if causes := " or ".join(list_other_settings(topology, first)):
        raise ReviewError(
            f"{name} cannot be estimated, because no published run has {causes}; "
            "measure it without --published first"
        )
    measured = {run.name: run.topology for run in published}
    for run in borrow(replace(topology, rtt_ms=first.rtt_ms), plan.scenarios(name), published):
        origin = Origin.PUBLISHED if measured[run.name] == topology else Origin.ESTIMATED
        yield replace(run, name=name, problem=""), origin


def _with_own_columns(plan: Plan, own: Plan, runs: Sequence[Run]) -> Plan:
    """Add the user's columns that have a new name, and a run under this plan's conditions."""
    comparable = {run.name for run in runs if not _other_setting(run, plan)}
    names = comparable - plan.all_topologies().keys()
    for name, topology in own.columns().items():
        if name not in names:
            continue
        resized = replace(plan, nodes=(*plan.nodes, len(topology.sites[0].nodes)))
        if resized.columns().get(name) == topology:  # it shares the design's prices and rates
            plan = resized
        else:
            plan = replace(plan, topologies=plan.topologies | {name: topology})
    return plan


def _other_setting(run: Run, plan: Plan) -> UnusedRuns | None:
    """Return the first condition of measurement in which a run differs from the plan, if any."""
    if run.rate != plan.rate:
        return UnusedRuns(run.name, 1, "rate", run.rate, plan.rate)
    if len(run.topology.sites) > 1 and run.topology.rtt_ms != plan.rtt_ms:
        return UnusedRuns(run.name, 1, "rtt_ms", run.topology.rtt_ms, plan.rtt_ms)
    if run.settled != plan.settled:
        return UnusedRuns(run.name, 1, "settled", run.settled, plan.settled)
    if STEADY.name in run.observations and run.planned_rate != plan.latency_rate:
        return UnusedRuns(run.name, 1, "latency_rate", run.planned_rate, plan.latency_rate)
    return None


def _other_topology(run: Run, topologies: dict[str, Topology]) -> UnusedRuns | None:
    """Return a run as unused if its topology is not among these."""
    return None if run.topology == topologies.get(run.name) else UnusedRuns(run.name, 1, "topology")


def _not_replaced(published: Sequence[Run], own: Sequence[Run]) -> Iterator[Run]:
    """Yield the published runs, without the scenarios that own runs measured on their topology."""
    replaced = {(run.name, scenario) for run in own for scenario in run.observations}
    for run in published:
        kept = {name: e for name, e in run.observations.items() if (run.name, name) not in replaced}
        if kept or run.problem:
            yield replace(run, observations=kept)


def _at_round_trip(run: Run, rtt_ms: float) -> Run:
    """Estimate a run's results at another round trip, except a capacity. Raises `ReviewError`."""
    if (measured_rtt_ms := run.topology.rtt_ms) == rtt_ms:
        return run
    topology = replace(run.topology, rtt_ms=rtt_ms)
    if not can_adjust(topology, measured_rtt_ms):
        raise ReviewError(
            f"a round trip of {rtt_ms:g} ms is too far from the published {measured_rtt_ms:g} ms "
            "for an estimate, because timeouts may expire; measure it without --published"
        )
    estimates: dict[str, Observation] = {}
    for name, each in run.observations.items():
        if isinstance(each, Impact):
            estimates[name] = each.lengthen(added_downtime_ms(name, topology, measured_rtt_ms))
        elif isinstance(each, SteadyState):
            estimates[name] = _slower(each, added_latency_ms(topology, measured_rtt_ms))
    return replace(run, topology=topology, observations=estimates)


def _slower(steady: SteadyState, added_ms: float) -> SteadyState:
    """Add a time to the steady latency, which always includes the measured round trip."""
    latency = dataclasses.replace(
        steady.latency,
        p50_ms=steady.latency.p50_ms + added_ms,
        p99_ms=steady.latency.p99_ms + added_ms,
    )
    return replace(steady, latency=latency)
