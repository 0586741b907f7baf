"""Replay files and rate tables as people and their programs save them."""

import csv
import json
import random
from datetime import datetime, timedelta

import openpyxl
import pytest

from deploy.inputs.values import InputError
from loadtest.load.mix_file import read_mix
from loadtest.load.rate_table import load_rate_table
from loadtest.load.replay.compiler import compile_replay
from tests.compatibility.command_line import kessai
from tests.deploy.inputs.unread import ignoring_the_rest


@pytest.fixture
def write(tmp_path):
    def write(text, name="in.csv", encoding="utf-8"):
        """`text` has ` / ` for line breaks."""
        (tmp_path / name).write_text(text.replace(" / ", "\n"), encoding=encoding)
        return tmp_path / name

    return write


def replay(path):
    return ignoring_the_rest(lambda mapping: compile_replay(path, None, mapping=mapping)).summary


def amount_of(summary):
    return sum(each.amount_minor for each in summary.totals.values())


@pytest.mark.parametrize(
    ("text", "rows", "amount", "totals"),
    [
        (
            "時刻,端末,金額 / 9:00,A,70 / 9:00,B,20 / 9:00,小計,90 / 9:30,A,5 / 9:30,小計,5",
            3,
            95,
            2,
        ),
        ("時刻,端末,金額 / 9:00,A,70 / 9:00,A 計,70 / 9:05,B,20 / 9:05,【合　計】,90", 2, 90, 2),
        ("時刻,金額,備考 / 9:00,70, / 9:01,▲20, / 9:01,50,総合計", 2, 90, 1),
        ("時刻,端末,金額 / 合計,,(30) / 9:00,A,70 / 9:01,B,▲100 / 計,,▲30", 2, 170, 2),
        ("terminal,time,amount / A,9:00,70 / B,9:01,20 / Total,2,90 / Total,,90", 2, 90, 2),
        ("terminal,seconds,amount / A,0,70 / Total,1,70 / B,2,5 / Total,3,145", 4, 290, 0),
        ("time,amount,item / 9:00,70,傘 / 9:01,20,本 / 9:02,90,腕時計", 3, 180, 0),
        ("time,amount,item / 9:00,70,傘 / 9:00,20,本 / 9:00,90,腕時計", 3, 180, 0),
        ("time,type,amount,id,original / 0,sale,500,101, / 1,refund,200,,101", 2, 700, 0),
        ("time,terminal,amount / 9:00,7,450, / 9:01,8,120,", 2, 570, 0),
        ("time,amount,terminal / 9:00,450,101, / 9:01,1200,102,", 2, 1650, 0),
        ("amount\ttime / 2,160\t9:00\t / 5\t9:01", 2, 2165, 0),
        ("time,type,amount,id,original / 0,sale,500,101 / 1,refund,200,102,101", 2, 700, 0),
        (
            "件数,金額 / 1,70 /  / 日付,金額 / 2026/1/5,70 / 取引日時,金額 / 2026/1/5 9:00,70",
            1,
            70,
            0,
        ),
        ("売上時刻,税込金額 / ,円 / 9:00,７０．００ / 以上", 1, 70, 0),
        ("時刻,税込金額,金額,備考,備考 / 9:00,77,70,a,b", 1, 70, 0),
        ("time,terminal,amount,id / 9:00,A,70,0001 / 9:00,B,20,0001", 2, 90, 0),
        ("time,service,type,amount / 9:00,交通系ＩＣ,,70 / 9:01,credit,取消し,20", 2, 90, 0),
        (
            "time,type,amount,id,original / 9:00,void,70,C,A / 9:00,capture,70,B,A / "
            "9:00,authorise,70,A,",
            *(3, 210, 0),
        ),
    ],
)
def test_replay_reads_every_transaction_and_skips_total_rows(write, text, rows, amount, totals):
    summary = replay(write(text))
    assert (summary.rows, summary.requests, amount_of(summary)) == (rows, rows, amount)
    assert getattr(summary.skipped.get("total"), "count", 0) == totals


