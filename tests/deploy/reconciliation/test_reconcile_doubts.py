"""A part of a daily file that could hide a difference is a finding, and a clean day has none."""

import io
import json
from datetime import datetime

import openpyxl
import pytest
from click.testing import CliRunner

from kessai_wire.values import JST
from loadtest.cli.validate.command import validate
from node.ledger.commands import Type
from tests.deploy.reconciliation.test_reconcile_accounts import categories, other_row, time_out
from tests.deploy.reconciliation.test_reconcile_planted import AMOUNT, CODE, ORIGINAL, RRN, TIME
from tests.deploy.reconciliation.trading_day import HEADER, TradingDay, format_csv

HEADINGS = HEADER.split(",")


def workbook(*sheets, time_format=None):
    """Return `run`'s arguments for a workbook with the sheets S1, S2 and so on."""
    book = openpyxl.Workbook()
    book.remove(book.active)
    for number, rows in enumerate(sheets, 1):
        sheet = book.create_sheet(f"S{number}")
        for row in rows:
            sheet.append(row)
            if time_format:
                sheet.cell(sheet.max_row, TIME + 1).number_format = time_format
    book.save(saved := io.BytesIO())
    return {"name": "daily.xlsx", "text": saved.getvalue()}


def test_unchosen_sheet_that_continues_the_table_is_an_unread_part(day, listed):
    with day.lost():
        day.pay()
    first, second = day.rows()
    file = workbook([HEADINGS, first], [second])
    assert categories(listed(day, "--map", "sheet=S1", **file)) == ["unread_part"]
    both = listed(day, "--map", "sheet=S1", "--map", "sheet=S2", **file)
    assert categories(both) == ["charged_without_sale"]


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ([["参照番号", "金額", "理由"], ["00000000A001", 777, "不正利用"]], ["unread_part"]),
        ([["Refunds"], ["amount", "original_rrn"], [777, "00000000A001"]], ["unread_part"]),
        ([["Ref", "Yen"], ["0000FFFF0000", 9000]], ["unread_part"]),
        ([["参照番号", "金額", "理由"]], []),
        ([["type", "amount"], ["SALE", 777]], []),
        ([["column", "meaning"], ["rrn", "reference"], ["amount", "yen"]], []),
    ],
)
def test_sheet_with_references_and_amounts_of_its_own_is_an_unread_part(
    day, listed, other, expected
):
    file = workbook([HEADINGS, *day.rows()], other)
    assert categories(listed(day, **file)) == expected
    assert listed(day, "--map", "ignore.sheet=S2", **file) == []


@pytest.mark.parametrize(("is_same_day", "expected"), [(True, ["unread_part"]), (False, [])])
def test_sheet_with_the_same_header_is_an_unread_part_unless_of_another_day(
    day, listed, is_same_day, expected
):
    row = list(day.rows()[0])
    if not is_same_day:
        row[HEADINGS.index("business_date")] = "2020-01-01"
    file = workbook([HEADINGS, *day.rows()], [HEADINGS, row])
    assert categories(listed(day, "--map", "sheet=S1", **file)) == expected


def test_row_inside_a_quoted_cell_is_an_unread_part(day, listed):
    with day.lost():
        day.pay()
    text = f"{HEADER},memo\n" + "".join(f'{",".join(row)},"\n' for row in day.rows())
    assert categories(listed(day, "--map=ignore.column=memo", text=text)) == ["unread_part"]


@pytest.mark.parametrize(
    ("title", "expected"),
    [
        ("合計件数,1\n合計金額,777", []),
        ("合計件数,2\n合計金額,777", ["total_differs"]),
        ("Total amount,9777", ["total_differs"]),
        ("Total: 9777", ["total_differs"]),
        ("件数,2,合計,9777", ["total_differs"]),
        ("Total fees,38\n加盟店番号,4001,合計,777\n年間累計,90000", []),
    ],
)
def test_total_above_the_header_is_checked(day, listed, title, expected):
    assert categories(listed(day, text=f"{title}\n{format_csv(day.rows())}")) == expected


@pytest.mark.parametrize(
    ("signs", "expected"), [("++", []), ("--", []), ("-+", ["only_ledger", "unreadable_row"])]
)
def test_refunds_must_all_have_the_same_sign(day, listed, signs, expected):
    sales = day.pay(), day.pay()
    for sale in sales:
        day.pay(Type.REFUND, 300, of=sale)
    rows = day.rows()
    for row, sign in zip(rows[-2:], signs, strict=True):
        row[AMOUNT] = f"{sign}300".removeprefix("+")
    assert categories(listed(day, text=format_csv(rows))) == expected


