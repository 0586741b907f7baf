"""How a review words its capacities, and what the renewal costs in capacity.

A system's figure is always that of its worst run, because that run decides a peak. All figures of
one review have the same share of a core, which `Plan.current` ensures.
"""

from collections.abc import Iterable, Iterator

from deploy.bilingual import BilingualText, same
from loadtest.review import words
from loadtest.review.summary import Review, System
from loadtest.review.words import text


def heading(review: Review) -> BilingualText:
    """Return the title of a row or column of capacities, with their share of a core."""
    if review.capacity_node_cpu:
        return text("capacity_with", words.format_share(review.capacity_node_cpu))
    return text("capacity")


def format_figure(system: System, unit: str = "per_s") -> BilingualText:
    """Format a measured capacity with the text `unit`, and say if it is a lower bound."""
    assert system.capacity
    rate = text(unit, system.capacity.least)
    return text("at_least", rate) if system.capacity_limits else rate


def list_bounds(systems: Iterable[System]) -> Iterator[BilingualText]:
    """Yield a sentence for each limit that left some of these systems with only a lower bound."""
    names_by_limit: dict[BilingualText, list[str]] = {}
    for system in systems:
        for run in system.runs:
            if run.capacity and run.capacity.lower_bound:
                limit = words.describe_bound(run.capacity)
                names_by_limit.setdefault(limit, []).append(system.name)
    for limit, names in names_by_limit.items():
        yield text("lower_bound", words.joined(map(same, dict.fromkeys(names))), limit)


def state_cost(
    review: Review, new: System, old: System, called: tuple[str, str] | None = None
) -> BilingualText:
    """Say what the renewal costs in capacity. Both systems must have one.

    The sentence uses their names, unless they are `called` otherwise.
    """
    new_name, old_name = called or (new.name, old.name)
    figures = format_figure(new, "requests_s"), format_figure(old, "requests")
    served = text("both_serve", new_name, figures[0], old_name, figures[1])
    if not review.capacity_node_cpu:
        return text("without_shares", served, text("cost_unknown"))
    share = words.format_share(review.capacity_node_cpu)
    return text("with_shares", share, served, _judge_difference(new, old))


def _judge_difference(new: System, old: System) -> BilingualText:
    """Return the clause that says what two capacities at the same share show."""
    if doubt := _doubt_difference(new, old):
        return doubt
    assert new.capacity
    assert old.capacity
    change = new.capacity.least / old.capacity.least - 1
    return text("capacity_falls" if change < 0 else "capacity_rises", abs(change))


def _doubt_difference(one: System, other: System) -> BilingualText | None:
    """Return the clause that says why two capacities show no difference, or None if they do."""
    ours, theirs = one.capacity, other.capacity
    if not ours or not theirs or one.capacity_limits or other.capacity_limits:
        return text("cost_unknown")
    if ours.least <= theirs.greatest and theirs.least <= ours.greatest:
        return text("ranges_overlap")
    if _count_runs(one) < 2 or _count_runs(other) < 2:  # one run has no range to overlap
        return text("measured_once")
    return None


def _count_runs(system: System) -> int:
    return len([run for run in system.runs if run.capacity])
