"""A drill on a crowded machine is inconclusive if it is only slow, and fails if it is wrong."""

import dataclasses

import pytest
from msgspec.structs import replace

from loadtest.client import history_file
from loadtest.client.history_file import Recorder
from loadtest.drills import record
from loadtest.evidence.events import CheckFailed, Overloaded, Stopped
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Limit
from loadtest.reports.build import build
from tests.loadtest.drills.test_overload_drills import COPED
from tests.loadtest.sample_drill import DRILL, add_events, seal, write_sample_drill
from tests.loadtest.timed_history import FULL_OF_OTHERS, QUIET

STRICT = replace(DRILL.thresholds, longest_gap_ms=100.0)
LATE = CheckFailed("throughput did not reach 300 requests/s", timed_out=True, at_ms=15_000.0)


@pytest.fixture
def judge(tmp_path):
    def judge(machine, *events, thresholds=DRILL.thresholds, evidence_format=5, until_s=22):
        folder = write_sample_drill(tmp_path / "drill")
        add_events(folder, *events)
        with Recorder(folder / "history-machine.ndjson") as history:
            for second in range(22):
                sample = machine if second <= until_s else QUIET
                history.write(replace(sample, at_ms=1000.0 * second))
        return record.evaluate_folder(folder, thresholds, evidence_format)

    return judge


def test_missed_downtime_fails_on_a_quiet_machine(judge):
    verdict = judge(QUIET, thresholds=STRICT)
    assert (verdict.ruling, verdict.limited_by, verdict.reason) == (Ruling.FAIL, None, "")


def test_missed_downtime_is_inconclusive_on_a_crowded_machine_and_says_why(judge):
    verdict = judge(FULL_OF_OTHERS, thresholds=STRICT)
    assert (verdict.ruling, verdict.limited_by) == (Ruling.INCONCLUSIVE, Limit.MACHINE)
    assert "other programs" in verdict.reason
    assert "downtime" in verdict.reason
    assert not any(row.good is False for row in verdict.rows)


def test_report_of_an_excused_drill_has_the_reason(judge, tmp_path):
    verdict = judge(FULL_OF_OTHERS, thresholds=STRICT)
    seal(tmp_path / "drill", replace(DRILL, thresholds=STRICT))
    assert build(record.read(tmp_path / "drill")).reason == verdict.reason


def test_drill_that_meets_its_thresholds_passes_on_a_crowded_machine(judge):
    assert judge(FULL_OF_OTHERS).ruling is Ruling.PASS


@pytest.mark.parametrize(
    ("machine", "event", "ruling"),
    [
        (QUIET, LATE, Ruling.FAIL),
        (FULL_OF_OTHERS, LATE, Ruling.INCONCLUSIVE),
        (FULL_OF_OTHERS, replace(LATE, timed_out=False), Ruling.FAIL),
    ],
)
def test_crowded_machine_excuses_only_a_step_that_timed_out(judge, machine, event, ruling):
    assert judge(machine, event).ruling is ruling


def test_crowding_before_the_last_steady_state_does_not_excuse_a_step(judge):
    assert judge(FULL_OF_OTHERS, LATE, until_s=13).ruling is Ruling.FAIL


def test_generator_that_was_late_before_the_first_steady_state_excuses_nothing(tmp_path):
    """Fitting the load to the machine overloads the generator on purpose."""
    folder = write_sample_drill(tmp_path / "drill")
    for path in folder.glob("history-*.ndjson"):
        lines = list(history_file._lines(path))
        path.unlink()
        with Recorder(path) as history:
            for line in lines:
                is_early = 0 <= getattr(line, "intended_ms", -1) < 2000
                history.write(replace(line, intended_ms=-5000.0) if is_early else line)
    verdict = record.evaluate_folder(folder, replace(DRILL.thresholds, resumed_ms=1.0))
    assert verdict.ruling is Ruling.FAIL


def test_good_overload_does_not_excuse_a_bad_one(judge):
    bad = dataclasses.replace(COPED, leader_changes=1)
    events = (Overloaded(each, at_ms=15_000.0) for each in (COPED, bad))
    thresholds = replace(DRILL.thresholds, leader_changes=0)
    assert judge(QUIET, *events, thresholds=thresholds).ruling is Ruling.FAIL


def test_crowded_machine_does_not_excuse_the_wrong_leader(judge):
    verdict = judge(FULL_OF_OTHERS, thresholds=replace(STRICT, new_leader=False))
    assert verdict.ruling is Ruling.FAIL
    assert [row.what for row in verdict.rows if row.good is False] == ["leader and epoch"]


def test_earlier_evidence_keeps_its_verdict(judge):
    assert judge(FULL_OF_OTHERS, thresholds=STRICT, evidence_format=4).ruling is Ruling.FAIL


def test_aborted_drill_marks_no_row_as_failed_and_says_why(judge):
    verdict = judge(QUIET, Stopped("no such node", at_ms=15_000.0), thresholds=STRICT)
    assert (verdict.ruling, verdict.reason) == (Ruling.INCONCLUSIVE, "no such node")
    assert not any(row.good is False for row in verdict.rows)
