"""Replays, mixes and rate tables, checked against the real ledger in memory."""

import random
import subprocess
import sys
from collections import Counter
from contextlib import suppress

import click
import pytest
from click.testing import CliRunner

from deploy.inputs.values import InputError
from deploy.state import PROJECT
from kessai import main
from loadtest.cli.load import load
from loadtest.cli.load_options import TrafficOptions
from loadtest.cli.validate.command import validate
from loadtest.client.history import Result, gathered
from loadtest.client.request import Type
from loadtest.client.services import Service, label
from loadtest.evidence import bundle
from loadtest.load.mix import MixedTraffic
from loadtest.load.mix_file import read_mix
from loadtest.load.rate_table import load_rate_table
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.replay.script import ReplayedTraffic, Script
from loadtest.load.schedule import ScheduleClock
from loadtest.load.timed_file import TimedFile
from node.ledger.services import PAIRS
from tests.loadtest import sample_evidence

EXAMPLES = PROJECT / "loadtest/load/examples"
TERMINAL = {"seed": 1, "tag": "RUN", "business_date": 20261123}
HEADER = "time,service,type,amount,id,original,card\n"
READ_REPLAY = """
import re, sys
from pathlib import Path
from deploy.inputs.tables import records, sources
from loadtest.load.replay.script import Script
from loadtest.load.timed_file import TimedFile

def read_peak_kib():  # not ru_maxrss, which includes the parent's memory before exec
    return int(re.search(r"VmHWM:\\s*(\\d+)", Path("/proc/self/status").read_text())[1])

def csv_sources(path, find=records.csv_sources):  # it holds the whole file, and nothing else may
    global decoding_kib
    before_kib, found = read_peak_kib(), find(path)
    decoding_kib = max(decoding_kib, read_peak_kib() - before_kib)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    return found

decoding_kib, sources.csv_sources = 0, csv_sources
path, compiled = map(Path, sys.argv[1:])
terminals, script = TimedFile.of_replay(path, 1, compiled).profile.terminals, Script(compiled)
count = amount = 0
for step in (s for number in range(terminals) for s in script.steps(number) if not s.setup):
    count, amount = count + 1, amount + step.amount
print(read_peak_kib(), decoding_kib, count, amount)
"""


@pytest.fixture
def write(tmp_path):
    def write(text, name="in.csv", encoding="utf-8"):
        (tmp_path / name).write_text(text, encoding=encoding)
        return tmp_path / name

    return write


def settle(requests):
    generated = sample_evidence.generate_evidence(terminals=0)
    for turn, request in enumerate(requests):
        sample_evidence.submit(generated, request, turn, again=False)
    assert not generated.refused
    assert {each.result for each in gathered(generated.history).heard} == {Result.OK}
    return generated


def replayed(path, folder):
    replay = compile_replay(path, folder / "script", terminals=3)
    script = Script(folder / "script")
    for number in range(replay.terminals):
        terminal = ReplayedTraffic(script, number=number, **TERMINAL)
        yield from (terminal.next().request for _ in script.steps(number))


def ledger_totals(ledger):
    own = [each for each in ledger.totals if each.terminal.startswith("T")]
    names = ("captured_minor", "refunded_minor", "voided_minor")
    return [sum(getattr(each, name) for each in own) for name in names]


def test_replayed_excel_export_settles_exactly_its_totals(write, tmp_path):
    text = (
        "売上明細\n\n取引日;時刻;端末ID;サービス;取引区分;金額(円);取引ID;元取引ID\n"
        "2017/5/30;0:01;新宿;クレジット;返品;▲80;4;1\n"
        "2017/5/29;23:58;銀座;クレジット;売上;\\1,080;1;\n"
        "2017/5/29;23:58;銀座;電子ﾏﾈｰ;;￥540.00;2;\n"
        "2017/5/29;23:59;新宿;銀聯;取消;-\\900;3;昨日\n"
        "合計;;;;;640;;\n"
    )
    generated = settle(replayed(write(text, encoding="cp932"), tmp_path))
    assert ledger_totals(bundle.read(generated.write(tmp_path)).ledgers[0]) == [1620, 80, 900]


@pytest.mark.soak(ci=True)
def test_ledger_approves_every_row_that_the_replay_compiler_accepts(write, tmp_path):
    """Every row that a traffic replay file may contain is a payment the ledger approves."""
    draw, text, ids = random.Random(1), HEADER, {}
    for number, (service, kind) in enumerate(draw.choices(sorted(PAIRS), k=150)):
        earlier = ids.setdefault(service, [""])
        cells = [number, Service(service).name, Type(kind).name, draw.choice([5, 900, 900]), number]
        row = ",".join(map(str, [*cells, draw.choice(earlier[-3:])])) + "\n"
        with suppress(InputError):
            compile_replay(write(text + row), None)
            text += row
            earlier.append(number)
    requests = list(replayed(write(text), tmp_path))
    settle(requests)
    assert {each.type for each in requests} == set(Type) - {Type.NONE, Type.ADVICE}