@pytest.mark.parametrize(
    ("text", "start", "span_s"),
    [
        ("日時 / 2026/12/25 23:50 / 2026/12/25 25:00", "2026-12-25 23:50:00", 4200),
        ("時刻 / 23:50 / 24:30", "23:50:00", 2400),
        ("日時 / 20261225100000 / 20261225100005", "2026-12-25 10:00:00", 5),
        ("取引日,時刻 / 20261225,5 / 20261225,100000", "2026-12-25 00:00:05", 35_995),
        ("取引日,時刻 / 20261225,0930 / 20261225,1000", "2026-12-25 09:30:00", 1800),
        ("取引日,時刻 / 2026/12/25 0:00:00,午後 1:00:00", "2026-12-25 13:00:00", 0),
        ("営業日,時刻 / R8.12.25,9時5分3秒 / 2026/12/26(土),9時", "2026-12-25 09:05:03", 86_097),
        ("time / 12/11/2026 12:11 AM / 12/18/2026 12:11 PM", "2026-12-11 00:11:00", 648_000),
        ("time / 12/11/2026 0:11 / 13/11/2026 0:11", "2026-11-12 00:11:00", 86_400),
        ("time / 2026-12-25 09:00-05:00 / 2026-12-25 09:30-05:00", "2026-12-25 23:00:00", 1800),
        ("取引年月日,時刻 / 20261225,9:00 / 20261226,9:00", "2026-12-25 09:00:00", 86_400),
        ("date,time / 2026-12-25,1970-01-01 09:00:00", "2026-12-25 09:00:00", 0),
        ("joined,time / 2020/1/5,9:00 / 2020/1/5,9:01", "09:00:00", 60),
        ("time (UTC) / 2026-12-25 09:00", "2026-12-25 18:00:00", 0),
        ("time (ms) / 0 / 20261225", "0 s", 20_261.225),
        ("offset / 0:00:00 / 0:00:30", "00:00:00", 30),
        ("営業日,seconds / 2026/12/25,0 / 2026/12/25,9", "0 s", 9),
        ("date,elapsed / 2026/12/25 9:00,0.2 / 2026/12/25 9:01,0.1", "2026-12-25 09:00:00", 60),
    ],
)
def test_replay_reads_every_supported_time_format(write, text, start, span_s):
    header, *rows = text.split(" / ")
    summary = replay(write(" / ".join([f"{header},amount", *(f"{each},1" for each in rows)])))
    assert (summary.start, summary.span_s, summary.warnings) == (start, span_s, [])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("time,amount,id,original / 9:00,45,600,A / 9:01,7,B", "line 2: '45,600' may be one"),
        ("time,terminal,amount / 9:00,A,1 / 9:01,〃,1", "line 3: terminal: is a ditto mark"),
        ("time,amount,memo / 9:00,7 / 9:01,¥4,560", "line 3: '¥4,560' may be one"),
        ("time,amount,memo / 0,45,600 / 1,7,", "line 2: '45,600' may be one"),
        ("time,amount,id / 0,500,A1 / 1,12,800", "line 3: '12,800' may be one"),
        ("time,amount,item / 9:00,70,傘 / ,90,腕時計", "line 3: time: is empty"),
        ("time,price,amount,memo / 9:00,5,5, / 9:01,4,560,7,", "line 3: expected 4 cells, not 5"),
        ("time,amount / 08:00-09:00,1 / 09:00-10:00,1", "line 2: time: .* is a range"),
        ("time,amount / 2026/12/25 8:00～9:00,1", "line 2: time: .* is a range"),
        ("time,amount / 0.5,1 / 0.541666667,1", "seconds, or Excel's fractions of a day"),
        ("time,amount / 0,1 / 0.041666667,1", "seconds, or Excel's fractions of a day"),
        ("time,amount / 830,1 / 915,1 / 1000,1", "seconds, or times of day without colons"),
        ("time,amount / 46381.5,1", "if this is an Excel date"),
        ("seconds,amount / 0:00,1 / 0:45,1", "minutes and seconds, or hours and minutes"),
        ("time,amount / 0:00,1 / 45:10,1", "line 3: .*above 24, or minutes and seconds"),
        ("date,time,amount / 20261225,1000,1", "line 2: time: expected a time"),
        ("time,amount / 03/04/2026 9:00,1", "may be 2026-03-04 or 2026-04-03"),
        ("time,amount / 13/04/2026 9:00,1 / 04/14/2026 9:00,1", "line 3: .*day first"),
        ("time,amount / 26/12/25 9:00,1", "a year of four digits"),
        ("time,amount / 2026/12/25(月) 9:00,1", "wrong weekday"),
        ("time,terminal,amount / 9:00,A,70 / 9:00,小計,75", "line 3: .*looks like a total row"),
        ("time,amount / 9:00,70 / ,70", "line 3: .*total row"),
        ("time,金額(千円) / 9:00,70", "line 1 has 'time', '金額\\(千円\\)'"),
        ("time,金額 / ,千円 / 9:00,70", "line 2: amount: '千円' is not .* a known unit"),
        ("when,amount / 9:00,70", "no time column.* found 'when', 'amount'"),
        ("time,amount,id / 9:00,5,４．９７Ｅ＋１２", "Excel has rounded"),
        (
            "time,service,amount / 0,cash,5 / 1,credit,5 / 2,QR,5 / 3,QR,5 / 4,credit,x",
            "line 2: .* 4 rows have errors: unknown service 'QR' in 2, service 'cash' in 1$",
        ),
    ],
)
def test_invalid_replay_file_is_refused_with_the_cause(write, text, message):
    with pytest.raises(InputError, match=message):
        replay(write(text))


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("time,amount / 23:50,1 / 23:59,1 / 0:02,1", "line 4: the time jumps back"),
        ("time,amount / 0:05,1 / 0:02,1 / 23:59,1", "line 4: the time jumps forward"),
        ("営業日,時刻,金額 / 2026/1/5,23:59,1 / 2026/1/5,0:02,1", "line 3: the time jumps back"),
        ('time,amount,store / 9:00,1,A / 9:01,2," / 9:02,3,"', "line 3: a quoted cell contains"),
        ('time,store,amount / 9:00,A,1 / 9:01,",2 / 9:02,",3', "line 3: a quoted cell contains"),
        ("time,type,amount,id,original / 0,sale,5,0007, / 1,void,5,8,7", "line 3: original: "),
        ("time,terminal,amount / 0,007,5 / 1,7,5", "line 3: terminal: "),
        ("time,amount,id / 0,5,A / 0,5,A", "line 3: repeats the id"),
        ("time,amount,points / 0,45,600 / 1,7,5", "line 2: read as two cells"),
        ("time,amount,memo / 0,45,600 / 1,3,000", "lines 2, 3: read as two cells"),
        ("time,amount,memo / 9:00,7,a / 9:00,5,b / 9:00,12,個別会計", "line 4: skipped as a total"),
        ("time,amount,store / 0,5,\ufffd", "line 2: U+FFFD"),
        ("time,amount / 9,5 / 10,5", "line 2: the times are read as seconds"),
    ],
)
def test_valid_replay_file_with_a_likely_mistake_gets_a_warning(write, text, warning):
    [found] = replay(write(text)).warnings
    assert found.startswith(warning)


