"""`--map` in the commands that read tables, and the vocabulary that their readers share."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.tables.vocabulary import AMOUNT, TYPE_WORDS
from deploy.merchants import registry_file
from kessai import main
from loadtest.load.mix_file import read_mix

EXPORT = """\
会計日時,レジ,支払,処理,お支払額,結果
2026/12/26 10:00:00,1,クレジット,1,1200,承認
2026/12/26 10:00:05,2,iD,1,540,承認
2026/12/26 10:00:09,1,クレジット,1,98000,否認
2026/12/26 10:00:20,2,デビット,1,3000,承認
2026/12/26 10:00:30,1,クレジット,2,200,承認
"""
RULES = """\
column = { time = "会計日時", service = "支払", type = "処理", amount = "お支払額" }
value.service = { iD = "e-money", "デビット" = "j-debit" }
value.type = { 1 = "sale", 2 = "refund" }
ignore.column = "レジ"
keep."結果" = "承認"
"""
DAILY = "rrn,type,amount,response_code\n00000004A001,sale,500,00\n"
RATES = "時刻,件数\n10:00,600\n10:01,1200\n"
RATE_RULES = ("column.rate=件数", "unit.rate=件/分")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"pos.csv": EXPORT, "pos.toml": RULES, "rates.csv": RATES}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")


@pytest.fixture
def validate(tmp_path):
    def validate(text, *rules):
        (tmp_path / "in.csv").write_text(text, encoding="utf-8")
        done = kessai("validate", "in.csv", "--json", *(f"--map={each}" for each in rules))
        return json.loads(done.stdout)[0]

    return validate


def kessai(*arguments):
    return CliRunner().invoke(main, arguments)


def totals(result):
    assert result["valid"], result["message"]
    return {kind: tuple(each.values()) for kind, each in result["summary"]["totals"].items()}


def test_raw_export_is_read_with_a_saved_mapping(validate):
    result = validate(EXPORT, "pos.toml")
    assert totals(result) == {
        "CREDIT SALE": (1, 1200),
        "CREDIT REFUND": (1, 200),
        "E_MONEY SALE": (1, 540),
        "J_DEBIT SALE": (1, 3000),
    }
    assert result["summary"]["skipped"] == {"filtered by '結果'": {"count": 1, "first": [4]}}
    assert result["warnings"] == []


def test_unknown_service_names_its_rule_and_guesses_nothing(validate):
    message = validate("time,amount,service\n0,5,QUICPay")["message"]
    assert "--map value.service.QUICPay=SERVICE" in message
    assert "did you mean" not in message


@pytest.mark.parametrize("total", [300, 700])
def test_total_row_may_include_filtered_rows_or_not(validate, total):
    rows = "10:00:00,A,100,ok\n10:00:01,A,400,ng\n10:00:02,A,200,ok\n"
    text = f"time,terminal,amount,result\n{rows}10:00:02,Total,{total},\n"
    assert totals(validate(text, "skip.result=ng")) == {"CREDIT SALE": (2, 300)}


def test_rate_table_takes_its_column_and_unit_from_rules(validate):
    result = validate(RATES, *RATE_RULES)
    assert (result["kind"], result["summary"]["peak_per_s"]) == ("rate-table", 20)


def test_merchant_export_needs_a_rule_for_its_closed_shops(validate):
    text = "店番,端末ID,状態\nM1,T1,稼働中\nM2,T2,解約\n"
    rules = ("column.merchant=店番", "default.contracts=credit")
    assert "column '状態'" in validate(text, *rules)["message"]
    result = validate(text, *rules, "keep.状態=稼働中")
    assert (result["kind"], result["summary"]["merchants"]) == ("merchants", 1)


@pytest.mark.parametrize(
    ("header", "cells", "rules", "kind"),
    [
        ("rrn,type", "00000004A001,sale", [], "daily"),
        ("参照番号,区分", "00000004A001,売上", [], "daily"),
        ("ref,type", "00000004A001,sale", ["column.rrn=ref"], "daily"),
        ("reference,type", "order-1,sale", ["ignore.column=reference"], "replay"),
        ("rrn,service", "00000004A001,credit", ["ignore.column=rrn"], "replay"),
    ],
)
def test_validate_tells_a_daily_file_from_a_replay(validate, header, cells, rules, kind):
    result = validate(f"取引日時,金額,{header}\n2026-12-26 10:00:01,500,{cells}", *rules)
    assert result["kind"] == kind
    assert list(totals(result).values()) == [(1, 500)]


def test_validate_adds_up_a_daily_file_by_type(validate):
    result = validate(f"{DAILY}00000004A002,sale,70,51\n,fee,9,\n")
    assert totals(result) == {
        "SALE": (1, 500),
        "SALE not approved": (1, 70),
        "fee_or_payout": (1, 9),
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (DAILY.splitlines()[0], "no transactions"),
        (f"{DAILY}00000004A002,sale,x,00", "line 3: amount"),
        (f"{DAILY}合計,,900,", "line 3 states 900"),
    ],
)
def test_daily_file_without_rows_or_with_a_wrong_row_or_total_is_invalid(validate, text, message):
    result = validate(text)
    assert (result["kind"], result["valid"]) == ("daily", False)
    assert message in result["message"]


@pytest.mark.parametrize(
    ("heading", "word", "name"),
    [
        (heading, word, name)
        for heading, (name, word) in zip(
            (*AMOUNT.aliases, *AMOUNT.fallbacks, "金額（単位：円）"),
            [(name, word) for name in ("SALE", "REFUND", "VOID") for word in TYPE_WORDS[name]],
            strict=False,
        )
    ],
)
def test_replays_and_daily_files_accept_the_same_words(validate, heading, word, name):
    replay = validate(f"time,区分,{heading}\n0,{word},500")
    daily = validate(f"rrn,original_rrn,区分,{heading}\n00000004A002,00000004A001,{word},500")
    assert totals(replay) == {f"CREDIT {name}": (1, 500)}
    assert totals(daily) == {name: (1, 500)}


def test_validate_lists_the_rules_of_a_mapping_file():
    (result,) = json.loads(kessai("validate", "pos.toml", "--json").stdout)
    assert result["kind"] == "mapping"
    assert "keep.結果=承認" in result["summary"]["rules"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("validate pos.toml --map sheet=a", "needs a CSV file"),
        ("drill run demo --map sheet=a", "needs a CSV file"),
        ("drill run demo --replay pos.csv --map mix:pos.toml", "in --mix"),
        ("drill run demo --mix pos.csv --rate-table rates.csv --map pos.toml", "'mix:pos.toml'"),
        ("cutover rehearse --merchants m.csv --replay pos.csv --map x=y", "'merchants:x=y'"),
        ("acquirer reconcile pos.csv --map colum.rrn=a", "did you mean 'column'"),
        ("merchants apply pos.csv --map colum.name=a", "did you mean 'column'"),
    ],
)
def test_rules_without_one_table_or_with_a_wrong_key_are_a_usage_error(arguments, message):
    done = kessai(*arguments.split())
    assert done.exit_code != 0
    assert message in done.stderr


def test_example_in_the_manual_prints_what_the_manual_shows(tmp_path):
    page = (Path(__file__).parents[3] / "docs/input.md").read_text(encoding="utf-8")
    section = page.partition("## Mapping a table")[2]
    export, rules, output, refusal = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)[:4]
    (tmp_path / "pos.csv").write_text(export, encoding="utf-8")
    for text, expected in ((rules, output), (re.sub(r"keep\..*", "", rules), refusal)):
        (tmp_path / "pos.toml").write_text(text, encoding="utf-8")
        assert kessai("validate", "pos.csv", "--map", "pos.toml").output == expected


@pytest.mark.parametrize(
    ("heading", "rules", "message"),
    [
        ("金額(千円)", [], "--map 'unit.amount=千円'"),
        ("金額(百円)", [], "unit.amount=UNIT and the column with --map 'column.amount=金額(百円)'"),
        ("お会計(百円)", ["column.amount=お会計"], "'お会計' (did you mean 'お会計(百円)'?)"),
    ],
)
def test_heading_with_a_unit_is_named_as_the_cause(validate, heading, rules, message):
    assert message in validate(f"time,{heading}\n0,5", *rules)["message"]


def test_missing_header_quotes_the_headings_and_no_data_row():
    assert "line 1 has '会計日時'" in kessai("validate", "pos.csv", "--kind", "replay").stdout


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        (DAILY.replace("sale", "05"), "value.type.05", "sale"),
        (DAILY.replace(",00\n", ",A\n"), "value.response_code.A", "00"),
        ("merchant,contracts\nM1,credit;EM", "value.contracts.EM", "e-money"),
        ("merchant,contracts,language\nM1,credit,J", "value.language.J", "ja"),
        ("time,amount,type\n0,5,S", "value.type.S", "sale"),
    ],
)
def test_unknown_value_names_the_rule_that_settles_it(validate, text, key, value):
    assert f"--map {key}=" in validate(text)["message"]
    assert validate(text, f"{key}={value}")["valid"]
    assert "correct the --map rule" in validate(text, f"{key}=wrong")["message"]


@pytest.mark.parametrize("cell", ["CR;EM", "cr、ＥＭ", "CR EM", "カード/電子マネー"])
def test_value_rule_applies_to_each_item_of_a_list(tmp_path, cell):
    (path := tmp_path / "shops.csv").write_text(f"merchant,contracts\nM1,{cell}", encoding="utf-8")
    rules = [f"value.contracts.{each}" for each in ("CR=credit", "カード=credit", "EM=e-money")]
    merchant = registry_file.read(path, mapping=read_mapping(rules)).merchants["M1"]
    assert {each.name for each in merchant.contracts} == {"CREDIT", "E_MONEY"}


def test_fees_are_labelled_as_signed(validate):
    validate(f"{DAILY},fee,-9,\n")
    assert (
        "fees and payouts, with the file's signs: 1 for -9" in kessai("validate", "in.csv").stdout
    )


def test_saved_rules_are_listed_as_they_were_written():
    assert "value.service.iD=e-money" in kessai("validate", "pos.toml").stdout


def test_summary_numbers_the_columns_that_share_a_heading(validate):
    summary = validate("time,金額,金額\n0,1,2", "column.amount=金額#2", "ignore.column=金額#1")[
        "summary"
    ]
    assert (summary["columns"]["amount"], summary["ruled_columns"]) == ("金額#2", ["金額#1"])


def test_readers_without_a_summary_warn_of_the_rows_left_out(tmp_path):
    path = tmp_path / "shops.csv"
    path.write_text("merchant,contracts\nM1,credit\nM2,credit\nM3,credit")
    warnings = []
    registry_file.read(path, warnings.append, read_mapping(["skip.merchant=M2", "ignore.line=4"]))
    read_mix(Path("pos.csv"), warnings.append, mapping=read_mapping(["pos.toml"]))
    assert [each.partition(": ")[2] for each in warnings] == [
        "1 row left out (filtered by 'merchant': line 3)",
        "1 row left out (ignored by --map: line 4)",
        "1 row left out (filtered by '結果': line 4)",
    ]


def test_drill_warns_of_the_rows_left_out_of_its_mix():
    steps = '[[steps]]\ndo = "wait"\nfor_s = 1\n'
    Path("mine.toml").write_text(f'title = "t"\n[load]\nmix = "pos.csv"\nmap = "pos.toml"\n{steps}')
    assert "1 row left out (filtered by '結果'" in kessai("validate", "mine.toml").stderr


@pytest.mark.parametrize(
    ("time", "rule", "expected"),
    [
        ("12/04/2026 10:00:00", "dates=month-first", "2026-12-04 10:00:00"),
        ("12.4.2026 10:00:00", "dates=day-first", "2026-04-12 10:00:00"),
        ("2026-12-25 17:00:00", "unit.{}=UTC-8", "2026-12-26 10:00:00"),
        ("2026/7/1 17:00:00", "unit.{}=America/Los_Angeles", "2026-07-02 09:00:00"),
        ("2026-12-26 10:00:00+09:00", "unit.{}=-08:00", "2026-12-26 10:00:00"),
    ],
)
def test_rules_give_the_order_of_a_date_and_the_zone(validate, time, rule, expected):
    for name, text in (
        ("time", f"time,amount\n{time},5"),
        ("processed_at", f"processed_at,amount,rrn,type\n{time},5,00000004A001,sale"),
    ):
        assert validate(text, rule.format(name))["summary"]["first_rows"][0][name] == expected


@pytest.mark.parametrize(
    ("text", "advice", "rule"),
    [
        ("time,amount\n12/04/2026 10:00,5", "dates=day-first", "dates=day-first"),
        ("time,rate\n1798246800,5\n1798246801,5", "unit.time=s", "unit.time=s"),
        ("time,amount,service\n0,5,cash\n1,6,cash\n2,7,dcc", "2 rows for 11", "skip.service=cash"),
        ("merchant,contracts,端末\nM1,dcc,V-5\nM2,dcc,J-C6", "model", "ignore.column=端末"),
    ],
)
def test_refusal_leads_to_the_rule_that_settles_it(validate, text, advice, rule):
    assert advice in validate(text)["message"]
    assert validate(text, rule)["valid"]


def test_counts_per_five_minutes_become_a_rate(validate):
    summary = validate(RATES, "column.rate=件数", "unit.rate=件/5分")["summary"]
    assert summary["first_rows"][1] == {"start_s": 60, "end_s": 120, "rate_per_s": 4}


@pytest.mark.parametrize(("distinct", "is_terminal"), [(149, True), (150, False)])
def test_tid_that_never_repeats_is_no_terminal(validate, distinct, is_terminal):
    text = "time,amount,tid\n" + "".join(f"{n},5,X{n % distinct}\n" for n in range(150))
    assert ("column 'tid'" not in validate(text)["message"]) == is_terminal


def test_draft_keeps_the_given_rules_and_the_result(validate):
    before = validate(EXPORT, "pos.toml")
    assert kessai("validate", "in.csv", "--map=pos.toml", "--write-map=new.toml").exit_code == 0
    assert validate(EXPORT, "new.toml") == before


def test_draft_of_a_refused_table_lists_every_column_and_replaces_no_file():
    assert kessai("validate", "pos.csv", "--write-map=new.toml").exit_code == 1
    draft = Path("new.toml").read_text(encoding="utf-8")
    assert all(f'"{each}"' in draft for each in EXPORT.split()[0].split(","))
    assert kessai("validate", "rates.csv", "--write-map=new.toml").exit_code == 2
    assert Path("new.toml").read_text(encoding="utf-8") == draft


def test_oversized_mapping_is_refused_before_it_is_parsed():
    Path("big.toml").write_text("[column]\nmerchant = [" + " " * 2**20)
    assert "larger than the limit" in kessai("validate", "big.toml").stdout


@pytest.mark.parametrize("heading", ["Settled", "決済金額"])
def test_draft_from_a_clean_day_still_finds_a_later_contradiction(validate, heading):
    text = f"rrn,type,amount,{heading}\n00000004A001,sale,5,5\n00000004A002,sale,7,"
    validate(f"{text}7")
    kessai("validate", "in.csv", "--write-map=new.toml")
    assert validate(f"{text}7", "new.toml")["summary"]["ignored_columns"] == []
    message = validate(f"{text}8", "new.toml")["message"]
    assert message == f"line 3: '{heading}' is '8', but 'amount' is '7'"


@pytest.mark.parametrize(
    ("sums", "is_right"), [("20,50", True), ("21,50", False), ("20,51", False)]
)
def test_total_of_debits_and_credits_is_checked(validate, sums, is_right):
    text = f"rrn,type,out,in\n00000004A001,sale,,50\n00000004A002,refund,20,\nTotal,,{sums}"
    assert validate(text, "column.amount=in", "minus.amount=out")["valid"] == is_right
