"""Reconciliation accounts for every row and record, and lists what it cannot decide."""

import io
import json
import random
from datetime import UTC, datetime

import openpyxl
import pytest
from msgspec.structs import replace

from deploy.reconciliation.accounts import Accounts
from deploy.reconciliation.times import parse_time
from kessai_wire.values import JST
from node.host_profile import DEFAULT_CODES
from node.ledger.commands import AcquirerResult, Service, Type, result_command
from tests.deploy.reconciliation.conftest import TOPOLOGY
from tests.deploy.reconciliation.test_reconcile_planted import (
    AMOUNT,
    CODE,
    MERCHANT,
    TIME,
    save_workbook,
    shift,
)
from tests.deploy.reconciliation.trading_day import HEADER, TradingDay, format_csv
from tests.node.ledger.acquired_days import change


def categories(found):
    return [each[0] for each in found]


def other_row(kind, amount, original=""):
    return ["", original, kind, amount, *[""] * 6]


def time_out(day):
    """Let the acquirer charge a sale that Kessai declines and reverses 5 s later."""
    day.send(item := day.queue(Type.SALE, 2200))
    day.ledger.now_ms += 5000
    return day.deliver(day.give_up(item))


def test_report_leads_with_the_conclusion_and_accounts_for_both_sides(day, run):
    time_out(day)
    day.pay(amount=300, acquirer="debit")
    day.books.entries.pop()
    with day.lost():
        day.pay(amount=9000)
    text = format_csv([*day.rows(), other_row("Fee", "-38")])
    accounts = json.loads(run(day, "--json", text=text).stdout)["accounts"]
    counts = {name: list(each.values()) for name, each in accounts["categories"].items()}
    assert {name: each for name, each in counts.items() if any(each)} == {
        "matched": [1, 777, 1, 777],
        "cancelled": [2, 4400, 0, 0],
        "declined": [0, 0, 1, 0],
        "other_acquirer": [0, 0, 1, 300],
        "charged_without_sale": [1, 9000, 0, 0],
        "fee_or_payout": [1, 38, 0, 0],
    }
    lines = run(day, text=text).stdout.splitlines()
    assert lines[0] == lines[-1]
    assert lines[0].startswith("Differences in 1 of 3 payments.")
    assert ["5", "14,215", "3", "1,077"] in [line.split()[-4:] for line in lines]


def test_comparison_that_loses_a_row_gives_no_result(day, run, monkeypatch):
    day.pay(Type.REFUND, 50, of=day.pay())
    monkeypatch.setattr(Accounts, "add_payment", lambda *_: None)
    result = run(day)
    assert (result.exit_code, result.stdout) == (2, "")


def test_sale_and_refund_that_were_never_sent_are_listed_for_their_acquirer_only(day, listed):
    sale = day.ledger.do(Service.CREDIT, Type.SALE, 77_000)
    day.ledger.do(Service.CREDIT, Type.REFUND, 7000, of=sale.key)
    day.ledger.do(Service.UNIONPAY, Type.SALE, 500)
    assert listed(day) == [("never_sent", sale.rrn, 0, 70_000)]


@pytest.mark.parametrize("sale_arrives", [False, True])
def test_reversal_that_came_before_its_sale_is_no_difference(day, listed, sale_arrives):
    sale = day.ledger.command(Service.CREDIT, Type.SALE, 777)
    assert day.ledger.do(Service.CREDIT, Type.REVERSAL, 777, of=sale.key).response_code == "00"
    if sale_arrives:
        day.ledger.apply(sale)
    assert listed(day) == []


@pytest.mark.parametrize("kind", ["REFUND", "CAPTURE", "REVERSAL"])
@pytest.mark.parametrize("is_accepted_later", [False, True])
def test_message_that_a_later_file_rejects_is_listed(
    day, listed, previous, kind, is_accepted_later
):
    if kind == "REVERSAL":
        day.send(item := day.queue(Type.SALE))
        message = day.give_up(item)
    else:
        payment = day.pay(Type.SALE if kind == "REFUND" else Type.AUTHORISE)
        message = day.queue(Type[kind], of=payment)
    yesterday = previous(day.rows())
    day.start_next_day()
    day.books.reject_rate = 1
    day.send(message)
    day.books.reject_rate = 0
    if is_accepted_later:
        day.send(message)
    result = AcquirerResult(message.rrn, "57")
    day.ledger.apply(result_command(Type.ACKNOWLEDGE, message.payment_key, result))
    day.pay()
    if is_accepted_later:
        assert listed(day, "--date", str(day.date), *yesterday) == []
    else:
        assert categories(listed(day, "--date", str(day.date))) == ["only_ledger"]


