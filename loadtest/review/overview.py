"""The two tables of the review's first page: the designs, and the price of each change."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from deploy.bilingual import BilingualText, same
from loadtest.availability import labels
from loadtest.availability.assumptions import Targets
from loadtest.availability.estimate import Estimate
from loadtest.review import words
from loadtest.review.cells import (
    Cell,
    Row,
    Table,
    design_first,
    measured_cell,
    modelled_cell,
    unmeasured_cell,
)
from loadtest.review.changes import AUTOMATIC_FAILOVER, STANDBY, BreakEven, Change
from loadtest.review.costs import Cost
from loadtest.review.decision import Assessment, Decision
from loadtest.review.summary import Review, System
from loadtest.review.targets import Figure, TargetStatus
from loadtest.review.variants import ONE_SITE_APPROVALS, copies_for_both_sites
from loadtest.review.words import joined, text
from loadtest.review.yearly import anchor

# --- the designs ----------------------------------------------------------------------------------


def designs(review: Review, estimates: Mapping[str, Estimate], decision: Decision) -> Table:
    """Build the table of the figures by which each design is judged, and of its cost."""
    systems = design_first(review, reversed(decision.designs))
    columns = [_cells(review, e, estimates[e.name], decision.designs[e.name]) for e in systems]
    targets = decision.designs[review.design].targets
    is_shown = {
        "p99": "p99" in targets or any(each.p99_ms for each in systems),
        "cost": any(each.cost.yearly_yen is not None for each in decision.designs.values()),
    }
    rows = [
        Row(
            text(f"row_{key}", review.latency_rate),
            [each[key] for each in columns],
            text("target", _format_target(key, decision.targets)) if key in targets else None,
        )
        for key in columns[0]
        if is_shown.get(key, True)
    ]
    return Table(
        "designs",
        text("worst_case"),
        [same(each.name) for each in systems],
        rows,
        notes=list(_design_notes(review, systems, estimates, decision)),
        background=list(_forced_failover_note(review, estimates)),
        captions={each.name: list(_captions(each)) for each in systems},
    )


def _captions(system: System) -> Iterator[BilingualText]:
    """Yield what a design's name does not say."""
    counts = " + ".join(str(len(site.nodes)) for site in system.topology.sites)
    yield text("many_server" if system.servers > 1 else "one_server", counts)
    if system.topology.copies_min == 1:
        yield text("one_disk")


def _cells(
    review: Review, system: System, estimate: Estimate, assessment: Assessment
) -> dict[str, Cell]:
    """Build one column of the table of designs, by the keys of its rows."""
    figures = assessment.figures
    mark = words.origin_marks(review, system.origins.values())
    topology = anchor(system.name, "topology")
    cells = {"tolerated": unmeasured_cell(system)}
    if system.unplanned:
        count = text("count_of", system.tolerated, len(system.unplanned))
        cells["tolerated"] = Cell(count, anchor(system.name, "evidence"), mark=mark)
    for key in ("rto", "rpo", "rto_overlapping", "rpo_overlapping", "p99"):
        cells[key] = _figure_cell(review, system, key, figures[key])
    yearly = {
        "availability": labels.format_availability(estimate.availability),
        "downtime": labels.format_duration(estimate.downtime_s),
        "single_copy": labels.format_duration(estimate.single_copy_s),
    }
    cells |= {key: replace(modelled_cell(each), mark=mark) for key, each in yearly.items()}
    cells["servers"] = Cell(same(str(system.servers)), topology)
    cells["cost"] = Cell(_format_price(assessment.cost) or text("no_price"), topology)
    for key, status in assessment.targets.items():
        cells[key] = replace(cells[key], status=status, bad=status is TargetStatus.MISSED)
    return cells


def _figure_cell(review: Review, system: System, key: str, figure: Figure) -> Cell:
    """Build the cell of the downtime, loss or latency that the target `key` judges."""
    if not figure.scenario:
        return unmeasured_cell(system)
    is_loss = key.startswith("rpo")
    if figure.is_unlimited and is_loss:
        value = text("unbounded")
    elif figure.is_unlimited:
        value = text("until_repair" if system.failures[figure.scenario].recovered else "failed")
    elif figure.value is None:
        value = text("loss_unknown")
    elif key == "p99":
        value = same(f"{figure.value:,.0f} ms")
    elif is_loss:
        value = text("last", labels.format_duration(figure.value)) if figure.value else text("none")
    else:
        value = same(labels.format_duration(figure.value))
    is_bad = figure.is_unlimited or (is_loss and figure.value != 0)
    return measured_cell(review, system, figure.scenario, value, bad=is_bad)


def _format_target(key: str, targets: Targets) -> str:
    """Format the limit that a target sets."""
    if key == "availability":
        return f"{targets.availability_percent:.10g}%"
    if key == "p99":
        return f"{targets.p99_ms:,.10g} ms"
    return f"{targets.rto_s if key.startswith('rto') else targets.rpo_s:,.10g} s"


def _format_price(cost: Cost) -> BilingualText | None:
    """Format a yearly price; None if no item has one."""
    if cost.yearly_yen is None:
        return None
    yen = text("price", cost.yearly_yen)
    return text("at_least", yen) if cost.unpriced else yen


