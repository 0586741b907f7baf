"""A part of a table without a rule is refused, and the advised draft never drops what matters."""

import json
import re
import shlex
from pathlib import Path

import openpyxl
import pytest
from click.testing import CliRunner

from kessai import main

REPLAY = ("time,amount", *(f"2026-12-26 10:00:0{n},{n}200" for n in (1, 2, 3, 4)))
DAILY = (
    "rrn,type,amount",
    *(f"00000004A00{n},sale,{n}200" for n in (1, 2, 3)),
    "00000004A004,refund,500",
)
RATES = ("time,rate", "10:00,5", "10:01,9", "10:02,7", "10:03,4")
MERCHANTS = ("merchant,contracts", *(f"M{n},credit" for n in (1, 2, 3, 4)))
CLOCK = ("time,amount", *(f"10:00:0{n},{n}200" for n in (1, 2, 3, 4)))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def kessai(*arguments):
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


def validate(*options, file="in.csv"):
    return json.loads(kessai("validate", file, "--json", *options).stdout)[0]


def write(table, column="", file="in.csv"):
    """Save a table with a further column, whose heading and cells are separated by `|`."""
    rows = map(",".join, zip(table, column.split("|"), strict=True)) if column else table
    Path(file).write_text("\n".join(rows), encoding="utf-8")


def follow_advice(*options, file="in.csv"):
    """Run the command that the refusal gives, and then the first one with the advised option."""
    command, option = re.findall("`(.+?)`", validate(*options, file=file)["message"])
    drafted = kessai(*shlex.split(command)[1:])
    result = validate(*options, *shlex.split(option), file=file)
    assert drafted.exit_code == (0 if result["valid"] else 1), drafted.output
    return result


@pytest.mark.parametrize(("cell", "is_valid"), [("DECLINED", False), ("A1B2C3", True), ("", True)])
def test_decline_in_place_of_an_approval_code_is_no_approval(cell, is_valid):
    write(DAILY, f"approval_code|100001|{cell}|100003|100004")
    result = validate()
    assert (result["valid"], "is no approval" in result["message"]) == (is_valid, not is_valid)


def totals(result):
    assert result["valid"], result["message"]
    return {kind: tuple(each.values()) for kind, each in result["summary"]["totals"].items()}