def test_held_message_is_no_difference_in_the_file_of_an_earlier_day(day, listed):
    text = format_csv(day.rows())
    day.start_next_day()
    day.ledger.apply(change(Type.HOLD, day.queue(Type.REFUND, of=day.pay())))
    assert listed(day, text=text) == []


def test_dismissal_is_listed_until_the_file_of_its_day(day, listed):
    refund = day.queue(Type.REFUND, of=day.pay())
    day.start_next_day()
    day.ledger.apply(change(Type.HOLD, refund), change(Type.DISMISS, refund))
    day.pay()
    assert categories(listed(day)) == ["dismissed"]
    day.start_next_day()
    day.pay()
    assert listed(day) == []


@pytest.mark.parametrize(
    ("late_s", "expected"), [(0, []), (3600, ["duplicate"]), (None, ["unclear_time"])]
)
def test_charge_of_another_period_needs_the_time_of_its_approval(day, listed, late_s, expected):
    (row,) = day.rows()
    row[TIME] = "" if late_s is None else shift(row[TIME], late_s)
    day.start_next_day()
    day.pay()
    text = format_csv([row, *day.rows()])
    assert categories(listed(day, "--date", str(day.date), text=text)) == expected


def test_late_charge_is_a_second_one_unless_the_file_has_the_times_of_a_batch(day, listed):
    day.pay()
    first, second = day.rows()
    first[TIME] = shift(first[TIME], 3600)
    assert categories(listed(day, text=format_csv([first, second]))) == ["duplicate"]
    second[TIME] = first[TIME]
    assert listed(day, text=format_csv([first, second])) == []


@pytest.mark.parametrize("time", ["", "2026-11-23", "2026/11/23 10:00", "2026-11-23 10:00:00"])
def test_equal_times_leave_a_reversal_undecided_but_not_a_void(day, listed, time):
    reversal = time_out(day)
    day.pay(Type.VOID, of=day.pay())
    text = format_csv([[*row[:-1], time] for row in day.rows()])
    assert listed(day, text=text) == [("unclear_time", reversal.rrn, 2200, 0)]


@pytest.mark.parametrize(
    ("headings", "pattern"),
    [
        ("timestamp", "%Y/%m/%d %H:%M:%S"),
        ("処理日,処理時刻", "%Y%m%d,%H%M%S"),
        ("処理日時", "%Y年%m月%d日 %H時%M分%S秒"),
    ],
)
def test_times_are_read_under_common_headings(day, listed, headings, pattern):
    time_out(day)
    rows = [
        [*row[:-1], *datetime.fromisoformat(row[TIME]).strftime(pattern).split(",")]
        for row in day.rows()
    ]
    assert listed(day, text=format_csv(rows, HEADER.replace("processed_at", headings))) == []


@pytest.mark.parametrize(
    ("text", "resolution_ms"),
    [
        ("20261226100003456", 1),
        ("2026/12/26 10:00:03.45", 10),
        ("20261226100003", 1000),
        ("1798246803", 1000),
        ("2026-12-26T01:00:03Z", 1000),
        ("202612261000", 60_000),
        ("2026-12-26", 86_400_000),
    ],
)
def test_time_is_read_with_its_resolution(text, resolution_ms):
    moment_ms = round(1000 * datetime(2026, 12, 26, 10, 0, 3, 456_000, JST).timestamp())
    start_ms, found_ms = parse_time(text)
    assert (found_ms, start_ms <= moment_ms < start_ms + found_ms) == (resolution_ms, True)