@pytest.mark.parametrize("is_next_day", [False, True])
@pytest.mark.parametrize("amount", [300, 1000, 10_000])
def test_amount_of_a_void_is_compared_under_any_reference(day, listed, is_next_day, amount):
    sale = day.pay(amount=1000)
    if is_next_day:
        day.start_next_day()
    day.pay(Type.VOID, 1000, of=sale)
    rows = day.rows()
    rows[-1][RRN], rows[-1][AMOUNT] = rows[-1][ORIGINAL], amount
    expected = [] if amount == 1000 else ["amount_differs"]
    assert categories(listed(day, text=format_csv(rows))) == expected


@pytest.mark.parametrize(
    "kind", ["Sale + fee", "Sale and fee", "Refund without fee", "売上+手数料"]
)
def test_transaction_that_mentions_a_fee_is_no_fee(day, listed, kind):
    text = format_csv([*day.rows(), other_row(kind, "9000")])
    assert categories(listed(day, text=text)) == ["unreadable_row"]


def test_stored_time_on_the_full_minute_is_exact_whatever_its_format(day, listed):
    day.ledger.now_ms += 60_000 - day.ledger.now_ms % 60_000
    time_out(day)
    rows = [
        [*row[:-1], datetime.fromisoformat(row[TIME]).replace(tzinfo=None, microsecond=0)]
        for row in day.rows()
    ]
    assert listed(day, **workbook([HEADINGS, *rows], time_format="yyyy/m/d h:mm")) == []


def test_times_after_midnight_may_have_lost_their_leading_zeros(listed):
    day = TradingDay()
    today = datetime.fromtimestamp(day.ledger.now_ms / 1000, JST)
    day.ledger.now_ms = round(1000 * today.replace(hour=0, minute=10, second=5).timestamp())
    for _ in range(3):
        day.pay()
        day.ledger.now_ms += 3_600_000
    times = [datetime.fromisoformat(row[TIME]) for row in day.rows()]
    rows = [
        [*row[:-1], f"{at:%Y%m%d}", int(f"{at:%H%M%S}")]
        for row, at in zip(day.rows(), times, strict=True)
    ]
    header = HEADER.replace("processed_at", "処理日,処理時刻")
    assert listed(day, text=format_csv(rows, header)) == []


def test_validate_names_the_kind_of_a_daily_file_that_it_refuses(day, tmp_path):
    sheet, path = [HEADINGS, *day.rows()], tmp_path / "daily.xlsx"
    path.write_bytes(workbook(sheet, sheet)["text"])
    (result,) = json.loads(CliRunner().invoke(validate, [str(path), "--json"]).stdout)
    assert (result["kind"], result["valid"]) == ("daily", False)


@pytest.mark.parametrize(
    ("above", "below", "expected"),
    [
        ("0000FFFF0000,,SALE,9000\n", "", ["unread_part"]),
        ("000000120000,,SALE,9000\n", "", ["unread_part"]),
        ("Chargebacks\nrrn,amount\n00000000A000,777\n\n", "", ["unread_part"]),
        ("H,売上,202611240300\n", "", []),
        ("", "0000FFFF0000,,Max,9000,00,,,,,", ["unread_part"]),
        ("", "合計,1件,,97.77,,,,,,", ["unread_part"]),
        ("", '合計,1件,,"¥9,777-",,,,,,', ["total_differs"]),
        ("加盟店番号,000000120000,作成,202611240300\n", "合計,1件,,¥777-,,,,,,", []),
    ],
)
def test_skipped_line_with_a_reference_or_an_unreadable_sum_is_listed(
    day, listed, above, below, expected
):
    text = above + format_csv(day.rows()) + below
    assert categories(listed(day, text=text)) == expected


@pytest.mark.parametrize(
    ("heading", "cells"),
    [
        ("entry_type", ("chip", "contactless", "keyed")),
        ("支払区分", ("一括", "分割", "一括")),
        ("cvv_result", ("M", "", "")),
        ("3Dセキュア認証結果", ("Y", "A", "")),
        ("error_code", ("0000", "0000", "0000")),
    ],
)
def test_usual_column_of_a_processor_needs_only_the_draft(day, listed, draft, heading, cells):
    day.pay(Type.REFUND, 300, of=day.pay())
    rows = [[*row, cell] for row, cell in zip(day.rows(), cells, strict=True)]
    text = format_csv(rows, f"{HEADER},{heading}")
    assert listed(day, f"--map={draft(text)}", text=text) == []


def test_cell_beside_the_table_needs_a_rule(day, run):
    (row,) = day.rows()
    file = workbook([HEADINGS, [*row, "", "0000FFFF0000"]])
    refused = run(day, **file)
    assert (refused.exit_code, "'#12'" in refused.stderr) == (2, True)
    assert run(day, "--map=ignore.column=#12", **file).exit_code == 0


