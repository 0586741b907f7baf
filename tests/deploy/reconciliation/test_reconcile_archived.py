"""Reconciliation neither agrees with an archived payment nor reports it as missing."""

import pytest

from node.ledger.commands import Type
from node.ledger.horizon import read_horizon
from node.ledger.retention import Order, order_command
from tests.deploy.reconciliation.trading_day import HEADER, format_csv
from tests.node.ledger.harness import DATE
from tests.node.ledger.retained_days import DAY_MS, plan_for

DATE_COLUMN = HEADER.split(",").index("business_date")


def archive(day):
    """Close and delete `DATE`, make one sale on the next date, and return the file of `DATE`."""
    ledger, rows = day.ledger, day.rows()
    ledger.apply(ledger.command(0, Type.CLOSE, terminal="T1"))
    day.start_next_day()
    day.pay()
    ledger.now_ms += DAY_MS
    ledger.apply(order_command(Order(1, DATE + 1)))
    steps, kept = plan_for(ledger.storage, read_horizon(ledger.storage), ledger.now_ms)
    ledger.apply(*(order_command(Order(groups=step.groups)) for step in steps))
    assert steps
    assert not kept
    return rows


@pytest.mark.parametrize(
    "options",
    [(), ("--date", "20261123"), ("--since", "2026-11-23 23:59"), ("--until", "2026-11-25 00:00")],
)
def test_period_that_begins_before_the_horizon_has_no_result(day, run, options):
    result = run(day, *options, text=format_csv(archive(day) + day.rows()))
    assert (result.exit_code, result.stdout) == (2, "")
    assert "before 20261124 are archived" in result.stderr


@pytest.mark.parametrize("options", [(), ("--since", "2026-11-24 00:00")])
def test_first_date_after_the_horizon_is_compared_as_usual(day, listed, options):
    archive(day)
    assert listed(day, *options) == []
    with day.lost():
        sale = day.pay()
    assert listed(day, *options) == [("charged_without_sale", sale.rrn, 1000, 0)]


@pytest.mark.parametrize("has_dates", [True, False])
def test_late_row_of_an_archived_sale_is_not_a_charge_without_a_sale(day, listed, has_dates):
    rows = [HEADER.split(","), *archive(day), *day.rows()]
    if not has_dates:
        rows = [row[:DATE_COLUMN] + row[DATE_COLUMN + 1 :] for row in rows]
    text = format_csv(rows[1:], ",".join(rows[0]))
    assert listed(day, "--date", "20261124", text=text) == [("may_be_archived", rows[1][0], 777, 0)]


@pytest.mark.parametrize("late", [slice(-1, None), slice(-2, None)], ids=["void", "sale and void"])
def test_late_void_of_an_archived_sale_is_undecided(day, listed, late):
    day.pay(Type.VOID, of=(sale := day.pay()))
    text = format_csv(archive(day)[late] + day.rows())
    found = listed(day, "--date", "20261124", text=text)
    assert [each[:2] for each in found] == [("may_be_archived", sale.rrn)]
