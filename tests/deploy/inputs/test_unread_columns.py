"""When a column that is not read contradicts the rows, is in doubt, or is harmless."""

import random
import re
import shlex

import pytest

from deploy.inputs.tables import column_batch
from deploy.inputs.tables.csv_table import CsvTable
from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.values import InputError
from deploy.merchants import registry_file
from deploy.reconciliation.daily_file import DailyFile
from loadtest.load.replay.rows import COLUMNS

DAY = ("A1,,sale,1200,00", "B1,,sale,5400,00", "C1,,sale,980,00", "D1,A1,refund,200,00")


@pytest.fixture
def replay(tmp_path):
    def replay(headings, cells, *rules, amount="amount"):
        rows = (f"10:0{n},{100 * n},{cell}" for n, cell in enumerate(cells.split("|"), 1))
        path = tmp_path / "t.csv"
        path.write_text("\n".join([f"time,{amount},{headings}", *rows]), encoding="utf-8")
        table = CsvTable(path, COLUMNS, read_mapping(rules))
        return [row["amount"] for row in table], table.summary().warnings

    return replay


@pytest.fixture
def daily(tmp_path):
    def daily(heading, cells, *rules, rows=DAY):
        lines = map(",".join, zip(rows, cells.split("|"), strict=True))
        path, header = tmp_path / "t.csv", f"rrn,original_rrn,type,amount,response_code,{heading}"
        path.write_text("\n".join([header, *lines]), encoding="utf-8")
        table = DailyFile(path, read_mapping(rules)).table
        assert len(list(table)) == len(rows)
        return table.summary()

    return daily


@pytest.mark.parametrize(
    ("heading", "cells", "rule"),
    [
        ("結果", "承認|否認", "skip.結果=否認"),
        ("c7", "approved|DECLINED", "skip.c7=DECLINED"),
        ("Payment Status", "Paid|Voided", "skip.Payment Status=Voided"),
        ("応答コード", "00|51", "skip.応答コード=51"),
        ("取消フラグ", "|1", "skip.取消フラグ=1"),
        ("success", "1|0", "skip.success=0"),
        ("取引ステータス", "取引完了|取引失敗", "skip.取引ステータス=取引失敗"),
        ("currency", "JPY|USD", "skip.currency=USD"),
        ("内容", "売上|ｷｬﾝｾﾙ", "column.type=内容"),
        ("赤黒区分", "1|2", "column.type=赤黒区分"),
        ("支払方法", "カード|現金", "column.service=支払方法"),
    ],
)
def test_contradiction_is_refused_with_rules_that_settle_it(replay, heading, cells, rule):
    with pytest.raises(InputError, match=r"line [23]") as refusal:
        replay(heading, cells)
    drops = rule.startswith("skip")
    assert f"--map {shlex.quote(rule)}" in str(refusal.value)
    assert ("1 row for 200 yen" in str(refusal.value)) == drops
    assert replay(heading, cells, rule) == (["100"] if drops else ["100", "200"], [])
    assert replay(heading, cells, f"ignore.column={heading}") == (["100", "200"], [])


def test_flag_with_many_values_is_settled_by_keeping_the_unset_rows(replay):
    with pytest.raises(InputError, match=r"6 rows for 2,700 yen with --map keep\.voided_at=,"):
        replay("voided_at", "|a|b|c|d|e|f")


def test_refusal_names_every_column_at_once(replay):
    with pytest.raises(InputError, match=r"'status'.*'currency'.*'country'"):
        replay("country,status,currency", "NG,ok,JPY|JP,failed,USD")


def test_heading_or_value_alone_shares_one_warning(replay):
    amounts, (warning,) = replay("status,伝票区分,c7,memo", "E,10,sent,|Pending,20,DECLINED,返品")
    assert amounts == ["100", "200"]
    assert re.findall(r"'(\w+)' may", warning) == ["status", "伝票区分", "c7", "memo"]


@pytest.mark.parametrize(
    ("headings", "cells"),
    [
        ("結果,status", "承認,|OK,"),
        ("取消フラグ,通貨,レコード区分", "0,JPY,D|,円,D"),
        ("税区分,支払区分,card_type,state", "内税,一括,VISA,CA|外税,分割,JCB,NY"),
        ("type,取消フラグ,memo", "売上,1,|取消,1,取消"),
        ("Shipping Status,Time Zone", "shipped,JST|lost,Asia/Tokyo"),
        ("売上時刻,決済金額", "10:01,¥100|,200.00"),
    ],
)
def test_column_that_changes_no_row_raises_no_doubt(replay, headings, cells):
    assert replay(headings, cells) == (["100", "200"], [])


