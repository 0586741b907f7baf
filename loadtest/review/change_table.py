"""The table of each change's price and gains, which add up to those of the whole renewal."""

from __future__ import annotations

from dataclasses import replace

from deploy.bilingual import BilingualText, same
from loadtest.availability import labels
from loadtest.review import words
from loadtest.review.cells import Amount, Cell, Row, Table, comparison_mark, modelled_cell
from loadtest.review.changes import BreakEven, Change
from loadtest.review.costs import Cost
from loadtest.review.decision import Decision
from loadtest.review.purchases import AUTOMATIC_FAILOVER, REPLACEMENT, STANDBY
from loadtest.review.summary import Review
from loadtest.review.words import joined, text
from loadtest.review.worth import CostBenefit
from loadtest.review.yearly_cells import (
    count_cell,
    duration_cell,
    format_time,
    money_cell,
    price_cell,
)


def changes(review: Review, decision: Decision, *, for_spreadsheet: bool = False) -> Table:
    """Build the table of the purchases in their order. Its last column is the break-even."""
    value_head = "net_gain" if decision.business.has_costs else "price_per_hour"
    savings = ("saved_downtime", "saved_reduced", "saved_payments")
    heads = ("row_cost", *savings, value_head, "needed_for", "break_even")
    mark = comparison_mark(review, review.design, decision.old_system or review.design)
    blank = [modelled_cell("")] * 2
    needs = {
        each.change: [Cell(_needed_for(each), each.change), _break_even_cell(each.break_even)]
        for each in decision.changes
    }
    worths = dict(decision.purchases)
    if for_spreadsheet:  # programs look these rows up by name, even if there is nothing to buy
        worths |= {each.change: each.worth for each in decision.changes}
        worths |= {REPLACEMENT: decision.remainder} if decision.remainder else {}
    rows = []
    for change, worth in worths.items():
        cells = [*_worth_cells(worth, decision, mark), *needs.get(change, blank)]
        subtitle = None if worth.cost.yearly_yen is None else _list_items(worth.cost)
        title = "remainder" if for_spreadsheet and change == REPLACEMENT else f"change_{change}"
        rows.append(Row(text(title), cells, subtitle))
    if rows and (total := decision.designs[review.design].worth):
        cells = [*_worth_cells(total, decision, mark), *blank]
        rows.append(Row(text("total"), cells, text("against", review.design, decision.old_system)))
    table = Table("changes", text("change"), list(map(text, heads)), rows, [_explain(decision)])
    is_priced = any(each.cost.yearly_yen is not None for each in decision.purchases.values())
    return table if is_priced else table.select(0, 1, 2, 3, 5, 6)


def break_evens(decision: Decision) -> list[Table]:
    """Build the table of break-evens, if there are any."""
    found = {each.change: each.break_even for each in decision.changes if each.break_even}
    rows = [Row(text(f"change_{key}"), [_break_even_cell(each)]) for key, each in found.items()]
    notes = [text("break_even_about", each.availability_percent) for each in found.values()]
    table = Table("break_even", text("change"), [text("break_even")], rows, notes[:1])
    return [table] if rows else []


def _explain(decision: Decision) -> BilingualText:
    """Say how the rows add up, and which targets need a change that does not pay for itself."""
    sentences = [text("in_order", text("the_present_system" if decision.old_system else "bare"))]
    if {STANDBY, AUTOMATIC_FAILOVER} <= decision.purchases.keys():
        sentences.append(text("needs_standby"))
    if decision.not_recommended and not decision.partial_renewal:
        left_out = (text(f"change_{change}") for change in decision.not_recommended)
        sentences.append(text("not_recommended", joined(left_out)))
    for change in decision.changes:
        if change.needed_for and change.worth.net_gain and change.worth.net_gain.value < 0:
            sentences.append(
                text("unprofitable", text(f"change_{change.change}"), _needed_for(change))
            )
    targets = decision.change_targets
    if decision.targets.rto_s != targets.rto_s:
        limits = (words.format_target(key, targets) for key in ("rto", "rpo", "availability"))
        sentences.append(text("default_targets", *limits))
    return words.paragraph(sentences)


def _worth_cells(worth: CostBenefit, decision: Decision, mark: str) -> list[Cell]:
    """Build the cells of a cost, its savings, and their value in money."""
    currency = decision.business.currency
    value = modelled_cell("–")
    if worth.net_gain:
        value = replace(money_cell(worth.net_gain, currency), bad=worth.net_gain.value < 0)
    elif worth.price_per_hour and not decision.business.has_costs:
        value = money_cell(worth.price_per_hour, currency, "/h")
    times = map(duration_cell, (worth.saved_downtime_s, worth.saved_reduced_service_s))
    savings = (*times, count_cell(worth.saved_payments), value)
    return [
        price_cell(worth.cost, currency, "method", _list_items(worth.cost)),
        *(replace(each, mark=mark) if each.amount else each for each in savings),
    ]


def _list_items(cost: Cost) -> BilingualText:
    """Name what a cost pays for."""
    items = [
        text(f"{'many' if abs(count) > 1 else 'one'}_{key}", count)
        for key, count in cost.items.items()
        if count
    ]
    items += [text(f"upgraded_{key}") for key in cost.upgrades]
    return joined(items) if items else text("no_equipment")


def _needed_for(change: Change) -> BilingualText:
    """Name the targets that need a change."""
    if change.needed_for:
        return words.name_targets(change.needed_for)
    if change.undetermined:
        return text("status_not_measured")
    return text("no_attainable_target" if change.unattainable else "no_target")


def _break_even_cell(found: BreakEven | None) -> Cell:
    """Build the cell of a break-even, with the value that is assumed."""
    if found is None:
        return modelled_cell("–")
    limit = float(f"{found.value:.2g}") if found.is_found else found.value
    is_time = found.input.endswith("_s")
    shown = format_time(found.value) if is_time else labels.format_input(found.input, limit)
    value = text(f"input_{found.input.partition('.')[0]}", shown)
    if not found.is_found:
        value = text("met_even_at" if found.is_met else "missed_even_at", value)
    assumed = text("assumed", same(labels.format_input(found.input, found.assumed)))
    unit = "s" if is_time else "failures/year"
    amount = Amount(found.value, unit) if found.is_found else None
    return Cell(value, f"input-{found.input}", detail=assumed, amount=amount)
