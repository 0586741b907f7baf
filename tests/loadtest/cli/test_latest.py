"""`latest` names the run that it selects, and warns about newer ones."""

import shutil

import pytest

from loadtest.cli import report
from loadtest.client.history import Mark
from loadtest.client.history_file import Recorder
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.record import seal_load_test
from loadtest.gate.unfinished import HISTORY
from tests.compatibility.command_line import kessai
from tests.loadtest.gate.test_gate import MANIFEST, STEADY, WORKLOAD

DRILL, NEWER = "20300101-000000-demo", "20300102-000000-ABC"


@pytest.fixture
def state(drill_evidence, tmp_path, monkeypatch):
    monkeypatch.setattr(report, "STATE", tmp_path)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "evidence").mkdir()
    shutil.copytree(drill_evidence, tmp_path / "evidence" / DRILL)
    return tmp_path


@pytest.mark.parametrize("command", ["report", "verify"])
def test_latest_argument_prints_a_warning_only_if_a_newer_run_is_skipped(state, command):
    """`latest` as a run name warns if it passes over a newer run that it cannot use."""
    result = kessai(command, "latest")
    assert (DRILL in result.stdout, result.stderr) == (True, "")

    newer = state / "load" / NEWER
    newer.mkdir(parents=True)
    assert f"{NEWER} (still running" in kessai(command, "latest").stderr


@pytest.fixture
def failed_load_test(state):
    folder = state / "load" / NEWER
    folder.mkdir(parents=True)
    with Recorder(folder / HISTORY) as history:
        history.write(Mark("load began", 0))
        history.write(Mark("arrivals stopped", 1000))
    criteria = Criteria(WORKLOAD, STEADY, Thresholds(), verify=False)
    seal_load_test(folder, criteria, evaluate_folder(folder, criteria), MANIFEST)


def test_report_of_latest_shows_a_failed_load_test_instead_of_an_older_pass(failed_load_test):
    """`kessai report latest` shows the newest run even if it failed."""
    assert NEWER in kessai("report", "latest").stdout


def test_verify_of_latest_takes_a_failed_load_test_without_ledgers(failed_load_test):
    result = kessai("verify", "latest")
    assert (result.exit_code, result.stderr) == (0, "")
    assert f"{NEWER}: the verdict was fail" in result.stdout


def test_multi_run_report_warns_when_latest_skips_a_newer_load_test(failed_load_test):
    """`kessai report RUN latest` warns if `latest` passes over a newer run that is a load test."""
    result = kessai("report", DRILL, "latest")
    assert result.exit_code == 0
    assert f"{NEWER} (a load test" in result.stderr
