"""Forms that ordinary exports have are read, and a unit or zone in a heading is never dropped."""

import json

import pytest
from click.testing import CliRunner

from loadtest.cli.validate.command import validate as command


@pytest.fixture
def validate(tmp_path):
    def validate(text, rules=""):
        (tmp_path / "t.csv").write_text(text.replace("|", "\n"), encoding="utf-8")
        options = [f"--map={rule}" for rule in rules.split("|") if rule]
        done = CliRunner().invoke(command, [str(tmp_path / "t.csv"), "--json", *options])
        (result,) = json.loads(done.stdout)
        return result

    return validate


def yen(result):
    assert result["valid"], result["message"]
    return {kind[7:]: total["amount_minor"] for kind, total in result["summary"]["totals"].items()}


@pytest.mark.parametrize(
    ("cell", "rule", "amount"),
    [
        *((each, "", 1200) for each in ("1200.0000", "1200.000", "1,200.000", "1200,00")),
        ("1.080E+03", "", 1080),
        ("12.000", "decimal=point", 12),
        ("12.000", "decimal=comma", 12_000),
        ("1.200,00", "decimal=comma", 1200),
        ("1 200,000", "decimal=comma", 1200),
        ("1,5", "decimal=comma|unit.amount=千円", 1500),
    ],
)
def test_amount_is_read(validate, cell, rule, amount):
    assert yen(validate(f"time\tamount|10:00:00\t{cell}", rule)) == {"SALE": amount}


@pytest.mark.parametrize(
    ("cell", "rule", "advice"),
    [
        ("12.000", "", "decimal=point"),
        ("1.200,00", "", "decimal=comma"),
        ("1.08E+03", "", "may have rounded"),
        ("1200.0001", "", "whole amount"),
        ("1,200,00", "", "whole amount"),
        ("1,200.00", "decimal=comma", "whole amount"),
        ("1,200", "decimal=comma", "whole amount"),
    ],
)
def test_amount_with_two_readings_or_a_fraction_is_refused(validate, cell, rule, advice):
    assert advice in validate(f"time\tamount|10:00:00\t{cell}", rule)["message"]


def test_negative_sales_need_a_rule(validate):
    text = "time,type,amount|10:00:00,sale,-1200|10:00:05,refund,200"
    assert "--map unit.amount=-1" in validate(text)["message"]
    assert yen(validate(text, "unit.amount=-1")) == {"SALE": 1200, "REFUND": 200}
    assert not validate(f"{text}|10:00:09,sale,5", "unit.amount=-1")["valid"]


def test_dash_is_empty_only_beside_a_second_amount(validate):
    text = "time,amount,back|10:00:00,1200,-|10:00:05,-,200"
    assert yen(validate(text, "minus.amount=back")) == {"SALE": 1200, "REFUND": 200}
    assert not validate(text)["valid"]
    assert not validate(f"{text}|10:00:09,-,-", "minus.amount=back")["valid"]


def test_filter_leaves_out_a_short_record_but_not_a_row_that_was_cut_off(validate):
    text = "CH,time,amount|SB,10:00:00,1200|"
    assert yen(validate(f"{text}SC,1", "keep.CH=SB")) == {"SALE": 1200}
    for cut_off in ("S", "SB,10:0"):
        assert "expected 3 cells" in validate(text + cut_off, "keep.CH=SB")["message"]


@pytest.mark.parametrize(
    ("text", "rules", "expected"),
    [
        ("created_utc|2026-12-26 01:00:01", "", "2026-12-26 10:00:01"),
        ("createdUTC|2026-12-26 10:00:01+09:00", "", "2026-12-26 10:00:01"),
        ("time_pst|2026-12-25 17:00:01", "", "unit.time"),
        ("time_pst|2026-12-25 17:00:01", "unit.time=-08:00", "2026-12-26 10:00:01"),
        ("t|2026-12-25 5:00:01 PM PST", "", "unit.time"),
        ("t|2026-12-25 5:00:01 PM PST", "unit.time=America/Los_Angeles", "2026-12-26 10:00:01"),
        ("t|2026-11-01 1:30:00 AM PST", "unit.time=America/Los_Angeles", "2026-11-01 18:30:00"),
        ("t|2026-11-01 1:30:00 AM PDT", "unit.time=America/Los_Angeles", "2026-11-01 17:30:00"),
        ("t|2026-12-25 5:00:01 PM EST", "unit.time=America/Los_Angeles", "unit.time"),
        ("offset_ms|1500", "", "1.5 s"),
    ],
)
def test_zone_or_unit_of_a_time_is_applied_or_refused(validate, text, rules, expected):
    heading, cell = text.split("|")
    result = validate(f"{heading},amount|{cell},5", f"column.time={heading}|{rules}")
    assert expected in (result["message"] or result["summary"]["start"])


