"""The review's first page: its conclusion, the table behind it, and what that table assumes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from deploy.bilingual import BilingualText, same
from loadtest.availability import labels
from loadtest.availability.assumptions import Targets
from loadtest.availability.estimate import Estimate
from loadtest.evidence.ruling import Ruling
from loadtest.reports.model import DowntimeEnd
from loadtest.review import tables, words
from loadtest.review.decision import (
    OVERLAPPING,
    SINGLE,
    Cost,
    Decision,
    TargetStatus,
    is_loss_untested,
)
from loadtest.review.scenarios import SCENARIOS, STANDBY_OUTAGE_S, STEADY, Scenario
from loadtest.review.summary import (
    MAX_ADDED_LATENCY_MS,
    MAX_DOWNTIME_MS,
    MAX_WAIT_MS,
    Review,
    System,
)
from loadtest.review.tables import Cell, Row
from loadtest.review.variants import ONE_SITE_APPROVALS, copies_for_both_sites
from loadtest.review.words import joined, text
from loadtest.review.yearly import anchor

# --- the conclusion -------------------------------------------------------------------------------


def conclusion(
    review: Review, estimates: Mapping[str, Estimate], decision: Decision
) -> list[BilingualText]:
    """Return the review's answer in sentences, of which the first is the most important."""
    design, first = review.systems[review.design], review.systems[review.columns[0]]
    sentences = [*_target_sentences(review, decision), words.headline(design)]
    sentences += words.not_tolerated(design)
    if first is not design and first.unplanned and design.unplanned:
        yearly = (labels.format_duration(estimates[e.name].downtime_s) for e in (design, first))
        counts = first.tolerated, len(first.unplanned), design.servers, first.servers
        sentences.append(text("compared", first.name, *counts, *yearly))
    return sentences


def tone(review: Review, decision: Decision) -> Ruling:
    """Return the colour of the conclusion: by the targets if there are any, else by the verdict."""
    design, ruling = decision.designs[review.design], review.ruling
    if design.targets and not review.check_failed:
        rulings = {TargetStatus.MET: Ruling.PASS, TargetStatus.MISSED: Ruling.FAIL}
        ruling = rulings.get(design.status, Ruling.INCONCLUSIVE)
    # A pass on distorted measurements must not look like a clean one.
    return Ruling.INCONCLUSIVE if ruling is Ruling.PASS and any(words.problems(review)) else ruling


def _target_sentences(review: Review, decision: Decision) -> Iterator[BilingualText]:
    """Yield which designs meet every target, which costs least, and where the others fail.

    The others are the design under review, and those that would have cost less.
    """
    design, designs = decision.designs[review.design], decision.designs
    if not design.targets:
        return
    costs = {name: e.cost for name, e in designs.items() if e.status is TargetStatus.MET}
    cheaper: list[str] = []
    if not costs:
        is_certain = all(each.status is TargetStatus.MISSED for each in designs.values())
        yield text("none_meets" if is_certain else "none_shown")
    else:
        yield text("meets_all", joined(map(same, costs)))
        if not any(each.unpriced for each in costs.values()):
            yen, name = min((each.yearly_yen or 0, name) for name, each in costs.items())
            yield text("cheapest" if len(costs) > 1 else "costs", name, yen)
            cheaper = [other for other, e in designs.items() if (e.cost.yearly_yen or 0) < yen]
    for name in dict.fromkeys((review.design, *cheaper)):
        for status in (TargetStatus.MISSED, TargetStatus.NOT_MEASURED):
            if keys := [key for key, each in designs[name].targets.items() if each is status]:
                names = joined(text(f"target_{key}") for key in keys)
                yield text(f"targets_{status}", name, names)
    if not decision.targets.overlapping_failures and design.targets.keys() & {"rto", "rpo"}:
        yield text("single_failures_only")


# --- the table ------------------------------------------------------------------------------------