@pytest.mark.parametrize(
    ("text", "span_s", "requests"),
    [
        ("time,rate / 08:00-09:00,1 / 09:00-09:30,2", 5400, 7200),
        ("時間帯,件/秒 / 22:00～22:59,1 / 23:00～23:59,2 / 平均,1.5", 7200, 10_800),
        ("time,rate / 8時〜9時,1 / 23:00 - 0:00,2", 57_600, 10_800),
        ("time,rate / 08:00-05:00,1 / 08:10-05:00,0", 600, 600),
        ("売上日,時刻,件/秒 / 2026/1/5,9:00,1 / 2026/1/6,9:30,0", 88_200, 88_200),
        ("time (min),rate(件/分) / 0,120 / 5,0", 300, 600),
        ("time,rate / min,req/h / 0,7200 / 5,0", 300, 600),
        ("time,rate / 9:00-0:00,1", 54_000, 54_000),
        ("time,rate / 9:00 AM - 10:00 PM,1 / 22:00-2:00,1", 61_200, 61_200),
        ("time,rate / 0,1 / 100,2 / 200,0", 200, 300),
    ],
)
def test_rate_table_reads_ranges_dates_and_units(write, text, span_s, requests):
    table = load_rate_table(write(text))
    assert (table.profile.duration_s, table.summary.requests) == (span_s, requests)


