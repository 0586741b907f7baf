"""Files that omit messages, or have their own totals, ids and columns, agree only if right."""

import json
import random

import pytest

from deploy.reconciliation.model import FileRow, PreviousRow
from deploy.reconciliation.times import Order, compare_times, select_latest
from node.ledger.commands import Type
from tests.deploy.reconciliation.test_reconcile import mangle
from tests.deploy.reconciliation.test_reconcile_accounts import categories, time_out
from tests.deploy.reconciliation.test_reconcile_doubts import workbook
from tests.deploy.reconciliation.test_reconcile_planted import ORIGINAL, RRN
from tests.deploy.reconciliation.trading_day import HEADER, format_csv, trade

CLEARING = ("--map", "omits=authorisations", "--map", "omits=voided")


def test_clearing_file_needs_only_the_rows_that_move_money(day, listed):
    day.pay(Type.CAPTURE, 900, of=day.pay(Type.AUTHORISE))
    day.pay(Type.VOID, of=day.pay())
    day.pay(Type.REVERSAL, of=day.pay(Type.AUTHORISE))
    day.pay(Type.AUTHORISE)
    sale, _, capture, voided, void, *_ = day.rows()
    text = format_csv([sale, capture])
    counts = [len(listed(day, *each, text=text)) for each in ((), CLEARING[:2], CLEARING)]
    assert counts == [4, 1, 0]
    assert listed(day, *CLEARING) == []
    for rows in ([sale], [capture], [sale, capture, voided], [sale, capture, void]):
        assert categories(listed(day, *CLEARING, text=format_csv(rows))) == ["only_ledger"]


def test_clearing_file_must_have_the_void_of_an_earlier_sale(day, listed):
    sale = day.pay()
    day.start_next_day()
    day.pay()
    day.pay(Type.VOID, of=sale)
    assert categories(listed(day, *CLEARING, text=format_csv(day.rows()[:1]))) == ["only_ledger"]


@pytest.mark.parametrize("save", [format_csv, mangle])
def test_follow_up_need_not_name_its_payment(day, listed, save):
    trade(day, random.Random(1), 20)
    sale = day.pay()
    with day.lost():
        day.pay(Type.REFUND, 300, of=sale)
    rows = day.rows()
    for row in rows:
        row[ORIGINAL] = ""
    assert listed(day, text=save(rows[:-1])) == []
    assert categories(listed(day, text=save(rows))) == ["only_acquirer"]


def test_second_void_under_another_reference_is_a_duplicate(day, listed):
    sale = day.pay()
    day.pay(Type.VOID, of=sale)
    for rrn in ("0000FFFF0000", sale.rrn):
        rows = [*day.rows(), day.rows()[-1]]
        rows[-1][RRN] = rrn
        assert categories(listed(day, text=format_csv(rows))) == ["duplicate"]


def test_reference_of_twelve_digits_is_not_blamed_on_a_spreadsheet(day, run):
    day.ledger.index = 0x123456788
    assert time_out(day).rrn == "123456789000"
    result = run(day, text=format_csv(day.rows()).replace(",T1,", ",,"))
    assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize(
    ("total", "rule", "status"),
    [
        ("VISA 計,,,800\nTotal JCB,,,500", "", 0),
        ("VISA 計,,,500", "", 1),
        ("手数料合計,,,40\nTotal payout,,,1260", "", 0),
        ("Total before fees,,,1260", "", 1),
        ("TRAILER,5,1300", "", 1),
        ("TRAILER,5,1300", "TRAILER=count+2,amount", 0),
        ("TRAILER,3,1300", "TRAILER=count+2,amount", 1),
        ("TRAILER,2,1300", "TRAILER=count+2,amount", 1),
        ("T,417,3,1300", "t=ignore, count, amount", 0),
        ("T,417,1300,3", "T=ignore,count,amount", 1),
        ("T,417,3,0", "T=ignore,count,amount", 1),
        ("T,3,1300", "T=ignore,count,amount", 2),
        ("T,3,1300", "T=rows,amount", 2),
        ("", "T=count,amount", 1),
        ("合計(3件),,,1300", "合計=count,amount", 0),
        ("月間累計,9件,,90000", "月間累計=ignore", 0),
    ],
)
def test_total_is_checked_as_its_label_or_its_rule_says(day, run, total, rule, status):
    day.pay(amount=500)
    day.pay(amount=23)
    rows = [[*row, brand] for row, brand in zip(day.rows(), ("VISA", "JCB", "VISA"), strict=True)]
    options = ("--map", f"total.{rule}") if rule else ()
    result = run(
        day, "--map=ignore.column=brand", *options, text=format_csv(rows, f"{HEADER},brand") + total
    )
    assert result.exit_code == status, result.output


def test_conclusion_names_every_column(day, run):
    compared, others = run(day).stdout.splitlines()[0].split("Not compared:")
    assert "'amount'" in compared
    assert "'approval_code'" in others
    result = json.loads(run(day, "--json").stdout)
    assert result["agrees"]
    assert {*result["compared_columns"], *result["uncompared_columns"]} == set(HEADER.split(","))


def test_conclusion_names_a_sheet_that_was_not_read(day, run):
    file = workbook([HEADER.split(","), *day.rows()], [["type", "amount"], ["SALE", 777]])
    assert "S2" in run(day, **file).stdout.splitlines()[0].partition("Not compared:")[2]


def test_latest_voids_order_a_charge_as_all_voids_do():
    rng = random.Random(4)

    def draw(line):
        time = rng.choice([None, 0, 1, 2, 60_000, 60_001]), rng.choice([1, 1000, 60_000])
        return rng.choice([FileRow, PreviousRow])(line, "", "VOID", 1, "00", "", "", 0, *time)

    def decide(row, voids):
        orders = {compare_times(row, each, is_chronological=True) for each in voids}
        return orders == {Order.AFTER}, Order.BEFORE in orders

    for _ in range(1000):
        row, *voids = map(draw, rng.sample(range(20), rng.randint(2, 9)))
        assert decide(row, select_latest(voids)) == decide(row, voids)
    assert len(select_latest(map(draw, range(1000)))) <= 12
