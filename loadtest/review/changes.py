"""Finds what each change of the renewal is worth, and which targets need it."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from deploy.topology import Topology
from loadtest.availability.assumptions import YEAR_S, Input, Targets
from loadtest.availability.estimate import Estimate, downtime_function
from loadtest.review.candidates import Candidate, systems_without
from loadtest.review.combinations import AUTOMATIC_FAILOVER, SECOND_SWITCH, STANDBY, THIRD_NODE
from loadtest.review.completion import with_borrowed
from loadtest.review.costs import Cost
from loadtest.review.summary import MAX_DOWNTIME_MS, Review
from loadtest.review.targets import Figure, TargetStatus, judge
from loadtest.review.worth import CostBenefit

_INPUTS: Final = {
    THIRD_NODE: "node.per_year",
    SECOND_SWITCH: "switch.per_year",
    STANDBY: "operator.response_s",  # only an operator may promote a lagging standby
    AUTOMATIC_FAILOVER: "operator.response_s",
}
"""For each change, the model's input for the risk that the change addresses."""

_DEFAULT_PERCENT: Final = 99.999
_DOUBLINGS: Final = 4
_BISECTIONS: Final = 7  # to within 0.3%


@dataclass(frozen=True, slots=True)
class BreakEven:
    """The `value` of one input up to which a design has at least `availability_percent`.

    Unless it `is_found`, `value` is where the search ended, with the answer still as at `assumed`.
    """

    availability_percent: float
    input: str
    assumed: float
    value: float
    is_found: bool

    @property
    def is_met(self) -> bool:
        """Whether the design has that availability at the assumed value."""
        return self.value > self.assumed


@dataclass(frozen=True, slots=True)
class Change:
    """A change's `cost` and `worth` as a purchase, and savings against the design `without` it.

    `needed_for` lists the targets that no candidate meets without it. They are `undetermined`
    instead if that is unknown for any such candidate, or for the design. The design misses the
    `unattainable` ones even with it. `break_even` is that of the system without it.
    """

    change: str
    without: str
    cost: Cost
    saved_downtime_s: float
    saved_payments: float
    needed_for: tuple[str, ...]
    undetermined: tuple[str, ...]
    unattainable: tuple[str, ...]
    break_even: BreakEven | None
    worth: CostBenefit


def change_targets(targets: Targets) -> Targets:
    """Return the targets that a change can be needed for: the centre's, or else usual ones."""
    if targets.is_set:
        return replace(targets, p99_ms=None, peak_per_s=None)
    return Targets(
        rto_s=MAX_DOWNTIME_MS / 1000,
        rpo_s=0,
        availability_percent=_DEFAULT_PERCENT,
        overlapping_failures=False,
    )


def assess_changes(
    review: Review,
    estimates: Mapping[str, Estimate],
    candidates: Iterable[Candidate],
    targets: Targets,
    worths: Mapping[str, CostBenefit],
) -> Iterator[Change]:
    """Find the targets that need each change, from the figures of the candidates that lack it."""

    def judge_variant(name: str) -> dict[str, Figure]:
        return judge(review, with_borrowed(review, name), estimates[name], targets)

    percent = targets.availability_percent or _DEFAULT_PERCENT
    design = judge_variant(review.design)
    unattainable = tuple(key for key, each in design.items() if each.status is TargetStatus.MISSED)
    names = systems_without(review)
    manual = names.get(AUTOMATIC_FAILOVER, review.design)
    judged = [(e.changes, judge(review, e.system, e.estimate, targets)) for e in candidates]
    for change, name in names.items():
        before = estimates[name]
        # A lagging standby also rules out automatic failover, whose savings are not the standby's.
        after = estimates[manual if change == STANDBY else review.design]
        # If the present system has the change, only the design's variant shows what it is for.
        lacking = [each for has, each in judged if change not in has] or [judge_variant(name)]
        unmet = [
            key
            for key in design
            if key not in unattainable and not any(each[key].is_acceptable for each in lacking)
        ]
        needed_for = tuple(
            key
            for key in unmet
            if design[key].is_acceptable
            if all(each[key].status is TargetStatus.MISSED for each in lacking)
        )
        yield Change(
            change=change,
            without=name,
            cost=worths[change].cost,
            saved_downtime_s=before.downtime_s - after.downtime_s,
            saved_payments=before.lost_payments - after.lost_payments,
            worth=worths[change],
            needed_for=needed_for,
            undetermined=tuple(key for key in unmet if key not in needed_for),
            unattainable=unattainable,
            break_even=_break_even(review.systems[name].topology, before, _INPUTS[change], percent),
        )


def _break_even(
    topology: Topology, estimate: Estimate, key: str, percent: float
) -> BreakEven | None:
    """Vary the input `key` of an estimate. Returns None if it is 0, or the estimate is unusable."""
    assumed = estimate.inputs[key].value
    if not (estimate.usable and assumed):
        return None
    budget_s = YEAR_S * (1 - percent / 100)
    # The model leaves out unlikely states, so build it for the highest value that may be tried.
    highest = assumed * 2**_DOUBLINGS if estimate.downtime_s <= budget_s else assumed
    inputs = estimate.inputs | {key: Input(highest)}
    downtime_s = downtime_function(topology, replace(estimate, inputs=inputs))
    value, is_found = _find_limit(lambda tried: downtime_s({key: tried}) <= budget_s, assumed)
    return BreakEven(percent, key, assumed, value, is_found=is_found)


def _find_limit(holds: Callable[[float], bool], start: float) -> tuple[float, bool]:
    """Return the value up to which a condition holds and True, or the last one tried and False."""
    at_start = holds(start)
    near = start
    for _ in range(_DOUBLINGS):
        far = near * 2 if at_start else near / 2
        if holds(far) != at_start:
            break
        near = far
    else:
        return near, False
    for _ in range(_BISECTIONS):
        middle = math.sqrt(near * far)
        if holds(middle) == at_start:
            near = middle
        else:
            far = middle
    return math.sqrt(near * far), True
