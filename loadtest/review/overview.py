"""The tables of the review's first page: the choice's cost, the designs, and what to buy first."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from deploy.bilingual import BilingualText, same
from loadtest.availability import labels
from loadtest.availability.assumptions import MISSING_SHARE
from loadtest.availability.estimate import Estimate
from loadtest.review import capacity, words
from loadtest.review.candidates import list_candidates
from loadtest.review.cells import (
    Amount,
    Cell,
    Row,
    Table,
    comparison_mark,
    measured_cell,
    modelled_cell,
    unmeasured_cell,
)
from loadtest.review.change_table import changes
from loadtest.review.completion import with_borrowed
from loadtest.review.cost_table import costs
from loadtest.review.decision import Decision
from loadtest.review.scenarios import CAPACITY, SCENARIOS
from loadtest.review.summary import Origin, Review, System
from loadtest.review.targets import Figure, TargetStatus
from loadtest.review.variants import ONE_SITE_APPROVALS, copies_for_both_sites
from loadtest.review.words import joined, text
from loadtest.review.yearly import anchor
from loadtest.review.yearly_cells import (
    availability_cell,
    duration_cell,
    format_money,
    format_time,
    money_cell,
    price_cell,
)


def list_tables(
    review: Review, estimates: Mapping[str, Estimate], decision: Decision
) -> list[Table]:
    """Build the tables of the first page, which leaves some of their columns to the spreadsheet."""
    count = len(_list_columns(review, decision))
    compared = designs(review, estimates, decision).select(*range(count))
    # Directly above the price, one part of the outages' cost would read as a part of that price.
    rows = [
        replace(row, subtitle=text("equipment_only")) if row.title == text("row_cost") else row
        for row in compared.rows
        if row.title != text("row_reduced_cost")
    ]
    found = (
        costs(decision),
        replace(compared, rows=rows),
        changes(review, decision),
    )
    # A heading says once that its column is estimated.
    return [table.without_mark(words.MARKS[Origin.ESTIMATED]) for table in found if table.rows]


def designs(review: Review, estimates: Mapping[str, Estimate], decision: Decision) -> Table:
    """Build the table of the figures by which each design is judged, and of its cost."""
    candidates = list_candidates(review, decision.old_system)
    names = dict.fromkeys((*_list_columns(review, decision), *decision.designs))
    systems = [with_borrowed(review, n, decision.candidates[n].topology) for n in names]
    heads = [head_of(decision, name) for name in names]
    listed = [each for each in systems if each.name in candidates]
    is_reduced = any(estimates[name].reduced_service_s for name in candidates)
    columns = [_cells(review, system, decision) for system in systems]
    targets = decision.designs[review.design].targets
    is_shown = {
        "p99": "p99" in targets or any(each.p99_ms for each in systems),
        "capacity": "capacity" in targets or review.capacity_node_cpu is not None,
        "reduced": is_reduced,
        "reduced_cost": is_reduced,
        "cost": any(each.cost.yearly_yen is not None for each in decision.designs.values()),
        "net_gain": any(each.worth and each.worth.net_gain for each in decision.designs.values()),
    }
    rows = [
        Row(
            _name_row(review, decision, key),
            [each[key] for each in columns],
            text("target", words.format_target(key, decision.targets)) if key in targets else None,
        )
        for key in columns[0]
        if is_shown.get(key, True)
    ]
    notes = list(_design_notes(review, listed, estimates, decision))
    if is_shown["capacity"]:
        notes += capacity.list_bounds(listed)
    return Table(
        "designs",
        text("worst_case"),
        heads,
        rows,
        notes=notes,
        background=list(_forced_failover_note(review, estimates)),
        captions={
            head.en: list(_captions(review, system, decision))
            for head, system in zip(heads, systems, strict=True)
        },
    )


def head_of(decision: Decision, name: str) -> BilingualText:
    """Return the heading of a candidate's column. A partial renewal has one only as the choice."""
    return text("row_choice") if name in decision.partial_renewals else same(name)


def _name_row(review: Review, decision: Decision, key: str) -> BilingualText:
    """Return the title of a row in the table of designs."""
    if key == "capacity":
        return capacity.heading(review)
    return text(f"row_{key}", review.latency_rate, decision.old_system)


def _list_columns(review: Review, decision: Decision) -> list[str]:
    """List the candidates of the first page: the present system, the choice and the designs."""
    first = filter(None, (decision.old_system, decision.subject))
    return list(dict.fromkeys((*first, *list_candidates(review, decision.old_system))))


def _captions(review: Review, system: System, decision: Decision) -> Iterator[BilingualText]:
    """Yield what a design's name does not say."""
    if system.name == decision.old_system:
        yield text("present_system")
    if system.name == decision.subject and decision.chosen and system.name in decision.designs:
        yield text("the_choice")
    if system.name in decision.partial_renewals:
        yield text("keeps_equipment")
    yield words.count_servers(system.topology)
    switches = system.topology.site(system.topology.active_site).switches
    yield text("switches_each" if switches > 1 else "switch_each", switches)
    if system.topology.copies_min == 1:
        yield text("one_disk")
    if system.name in review.estimated_columns:
        yield text("estimated", words.MARKS[Origin.ESTIMATED])
    elif Origin.ESTIMATED in system.origins.values():
        yield text("adjusted", system.topology.rtt_ms)