@pytest.mark.parametrize(
    ("heading", "cell", "peak"),
    [
        ("rpm", "3000", 50),
        ("requests_per_minute", "3000", 50),
        ("count per 5 min", "15000", 50),
        ("件数/分", "3000", 50),
        ("count", "50", None),
        ("req/store", "50", None),
        ("req/s max", "50", 50),
        ("requests_per_sec_avg", "50", 50),
        ("RequestsPerSecondMax", "50", 50),
        ("_value", "50", None),
        ("rate_h", "50", None),
        ("tps", "50 req/s", 50),
        ("count", "3000 req/min", 50),
        ("rpm", "50 req/s", None),
        ("tps", "5 K req/s", None),
    ],
)
def test_unit_of_a_rate_is_applied_or_refused(validate, heading, cell, peak):
    result = validate(f"time,{heading}|10:00,{cell}|10:05,0", f"column.rate={heading}")
    assert result["summary"].get("peak_per_s") == peak


@pytest.mark.parametrize("heading", ["amount_cents", "Amount USD", "売上千円"])
def test_unit_in_the_heading_of_an_amount_needs_a_rule(validate, heading):
    text, rule = f"time,{heading}|10:00:00,1200", f"column.amount={heading}"
    assert "unit.amount=" in validate(text, rule)["message"]
    assert yen(validate(text, f"{rule}|unit.amount=0.01")) == {"SALE": 12}
    assert yen(validate("time,gross_jpy|10:00:00,1200", "column.amount=gross_jpy"))


def test_zone_in_the_heading_of_a_lone_date_column_is_applied_or_refused(validate):
    def read(heading):
        return validate(f"{heading},amount|2026-12-26 01:00:01,5", f"column.date={heading}")

    assert read("date_utc")["summary"]["start"] == "2026-12-26 10:00:01"
    assert "column.time=" in read("date_pst")["message"]


def test_guessed_time_must_be_near_the_date_column(validate):
    def read(created, rule=""):
        return validate(f"date,created_at,amount|2026-12-26,2026-12-{created} 03:00:00,5", rule)

    assert read(26)["warnings"] == []
    assert "'date' has other dates" in read(27)["warnings"][0]
    assert "column.time=created_at" in read(28)["message"]
    assert read(28, "column.time=created_at")["valid"]


def test_unknown_type_is_refused_among_known_ones_with_fitting_advice(validate):
    message = validate("時刻,金額,区分|10:00:00,5,売上|10:00:09,5,売上取消し")["message"]
    assert "skip.type=売上取消し" in message
    message = validate("time,amount,type|10:00:00,5,charge")["message"]
    assert "value.type.charge" in message
    assert "did you mean" not in message
    assert "skip" not in message
    assert "did you mean 'refund'" in validate("time,amount,type|10:00:00,5,refnd")["message"]


def test_wrong_unit_is_blamed_before_the_kind_is_guessed(validate):
    result = validate("when,amount|10:00:00,5", "column.time=when|unit.amount=dollars")
    assert result["message"].startswith("--map unit.amount=dollars")


def test_replay_that_breaks_a_declaration_is_refused(validate):
    text = "time,amount,c|10:00:00,5,A|10:00:05,5,B"
    assert validate(text, "expect.c=A")["message"].startswith("line 3: 'c' is 'B'")
    assert validate(text, "expect.c=A|expect.c=B")["warnings"] == []


@pytest.mark.parametrize(
    ("cell", "unit", "amount"),
    [
        ("12,00", "千円", 12_000),
        ("1.200E+03", "0.01", 12),
        ("12.0000000000", "千円", 12_000),
        ("-1200,00", "-1", 1200),
    ],
)
def test_unit_applies_to_every_form_of_an_amount(validate, cell, unit, amount):
    assert yen(validate(f"time\tamount|10:00:00\t{cell}", f"unit.amount={unit}")) == {
        "SALE": amount
    }


@pytest.mark.parametrize(
    ("cell", "rule"),
    [
        ("1,0000", ""),
        ("10,0000", ""),
        ("1.000.000", "decimal=point"),
        ("1.000,00", "decimal=point"),
    ],
)
def test_groups_of_zeros_are_not_dropped_as_decimals(validate, cell, rule):
    assert not validate(f"time\tamount|10:00:00\t{cell}", rule)["valid"]


@pytest.mark.parametrize(
    "heading",
    ["peak_tps_per_hour", "毎分平均TPS", "5分間平均TPS", "max req/s per day", "tps_min"],
)
def test_period_beside_a_rate_per_second_says_only_what_a_row_covers(validate, heading):
    result = validate(f"time,{heading}|10:00,60|10:01,60|10:02,0", f"column.rate={heading}")
    assert result["valid"], result["message"]
    assert result["summary"]["peak_per_s"] == 60
