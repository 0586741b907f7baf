"""The rows of a drill's verdict about the customers of a user's own system."""

from collections.abc import Iterator

from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.rows import Row, RowMaker
from loadtest.evidence.operations import State
from loadtest.verdicts.customer_text import NOT_TESTED, describe_exercised, describe_outage
from loadtest.verdicts.earlier_text import FOLLOW_UP_NAMES
from loadtest.verdicts.metrics import Metric


def customer_rows(rows: RowMaker, measured: Measurements) -> Iterator[Row]:
    """Yield the outage if it tells more than the downtime, the customers, and what was tested."""
    impact, figures, listing = measured.impact, measured.figures, measured.target.listing
    if not (impact and figures and listing):
        return
    statuses = {
        rows.checks[key].status
        for key in ((Metric.OUTAGE, ""), (Metric.DOWNTIME, ""))
        if key in rows.checks
    }
    if impact.exceeds(figures.longest_gap_ms) or (impact.affected and len(statuses) > 1):
        yield rows.make(Metric.OUTAGE, describe_outage(impact))
    value = f"{impact.affected:,} of {impact.customers:,}"
    if impact.affected:
        waited = impact.affected - impact.turned_away
        value += f" ({impact.turned_away:,} turned away, {waited:,} kept waiting)"
    yield Row("customers affected", "影響を受けた顧客", value, is_main=True)
    exercised = describe_exercised(impact, len(listing.repeated))
    value = "no payment was retried or reversed" if exercised is NOT_TESTED else exercised.en
    yield Row("exercised", "試験した再送と取消", value, is_main=True)


def operation_rows(rows: RowMaker, measured: Measurements) -> Iterator[Row]:
    """Yield a row for each planned operation, with its own downtime and counts."""
    is_whole = all(loss.is_whole for loss in measured.losses)
    short, over = ("lost", "duplicate") if is_whole else ("booked too low", "booked too high")
    for number, each in enumerate(measured.operations, 1):
        names = f"operation {number}, {each.name}", f"作業 {number}、{each.name}"
        if each.state is State.NOT_STARTED:
            yield Row(*names, "not started", is_main=True)
            continue
        value = f"{each.state} after {(each.took_ms or 0.0) / 1000:,.1f} s; downtime "
        value += f"{each.downtime_ms:,.0f} ms" if each.is_outage_over else "until the next command"
        value += f", {each.affected:,} affected"
        if each.lost is not None:
            value += f", {each.lost:,} {short}, {each.duplicate:,} {over}"
        yield rows.make(Metric.OUTAGE, value, "payments resume first", str(number), names)
        if each.earlier_payments:
            value = "; ".join(
                f"{result.declined:,} of {result.approved + result.declined:,} "
                f"{FOLLOW_UP_NAMES[result.kind].en} declined"
                for result in each.earlier_payments
            )
            names = f"earlier payments, operation {number}", f"以前の決済、作業 {number}"
            limit = "0, apart from chance"
            yield rows.make(Metric.EARLIER_DECLINED, value, limit, str(number), names)
