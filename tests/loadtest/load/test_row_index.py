"""A replayed request is traced to its row, from the evidence alone."""

import csv
import json
import random
import re
import tracemalloc
from dataclasses import replace

import pytest
from click.testing import CliRunner

from loadtest.cli.report import report as report_command
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.breakdown import break_down
from loadtest.evidence.replay_rows import REPLAY_ROWS, FileRow, find_rows, read_header
from loadtest.load.plan import LoadPlan
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.replay.row_index import name_rows, save_index
from loadtest.load.replay.script import ReplayedTraffic, Script
from loadtest.reports.latency_text import as_text
from loadtest.reports.replayed_file import FileClock
from tests.loadtest.timed_history import timed_history

HEADINGS = ("time", "amount", "id", "terminal", "service", "type", "original")


def write_rows(folder, rows):
    with (folder / "in.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([HEADINGS, *((*row, "credit", "", "")[:7] for row in rows)])
    return folder / "in.csv"


def save(folder, rows, **options):
    """Compile `rows` and save their index; return each terminal's traffic with its requests."""
    script = folder / "script"
    replay = compile_replay(write_rows(folder, rows), script, **options)
    history = str(folder / "history-load.ndjson")
    save_index(LoadPlan("run", None, history, 1, 1, 1, "TAG", 20261123, script=str(script)))
    steps = Script(script)
    return [
        (traffic, traffic.next().request)
        for number in range(replay.terminals)
        for traffic in [
            ReplayedTraffic(steps, seed=1, number=number, tag="TAG", business_date=20261123)
        ]
        for _ in steps.steps(number)
    ]


def slowest_of(folder, keys):
    """Return a breakdown whose slowest requests have these keys, with their rows."""
    breakdown = break_down(timed_history(), 1000.0)
    slowest = tuple(replace(breakdown.slowest[0], key=key) for key in keys)
    return name_rows(replace(breakdown, slowest=slowest), folder)


@pytest.mark.parametrize("seed", range(5))
def test_every_request_maps_to_the_row_with_its_amount(tmp_path, seed):
    rng, rows = random.Random(seed), []
    for amount in range(101, 200):
        time, terminal = (
            f"12:{rng.randrange(5):02}:{rng.randrange(60):02}",
            f"端末{rng.randrange(9)}",
        )
        service, kind = rng.choice([("credit", ""), ("e-money", ""), ("credit", "refund")])
        rows.append((time, amount, f"R{amount}", terminal, service, kind, ""))
        if (service, kind) == ("credit", "") and rng.random() < 0.3:
            rows.append(
                ("12:30:00", amount - 100, f"F{amount}", "other", service, "refund", f"R{amount}")
            )
    rng.shuffle(rows)
    by_amount = {row[1]: FileRow(line, *row[2:4], row[0]) for line, row in enumerate(rows, 2)}
    sent = save(tmp_path, rows, terminals=4)
    sent += [(None, reversal) for traffic, each in sent if (reversal := traffic.take_back(each))]
    expected = {
        each.key: None if each.terminal.startswith("S") else by_amount[each.amount_minor]
        for _, each in sent
    }
    assert set(expected.values()) == {None, *by_amount.values()}
    assert find_rows(tmp_path, expected) == expected


def test_table_tells_rows_from_setup_and_from_other_traffic(tmp_path):
    (_, top_up), (_, sale) = save(tmp_path, [("9:00:05", 5, "", "K7", "e-money", "", "")])
    others = [sale.key.replace("TAG", tag) for tag in ("TA", "TAGF")]
    breakdown = slowest_of(tmp_path, [sale.key, top_up.key, *others, ""])
    assert [(each.row, each.is_setup) for each in breakdown.slowest] == [
        (FileRow(2, "", "K7", "09:00:05"), False),
        (None, True),
        *3 * [(None, False)],
    ]
    cells = [re.split(" {2,}", line.strip())[1:4] for line in as_text(breakdown).splitlines()[-6:]]
    assert cells == [
        ["line", "terminal", "time in file"],
        ["2", "K7", "09:00:05"],
        ["setup", "–", "–"],
        *3 * [["–", "–", "–"]],
    ]


def test_control_characters_are_shown_as_escapes(tmp_path):
    ((_, sale),) = save(tmp_path, [(0, 5, "a\x1b[2J\nb", "c\x9b\u202ed")])
    text = as_text(slowest_of(tmp_path, [sale.key]))
    assert text.replace("\n", "").isprintable()
    assert r"a\x1b[2J\nb" in text


def test_evidence_holds_no_card_number_or_unbounded_id(tmp_path):
    ((_, sale),) = save(tmp_path, [(0, 5, "4111-1111-1111-1111", "x" * 999)])
    row = find_rows(tmp_path, [sale.key])[sale.key]
    assert (row.id, row.terminal) == ("****-****-****-1111", "x" * 64 + "...")


def test_damaged_index_never_names_a_wrong_row(tmp_path):
    keys = [each.key for _, each in save(tmp_path, [(0, 5, "一", "A"), (1, 6, "二", "A")])]
    whole, rows = (tmp_path / REPLAY_ROWS).read_bytes(), find_rows(tmp_path, keys)
    for length in range(len(whole) - 1):
        for ending in (b"", b"\xff\n[]\n"):
            (tmp_path / REPLAY_ROWS).write_bytes(whole[:length] + ending)
            assert find_rows(tmp_path, keys).items() < rows.items()


@pytest.mark.parametrize(
    ("times", "speed", "labels"),
    [
        (("23:59:00", "24:30:00"), 60, ["", "23:59:00", "24:09:00", ""]),
        (("2017/5/29 12:00", "2017/5/29 13:00"), 60, ["", "12:00:00", "12:10:00", ""]),
        (("2017/5/29 12:00", "2017/5/31 12:00"), 8640, ["", "05-29 12:00", "05-30 12:00", ""]),
        ((0, 90), 2, ["", "0 s", "20 s", ""]),
    ],
)
def test_file_clock_follows_the_speed_within_the_files_times(tmp_path, times, speed, labels):
    save(tmp_path, [(time, 5, "", "") for time in times], speed=speed)
    clock = FileClock(read_header(tmp_path), began_s=5)
    assert [clock.label(at_s) for at_s in (0, 5, 15, 100)] == labels


@pytest.mark.soak(ci=True)
def test_load_names_rows_in_its_outputs_and_in_a_report_without_the_file(cli_harness):
    home = cli_harness.home
    rows = [("12:00:00", 5, "<img src=x>", "[red]店"), ("12:00:30", 6, "B", "T2")]
    replay = str(write_rows(home, rows))
    done = cli_harness.run("load", "--replay", replay, "--speed=60", "--json", "--explain")
    (home / "in.csv").unlink()
    result = json.loads(done.stdout)
    named = [each["row"] for each in result["latency_breakdown"]["slowest"]]
    assert sorted(named, key=lambda row: row["line"]) == [
        {"line": 2, "id": "<img src=x>", "terminal": "[red]店", "time": "12:00:00"},
        {"line": 3, "id": "B", "terminal": "T2", "time": "12:00:30"},
    ]
    assert re.search(r" 2 +<img src=x> +\[red]店 +12:00:00 ", done.stderr)
    assert verify(next(home.glob("load/*"))).holds
    reported = CliRunner().invoke(
        report_command, [result["evidence"], "--out", str(home / "r.html")]
    )
    assert reported.exit_code == 0, reported.output
    html = (home / "r.html").read_text()
    assert "&lt;img src=x&gt;" in html
    assert "<img" not in html
    assert re.search("file-clock[^>]*>12:00:00<", html)


def index_and_find_last_row(tmp_path, count):
    """Return the peak memory for a file of `count` rows, in bytes."""
    tmp_path.mkdir()
    script = tmp_path / "script"
    path = write_rows(tmp_path, ((n, 5, f"id{n}", "A") for n in range(count)))
    key, history = f"TTAG0000.20261123.{count:06}.0200", str(tmp_path / "history-load.ndjson")
    tracemalloc.start()
    try:
        compile_replay(path, script)
        save_index(LoadPlan("run", None, history, 1, 1, 1, "TAG", 20261123, script=str(script)))
        found, peak_bytes = find_rows(tmp_path, [key]), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert found[key].line == count + 1
    return peak_bytes


@pytest.mark.soak
def test_rows_of_a_long_file_are_indexed_and_found_in_bounded_memory(tmp_path):
    count = 100_000  # enough to fill the parsers' caches
    short_bytes = index_and_find_last_row(tmp_path / "short", count)
    long_bytes = index_and_find_last_row(tmp_path / "long", 3 * count)
    assert long_bytes - short_bytes < 8 * 2 * count  # less than a pointer for each further row