@pytest.mark.parametrize(
    ("table", "column"),
    [
        (REPLAY, "担当者|07|12|07|07"),
        (REPLAY, "Store Name|Ginza|Umeda|Ginza|Namba"),
        (REPLAY, "備考||箱入り||"),
        (REPLAY, "Issuer Country|JP|NG|US|JP"),
        (REPLAY, "currency|JPY|JPY|JPY|JPY"),
        (REPLAY, "status|approved|approved|approved|approved"),
        (REPLAY, "取消フラグ|0|0|0|0"),
        (REPLAY, "x|ch_3Ab1|ch_9Zk2|ch_7Qq3|ch_1Xy4"),
        (REPLAY, "updated|2026-12-27 02:00|2026-12-27 02:01|2026-12-27 02:01|2026-12-27 02:02"),
        (REPLAY, "card|4111111111111111|4111111111111111||"),
        (DAILY, "Fee|39|71|104|0"),
        (DAILY, "Brand|VISA|JCB|VISA|VISA"),
        (DAILY, "Debit/Credit|CR|CR|CR|DR"),
        (DAILY, "Charged Amount|1200|2200|3200|-500"),
        (DAILY, "Host Reply|A|A|A|A"),
        (DAILY, "Webhook|success|failed|success|success"),
        (RATES, "CPU使用率|12%|31%|18%|9%"),
        (MERCHANTS, "Postal Code|100-0001|530-0001|100-0001|810-0001"),
        (MERCHANTS, "業種|飲食|小売|小売|宿泊"),
        (MERCHANTS, "契約日|2020/4/1|2021/4/1|2021/5/1|2022/1/1"),
    ],
)
def test_harmless_column_is_refused_until_the_advised_command_has_run(table, column):
    write(table)
    plain = validate()["summary"]
    write(table, column)
    assert repr(column.partition("|")[0]) in validate()["message"]
    result = follow_advice()
    assert result["valid"], result["message"]
    for key in ("rows", "totals", "peak_per_s", "merchants"):
        assert result["summary"].get(key) == plain.get(key)
    assert "4111" not in Path("in-map.toml").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("table", "column"),
    [
        (REPLAY, "処理|1|1|2|1"),
        (REPLAY, "支払|クレジット|iD|クレジット|デビット"),
        (REPLAY, "Verdict|Honoured|Bounced|Honoured|Honoured"),
        (REPLAY, "Environment|live|sandbox|live|live"),
        (REPLAY, "Billable|Y|N|Y|Y"),
        (REPLAY, "Brand|VISA|銀聯|JCB|VISA"),
        (REPLAY, "件数|1|14|3|2"),
        (REPLAY, "voided_at||2026-12-26 11:00||"),
        (REPLAY, "Refund Order No||R-10041||"),
        (REPLAY, "memo||DECLINED||"),
        (REPLAY, "Card Type|VISA|現金|JCB|VISA"),
        (REPLAY, "currency|THB|THB|THB|THB"),
        (REPLAY, "単位|千円|千円|千円|千円"),
        (REPLAY, "TimeZone|PST|PST|PST|PST"),
        (REPLAY, "status|declined|declined|declined|declined"),
        (REPLAY, "状態|取消済み|取消済み|取消済み|取消済み"),
        (REPLAY, "状態|未承認|未承認|未承認|未承認"),
        (DAILY, "判定|NG|NG|NG|NG"),
        (DAILY, "approved|false|false|false|false"),
        (DAILY, "Status|Pending|Pending|Pending|Pending"),
        (REPLAY, "count|3|3|3|3"),
        (REPLAY, "Result|Approved 465714|Referred|Approved 465716|Approved 465717"),
        (CLOCK, "x|2026-12-26|2026-12-26|2026-12-27|2026-12-27"),
        (("time,amount", "0,45", "1,3"), "memo|600|000"),
        (("処理日時,amount", "2:00,5", "2:00,6"), "売上時刻|10:00|11:00"),
        (CLOCK, "日|25|25|26|26"),
        (CLOCK, "x|AM|AM|PM|PM"),
        (DAILY, "Host Reply|A|R|A|A"),
        (DAILY, "Host Reply|A|A|A|R"),
        (DAILY, "処理CD|0|9|0|0"),
        (DAILY, "Charged Amount|120|2200|3200|500"),
        (DAILY, "Charged Amount|1200|2200|3200|50"),
        (DAILY, "Charged Amount|120|220|320|50"),
        (DAILY, "Amount Refunded|0|300|0|0"),
        (DAILY, "Chargeback Fee||1500||"),
        (RATES, "e-money|3|8|6|2"),
        (MERCHANTS, "状態|稼働中|休止|稼働中|稼働中"),
        (MERCHANTS, "解約日|9999/12/31|2020/3/31|9999/12/31|9999/12/31"),
        (MERCHANTS, "POS ID|T1|T2|T3|T4"),
        (MERCHANTS, "Contact mail|a@x.example|b@x.example|c@x.example|d@x.example"),
    ],
)
def test_draft_does_not_accept_a_column_that_may_change_the_result(table, column):
    write(table, column)
    assert not follow_advice()["valid"]


@pytest.mark.parametrize(
    ("table", "column", "kind", "total"),
    [
        (DAILY, "RC|00|51|00|00", "SALE not approved", (1, 2200)),
        (REPLAY, "内容|売上|売上|返品|売上", "CREDIT REFUND", (1, 3200)),
        (REPLAY, "支払|クレジット|電子マネー|クレジット|クレジット", "E_MONEY SALE", (1, 2200)),
    ],
)
def test_draft_reads_a_column_whose_values_are_known(table, column, kind, total):
    write(table, column)
    assert totals(follow_advice())[kind] == total


def test_undecided_column_is_settled_in_the_draft():
    write(REPLAY, "x|A|B|A|A")
    assert "'x'" in follow_advice()["message"]
    draft = Path("in-map.toml")
    draft.write_text(draft.read_text(encoding="utf-8").replace('# "x"', '"x"'), encoding="utf-8")
    assert totals(validate("--map=in-map.toml")) == {"CREDIT SALE": (4, 10800)}


def test_advice_keeps_the_given_rules_and_an_existing_draft():
    write(("打刻,amount", *REPLAY[1:]), "store|A|B|A|A", file="my day.csv")
    Path("my day-map.toml").write_text("mine")
    result = follow_advice("--map", "column.time=打刻", file="my day.csv")
    assert totals(result) == {"CREDIT SALE": (4, 10800)}
    assert Path("my day-map.toml").read_text() == "mine"