def test_time_under_a_utc_heading_keeps_a_zone_of_its_own():
    texts = ("2026-12-26 01:00:03", "2026/12/26 01:00:03", "2026/12/26 10:00:03+09:00")
    assert {parse_time(each, zone=UTC) for each in texts} == {parse_time("20261226100003")}


def test_time_parser_raises_nothing():
    rng = random.Random(5)
    parts = ["2026", "12", "26", "00", "9", "-", "/", ":", " ", ".", "T", "Z", "+", "時", "９"]
    for _ in range(3000):
        parsed = parse_time("".join(rng.choices(parts, k=rng.randrange(12))))
        assert parsed is None or parsed[1] > 0


def test_merchants_are_compared_unless_the_user_says_otherwise(day, listed):
    (row,) = day.rows()
    ours, row[MERCHANT] = row[MERCHANT], "40001"
    text = format_csv([row])
    assert categories(listed(day, text=text)) == ["merchant_differs"]
    assert listed(day, "--no-compare-merchants", text=text) == []
    assert listed(day, "--map", f"value.merchant.40001={ours}", text=text) == []


def test_merchant_option_limits_the_expected_records(day, run, listed):
    text, ours = format_csv(day.rows()), day.rows()[0][MERCHANT]
    other = day.pay(terminal="T2")
    export = [
        line.replace(f'"{ours}"', '"OTHER"') if other.rrn in line else line for line in day.export()
    ]
    inputs = {"text": text, "export": export}
    assert "--merchant" in run(day, **inputs).stderr
    assert listed(day, "--merchant", ours, **inputs) == []
    assert categories(listed(day, "--merchant", ours, "--merchant", "OTHER", **inputs)) == [
        "only_ledger"
    ]
    assert run(day, "--merchant", ours, "--merchant", "OTHRE", **inputs).exit_code == 2


def test_conditional_codes_are_those_of_the_acquirer(day, listed):
    with day.lost():
        day.pay()
    first, second = day.rows()
    second[CODE] = "XA"
    text = format_csv([first, second])
    codes = replace(DEFAULT_CODES, conditional=(*DEFAULT_CODES.conditional, "XA"))
    own = tuple(replace(each, codes=codes) for each in TOPOLOGY.acquirers)
    assert listed(day, text=text) == []
    found = listed(day, text=text, topology=replace(TOPOLOGY, acquirers=own))
    assert categories(found) == ["charged_without_sale"]


def test_void_of_a_payment_that_neither_side_has_is_listed(day, listed):
    with day.lost():
        day.pay(Type.VOID, of=(sale := day.pay()))
    day.books.entries.pop(-2)
    assert listed(day) == [("only_acquirer", sale.rrn, -1000, 0)]


@pytest.mark.parametrize(
    ("row", "category"),
    [
        (other_row("Interchange fee", "-38"), "fee_or_payout"),
        (other_row("振込手数料", "▲38"), "fee_or_payout"),
        (other_row("Chargeback", "-38", "00000000A001"), "chargeback"),
        (other_row("Sale with fee", "-38"), "unreadable_row"),
        (["00000FFFF000", "", "REFUND", "-38", "OK", "", "", "", "20261123", ""], "unreadable_row"),
    ],
)
def test_row_that_is_no_message_is_listed_beside_the_others(day, listed, row, category):
    with day.lost():
        day.pay()
    found = listed(day, text=format_csv([*day.rows(), row]))
    assert [(each[0], each[2]) for each in found] == [
        ("charged_without_sale", 1000),
        (category, -38),
    ]


@pytest.mark.parametrize("kind", ["Fee", "Adjustment"])
def test_file_without_a_readable_transaction_gives_no_result(day, run, kind):
    result = run(day, "--date", str(day.date), text=format_csv([other_row(kind, "5")]))
    assert (result.exit_code, result.stdout) == (2, "")


@pytest.fixture
def refunded():
    """A day with sales of 5,000 and 3,000 yen, and a refund of 400."""
    day = TradingDay()
    day.pay(amount=5000)
    day.pay(Type.REFUND, 400, of=day.pay(amount=3000))
    return day