@pytest.mark.parametrize(
    ("times", "expected_ms"),
    [
        ("9:01 9:00 9:00", [0, 3000, 6000]),
        ("9:00:00 9:00:00 9:00:02", [0, 50, 200]),
        ("0 0 2", [0, 50, 200]),
        ("0 0 1.5", [0, 0, 150]),
        ("0ms 0ms 2000ms", [0, 0, 200]),
    ],
)
def test_replay_rows_are_sorted_spread_evenly_and_scaled_by_speed(
    write, tmp_path, times, expected_ms
):
    path = write("time,amount\n" + "".join(f"{each},1\n" for each in times.split()))
    compile_replay(path, tmp_path / "script", speed=10, terminals=1)
    assert [step.at_ms for step in Script(tmp_path / "script").steps(0)] == expected_ms


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("1,credit,sale,4111111111111111", "amount: holds a card number"),
        ("0 4111111111111111,credit,sale,5", "time: expected"),
        ("1,credit,refund,5,,1.23457E+12", "original: Excel has rounded"),
        ("1,credit,sale,-5", "amount: expected 1 to"),
        ("1,coupon,sale,5", "type: expected one of"),
        ("1,,sale,5", "service: expected"),
        ("1,credit,sale,5,A\n2,credit,refund,5,,A", "id: 'A' is not unique"),
        ("1,credit,refund,101,,A", "amount: expected at most"),
        ("1,credit,refund,1,B,B", "original: line 3 is not earlier"),
        ("9:00,credit,sale,5", "time: expected an elapsed time"),
        ("090000,credit,sale,5", "time: expected a time such as"),
    ],
)
def test_invalid_replay_row_is_reported_before_any_load_starts(cli_harness, write, row, message):
    done = cli_harness.run("load", "--replay", str(write(f"{HEADER}0,credit,sale,100,A\n{row}")))
    assert done.exit_code == 2
    assert f"in.csv: line 3: {message}" in done.output
    assert "1111" not in done.output
    assert not cli_harness.api.ledger


@pytest.mark.parametrize(
    "heading", ["クレジットカード番号", "ｶｰﾄﾞNo.", "Credit Card", "PAN", "備考2"]
)
def test_refusal_of_an_unread_column_shows_no_card_number(write, heading):
    with pytest.raises(InputError, match="needs a rule") as refusal:
        compile_replay(write(f"time,amount,{heading}\n0,5,4111111111111111"), None)
    assert "4111" not in str(refusal.value)


def test_replay_file_is_refused_if_excel_rounded_its_terminal_ids(write):
    with pytest.raises(InputError, match="line 2: terminal: Excel has rounded"):
        compile_replay(write("time,amount,端末番号\n0,5,4.97E+12\n1,5,4.97E+12"), None)


@pytest.mark.parametrize("heading", ["時刻", "取引日時", "ＤａｔｅＴｉｍｅ"])
@pytest.mark.parametrize("times", ["5 10000 235959", "900 930 1730", "0.375 0.5 0.75"])
def test_a_time_of_day_that_excel_made_a_number_is_not_read_as_seconds(write, heading, times):
    rows = "".join(f"{each},1\n" for each in times.split())
    for name, read in (
        ("rate", load_rate_table),
        ("amount", lambda path: compile_replay(path, None)),
    ):
        with pytest.raises(InputError, match=r"line 2: time: .*name the column 'seconds'"):
            read(write(f"{heading},{name}\n{rows}"))
        read(write(f"seconds,{name}\n{rows}"))


def test_replay_prefers_full_timestamps_to_a_separate_date_column(write):
    text = "取引日,取引日時,金額\n2017/5/29,2017/5/29 23:59,5\n2017/5/29,2017/5/30 0:01,5"
    assert compile_replay(write(text), None).duration_s == 120


def test_peak_rate_of_a_traffic_replay_is_its_busiest_second(write):
    path = write("time,amount\n9:00,1\n" + 90 * "9:05,1\n" + 100 * "9:09,1\n")
    replay = compile_replay(path, None, speed=6)
    assert (replay.peak_rate, replay.peak_at_s) == (10, 50)


def generated(path, count):
    terminal = MixedTraffic(read_mix(path), number=0, **TERMINAL)
    return [terminal.next().request for _ in range(count)]