def rows(review: Review, estimates: Mapping[str, Estimate], decision: Decision) -> Iterator[Row]:
    """Yield the rows of the decision table, each with its target and statuses if it has one."""
    systems = [review.systems[name] for name in review.columns]
    columns = [_cells(each, estimates[each.name], decision) for each in systems]
    for key in columns[0]:
        statuses = [decision.designs[each.name].targets.get(key) for each in systems]
        cells = [
            replace(column[key], status=status, bad=status is TargetStatus.MISSED)
            if status
            else column[key]
            for column, status in zip(columns, statuses, strict=True)
        ]
        target = _describe_target(key, decision.targets) if any(statuses) else None
        yield Row(text(key), cells, target=target)


def tolerated_cell(system: System) -> Cell:
    """Build the cell that counts the failures which a topology tolerated."""
    source = anchor(system.name, "evidence")
    if not system.unplanned:
        return Cell(text("not_measured"), source)
    count = text("count_of", system.tolerated, len(system.unplanned))
    gaps = (text("unmeasured", len(system.not_measured)),) if system.not_measured else ()
    return Cell(count, source, gaps)


def _cells(system: System, estimate: Estimate, decision: Decision) -> dict[str, Cell]:
    """Build one column of the decision table, by the keys of its rows."""
    yearly = tables.yearly_downtime_cell(estimate)
    share = same(labels.format_availability(estimate.availability))
    targets, response_s = decision.designs[system.name].targets, _response_s(estimate)
    return {
        "tolerated": tolerated_cell(system),
        "rto": _worst_downtime_cell(system, SINGLE, response_s if "rto" in targets else None),
        "rpo": _worst_loss_cell(system, SINGLE, targets.get("rpo")),
        "rto_overlapping": _worst_downtime_cell(
            system, OVERLAPPING, response_s if "rto_overlapping" in targets else None
        ),
        "rpo_overlapping": _worst_loss_cell(system, OVERLAPPING, targets.get("rpo_overlapping")),
        "availability": replace(yearly, details=(share,)),
        "p99": tables.cost_cell(system, STEADY, system.p99_ms, " ms"),
        "cost": _cost_cell(system, decision.designs[system.name].cost),
    }


def _response_s(estimate: Estimate) -> float:
    """Return how long the centre assumes that its operators need to fail over."""
    return estimate.inputs["operator.response_s"].value


def _describe_target(key: str, targets: Targets) -> BilingualText:
    """Format the target of a row of the decision table."""
    if key == "availability":
        return text("target", f"{targets.availability_percent:.10g}%")
    if key == "p99":
        limit = f"{targets.p99_ms:,.10g} ms"
    else:
        limit = f"{targets.rto_s if key.startswith('rto') else targets.rpo_s:,.10g} s"
    return text("in_every_run", text("target", limit))


def _worst_downtime_cell(
    system: System, group: Sequence[Scenario], response_s: float | None
) -> Cell:
    """Build the cell for the failure of a group that had the longest downtime in any run.

    `response_s` is the operator time with which a target judges it, if there is a target.
    """
    found = {e.name: system.failures[e.name] for e in group if e.name in system.failures}
    if not found:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    name = max(
        found,
        key=lambda n: (list(DowntimeEnd).index(found[n].ended_by), found[n].downtime_ms.greatest),
    )
    worst = found[name]
    details = [SCENARIOS[name].title, *words.assumed(system, name), *words.limited_services(worst)]
    if response_s and worst.ended_by is DowntimeEnd.OPERATORS:
        details.append(text("judged_with", labels.format_duration(response_s)))
    if worst.waiting:
        details.append(text("downtime_if_waiting", words.downtime(worst.waiting)))
    details += [text("check_failed")] if any(each.failed_check for each in found.values()) else []
    value, extent = words.downtime(worst), words.downtime_extent(worst)
    return Cell(value, anchor(system.name, name), tuple(details), not worst.tolerated, extent)


