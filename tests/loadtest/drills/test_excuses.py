"""What excuses a drill: only measured delay."""

import dataclasses

import pytest
from msgspec.structs import replace

from loadtest.client import history_file
from loadtest.client.history import GeneratorSample
from loadtest.client.history_file import Recorder
from loadtest.drills.verdict import record
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.evidence.events import CheckFailed, Overloaded, Stopped
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Limit
from loadtest.reports.build import build
from tests.loadtest.drills.test_overload_drills import COPED
from tests.loadtest.sample_drill import (
    DRILL,
    add_events,
    seal,
    write_unsealed,
)
from tests.loadtest.timed_history import (
    BUSY,
    CONTENDED,
    FULL_OF_OTHERS,
    QUIET,
    STARVED,
    sample_at,
)

STRICT = replace(DRILL.thresholds, longest_gap_ms=100.0)
TIGHT = replace(DRILL.thresholds, longest_gap_ms=300.0)
LATE = CheckFailed("throughput did not reach 300 requests/s", timed_out=True, at_ms=15_000.0)


def change_histories(folder, change):
    for path in folder.glob("history-*.ndjson"):
        lines = list(history_file._lines(path))
        path.unlink()
        with Recorder(path) as history:
            for line in lines:
                history.write(change(line))


@pytest.fixture
def judge(tmp_path):
    def judge(machine, *events, thresholds=DRILL.thresholds, until_s=22):
        folder = write_unsealed(tmp_path / "drill")
        add_events(folder, *events)
        with Recorder(folder / "history-machine.ndjson") as history:
            for second in range(22):
                sample = machine if second <= until_s else QUIET
                history.write(sample_at(sample, 1000.0 * second))
                history.write(GeneratorSample(1000.0 * second, 0, 0.1, 1))
        return evaluate_folder(folder, thresholds)

    return judge


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("events", "limits"),
    [
        ((), {"longest_gap_ms": 300.0}),
        ((), {"longest_wait_ms": 300.0}),
        ((LATE,), {}),
        (
            (Overloaded(dataclasses.replace(COPED, recovery_s=3), at_ms=15_000),),
            {"recovery_ms": 1000},
        ),
    ],
)
@pytest.mark.parametrize(
    ("machine", "strict", "ruling"),
    [
        (BUSY, False, Ruling.FAIL),
        (CONTENDED, False, Ruling.FAIL),
        (STARVED, False, Ruling.INCONCLUSIVE),
        (STARVED, True, Ruling.FAIL),
    ],
)
def test_miss_is_excused_only_by_enough_measured_delay(
    judge, events, limits, machine, strict, ruling
):
    thresholds = replace(DRILL.thresholds, strict=strict, **limits)
    assert judge(machine, *events, thresholds=thresholds).ruling is ruling


def test_delay_before_an_outage_does_not_excuse_it(judge):
    assert judge(STARVED, thresholds=TIGHT, until_s=7).ruling is Ruling.FAIL


def test_delay_does_not_excuse_a_step_that_found_something_wrong(judge):
    wrong = replace(LATE, timed_out=False)
    assert judge(STARVED, LATE, wrong).ruling is Ruling.FAIL


@pytest.mark.parametrize("has_ledgers", [True, False])
@pytest.mark.parametrize(
    ("limits", "ruling"),
    [({"longest_gap_ms": 100.0}, Ruling.FAIL), ({"new_leader": False}, Ruling.INCONCLUSIVE)],
)
def test_unfinished_drill_fails_for_an_outage_but_not_for_what_it_left_out(
    tmp_path, has_ledgers, limits, ruling
):
    folder = write_unsealed(tmp_path / "drill")
    add_events(folder, Stopped("no leader", at_ms=15_000.0))
    if not has_ledgers:
        (folder / "replicas.json").unlink()
    assert evaluate_folder(folder, replace(DRILL.thresholds, **limits)).ruling is ruling


def test_missed_downtime_fails_on_a_quiet_machine(judge):
    verdict = judge(QUIET, thresholds=STRICT)
    assert (verdict.ruling, verdict.limited_by, verdict.reason) == (Ruling.FAIL, None, "")


def test_missed_downtime_is_inconclusive_on_a_starved_machine_and_says_why(judge):
    verdict = judge(STARVED, thresholds=TIGHT)
    assert (verdict.ruling, verdict.limited_by) == (Ruling.INCONCLUSIVE, Limit.MACHINE)
    assert "downtime" in verdict.reason
    assert not any(row.good is False for row in verdict.rows)


@pytest.mark.soak(ci=True)
def test_report_of_an_excused_drill_has_the_reason(judge, tmp_path):
    verdict = judge(STARVED, thresholds=TIGHT)
    assert verdict.reason
    seal(tmp_path / "drill", replace(DRILL, thresholds=TIGHT))
    assert build(record.read(tmp_path / "drill")).reason == verdict.reason


def test_drill_that_meets_its_thresholds_passes_on_a_crowded_machine(judge):
    assert judge(FULL_OF_OTHERS).ruling is Ruling.PASS


def test_delay_before_the_last_steady_state_does_not_excuse_a_step(judge):
    assert judge(STARVED, LATE, until_s=13).ruling is Ruling.FAIL


def test_generator_that_was_late_before_the_first_steady_state_excuses_nothing(tmp_path):
    folder = write_unsealed(tmp_path / "drill")

    def start_late(line):
        is_early = 0 <= getattr(line, "intended_ms", -1) < 2000
        return replace(line, intended_ms=-5000.0) if is_early else line

    change_histories(folder, start_late)
    verdict = evaluate_folder(folder, replace(DRILL.thresholds, resumed_ms=1.0))
    assert verdict.ruling is Ruling.FAIL


def test_good_overload_does_not_excuse_a_bad_one(judge):
    bad = dataclasses.replace(COPED, leader_changes=1)
    events = (Overloaded(each, at_ms=15_000.0) for each in (COPED, bad))
    thresholds = replace(DRILL.thresholds, leader_changes=0)
    assert judge(QUIET, *events, thresholds=thresholds).ruling is Ruling.FAIL


def test_delay_does_not_excuse_the_wrong_leader(judge):
    verdict = judge(STARVED, thresholds=replace(TIGHT, new_leader=False))
    assert verdict.ruling is Ruling.FAIL
    assert [row.what for row in verdict.rows if row.good is False] == ["leader and epoch"]


def test_aborted_drill_marks_no_row_as_failed_and_says_why(judge):
    wrong_leader = replace(DRILL.thresholds, new_leader=False)
    verdict = judge(QUIET, Stopped("no such node", at_ms=15_000.0), thresholds=wrong_leader)
    assert (verdict.ruling, verdict.reason) == (Ruling.INCONCLUSIVE, "no such node")
    assert not any(row.good is False for row in verdict.rows)