@pytest.mark.parametrize("table", [REPLAY, DAILY, RATES, MERCHANTS])
@pytest.mark.parametrize("form", ["{row},{heading}", "{row},,", ",{row}", "{number},{row}"])
def test_empty_column_or_row_number_needs_no_rule(table, form):
    header = form.format(row=table[0], heading="note", number="")
    write([header, *(form.format(row=e, heading="", number=n) for n, e in enumerate(table[1:]))])
    result = validate()
    assert (result["message"], result["summary"]["rows"]) == ("", 4)


def test_first_column_without_a_heading_needs_a_rule_if_it_is_no_row_number():
    write([f"{code},{row}" for code, row in zip(("", "1", "2", "1", "1"), REPLAY, strict=True)])
    assert "'#1'" in validate()["message"]


def test_value_in_the_last_of_many_rows_needs_a_rule():
    write(["time,amount,x", *(f"{n},5," for n in range(5000)), "5000,5,void"])
    assert not follow_advice()["valid"]


@pytest.mark.parametrize(
    ("other", "is_valid"),
    [([["返品日時", "店", "返品額"], ["2026-12-26 11:00", "A", 200]], False), ([["表紙"]], True)],
)
def test_sheet_that_may_have_transactions_needs_a_rule(other, is_valid):
    book = openpyxl.Workbook(write_only=True)
    for name, rows in (("sales", [row.split(",") for row in REPLAY]), ("other", other)):
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    book.save("in.xlsx")
    assert validate(file="in.xlsx")["valid"] == is_valid
    assert validate("--map=ignore.sheet=other", file="in.xlsx")["valid"]


def test_watch_rule_is_refused_with_its_replacement():
    write(REPLAY, "x|A|B|A|A")
    done = kessai("validate", "in.csv", "--map=watch=x")
    assert (done.exit_code, "--write-map" in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("heading", "times", "unit", "peak"),
    [
        ("count", ("12:00", "12:01"), "req/min", 60),
        ("件数", ("12:00", "13:00"), "req/h", 1),
        ("Value", ("12:00", "12:01"), "req/min", 60),
        ("Throughput", ("12:00", "12:01"), "req/min", 60),
        ("Corporate sales", ("12:00", "12:01"), "req/min", 60),
        ("HTTPS requests", ("12:00", "12:01"), "req/min", 60),
        ("hourly rate", ("12:00", "13:00"), "req/h", 1),
        ("rate per 10 minutes", ("12:00", "12:10"), "req/10min", 6),
        ("n", ("12:00-12:05", "12:05-12:10"), "req/5min", 12),
    ],
)
def test_count_needs_its_period(heading, times, unit, peak):
    write([f"time,{heading}", f"{times[0]},1800", f"{times[1]},3600"])
    column = f"--map=column.rate={heading}"
    assert f"--map unit.rate={unit}," in validate(column)["message"]
    summary = validate(column, f"--map=unit.rate={unit}")["summary"]
    assert (summary["peak_per_s"], summary["requests"]) == (peak, 5400)


@pytest.mark.parametrize(
    ("heading", "rows"),
    [
        *((each, "12:00,5|12:01,9") for each in ("Rate", "Peak TPS", "count/s", "秒間件数")),
        ("count", "12:00:00,5|12:00:01,9"),
        ("count per minute", "12:00,300|12:01,540"),
        ("checkout", "12:00,5 req/s|12:01,9 req/s"),
    ],
)
def test_rate_with_a_known_period_needs_no_unit(heading, rows):
    write([f"time,{heading}", *rows.split("|")])
    assert validate(f"--map=column.rate={heading}")["summary"]["peak_per_s"] == 9


@pytest.mark.parametrize(
    ("heading", "requests"), [("count", 360), ("rate", 60 + 4 * 120 + 4 * 180)]
)
def test_minute_without_a_row_has_no_count_but_keeps_a_rate(heading, requests):
    write([f"time,{heading}", "12:00,60", "12:01,120", "12:05,180"])
    summary = validate(f"--map=column.rate={heading}", "--map=unit.rate=req/min")["summary"]
    assert summary["requests"] == requests


def test_rate_with_three_decimals_beside_semicolons_needs_its_decimal_mark():
    write(["time;rate", "12:00;1.200", "12:01;900"])
    assert "decimal=comma" in validate()["message"]
    assert validate("--map=decimal=comma")["summary"]["peak_per_s"] == 1200