def test_rival_that_disagrees_is_reported_until_a_rule_chooses(replay):
    amounts, (warning,) = replay("x,決済金額", ",100|,25")
    assert (amounts, "line 3 has '25' beside '200'" in warning) == (["100", "200"], True)
    assert replay("x,決済金額", ",100|,25", "column.amount=決済金額") == (["100", "25"], [])


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("heading", "clean", "differing"),
    [
        ("Settled Amount", "1200.00|¥5400|980|-200", "1200|6400|980|200"),
        ("Settled Amount", "1200|5400|980|0", "1200|0|980|0"),
        ("Settled Amount", "1161|5225|948|200", "1200|5400|980|900"),
        ("Settled Amount", "|||", "1200||980|200"),
        ("精算額", "1161|5225|948|200", "12000|54000|9800|2000"),
        ("精算額", "1161|5225|948|200", "120|540|98|20"),
        ("Settlement Currency", "JPY|JPY|JPY|JPY", "JPY|USD|JPY|JPY"),
        ("Debit/Credit", "CR|CR|CR|DR", "CR|DR|CR|DR"),
        ("Debit or Credit", "D|C|D|D", "D|C|D|C"),
        (
            "取引ステータス",
            "取引完了|取引完了|取引完了|返金完了",
            "取引完了|取引失敗|取引完了|返金完了",
        ),
        ("取引ステータス", "エラーなし|エラーなし|エラーなし|", "取引失敗|取引失敗|取引失敗|"),
        ("Status", "Paid|Partially Refunded|Settled|x", "Paid|Bounced|Settled|x"),
        ("Status", "Paid|Paid (offline)|Paid|", "Paid|Paid (capture failed)|Paid|"),
        ("結果", "承認|承認（オフライン）|承認|", "承認|保留（オフライン）|承認|"),
        ("LastPaymentStatus", "OK|OK|OK|OK", "OK|ERR|OK|OK"),
        ("Settlement Status", "settled|pending|settled|", "settled|settlement_declined|settled|"),
        ("State", "CA|OK|NY|CA", "COMPLETED|REVERTED|COMPLETED|COMPLETED"),
        ("any", "JP|NG|US|JP", "SETTLED|Declined by issuer|SETTLED|SETTLED"),
        ("any", "JP|NG|US|JP", "COMPLETED|Declined by issuer|COMPLETED|COMPLETED"),
        ("any", "sent|failed|sent|", "|DECLINED||"),
        ("Gateway Result", "success|success||", "success|failed||"),
        ("processor_response", "OK|OK||", "OK|ERROR||"),
        ("Stripe Status", "success|success||", "success|failed||"),
        ("Checkout.com", "OK|OK||", "OK|ERROR||"),
        ("Async Result", "|||", "|failed||"),
        ("GMO結果", "成功|成功||", "成功|失敗||"),
        ("Callback", "ok|failed||", "ok|payment_failed||"),
        ("与信結果", "成功|成功||", "成功|失敗||"),
        ("State", "CA|NG|NY|", "|DECLINED||"),
        ("approved", "t|t|t|t", "t|f|t|t"),
        ("売上金額", "1091|4910|891|182", "1200|54000|980|200"),
        ("any", "+|+|+|-", "+|-|+|-"),
        ("any", "-|-|-|+", "-|+|-|+"),
        ("Amount Refunded", "200|0|0|0", "0|200|0|0"),
        ("Amount Refunded", "1200|||", "1200|5400|0|0"),
        ("status", "refunded|A|B|A", "A|refunded|A|A"),
        ("Settlement Status", "pending|settled|settled|", "settled|rejected|settled|"),
        ("Chargeback Amount", "0.00|0.00|0.00|0.00", "0.00|5400.00|0.00|0.00"),
        ("Error Code", "E0|E0|E0|E0", "|E7||"),
        ("currency", "392|392|392|392", "840|840|840|840"),
    ],
)
def test_daily_file_lists_a_column_only_if_it_contradicts(daily, heading, clean, differing):
    assert daily(heading, clean).unread == []
    (part,) = daily(heading, differing).unread
    assert (part.place, part.may_hold_rows) == (f"column '{heading}'", True)
    assert not re.search("skip|keep", part.reason)
    assert daily(heading, differing, f"ignore.column={heading}").unread == []


