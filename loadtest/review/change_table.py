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
from loadtest.review.summary import Review
from loadtest.review.words import joined, text
from loadtest.review.worth import Worth
from loadtest.review.yearly_cells import (
    count_cell,
    duration_cell,
    format_time,
    money_cell,
    price_cell,
)


def changes(review: Review, decision: Decision) -> Table:
    """Build the table of each change's cost and gains, and of the targets that need it."""
    value_head = "net_gain" if decision.business.has_costs else "price_per_hour"
    heads = ("row_cost", "saved_downtime", "saved_payments", value_head, "needed_for", "break_even")
    rows = [_change_row(review, each, decision) for each in decision.changes]
    total = decision.designs[review.design].worth
    if decision.remainder and total:
        blank = [modelled_cell("")] * 2
        mark = comparison_mark(review, review.design, decision.old_system)
        # The remainder cannot be bought, so it has no price per hour.
        remainder = _worth_cells(replace(decision.remainder, price_per_hour=None), decision, mark)
        whole = _worth_cells(total, decision, mark)
        rows.append(Row(text("remainder"), [*remainder, *blank]))
        rows.append(Row(text("total"), [*whole, *blank], text("against", decision.old_system)))
    table = Table("changes", text("change"), list(map(text, heads)), rows, [_explain(decision)])
    is_priced = any(each.cost.yearly_yen is not None for each in decision.changes)
    return table if is_priced else table.select(0, 1, 2, 4, 5)


def _explain(decision: Decision) -> BilingualText:
    """Say how the rows add up, and what makes a change needed."""
    sentences = [text("marginal" if decision.remainder else "not_additive")]
    targets = decision.change_targets
    if decision.targets.rto_s != targets.rto_s:
        limits = (words.format_target(key, targets) for key in ("rto", "rpo", "availability"))
        sentences.append(text("default_targets", *limits))
    if found := next((each.break_even for each in decision.changes if each.break_even), None):
        sentences.append(text("break_even_about", found.availability_percent))
    return words.paragraph(sentences)


def _change_row(review: Review, change: Change, decision: Decision) -> Row:
    """Build one change's row. What it takes stands in for a price, or beside the title."""
    mark = comparison_mark(review, review.design, change.without)
    cells = [
        *_worth_cells(change.worth, decision, mark),
        Cell(_needed_for(change), change.change),
        _break_even_cell(change.break_even),
    ]
    subtitle = None if change.cost.yearly_yen is None else _list_items(change.cost)
    return Row(text(f"change_{change.change}"), cells, subtitle)


def _worth_cells(worth: Worth, decision: Decision, mark: str) -> list[Cell]:
    """Build the cells of a cost, its savings, and their value in money."""
    currency = decision.business.currency
    value = modelled_cell("–")
    if worth.net_gain:
        value = replace(money_cell(worth.net_gain, currency), bad=worth.net_gain.value < 0)
    elif worth.price_per_hour and not decision.business.has_costs:
        value = money_cell(worth.price_per_hour, currency, "/h")
    savings = (duration_cell(worth.saved_downtime_s), count_cell(worth.saved_payments), value)
    return [
        price_cell(worth.cost, currency, "method", _list_items(worth.cost)),
        *(replace(each, mark=mark) if each.amount else each for each in savings),
    ]


def _list_items(cost: Cost) -> BilingualText:
    """Name what a cost pays for."""
    items = [
        text(f"{'many' if abs(count) > 1 else 'one'}_{key}", count)
        for key, count in cost.items.items()
    ]
    items += [text(f"upgraded_{key}") for key in cost.upgrades]
    return joined(items) if items else text("none")


def _needed_for(change: Change) -> BilingualText:
    """Name the targets that need a change."""
    if change.needed_for:
        return joined(text(f"target_{key}") for key in change.needed_for)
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
