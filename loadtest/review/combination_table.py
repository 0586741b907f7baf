"""The table of every combination of the purchases, from which the choice can be checked."""

from loadtest.review import words
from loadtest.review.cells import Cell, Row, Table, modelled_cell
from loadtest.review.decision import Decision
from loadtest.review.targets import TargetStatus, worst
from loadtest.review.words import joined, text
from loadtest.review.yearly_cells import duration_cell, format_modelled_money, price_cell


def combinations(decision: Decision) -> list[Table]:
    """Build the table, if the review has any combinations."""
    rows = [
        Row(
            joined(text(f"change_{change}") for change in bought)
            if bought
            else text("row_present"),
            _cells(name, decision),
            text("the_choice") if decision.chosen and name == decision.subject else None,
        )
        for name, bought in decision.combinations.items()
    ]
    if not rows:
        return []
    assessments = [decision.candidates[name] for name in decision.combinations]
    is_priced = any(each.cost.yearly_yen is not None for each in assessments)
    is_shown = {
        "row_downtime": True,
        "equipment": is_priced,
        "outages": decision.business.has_costs,
        "net_gain": is_priced and decision.business.has_costs,
        "single_targets"
        if decision.single_failure_choice
        else "your_targets": decision.targets.is_set,
    }
    notes = [text("combinations_about")]
    table = Table("combinations", text("purchases"), list(map(text, is_shown)), rows, notes)
    return [table.select(*(at for at, shown in enumerate(is_shown.values()) if shown))]


def _cells(name: str, decision: Decision) -> list[Cell]:
    """Build one combination's cells, including those that the table may leave out."""
    assessment, currency = decision.candidates[name], decision.business.currency
    gain = modelled_cell("–")
    if assessment.worth and assessment.worth.net_gain:
        gain = Cell(
            format_modelled_money(assessment.worth.net_gain.value, currency), "availability"
        )
    return [
        duration_cell(assessment.downtime_s),
        price_cell(assessment.cost, currency, "method", text("no_price")),
        Cell(format_modelled_money(assessment.outage_cost or 0, currency), "availability"),
        gain,
        _status_cell(name, decision),
    ]


def _status_cell(name: str, decision: Decision) -> Cell:
    """Say that every target of the choice is met, or name those with the worst status."""
    targets = {key: e.status for key, e in decision.list_deciding(name).items() if e.status}
    status = worst(targets.values())
    shown = text(f"status_{status}")
    if status is not TargetStatus.MET:
        names = words.name_targets(key for key in targets if targets[key] is status)
        shown = text("labelled", shown, names)
    return Cell(shown, "method", bad=status is TargetStatus.MISSED)