@pytest.mark.parametrize(
    ("times", "reading"),
    [
        ("0 0.25 0.5", "fractions of a day"),
        ("9 10 11", "hours of the day"),
        (" ".join(map(str, range(24))), "hours of the day"),
        ("0 30 100 130", "times of day without colons"),
    ],
)
def test_rate_table_is_refused_if_its_unitless_times_may_be_times_of_day(write, times, reading):
    """A load rate file is refused if its times could be either seconds or times of day."""
    rows = "".join(f" / {each},5" for each in times.split())
    with pytest.raises(InputError, match=reading):
        load_rate_table(write(f"time,rate{rows}"))
    assert load_rate_table(write(f"seconds,rate{rows}")).summary.rows == len(times.split())


@pytest.mark.parametrize("hours", ["1:00-2:00 PM", "午後1:00～2:00", "12:00-1:00", "9:00-5:00"])
def test_rate_table_refuses_a_range_that_may_use_the_12_hour_clock(write, hours):
    with pytest.raises(InputError, match=r"line 2: time: .*12-hour clock"):
        load_rate_table(write(f"time,rate / {hours},5"))


def test_rate_table_refuses_unitless_times_under_the_japanese_heading_for_time_or_hours(write):
    """Bare numbers under the heading 時間 in a rate file are refused: they may be hours."""
    with pytest.raises(InputError, match="hours of the day"):
        load_rate_table(write("時間,TPS / 0,5 / 6,20 / 12,30 / 18,10"))


def test_traffic_mix_refuses_an_amount_with_a_dot_as_thousands_separator(write):
    text = "[[payment]] / service = '交通系IC' / weight = 1.000 / amount = "
    assert read_mix(write(f"{text}1200.0", "mix.toml")).payments[0].amount == 1200
    with pytest.raises(InputError, match=r"3\.000 may be 3 or 3000"):
        read_mix(write(f"{text}3.000", "mix.toml"))


@pytest.mark.soak(ci=True)
def test_random_sales_export_has_the_same_summary_in_every_file_format(tmp_path):
    draw = random.Random(1)
    stamps = [
        "%Y-%m-%dT%H:%M:%S",
        "%Y年%m月%d日 %H時%M分%S秒",
        "%Y%m%d%H%M%S",
        "%m/%d/%Y %I:%M:%S %p",
    ]
    for number in range(60):
        moments = sorted(
            datetime(2026, 12, 18) + timedelta(seconds=draw.randrange(200_000)) for _ in range(6)
        )
        amounts = [draw.randrange(1, 10 ** draw.randint(1, 6)) for _ in moments]
        is_workbook = number % 6 == 0
        stamp, money = draw.choice(stamps), draw.choice(["{}", "{:,}", "￥{:,}", "{}円"])
        rows, group = [["売上明細"], ["取引日時", "端末", "金額"]], 0
        for moment, amount in zip(moments, amounts, strict=True):
            when = moment if is_workbook else moment.strftime(stamp)
            rows.append([when, "レジ1", amount if is_workbook else money.format(amount)])
            group += amount
            if draw.random() < 0.3:
                rows.append([draw.choice([when, ""]), "小計", money.format(group)])
                group = 0
        rows.append([draw.choice(["合計", "Total"]), "", money.format(sum(amounts))])
        path = tmp_path / ("in.xlsx" if is_workbook else "in.csv")
        if is_workbook:
            book = openpyxl.Workbook()
            for row in rows:
                book.active.append(row)
            book.save(path)
        else:
            with path.open("w", encoding=draw.choice(["utf-8", "utf-16", "cp932"])) as file:
                csv.writer(file, delimiter=draw.choice(",\t;|")).writerows(rows)
        summary = replay(path)
        assert (summary.start, summary.end) == (str(moments[0]), str(moments[-1]))
        assert (summary.rows, amount_of(summary), summary.warnings) == (6, sum(amounts), [])