@pytest.mark.parametrize(
    ("heading", "cells"),
    [
        ("Subtotal", "1200|5000|980|200"),
        ("Original Amount", "1200|5400|980|1200"),
        ("Original Charge Amount", "1200|5400|980|1200"),
        ("Authorized Amount", "1200|6000|980|200"),
        ("返金可能額", "1000|5400|980|1000"),
    ],
)
def test_other_second_amount_is_a_doubt_unless_watched(daily, heading, cells):
    summary = daily(heading, cells)
    assert summary.unread == []
    assert any("same.amount" in each for each in summary.warnings)
    assert daily(heading, cells, f"watch={heading}").unread


def test_no_other_column_explains_a_settled_amount(daily):
    assert daily("確定金額,備考", "1200,|54000,金額訂正|980,|200,").unread


def test_strict_job_needs_one_result_in_all_sales(tmp_path):
    def list_unread(cells, *, is_strict):
        lines = map(",".join, zip(DAY, cells.split("|"), strict=True))
        path, header = tmp_path / "t.csv", "rrn,original_rrn,type,amount,response_code,Status"
        path.write_text("\n".join([header, *lines]), encoding="utf-8")
        table = DailyFile(path, read_mapping(["watch=Status"])).table
        if is_strict:
            table.require_rules()
        list(table)
        return table.summary().unread

    assert list_unread("A|D|A|R", is_strict=True)
    assert list_unread("Paid|Paid (offline)|Paid|R", is_strict=True)
    assert not list_unread("A|A|A|R", is_strict=True)
    assert not list_unread("A|D|A|R", is_strict=False)


@pytest.mark.parametrize("heading", ["amount (JPY)", "金額（円）"])
def test_currency_beside_an_amount_in_yen_is_only_a_doubt(replay, heading):
    amounts, (warning,) = replay("currency", "JPY|USD", amount=heading)
    assert amounts == ["100", "200"]
    assert "may give another currency" in warning


def test_merchant_is_closed_only_once_its_date_has_come(tmp_path):
    def read(day):
        path = tmp_path / "m.csv"
        path.write_text(f"merchant,contracts,解約日\nM1,credit,\nM2,credit,{day}", encoding="utf-8")
        return [row["merchant"] for row in CsvTable(path, registry_file.COLUMNS)]

    for day in ("9999/12/31", "99991231", "2099-03-31"):
        assert read(day) == ["M1", "M2"]
    for cell in ("2020-03-31", "9999"):
        with pytest.raises(InputError, match="解約日"):
            read(cell)


def test_row_that_is_read_as_declined_is_not_contradicted(daily):
    rows = [DAY[0], "B1,,sale,5400,51"]
    assert daily("result,settled", "approved,1200|declined,0", rows=rows).warnings == []


def test_rule_chooses_between_known_amounts_but_hides_no_other(daily):
    cells, rule = "1200|6400|980|200", "column.amount=amount"
    assert not daily("決済金額", cells, rule).unread
    assert daily("Settled", cells, rule).unread


@pytest.mark.parametrize("seed", range(10))
def test_doubts_do_not_depend_on_the_size_of_a_batch(daily, monkeypatch, seed):
    rng = random.Random(seed)
    rows = rng.choices(DAY, k=40)
    words = ["", "0", "1", "ok", "failed", "refund", "sale", "+", "-", "x"]
    cells = "|".join(
        ",".join([*rng.choices(words, k=3), rng.choice(["7", *[row.split(",")[3]] * 3])])
        for row in rows
    )
    whole = daily("status,voided,memo,決済金額", cells, rows=rows)
    monkeypatch.setattr(column_batch, "_BATCH_CELLS", rng.randrange(1, 100))
    assert whole.doubts
    assert daily("status,voided,memo,決済金額", cells, rows=rows) == whole


@pytest.mark.parametrize(
    ("heading", "cells"),
    [
        ("Webhook Status", "success|failed"),
        ("Webhook", "|failed"),
        ("Receipt", "done|print_error"),
        ("Address Check", "ok|rejected"),
        ("Address Check", "approved|declined"),
        ("3DS Transaction Status", "success|failed"),
        ("Order Sync Result", "success|failed"),
        ("SMS", "ok|failed"),
        ("Loyalty Points", "done|error"),
        ("Postcode Check", "ok|failed"),
        ("メール送信", "成功|失敗"),
        ("DCC Offer", "accepted|declined"),
        ("レシート印字", "完了|印字エラー"),
    ],
)
def test_failure_stops_a_table_only_as_the_payments_own(replay, daily, heading, cells):
    for rules in ([], [f"watch={heading}"]):
        amounts, (warning,) = replay(heading, cells, *rules)
        assert (amounts, heading in warning) == (["100", "200"], True)
        summary = daily(heading, f"{cells}||", *rules)
        assert (summary.unread, list(summary.doubts)) == ([], [heading])
    assert daily("Status", f"{cells}||").unread