def _design_notes(
    review: Review, systems: Sequence[System], estimates: Mapping[str, Estimate], decision: Decision
) -> Iterator[BilingualText]:
    """Yield what the table of designs assumes, and why any target is undetermined."""
    responses_s = sorted(estimates[e.name].inputs["operator.response_s"].value for e in systems)
    response = words.format_range([*map(labels.format_duration, responses_s)])
    sentences = [text("assumptions_about", response)]
    if common_s := min(each.unavoidable_s for each in estimates.values()):
        sentences.append(text("unavoidable", labels.format_duration(float(f"{common_s:.2g}"))))
    yield words.paragraph(sentences)
    for system in systems:
        if bases := dict.fromkeys(run.name for run in system.runs if run.name != system.name):
            copies = system.topology.copies_min
            yield text("inherits", system.name, copies, joined(map(same, bases)))
    if unusable := [same(name) for name in review.systems if not estimates[name].usable]:
        yield text("unusable", joined(unusable))
    if saturated := [same(each.name) for each in systems if each.is_latency_saturated]:
        yield text("latency_saturated", joined(saturated))
    figures = [figure for each in decision.designs.values() for figure in each.figures.values()]
    if doubts := dict.fromkeys(each.doubt for each in figures if each.doubt):
        yield text("undetermined_because", joined(text(f"doubt_{each}") for each in doubts))
    costs = [e.cost for e in decision.designs.values() if e.cost.yearly_yen is not None]
    if unpriced := dict.fromkeys(key for each in costs for key in each.unpriced):
        yield text("unpriced", joined(text(f"item_{key}") for key in unpriced))
    if sources := dict.fromkeys(source for each in costs for source in each.sources):
        yield text("price_source", joined(map(same, sources)))


def _forced_failover_note(
    review: Review, estimates: Mapping[str, Estimate]
) -> Iterator[BilingualText]:
    """Yield how the design can lose payments, how often, and what it would cost to prevent."""
    if not (copies := copies_for_both_sites(review.systems[review.design].topology)):
        return
    estimate = estimates[review.design]
    sentences = [text("operator_choice")]
    if estimate.loss_events and estimate.unprotected_site_losses:
        size = labels.format_count(float(f"{estimate.lost_payments / estimate.loss_events:.2g}"))
        years = map(
            labels.format_interval, (estimate.unprotected_site_losses, estimate.loss_events)
        )
        sentences.append(text("expected_loss", review.design, *years, size))
    prevention = text("prevention", copies)
    for each in review.attribution:
        if each.change == ONE_SITE_APPROVALS:
            downtime = labels.format_duration(estimates[each.without].downtime_s)
            prevention = text("prevention_cost", copies, downtime)
    yield words.paragraph([*sentences, prevention])


# --- the changes ----------------------------------------------------------------------------------


def changes(decision: Decision) -> Table:
    """Build the table of each change's cost and gains, and of the targets that need it."""
    heads = ("row_cost", "saved_downtime", "saved_payments", "needed_for", "break_even")
    rule = [text("needed_about")]
    targets = decision.change_targets
    if decision.targets.rto_s != targets.rto_s:
        keys = ("rto", "rpo", "availability")
        rule.append(text("default_targets", *(_format_target(key, targets) for key in keys)))
    if found := next((each.break_even for each in decision.changes if each.break_even), None):
        rule.append(text("break_even_about", found.availability_percent))
    is_split = {STANDBY, AUTOMATIC_FAILOVER} <= {each.change for each in decision.changes}
    return Table(
        "changes",
        text("change"),
        [*map(text, heads), text("assumed")],
        [_change_row(each) for each in decision.changes],
        notes=[words.paragraph(rule), text("not_additive")],
        background=[text("counted_once")] if is_split else [],
    )


def _change_row(change: Change) -> Row:
    """Build one change's row. What it takes stands in for a price, or beside the title."""
    counts = change.cost.items.items()
    items = joined(text(f"many_{key}" if n > 1 else f"one_{key}", n) for key, n in counts)
    price = _format_price(change.cost)
    cells = [
        Cell(price or (items if counts else text("none")), "method"),
        modelled_cell(_signed(change.saved_downtime_s, labels.format_duration)),
        modelled_cell(_signed(round(change.saved_payments, 1), labels.format_count)),
        Cell(_needed_for(change), change.change),
        *_break_even_cells(change.break_even),
    ]
    return Row(text(f"change_{change.change}"), cells, items if price else None)


def _needed_for(change: Change) -> BilingualText:
    """Name the targets that need a change."""
    if change.needed_for:
        return joined(text(f"target_{key}") for key in change.needed_for)
    if change.undetermined:
        return text("status_not_measured")
    return text("no_attainable_target" if change.unattainable else "no_target")


def _signed(value: float, format_size: Callable[[float], str]) -> str:
    """Format a difference that may be negative."""
    return ("-" if value < 0 else "") + format_size(abs(value))


def _break_even_cells(found: BreakEven | None) -> list[Cell]:
    """Build the cells of a break-even and of the value that is assumed."""
    if found is None:
        return [modelled_cell("–")] * 2
    limit = float(f"{found.value:.2g}") if found.is_found else found.value
    shown = labels.format_input(found.input, limit)
    value = text(f"input_{found.input.partition('.')[0]}", shown)
    if not found.is_found:
        value = text("met_even_at" if found.is_met else "missed_even_at", value)
    assumed = same(labels.format_input(found.input, found.assumed))
    return [Cell(value, "availability"), Cell(assumed, f"input-{found.input}")]
