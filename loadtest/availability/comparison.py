"""Estimates several topologies, each with its own failure rates, and the majority layout."""

from collections.abc import Sequence
from pathlib import PurePath
from typing import Final

from msgspec.structs import replace

from deploy.inputs.values import InputError, did_you_mean
from deploy.topology import Topology, inherit_defaults
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.measurements import MeasuredTopology, Measurement
from loadtest.availability.round_trip import added_downtime_ms, can_adjust
from loadtest.availability.state import etcd_places

OLD_SERVERS: Final = "-old-servers"
"""The suffix of an estimate that is made with the old servers' failure rate."""


def with_nearest_measurements(
    name: str, topology: Topology, stored: Sequence[MeasuredTopology]
) -> MeasuredTopology:
    """Attach to a topology its own failover times from `stored`, or else estimates.

    Estimates start from the topology that fails over alike and has the nearest round trip.
    """
    alike = [each for each in stored if fails_over_alike(each.topology, topology)]
    if not alike:
        return MeasuredTopology(name, topology, {})
    for each in alike:
        if each.topology == inherit_defaults(topology, each.topology):
            return replace(each, name=name)
    nearest = min(alike, key=lambda each: abs(each.topology.rtt_ms - topology.rtt_ms))
    if not can_adjust(topology, nearest.topology.rtt_ms):
        return MeasuredTopology(name, topology, {}, nearest.design)
    estimated = {}
    for scenario, runs in nearest.measured.items():
        added_s = added_downtime_ms(scenario, topology, nearest.topology.rtt_ms) / 1000
        adjusted = tuple(max(0.0, each + added_s) for each in runs.downtime_s)
        estimated[scenario] = Measurement(adjusted, runs.source, estimated=True)
    return MeasuredTopology(name, topology, estimated, nearest.design)


def fails_over_alike(one: Topology, other: Topology) -> bool:
    """Whether two topologies have the same layout, engine and failover settings."""
    return _failover_settings(one) == _failover_settings(other)


def _failover_settings(topology: Topology) -> tuple[object, ...]:
    """Return what decides a topology's failover times, apart from the round trip."""
    sites = sorted(topology.sites, key=lambda site: site.name != topology.active_site)
    etcd = etcd_places(topology)
    return (
        [(len(site.nodes), site.switches, site.batch_every_ms) for site in sites],
        [etcd.count(site.name) for site in sites],
        len(etcd),
        len(topology.coordinators),
        topology.copies_min,
        topology.timings,
        topology.switching,
        topology.postgres,
        bool(topology.acquirers),
    )


def majority_alternative(
    name: str, layout: Topology, stored: Sequence[MeasuredTopology]
) -> MeasuredTopology:
    """Return the majority-quorum `layout` with the failover times measured on Kessai's design.

    The times are those of the reviewed design.
    Patroni's times are not lent to it, because they are those of a lease and not of an election.
    """
    design = next((each for each in stored if each.design == each.name), None)
    if design is None:
        return MeasuredTopology(name, layout, {})
    measured = {} if design.topology.postgres else design.measured
    return MeasuredTopology(name, layout, measured, design.name)


def assumptions_for(subject: MeasuredTopology, assumptions: Assumptions) -> Assumptions:
    """Return the assumed failure rates and durations with this topology's overrides applied.

    Its own overrides take precedence over those of the design that it derives from.
    """
    return assumptions.for_topologies(*_topology_aliases(subject))


def assumptions_with_old_servers(
    subject: MeasuredTopology, first: MeasuredTopology, assumptions: Assumptions
) -> Assumptions:
    """Return a topology's assumptions with the old servers' failure rate.

    `first` is the review's first topology. It is the old system, unless it derives from the design.
    """
    design = assumptions.for_topologies(subject.design)
    old_system = design if first.design else assumptions_for(first, assumptions)
    return assumptions_for(subject, assumptions).with_server_rate(
        design.old_server_rate(old_system)
    )


def check_topology_names(subjects: Sequence[MeasuredTopology], assumptions: Assumptions) -> None:
    """Raise `InputError` if a `[topology.NAME]` table matches none of these topologies."""
    known = sorted({name for each in subjects for name in _topology_aliases(each) if name})
    for name in assumptions.topology:
        if name not in known:
            raise InputError(
                f"[topology.{name}] names no topology of this comparison; correct the name, add "
                f"that topology to the command, or delete its tables{did_you_mean(name, known)}"
            )


def _topology_aliases(subject: MeasuredTopology) -> tuple[str, ...]:
    """Return the names under which an assumptions file can override values for a topology.

    They are its design's name, its file name without `.toml`, and its name as given.
    """
    return subject.design, PurePath(subject.name).name.removesuffix(".toml"), subject.name