def _cells(review: Review, system: System, decision: Decision) -> dict[str, Cell]:
    """Build one column of the table of designs, by the keys of its rows."""
    assessment, currency = decision.candidates[system.name], decision.business.currency
    figures = assessment.figures
    mark = words.origin_marks(review, system.origins.values())
    topology = anchor(system.name, "topology")
    cells = {"tolerated": unmeasured_cell(system)}
    if system.unplanned:
        count = text("count_of", system.tolerated, len(system.unplanned))
        amount = Amount(system.tolerated, "scenarios")
        gaps = (
            text("others_not_measured", len(system.not_measured)) if system.not_measured else None
        )
        evidence = anchor(system.name, "evidence")
        cells["tolerated"] = Cell(count, evidence, mark=mark, detail=gaps, amount=amount)
    for key in ("rto", "rpo", "rto_overlapping", "rpo_overlapping", "p99"):
        cells[key] = _figure_cell(review, system, key, figures[key])
    cells["capacity"] = _capacity_cell(review, system)
    yearly = {
        "availability": availability_cell(
            assessment.downtime_s, decision.targets.availability_percent
        ),
        "downtime": duration_cell(assessment.downtime_s),
        "single_copy": duration_cell(assessment.single_copy_s),
        "reduced": duration_cell(assessment.reduced_service_s),
    }
    if assessment.reduced_service_cost:
        yearly["reduced_cost"] = money_cell(assessment.reduced_service_cost, currency)
    cells |= {key: replace(cell, mark=mark) for key, cell in yearly.items()}
    cells["cost"] = price_cell(assessment.cost, currency, topology, text("no_price"))
    cells["net_gain"] = modelled_cell("–")
    if assessment.worth and (gain := assessment.worth.net_gain):
        mark = comparison_mark(review, system, with_borrowed(review, decision.old_system))
        cells["net_gain"] = replace(money_cell(gain, currency), mark=mark, bad=gain.value < 0)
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
        ends = (f"{each:,.0f}" for each in (figure.least or figure.value, figure.value))
        value = same(f"{'–'.join(dict.fromkeys(ends))} ms")
    elif is_loss:
        value = text("last", labels.format_duration(figure.value)) if figure.value else text("none")
    else:
        value = same(labels.format_duration(figure.value))
    is_bad = figure.is_unlimited or (is_loss and figure.value != 0)
    cell = measured_cell(review, system, figure.scenario, value, bad=is_bad)
    if figure.value is None:
        return cell
    unit = "ms" if key == "p99" else "s"
    high = None if figure.least is None else figure.value
    return replace(cell, amount=Amount(figure.value, unit, figure.least, high))


def _capacity_cell(review: Review, system: System) -> Cell:
    """Build the cell of the worst run's capacity, with the range of all runs."""
    spread = system.capacity
    if spread is None:
        return unmeasured_cell(system)
    cell = measured_cell(review, system, CAPACITY.name, capacity.format_figure(system))
    detail = same(words.span(spread)) if spread.least < spread.greatest else None
    amount = Amount(spread.least, "requests/s", spread.least, spread.greatest)
    return replace(cell, detail=detail, amount=amount)


def _design_notes(
    review: Review, systems: Sequence[System], estimates: Mapping[str, Estimate], decision: Decision
) -> Iterator[BilingualText]:
    """Yield what the table of designs assumes, and why any target is undetermined."""
    responses_s = sorted(estimates[e.name].inputs["operator.response_s"].value for e in systems)
    response = words.format_range([*map(labels.format_duration, responses_s)])
    sentences = [text("assumptions_about", response)]
    if common_s := min(each.unavoidable_s for each in estimates.values()):
        sentences.append(text("unavoidable", format_time(common_s)))
    if waiting := [same(e.name) for e in systems if not e.topology.operators.network_failures]:
        sentences.append(text("no_network_failover_of", joined(waiting)))
    limited = (estimates[each.name] for each in systems if estimates[each.name].reduced_service_s)
    if shares := sorted(each.inputs[MISSING_SHARE].value for each in limited):
        shown = [labels.format_input(MISSING_SHARE, share) for share in shares]
        sentences.append(text("reduced_about", words.format_range(shown)))
    design = review.systems[review.design]
    if pairs := [name for name in design.failures if len(SCENARIOS[name].faults) > 1]:
        sentences.append(text("pairs", joined(text(f"pair_{name}") for name in pairs)))
    yield words.paragraph(sentences)
    modelled = (name for name in review.systems if name not in review.combinations)
    if unusable := [same(name) for name in modelled if not estimates[name].usable]:
        yield text("unusable", joined(unusable))
    if saturated := [same(each.name) for each in systems if each.is_latency_saturated]:
        yield text("latency_saturated", joined(saturated))
    columns = (decision.candidates[name] for name in _list_columns(review, decision))
    figures = [figure for each in columns for figure in each.figures.values()]
    if doubts := dict.fromkeys(each.doubt for each in figures if each.doubt):
        reasons = (text(f"doubt_{each}", decision.targets.peak_per_s) for each in doubts)
        yield text("undetermined_because", joined(reasons))
    if about_money := list(_price_sentences(decision)):
        yield words.paragraph(about_money)


def _price_sentences(decision: Decision) -> Iterator[BilingualText]:
    """Yield what an outage costs, which prices are missing, and where the others come from."""
    business = decision.business
    if business.has_costs:
        outages = (business.downtime_per_hour, business.lost_payment)
        yield text("outage_costs", *(format_money(e or 0, business.currency) for e in outages))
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
            downtime = format_time(estimates[each.without].downtime_s)
            prevention = text("prevention_cost", copies, downtime)
    yield words.paragraph([*sentences, prevention])