@pytest.mark.parametrize(("code", "is_charged"), [("00", True), ("10", True), ("51", False)])
def test_filtered_row_that_moved_money_gets_a_warning(day, run, code, is_charged):
    with day.lost():
        day.pay(amount=9000, terminal="T2")
    rows = day.rows()
    rows[-1][CODE] = code
    result = run(day, "--map", "skip.terminal=T2", text=format_csv(rows))
    assert ("9,000 yen" in result.stderr) == is_charged


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("# 0000FFFF0000 SALE 9000", ["unread_part"]),
        ('"#000000120000,,SALE,9,000"', ["unread_part"]),
        ("※0000ffff0000 ¥9000", ["unread_part"]),
        ("# merchant 000000120000 on 20261124", []),
        ("# 2 rows", []),
    ],
)
def test_comment_with_a_reference_and_an_amount_is_an_unread_part(day, listed, line, expected):
    table = format_csv(day.rows())
    for text in (f"{table}{line}\n", f"{line}\n{table}"):
        assert categories(listed(day, text=text)) == expected


def test_whole_row_that_is_commented_out_is_listed(day, listed):
    row = f"#{','.join(other_row('SALE', '9000'))}\n".replace("#,", "#0000FFFF0000,")
    assert categories(listed(day, text=format_csv(day.rows()) + row)) == ["unreadable_row"]


@pytest.mark.parametrize(
    ("heading", "unset", "flag"),
    [("chargeback", "N", "Y"), ("チャージバック", "0", "1"), ("Dispute Status", "", "complete")],
)
def test_chargeback_flag_that_is_set_breaks_the_drafted_rule(day, run, draft, heading, unset, flag):
    day.pay()
    first, second = day.rows()

    def flagged(cell):
        return format_csv([[*first, cell], [*second, unset]], f"{HEADER},{heading}")

    rules = f"--map={draft(flagged(unset))}"
    assert run(day, rules, text=flagged(unset)).exit_code == 0
    differing = run(day, rules, text=flagged(flag))
    assert (differing.exit_code, heading in differing.stdout + differing.stderr) == (
        1 if unset else 2,  # an empty column has no rule
        True,
    )
    assert run(day, "--map", f"ignore.column={heading}", text=flagged(flag)).exit_code == 0


@pytest.mark.parametrize(
    ("above", "below", "is_wrong"),
    [
        ("", "合計,,,0,,,,,,", True),
        ("", "合計,1件,,0,,,,,,", True),
        ("", "合計,0件,,777,,,,,,", True),
        ("", "売上合計,,,0,,,,,,", True),
        ("", "小計,,,0,,,,,,", True),
        ("", "END,1,,0,0", True),
        ("", "小計,,,777,,,,,,\n合計,,,0,,,,,,", True),
        ("Total: 0\n", "", True),
        ("", "返品合計,,,0,,,,,,", False),
        ("", "END,1,,777,0", False),
        ("", "小計,,,777,,,,,,\n小計,,,0,,,,,,", False),
    ],
)
def test_total_of_zero_is_checked(day, listed, above, below, is_wrong):
    found = listed(day, text=above + format_csv(day.rows()) + below)
    assert categories(found) == (["total_differs"] if is_wrong else [])


def test_total_of_zero_is_right_for_a_refunded_sale(listed):
    day = TradingDay()
    day.pay(Type.REFUND, 300, of=day.pay(amount=300))
    assert listed(day, text=format_csv(day.rows()) + "合計,,,0,,,,,,") == []


def test_three_digit_code_with_a_leading_zero_needs_a_rule(day, run, listed):
    with day.lost():
        day.pay()
    rows = day.rows()
    rows[0][CODE], rows[1][CODE] = "000", "001"
    text, rule = format_csv(rows), "value.response_code.001"
    assert categories(listed(day, text=text)) == ["unreadable_row"]
    assert f"--map {rule}=" in run(day, text=text).stdout
    assert categories(listed(day, "--map", f"{rule}=00", text=text)) == ["charged_without_sale"]
    assert listed(day, "--map", f"{rule}=01", text=text) == []


@pytest.mark.parametrize("rule", ["skip.terminal=T2", "ignore.line=3"])
@pytest.mark.parametrize(
    ("kind", "code", "is_charged"),
    [("SALE", "00", True), ("06", "00", True), ("SALE", "10", True), ("SALE", "51", False)],
)
def test_conclusion_counts_approved_rows_that_a_rule_leaves_out(
    day, run, rule, kind, code, is_charged
):
    with day.lost():
        day.pay(amount=9000, terminal="T2")
    rows = day.rows()
    rows[-1][HEADINGS.index("type")], rows[-1][CODE] = kind, code
    conclusion = run(day, "--map", rule, text=format_csv(rows)).stdout.splitlines()[0]
    assert "1 row left out by --map" in conclusion
    assert ("1 may be approved (9,000 yen)" in conclusion) == is_charged


def test_heading_of_a_missing_refund_says_that_its_yen_are_net(day, run):
    day.pay(Type.REFUND, 300, of=day.pay(amount=300))
    output = run(day, text=format_csv(day.rows()[:-1])).stdout
    assert "net of refunds: 300 yen at the acquirer, 0 in the ledger" in output
