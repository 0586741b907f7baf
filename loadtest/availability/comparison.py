"""Estimates several topologies, each with its own failure rates, and the majority layout."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import PurePath

from deploy.inputs.values import did_you_mean
from deploy.topology import Topology
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.measurements import MeasuredTopology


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


def unused_overrides(
    subjects: Sequence[MeasuredTopology], assumptions: Assumptions
) -> Iterator[str]:
    """Yield a warning for each `[topology.NAME]` table that matches no estimated topology."""
    known = sorted({name for each in subjects for name in _topology_aliases(each) if name})
    for name in assumptions.topology:
        if name not in known:
            hint = did_you_mean(name, known)
            yield f"the assumptions for topology {name!r} were not used: it is not estimated{hint}"


def _topology_aliases(subject: MeasuredTopology) -> tuple[str, ...]:
    """Return the names under which an assumptions file can override values for a topology.

    They are its design's name, its file name without `.toml`, and its name as given.
    """
    return subject.design, PurePath(subject.name).name.removesuffix(".toml"), subject.name
