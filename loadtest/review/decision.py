"""Judges each design of a review by a centre's targets, and prices it and its changes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from loadtest.availability.assumptions import Assumptions, Targets
from loadtest.availability.comparison import assumptions_for
from loadtest.availability.estimate import Estimate
from loadtest.review.changes import (
    THIRD_NODE,
    Change,
    assess_changes,
    change_targets,
    systems_without,
)
from loadtest.review.costs import Cost, count_items, price
from loadtest.review.summary import Review
from loadtest.review.targets import Figure, TargetStatus, judge, worst
from loadtest.review.yearly import measurements


@dataclass(frozen=True, slots=True)
class Assessment:
    """One design's status for each target that is set, its cost, and the figures to judge."""

    targets: dict[str, TargetStatus]
    cost: Cost
    figures: dict[str, Figure]

    @property
    def status(self) -> TargetStatus:
        """The worst status of any target; `NOT_MEASURED` if none is set."""
        return worst(self.targets.values())


@dataclass(frozen=True, slots=True)
class Decision:
    """A centre's targets, and the assessment of each design and change. It is part of review.json.

    `designs` has the review's columns, and the design without its third node.
    """

    targets: Targets
    designs: dict[str, Assessment]
    changes: tuple[Change, ...]
    change_targets: Targets


def decide(review: Review, estimates: Mapping[str, Estimate], assumptions: Assumptions) -> Decision:
    """Assess a review's designs and changes by the targets and prices in `assumptions`."""
    own = {each.name: assumptions_for(each, assumptions) for each in measurements(review)}
    pair = systems_without(review).get(THIRD_NODE, review.design)
    designs = {}
    for name in dict.fromkeys((*review.columns, pair)):
        figures = judge(review, name, estimates[name], assumptions.targets)
        statuses = {key: each.status for key, each in figures.items() if each.status}
        cost = price(count_items(review.systems[name].topology), own[name])
        designs[name] = Assessment(statuses, cost, figures)
    changes = tuple(assess_changes(review, estimates, own[review.design]))
    return Decision(assumptions.targets, designs, changes, change_targets(assumptions.targets))
