"""The yearly costs of the present system and of the choice, rounded so that they add up."""

import math
from dataclasses import dataclass
from itertools import accumulate, pairwise

from loadtest.review.cells import Amount, Cell, Row, Table, modelled_cell
from loadtest.review.decision import Decision
from loadtest.review.words import text
from loadtest.review.yearly_cells import abbreviate_money, availability_cell


@dataclass(frozen=True, slots=True)
class YearlyCosts:
    """The costs before and after the choice, and the `gains` of its purchases."""

    equipment: tuple[int, int]
    outages: tuple[float, float]
    gains: dict[str, float]

    @property
    def net_gain(self) -> float:
        """The fall in the total."""
        return self.equipment[0] + self.outages[0] - self.equipment[1] - self.outages[1]


def round_costs(decision: Decision) -> YearlyCosts | None:
    """Return the costs of the subject; None without a present system, prices or outage costs.

    Only outages are rounded, and every sum is taken afterwards. The unit leaves each gain at least
    two digits, so that rounding cannot reverse one. The saving is rounded as a whole, so the net
    gain is off by at most half a unit.
    """
    choice = decision.candidates[decision.subject]
    if not (choice.worth and choice.worth.net_gain):
        return None
    old = decision.designs[decision.old_system]
    bought = [decision.purchases[change] for change in decision.bought] or [choice.worth]
    prices = [each.cost.yearly_yen or 0 for each in bought]
    gains = [each.net_gain.value for each in bought if each.net_gain]
    savings = (-gain - price for gain, price in zip(gains, prices, strict=True))
    exact = list(accumulate(savings, initial=old.outage_cost or 0))
    least = min((abs(e) for e in (*gains, sum(gains), *exact) if abs(e) >= 10), default=10)
    digits = 1 - math.floor(math.log10(least))
    outages = [round(exact[-1], digits) + round(each - exact[-1], digits) for each in exact]
    steps = zip(decision.bought, prices, pairwise(outages), strict=False)
    return YearlyCosts(
        (old.cost.yearly_yen or 0, choice.cost.yearly_yen or 0),
        (outages[0], outages[-1]),
        {change: before - after - price for change, price, (before, after) in steps},
    )


def costs(decision: Decision) -> Table:
    """Build the table for the choice. It has no rows unless the costs are known."""

    def build_row(title: str, first: Cell, equipment: float, outages: float) -> Row:
        currency = decision.business.currency
        cells = [
            Cell(abbreviate_money(each, currency), "availability", amount=Amount(each, currency))
            for each in (equipment, outages, equipment + outages)
        ]
        return Row(text(title), [first, *cells])

    def show_availability(name: str) -> Cell:
        downtime_s = decision.candidates[name].downtime_s
        cell = availability_cell(downtime_s, decision.targets.availability_percent)
        return Cell(cell.value, cell.source, amount=cell.amount)

    rows = []
    name = decision.subject
    choice = decision.candidates[name]
    is_priced = decision.chosen and not choice.cost.unpriced
    if is_priced and (found := round_costs(decision)):
        before, after = zip(found.equipment, found.outages, strict=True)
        rows = [
            build_row("row_present", show_availability(decision.old_system), *before),
            build_row("row_choice", show_availability(name), *after),
            build_row("row_change", modelled_cell(""), after[0] - before[0], after[1] - before[1]),
        ]
    elif is_priced and choice.outage_cost is not None:
        figures = choice.cost.yearly_yen or 0, round(float(f"{choice.outage_cost:.2g}"))
        title = "row_present" if name == decision.old_system else "row_choice"
        rows = [build_row(title, show_availability(name), *figures)]
    heads = ("row_availability", "equipment", "outages", "total")
    return Table("yearly_costs", text("a_year"), list(map(text, heads)), rows)