def _worst_loss_cell(
    system: System, group: Sequence[Scenario], status: TargetStatus | None
) -> Cell:
    """Build the cell for the failure of a group that lost most payments in any run.

    `status` is that of the group's target, if there is one.
    """
    found = {e.name: system.failures[e.name] for e in group if e.name in system.failures}
    everything = anchor(system.name, "evidence")
    if not found:
        return Cell(text("not_measured"), everything)
    name = max(found, key=lambda name: found[name].lost.greatest)
    worst = found[name]
    untested = [each for each in found if is_loss_untested(system, each)]
    if not worst.lost.greatest:
        if not all(each.ledgers_checked for each in found.values()):
            return Cell(text("loss_unknown"), everything, bad=True)
        if untested:
            return Cell(
                text("not_measured"), anchor(system.name, untested[0]), (text("not_forced"),)
            )
        return Cell(same("0"), everything)
    details = []
    if SCENARIOS[name].outage_expected and worst.forced:
        details.append(text("forced_after_outage", STANDBY_OUTAGE_S))
    elif lag_ms := max(site.batch_every_ms for site in system.topology.sites):
        details.append(text("assumed_lag", lag_ms / 1000))
    if worst.waiting:
        details.append(text("lost_if_waiting", words.median_and_extent(worst.waiting.lost)))
    if untested and status is TargetStatus.NOT_MEASURED:
        details.append(text("not_forced_in", SCENARIOS[untested[0]].title))
    value, extent = same(f"{worst.lost.median:,.0f}"), words.extent(worst.lost)
    return Cell(value, anchor(system.name, name), tuple(details), True, extent)


def _cost_cell(system: System, cost: Cost) -> Cell:
    """Build the cell with a topology's yearly price, or without prices its number of servers."""
    source, topology = anchor(system.name, "topology"), system.topology
    items = [text(f"many_{key}" if n > 1 else f"one_{key}", n) for key, n in cost.items.items()]
    notes = []
    if "witness" in cost.items and not (topology.coordinators or topology.postgres):
        notes.append(text("assumed_witness"))
    if cost.yearly_yen is None:
        return Cell(items[0], source, (joined(items[1:]), *notes))
    value = text("yen_a_year", cost.yearly_yen)
    if cost.unpriced:
        value = text("at_least", value)
        notes.append(text("unpriced", joined(text(f"item_{key}") for key in cost.unpriced)))
    notes += [text("price_source", each) for each in cost.sources]
    return Cell(value, source, (joined(items), *notes))


# --- what the table assumes -----------------------------------------------------------------------


def notes(review: Review, estimates: Mapping[str, Estimate]) -> Iterator[tuple[str, BilingualText]]:
    """Yield the notes that belong beside the main figures, each with the id of its details."""
    design, estimate = review.systems[review.design], estimates[review.design]
    if copies := copies_for_both_sites(design.topology):
        sentences = [text("operator_choice")]
        if estimate.loss_events:
            size = labels.format_count(
                float(f"{estimate.lost_payments / estimate.loss_events:.2g}")
            )
            years = labels.format_interval(estimate.loss_events)
            sentences.append(text("expected_loss", review.design, years, size))
        yield "failures", words.paragraph(sentences)
        sentences, source = [text("prevention", copies)], "method"
        for each in (each for each in review.attribution if each.change == ONE_SITE_APPROVALS):
            yearly = (estimates[each.without].downtime_s, estimate.downtime_s)
            sentences.append(text("prevention_cost", *map(labels.format_duration, yearly)))
            source = each.change
        yield source, words.paragraph(sentences)
    limits = MAX_DOWNTIME_MS / 1000, MAX_WAIT_MS / 1000, MAX_ADDED_LATENCY_MS
    yield "method", text("tolerated_about", *limits)
    if any(review.systems[name].p99_ms for name in review.columns):
        yield "method", text("latency_about")
    responses_s = (_response_s(estimates[name]) for name in review.columns)
    response = words.format_range([*map(labels.format_duration, sorted(responses_s))])
    sentences = [text("yearly_about", response), *filter(None, [tables.unavoidable(estimates)])]
    yield "availability", words.paragraph(sentences)
