"""Drills that follow a replay or rate table."""

import tempfile

import pytest
from msgspec.structs import replace

from loadtest.client import history_file
from loadtest.client.history import Result, ResultRecord, gathered
from loadtest.client.request import Type
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.control import operators
from loadtest.drills.control.terminal_ids import FILE_TAG
from loadtest.drills.definition.drill import Drill, Load, Thresholds
from loadtest.drills.faults.process import Kill
from loadtest.drills.file_traffic import FileTraffic, check_traffic
from loadtest.drills.runner import RunOptions
from loadtest.drills.steps.load import Steady
from loadtest.drills.steps.renewal.expectations import compress
from loadtest.drills.steps.repair import Heal
from loadtest.drills.steps.replication import AwaitInSync
from loadtest.drills.verdict import record
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.events import Injected
from loadtest.evidence.metrics import measure
from loadtest.evidence.ruling import Ruling
from loadtest.load.replay.script import ReplayedTraffic, Script
from loadtest.load.timed_file import TimedFile
from loadtest.reports.build import build
from loadtest.runs.progress import ProgressReporter
from loadtest.runs.watch import DrillFailed, StepCheckFailed, WaitTimeout
from tests.deploy.small import topology
from tests.loadtest.drills.test_load_control import LimitedCluster
from tests.loadtest.load.test_load_results import queued


@pytest.mark.parametrize(
    ("rate", "fault_ms", "result", "error", "message"),
    [
        (5, 10_001, Result.OK, DrillFailed, "ended before the last fault"),
        (20, 5000, Result.OK, DrillFailed, "not reached: 110 of the file's 200"),
        (0, 5000, Result.OK, DrillFailed, "not reached"),
        (5, 5000, Result.UNKNOWN, DrillFailed, "not reached"),
        (5, 5000, Result.REFUSED, StepCheckFailed, "50 requests were not approved"),
        (5, 5000, Result.DECLINED, StepCheckFailed, "50 requests were not approved"),
    ],
)
def test_drill_cannot_pass_if_the_traffic_file_was_not_sent(rate, fault_ms, result, error, message):
    check_traffic(gathered(queued(10 * [5], 10)), [5000], Thresholds(), replay=True)
    lines = queued(10 * [rate], 10)
    lines = [replace(e, result=result) if isinstance(e, ResultRecord) else e for e in lines]
    with pytest.raises(DrillFailed, match=message) as raised:
        check_traffic(gathered(lines), [fault_ms], Thresholds(), replay=True)
    assert raised.type is error


def test_steady_state_is_not_reached_while_file_traffic_has_a_backlog():
    """A drill does not call the load steady while replayed traffic is behind schedule."""
    control = LimitedCluster(2000).control
    control.mark_added_load_lagging()
    with pytest.raises(WaitTimeout):
        control.await_steady(1)
    control.await_steady(5)


@pytest.mark.soak
def test_drill_kills_the_leader_during_a_replay(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / "in.csv").write_text("time,amount\n" + "".join(f"{n},5\n" for n in range(120)))
    traffic = FileTraffic(TimedFile.of_replay(tmp_path / "in.csv", speed=4), fault_at_s=3)
    steps = (Steady(0), Kill("leader"), Steady(0), Heal(), AwaitInSync())
    drill = traffic.adapt(Drill("t", "t", steps, load=Load(terminals=20), name="t"))
    options = RunOptions(1, tmp_path / "evidence", "test", traffic=traffic)
    done = run_drill(drill, topology(), tmp_path / "cluster", options, ProgressReporter(print))
    assert done.verdict.ruling is Ruling.PASS
    assert verify(done.folder).holds
    history = history_file.read([done.folder / "history-traffic.ndjson"])
    figures = measure(history)
    assert figures.approved == 120
    due_ms = sorted(round(each.intended_ms - figures.began_ms) for each in history.intents)
    assert due_ms == list(range(0, 30_000, 250))
    (kill,) = (each for each in record.read_events(done.folder) if isinstance(each, Injected))
    assert kill.at_ms - figures.began_ms > 2900
    assert not list(tmp_path.glob("kessai-drill-*"))
    (tmp_path / "in.csv").unlink()
    report = build(record.read(done.folder))
    assert report.latency_breakdown.slowest == done.verdict.latency_breakdown.slowest
    lines = {
        each.request.key: 2 + round((each.intended_ms - figures.began_ms) / 250)
        for each in history.intents
    }
    named = {each.key: each.row and each.row.line for each in report.latency_breakdown.slowest}
    assert named == {key: lines.get(key) for key in named}
    began_s = (figures.began_ms - done.verdict.figures.began_ms) / 1000
    assert report.latency_plot.file_clock.began_s == pytest.approx(began_s, abs=0.1)


def test_rehearsed_maintenance_windows_do_not_block_terminals_that_replay_traffic(tmp_path):
    """A rehearsal's service window exempts replayed terminals, but not other test traffic."""
    (tmp_path / "in.csv").write_text("time,amount,service\n0,5,E_MONEY\n")
    TimedFile.of_replay(tmp_path / "in.csv", 1, tmp_path / "script")
    terminal = ReplayedTraffic(
        Script(tmp_path / "script"), seed=1, number=0, tag=FILE_TAG, business_date=20261123
    )
    top_up, sale = terminal.next().request, terminal.next().request
    assert top_up.type is Type.TOP_UP
    cutover_window = operators._build_cutover_window()
    for window in (cutover_window, compress(cutover_window, 0, 1000)):
        assert top_up.terminal.startswith(window.passes)
        assert sale.terminal.startswith(window.passes)
