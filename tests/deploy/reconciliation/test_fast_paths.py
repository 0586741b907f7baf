"""Reading plain rows in chunks, and matching plain payments in SQL, change no result."""

import random
from datetime import datetime, timedelta
from functools import partial
from unittest import mock

import pytest

from deploy.inputs.tables.mapping import read_mapping
from deploy.reconciliation.accounts import Accounts
from deploy.reconciliation.comparison import open_reconciliation
from deploy.reconciliation.daily_file import DailyFile
from deploy.reconciliation.model import Category, Period
from kessai_wire.values import JST, Type
from tests.deploy.inputs.random_tables import read_both_ways, recording, write_table
from tests.deploy.reconciliation import test_reconcile_planted as planted
from tests.deploy.reconciliation.trading_day import TradingDay, format_csv, save_as_excel, trade

ROWS = 60
TIMES = (
    *(lambda at, form=each: {"処理日時": form(at)} for each in planted.FULL_TIMES.values()),
    lambda at: {"processed_at_utc": f"{at:%Y-%m-%d %H:%M}"},
    lambda at: {"processed_at": f"{at:%m/%d/%Y %I:%M:%S %p}"},
    lambda at: {"処理日": f"{at:%Y/%m/%d}", "処理時刻": f"{at:%H:%M:%S.%f}"[:-4]},
    lambda at: {"取引日": f"{at:%Y%m%d}", "取引時刻": int(f"{at:%H%M%S}")},
    lambda at: {},
)
RULES = ("skip.amount=500", "value.merchant.=M9", "value.type.T=sale", "dates=month-first")
EDITS = (
    (planted.TYPE, "AUTHORISE"),
    (planted.AMOUNT, "1"),
    (planted.CODE, "51"),
    (planted.CODE, "08"),
    (planted.MERCHANT, ""),
    (planted.MERCHANT, "OTHER"),
    (planted.TIME, ""),
)


def write_daily(path, seed, *, is_spoilt):
    """Write sales and some follow-ups in a random layout, and return its mapping."""
    rng = random.Random(seed)
    absent = {e for e in ("応答コード", "terminal", "営業日", "元RRN") if rng.random() < 0.3}
    save_rrn = rng.choice([str, str, str.lower, save_as_excel])
    refund = rng.choice(["50", "▲50"])
    at = datetime(2026, 12, 26, 9, 58, tzinfo=JST)
    rows = []
    for n in range(ROWS):
        at += timedelta(microseconds=500 * rng.randrange(12_000))
        kind = rng.choices(["売上", "AUTHORISE", "CAPTURE", "返品"], [20, 2, 2, 2])[0]
        row = TIMES[seed % len(TIMES)](at) | {
            "rrn": save_rrn(f"{0x12D0 + n:09X}000"),
            "元RRN": save_rrn(f"{0x12CF + n:09X}000") if kind in ("CAPTURE", "返品") else "",
            "取引区分": kind,
            "金額": refund if kind == "返品" else f"{rng.randrange(100, 3000):,}",
            "応答コード": rng.choice(["00", "00", "0", "51"]),
            "merchant": rng.choice(["M1", "'002", ""]),
            "terminal": f"'T{n % 7}",
            "営業日": "2026/12/26",
        }
        rows.append({name: cell for name, cell in row.items() if name not in absent})
    ignored = write_table(path, rng, rows, "金額", is_spoilt=is_spoilt)
    if {"営業日", "取引日"} <= rows[0].keys():  # the second is then not read, and so needs a rule
        ignored = [*ignored, "ignore.column=取引日"]
    return read_mapping([*ignored, *(each for each in RULES if rng.random() < 0.3)])


def read(path, mapping):
    file = DailyFile(path, mapping)
    others = []
    return list(file.read(others.append)), others, file.table.summary(), file.count_left_out(())


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(2 * len(TIMES)))
def test_most_rows_of_an_ordinary_daily_file_are_read_in_chunks(tmp_path, seed):
    mapping = write_daily(path := tmp_path / "daily.csv", seed, is_spoilt=False)
    result, plain = read_both_ways(partial(read, path, mapping))
    assert not isinstance(result, str)
    assert plain >= 0.7 * ROWS


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seeds", planted.seeds(40, 800), ids=["quick", "soak"])
def test_chunks_change_no_row_warning_or_error_of_a_spoilt_daily_file(tmp_path, seeds):
    plain = 0
    for seed in seeds:
        mapping = write_daily(path := tmp_path / f"{seed}.csv", seed, is_spoilt=True)
        plain += read_both_ways(partial(read, path, mapping))[1]
    assert plain > ROWS * len(seeds) / 2


def prepare_comparison(folder, seed):
    """Generate a day with differences and random options. Return a function that compares it."""
    rng = random.Random(seed)
    day = TradingDay()
    day.ledger.index = rng.choice([0, 0x1DF0])
    start_ms = day.ledger.now_ms
    for n in range(24):
        day.ledger.now_ms += 1000
        kind = rng.choice([Type.SALE, Type.SALE, Type.AUTHORISE])
        day.pay(kind, rng.randrange(100, 3000), acquirer="other" if n == 9 else "cards")
    day.send(day.queue(Type.SALE))
    trade(day, rng, 3, delay_ms=1000)
    rows = list(planted.PLANTS)[seed % len(planted.PLANTS)](day, 70_000) or day.rows()
    late = rng.choice(rows[:24])
    late[planted.TIME] = planted.shift(late[planted.TIME], rng.choice([-3600, 599, 600, 601]))
    for column, text in rng.sample(EDITS, 3):
        rng.choice(rows[:24])[column] = text
    if rng.random() < 0.3:
        rows = [[*map(save_as_excel, row[:2]), *row[2:]] for row in rows]
    (folder / "daily.csv").write_text(format_csv(rows[1:]))
    (folder / "previous.csv").write_text(format_csv(rows[:6]))
    has_previous = rng.random() < 0.6
    mapping = read_mapping(rng.choice([[], [], ["omits=authorisations"], ["omits=voided"]]))
    period = rng.choice([Period((day.date,)), Period((), start_ms + 4000, start_ms + 22_000)])
    options = {"compares_merchants": rng.random() < 0.7}
    export = day.export()

    def compare():
        with open_reconciliation(folder / "daily.csv", mapping) as opened:
            if has_previous and period.since_ms:
                opened.read_previous(folder / "previous.csv")
            with recording(Accounts, "add_payment") as by_rules:
                summary = opened.compare(export, period, "cards", ["cards"], **options)
            return (summary, [list(opened.read_findings(e)) for e in Category]), by_rules.call_count

    return compare


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seeds", planted.seeds(17, 200), ids=["quick", "soak"])
def test_payments_that_sql_matches_are_matched_by_the_rules_too(tmp_path, seeds):
    for seed in seeds:
        compare = prepare_comparison(tmp_path, seed)
        result, by_rules = compare()
        with mock.patch("deploy.reconciliation.scratch._MATCH_PLAIN", "SELECT ?1, ?2, ?3 WHERE 0"):
            expected, payments = compare()
        assert result == expected, seed
        assert by_rules <= payments - 5, seed