@pytest.mark.parametrize(
    ("total", "is_right"),
    [
        ("合計,3件,,7600,,,,,,", True),
        ("Total,,,8400,,99,,,,", True),
        ("売上合計,2件,,8000,,,,,,", True),
        ("平均,,,2800,,,,,,", True),
        ("合計,,,8000,,,,,,", False),
        ("合計,4件,,7600,,,,,,", False),
        ("合計(4件),,,7600,,,,,,", False),
        ("合計,,4,7600,,,,,,", False),
        ("合計,3件,,7601,,,,,,", False),
    ],
)
def test_total_must_match_the_rows(refunded, listed, total, is_right):
    found = listed(refunded, text=format_csv(refunded.rows()) + total)
    assert categories(found) == ([] if is_right else ["total_differs"])


def test_subtotals_and_the_totals_of_joined_files_are_checked_against_their_own_rows(
    refunded, listed
):
    first, second, third = (",".join(row) for row in refunded.rows())
    for amount, expected in ((400, []), (500, ["total_differs"])):
        lines = [HEADER, first, "合計,,,5000", HEADER, second, "小計,,,3000", third]
        lines += [f"小計,,,{amount}", "合計,2件,,2600"]
        assert categories(listed(refunded, text="\n".join(lines))) == expected


def test_total_of_a_terminal_is_checked_against_its_rows(day, listed):
    day.pay(amount=500, terminal="T2")
    day.pay(amount=23)
    for amount, expected in ((800, []), (801, ["total_differs"])):
        text = format_csv(day.rows()) + f"小計,,,500,,,,T2,,\n小計,,,{amount},,,,T1,,"
        assert categories(listed(day, text=text)) == expected


def test_filtered_row_is_accounted_for_and_counts_in_the_total(day, run):
    text = format_csv([*day.rows(), other_row("Adjustment", "23")]) + "合計,2件,,800"
    result = json.loads(run(day, "--json", "--map", "skip.type=Adjustment", text=text).stdout)
    assert result["agrees"]
    assert result["accounts"]["categories"]["filtered"]["file_minor"] == 23


def test_reversal_of_more_than_the_charge_is_a_difference(day, listed):
    time_out(day)
    rows = day.rows()
    rows[-1][AMOUNT] = "22000"
    assert categories(listed(day, text=format_csv(rows))) == ["amount_differs"]


@pytest.mark.parametrize(
    ("copied", "expected"),
    [(1, ["duplicate"]), (2, ["duplicate"]), (3, ["duplicate"]), (4, [])],
    ids=["voided sale", "void", "reversed sale", "own reversal"],
)
def test_copy_in_an_undone_payment_is_a_duplicate_unless_kessai_repeats_it(
    day, listed, copied, expected
):
    day.pay(Type.VOID, of=day.pay())
    time_out(day)
    rows = day.rows()
    assert categories(listed(day, text=format_csv([*rows, rows[copied]]))) == expected


@pytest.mark.parametrize(("trailer", "is_right"), [("8,3,7600", True), ("8,4,7600", False)])
def test_trailer_must_match_the_rows(refunded, listed, trailer, is_right):
    text = format_csv([["2", *row] for row in refunded.rows()], f"レコード区分,{HEADER}")
    found = listed(refunded, "--map=expect.レコード区分=2", text=f"{text}{trailer}\r\n9\r\n")
    assert categories(found) == ([] if is_right else ["total_differs"])


def test_rows_on_another_sheet_are_never_agreement(day, run):
    with day.lost():
        day.pay()
    first, second = day.rows()
    workbook = openpyxl.load_workbook(io.BytesIO(save_workbook([HEADER.split(","), first])))
    workbook.create_sheet("Continued").append(second)
    workbook.save(saved := io.BytesIO())
    result = run(day, text=saved.getvalue(), name="daily.xlsx")
    assert result.exit_code in (1, 2)
    assert "Continued" in result.output


def test_csv_option_refuses_to_overwrite_a_workbook_whose_sheet_is_named(day, run, tmp_path):
    saved, path = save_workbook([HEADER.split(","), *day.rows()]), tmp_path / "daily.xlsx"
    result = run(day, "--csv", str(path), text=saved, name="daily.xlsx#Sheet")
    assert (result.exit_code, path.read_bytes()) == (2, saved)
    assert "overwrite" in result.stderr