def test_validate_command_prints_a_summary_of_the_traffic_file(write):
    path = write("売上 / 時刻,金額,店舗 / 9:00:00,70, / 9:00:00,20, / 9:01:00,5, / 合計,95,")
    [result] = json.loads(kessai("validate", path, "--json").stdout)
    assert result["warnings"] == []
    assert [each["line"] for each in result["summary"].pop("first_rows")] == [3, 4, 5]
    assert result["summary"] == {
        "format": "UTF-8 with commas",
        "columns": {"time": "時刻", "amount": "金額"},
        "ignored_columns": ["店舗"],
        "rows": 3,
        "skipped": {
            "above the header": {"count": 1, "first": [1]},
            "total": {"count": 1, "first": [6]},
        },
        "unread": [],
        "ruled_columns": [],
        "start": "09:00:00",
        "end": "09:01:00",
        "span_s": 60,
        "peak_per_s": 2,
        "requests": 3,
        "totals": {"CREDIT SALE": {"count": 3, "amount_minor": 95}},
    }
    assert "3 rows read, 2 skipped" in kessai("validate", path).stdout


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("option", "table"),
    [
        ("--replay", "seconds,amount / 0,70 / 0.5,20 / Total,90"),
        ("--rate-table", "seconds,rate / 0,5 / 0.5,5 / Total,10"),
    ],
    ids=["replay", "rate-table"],
)
def test_load_command_prints_a_summary_of_the_traffic_file(cli_harness, write, option, table):
    path = write(table)
    done = cli_harness.run("load", option, str(path), "--json")
    assert "2 rows read, 1 skipped (total: line 4)" in done.stderr
    assert json.loads(done.stdout)["input"]["rows"] == 2


@pytest.mark.parametrize(
    ("text", "name", "message"),
    [
        ("time,件数 / 9:00,5", "in.csv", "line 1 has 'time', '件数'"),
        (("a," * 20_000 + " / ") * 50, "in.csv", "line 1: has more than 16,384 columns"),
        ('title = "t" / method = [{ do = "kill" / target = "leader" }]', "d.toml", "with commas"),
        (
            "[[window]] / id = 'w' / start = '2030-01-10 1:00' / end = '2030-01-10 4:00' / "
            "stop = { what = 'PAY', services = [] }",
            *("w.toml", "services = [] may mean none or all"),
        ),
    ],
    ids=["headings", "wide", "inline-table", "no-services"],
)
def test_validate_command_names_the_error_in_an_invalid_file(write, text, name, message):
    done = kessai("validate", write(text, name))
    assert done.exit_code == 1
    assert message in done.stdout


@pytest.mark.parametrize("command", [["validate"], ["drill", "check"]])
def test_drill_gets_a_warning_if_its_steps_outlast_its_timeout(write, command):
    text = "title = 't' / method = [{ do = 'hold', for_s = '6m' }]"
    assert "raise longest_s" in kessai(*command, write(text, "d.toml")).stderr
    enough = kessai(*command, write(f"longest_s = 400 / {text}", "d.toml"))
    assert enough.exit_code == 0
    assert "raise longest_s" not in enough.stderr


def test_drill_show_prints_a_cp932_file(write):
    assert "停止" in kessai("drill", "show", write("title = '停止'", "d.toml", "cp932")).stdout