@pytest.mark.parametrize(
    "heading",
    [
        "Amount (Charged)",
        "total_billed",
        "Billing Amt",
        "Customer Paid",
        "ご請求額(税込)",
        "引落額",
    ],
)
def test_charged_amount_must_not_differ_unless_it_is_a_fee(daily, heading):
    assert daily(heading, "1200|5900|980|200").unread
    assert not daily(heading, "1200|5400|980|-200").warnings
    assert not daily(heading, "39|175|32|0").warnings


@pytest.mark.parametrize(
    ("headings", "cells", "rule"),
    [
        ("memo,store", "a,Ginza|b,TEST,Ginza", "skip.store=TEST"),
        ("store,memo,note", "Ginza|Ginza|Ginza|800,Ginza", "keep.store=Ginza"),
    ],
)
def test_filter_does_not_drop_a_shifted_row(replay, headings, cells, rule):
    with pytest.raises(InputError, match="quote"):
        replay(headings, cells, rule)


@pytest.mark.parametrize(
    "headings",
    [
        "Billing Amount,Billing Currency",
        "Billing Amount,Card Currency",
        "Billing Amount,DCC Currency Code",
        "請求金額,請求通貨",
        "請求金額,カード通貨",
    ],
)
def test_bill_in_another_currency_is_no_overcharge(daily, headings):
    assert not daily(headings, "1200,JPY|49800,KRW|980,JPY|200,JPY").unread
    assert daily(headings, "1200,JPY|49800,KRW|1980,JPY|200,JPY").unread


def test_fee_for_a_currency_explains_no_overcharge(daily):
    assert daily("Billing Amount,Currency Fee", "1200,|49800,120|980,|200,").unread


@pytest.mark.parametrize("heading", ["Invoice Total", "お買上金額", "会計金額"])
def test_purchase_that_was_partly_paid_otherwise_only_warns(daily, heading):
    summary = daily(heading, "1200|5900|980|200")
    assert summary.warnings
    assert not summary.unread


def test_stated_tip_is_no_overcharge(daily):
    assert not daily("Total Charged,Tip", "1200,|5900,500|980,0|200,").unread
    assert daily("Total Charged,Tip", "1200,|5900,400|980,0|200,").unread


@pytest.mark.parametrize("heading", ["Amount Paid", "Charge Amount"])
@pytest.mark.parametrize(
    ("explained", "wrong"),
    [
        pytest.param("1200|5400|980|1200", "1200|5900|980|1200", id="refund shows its sale"),
        pytest.param("1200|5400|980|1000", "1200|5400|980|-1000", id="refund shows the rest"),
        pytest.param("1000|5400|980|200", "1201|5400|980|200", id="sale less its refund"),
        pytest.param("1200|5200|980|", "1200|5600|980|", id="refund in another file"),
        pytest.param("1000|5400|980|0", "1400|5400|980|0", id="never plus its refund"),
        pytest.param("1200|36.00|980|200", "1200|5900.00|980|200", id="bill in dollars"),
        pytest.param("8.00|5400|980|-1.33", "8.00|5400|980|-201", id="refund in dollars"),
        pytest.param("1200|1134|980|200", "1200|54000|980|200", id="bill in Taiwan dollars"),
    ],
)
def test_charge_that_a_refund_or_currency_explains_only_warns(daily, heading, explained, wrong):
    summary = daily(heading, explained)
    assert (summary.unread, list(summary.doubts)) == ([], [heading])
    assert daily(heading, wrong).unread


def test_watch_alone_also_forbids_a_lower_charge(daily):
    assert daily("Amount Paid", "1200|540.00|980|200", "watch=Amount Paid").unread


@pytest.mark.parametrize("cells", ["1200|{}|980|200", "1200000|{}000|980000|200000"])
def test_overcharge_is_judged_in_the_unit_of_its_column(daily, cells):
    assert daily("Amount Paid", cells.format(5900), "unit.amount=千円").unread
    assert not daily("Amount Paid", cells.format(5200), "unit.amount=千円").unread
