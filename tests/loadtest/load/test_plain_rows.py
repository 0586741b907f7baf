"""A replay file gives the same result whether its rows are read in chunks or one at a time."""

import random
from datetime import datetime, timedelta
from functools import partial

import pytest

from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.tables.records import MAX_LINE_CHARS
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.replay.rows import ReplayFile
from loadtest.load.replay.script import Script
from tests.deploy.inputs.random_tables import read_both_ways, write_table

ROWS = 60
START = datetime(2026, 12, 26, 23, 58)
TIMES = (
    lambda at: {"time": at.isoformat() + "+09:00"},
    lambda at: {"time": at.isoformat(timespec="milliseconds") + "Z"},
    lambda at: {"取引日時": f"{at:%Y/%m/%d %H:%M:%S}"},
    lambda at: {"取引日時": f"{at:%Y年%m月%d日 %H時%M分}"},
    lambda at: {"取引日時": f"{at:%Y%m%d%H%M%S}"},
    lambda at: {"date": f"{at:%m/%d/%Y %I:%M:%S %p}"},
    lambda at: {"取引日": f"{at:%Y%m%d}", "取引時刻": f"{at:%H%M%S}"},
    lambda at: {"取引日": "2026-12-26", "取引時刻": f"{at:%H:%M:%S.%f}"},
    lambda at: {"時刻": f"{at:%H:%M}"},
    lambda at: {"time": (at - START).total_seconds()},
)
RULES = (
    "skip.terminal=T11",
    "skip.type=void",
    "value.type.=sale",
    "value.terminal.Total=T1",
    "unit.amount=10",
    "ignore.line=30",
    "dates=month-first",
)


def write_replay(path, seed, *, is_spoilt):
    """Write sales and some refunds in a random layout, and return its mapping."""
    rng = random.Random(seed)
    rules = [each for each in RULES if rng.random() < 0.2]
    format_amount = rng.choice([str, str, "¥{:,}".format])
    sale = rng.choice(["売上", "sale", "", "会計"])
    rules.append("value.type.会計=sale")
    has_services = rng.random() < 0.5
    has_debits = rng.random() < 0.2
    at = START
    rows = []
    for n in range(ROWS):
        at += timedelta(microseconds=rng.choice([0, rng.randrange(12_000_000)]))
        is_refund = rng.random() < 0.08
        row = TIMES[seed % len(TIMES)](at) | {
            "金額": format_amount(-50 if is_refund else rng.randrange(100, 3000)),
            "取引区分": "返品" if is_refund else sale,
            "端末番号": rng.choice(["T", "T", "Ｔ"]) + str(n % 20),
            "id": f"X{n}",
            "original": f"X{n - 1}" if is_refund else "",
        }
        if has_services:
            row["service"] = rng.choice(["credit", "クレジット"])
        if has_debits:
            row["出金"] = "10" if n % 5 == 0 else ""
        rows.append(row)
    if has_debits:
        rules.append("minus.amount=出金")
    if "取引日時" in rows[0] and rng.random() < 0.3:
        rules.append("unit.time=America/Los_Angeles")
    rules += write_table(path, rng, rows, "金額", is_spoilt=is_spoilt)
    return read_mapping(rules)


def read(path, mapping):
    file = ReplayFile(path, mapping)
    return list(file), file.table.summary(), file.times.kind, file.times.resolution_s


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(2 * len(TIMES)))
def test_most_rows_of_an_ordinary_replay_are_read_in_chunks(tmp_path, seed):
    mapping = write_replay(path := tmp_path / "replay.csv", seed, is_spoilt=False)
    result, plain = read_both_ways(partial(read, path, mapping))
    assert not isinstance(result, str)
    assert plain >= 0.75 * ROWS


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "seeds",
    [range(60), pytest.param(range(60, 1200), marks=pytest.mark.soak)],
    ids=["quick", "soak"],
)
def test_chunks_change_no_row_warning_or_error_of_a_spoilt_replay(tmp_path, seeds):
    refused = plain = 0
    for seed in seeds:
        mapping = write_replay(path := tmp_path / f"{seed}.csv", seed, is_spoilt=True)
        result, rows = read_both_ways(partial(read, path, mapping))
        refused += isinstance(result, str)
        plain += rows
    assert 0.2 < refused / len(seeds) < 0.8
    assert plain > ROWS * len(seeds) / 2


@pytest.mark.parametrize("broken", ['"a"b,5', "x" * MAX_LINE_CHARS], ids=["quotes", "length"])
@pytest.mark.parametrize(("amount", "line"), [("5", 103), ("five", 102)])
def test_first_error_is_reported_although_lines_are_read_ahead(tmp_path, broken, amount, line):
    path = tmp_path / "replay.csv"
    path.write_text("seconds,amount\n" + "0,5\n" * 100 + f"0,{amount}\n{broken}\n0,5\n")
    error, _ = read_both_ways(partial(read, path, read_mapping([])))
    assert f": line {line}: " in error


def test_replay_of_several_batches_has_every_step_and_the_summary_of_a_check(tmp_path):
    path = tmp_path / "replay.csv"
    sales = "".join(f"{n // 1500},5,e-money,,X{n},\n" for n in range(2500))
    path.write_text(f"seconds,amount,service,type,id,original\n{sales}2,5,e-money,reversal,,X7\n")
    replay = compile_replay(path, tmp_path / "script", terminals=1)
    top_up, *steps, reversal = Script(tmp_path / "script").steps(0)
    assert (top_up.amount, len(steps), reversal.original) == (12_500, 2500, steps[7].stan)
    assert (replay.rows, replay.setup, replay.peak_rate) == (2501, 1, 1500)
    assert compile_replay(path, None, terminals=1) == replay