def test_traffic_mix_determines_transaction_shares_and_amounts():
    requests = generated(EXAMPLES / "mix.toml", 3000)
    counts = Counter(map(label, requests))
    assert counts["CREDIT SALE"] == pytest.approx(1200, rel=0.1)
    assert counts["E_MONEY SALE"] == pytest.approx(1500, rel=0.1)
    amounts = sorted(each.amount_minor for each in requests if label(each) == "CREDIT SALE")
    assert amounts[len(amounts) // 2] == pytest.approx(1200, rel=0.1)


def test_traffic_mix_supports_every_transaction_type(write):
    pairs = {(s, t) for s, t in PAIRS if t != Type.REVERSAL or (s, Type.AUTHORISE) in PAIRS}
    text = "".join(
        f"[[payment]]\nservice='{Service(s).name}'\ntype='{Type(t).name}'\nweight=1\n"
        for s, t in sorted(pairs)
    )
    requests = generated(write(text, "mix.toml"), 1000)
    settle(requests)
    assert {(each.service, each.type) for each in requests} == pairs


def test_traffic_mix_is_derived_from_a_transaction_file(write):
    (share,) = read_mix(write("time,amount\n0,100\n1,400")).payments
    assert (share.weight, share.amount, share.max_amount) == (2, 200, 400)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("weight=0", "weight above 0"),
        ("weight=1, type='top-up'", r"payment\[0\]: type"),
        ("weight=1, type='void', amount=5", "no amount of its own"),
        ("weight=1, amount='¥1,080', max_amount=5", "at least the amount, 1,080"),
    ],
)
def test_invalid_traffic_mix_is_refused(write, keys, message):
    with pytest.raises(InputError, match=message):
        read_mix(write(f"payment = {{ service='credit', {keys} }}", "mix.toml"))


def test_rate_table_supports_uneven_steps_and_pauses(write):
    profile = load_rate_table(write("時刻,TPS\n23:00,10\n23:10,0\n23:30,5\n24:00,0")).profile
    assert (profile.duration_s, profile.requests) == (3600, pytest.approx(15_000))
    clock = ScheduleClock()
    for at_s, times in profile.tempo:
        clock.change(at_s * 1000, times)
    assert clock.when(601_000) == pytest.approx(1_802_000)
    assert load_rate_table(write("time,rate\n0,1\n1m,2")).profile.duration_s == 120


@pytest.mark.parametrize(("peak", "rate", "terminals"), [(40, 4000, 1000), (8000, 40, 100)])
def test_scaled_rate_table_gets_enough_terminals_for_its_new_peak(write, peak, rate, terminals):
    path = write(f"time,rate\n0,{peak}\n9,0")
    assert TimedFile.of_rate_table(path, 1, rate).profile.terminals == terminals
    options = TrafficOptions("steady", rate, None, None, None, "poisson", 1, None, path, None, 1)
    with click.Context(load):
        assert options.schedule().terminals == terminals


@pytest.mark.parametrize(
    "command",
    [
        "load --topology {} --baseline absent --mix",
        "drill run absent --mix",
        "capacity --topology absent --mix",
        "capacity --topology absent --replay",
        "validate",
    ],
)
def test_every_command_that_reads_a_transaction_file_refuses_an_unread_column(
    cli_harness, write, command
):
    path = write("time,amount,支払方法\n0,5,一括")
    done = CliRunner().invoke(main, [*command.format(cli_harness.topology).split(), str(path)])
    assert done.exit_code != 0
    assert "needs a rule for the column '支払方法'" in done.output


@pytest.mark.soak
def test_decoded_replay_of_a_million_rows_uses_at_most_20_percent_more_memory_than_100_000(
    tmp_path,
):
    def peak_kib(rows):
        path = tmp_path / f"{rows}.csv"
        with path.open("w", encoding="cp932") as file:
            file.write("売上明細\n取引日時,端末ID,決済種別,金額,取引ID,元取引ID\n")
            for n in range(rows):  # unsorted; unique ids; every fourth row refunds the one before
                second = n // 4 * 7919 % 86_400
                time = f"2017/5/29 {second // 3600}:{second // 60 % 60:02}:{second % 60:02}"
                service = "電子マネー" if n % 4 == 0 else "クレジット"
                amount, original = ("▲80", n - 1) if n % 4 == 3 else ('"\\1,080"', "")
                file.write(f"{time},店{n % 20_000},{service},{amount},{n},{original}\n")
        command = [sys.executable, "-c", READ_REPLAY, path, path.with_suffix(".sqlite")]
        output = subprocess.check_output(command, cwd=PROJECT)
        kib, decoding_kib, steps, amount = map(int, output.split())
        assert 0 < decoding_kib * 1024 <= 4 * path.stat().st_size + 2**24
        assert (steps, amount) == (rows, rows // 4 * (3 * 1080 + 80))
        return kib

    assert peak_kib(1_000_000) <= 1.2 * peak_kib(100_000)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("name", "kind"), [("mix.toml", "mix"), ("rates.csv", "rate-table"), ("sales.csv", "replay")]
)
def test_validate_command_accepts_example_files_and_never_crashes_on_damaged_ones(
    write, name, kind
):
    def run(text):
        return CliRunner().invoke(validate, [str(write(text, name))], catch_exceptions=False)

    draw, text = random.Random(1), (EXAMPLES / name).read_text()
    assert f"valid {kind} file" in run(text).output
    places = draw.choices(range(len(text)), k=60)
    codes = {run(text[:n] + draw.choice('09,-:"e\n') + text[n + 1 :]).exit_code for n in places}
    assert codes == {0, 1}
