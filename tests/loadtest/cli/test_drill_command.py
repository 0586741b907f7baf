"""The text output, JSON output and exit codes of `kessai drill`, with a fake runner."""

import dataclasses
import io
import json
import re
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from xml.etree import ElementTree

import msgspec
import pytest
from click.testing import CliRunner, Result
from rich.console import Console

from deploy.clusters import ClusterError
from kessai import main
from loadtest.checkers import Finding, Verdict
from loadtest.cli.drill import batch, execution
from loadtest.cli.drill.execution import progress_display
from loadtest.cli.output import show_markdown
from loadtest.drills.definition.drill import STEPS, find, load
from loadtest.drills.faults import FAULTS
from loadtest.drills.faults.process import Kill
from loadtest.drills.runner import DrillResult, RunOptions
from loadtest.drills.steps.load import MeasureCapacity
from loadtest.drills.verdict import record
from loadtest.drills.verdict.result import Row, RunResult, RunSummary
from loadtest.evidence.events import CutoverStepDone, EventLog
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Usage
from loadtest.load.generator import GeneratorFailed
from loadtest.load.plan import Progress
from loadtest.reports.markdown import escape_markdown, markdown
from loadtest.runs.progress import CurrentStep, ProgressReporter
from tests.loadtest.load.test_traffic_files import EXAMPLES

TABLE, REPLAY = f"--rate-table={EXAMPLES}/rates.csv", f"--replay={EXAMPLES}/sales.csv"
SECOND = Progress(3.0, 59.0, 8.0, 31.0, 170, 1, 4)


def kessai(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["drill", *arguments], catch_exceptions=False)


# --- a drill of one's own -------------------------------------------------------------------------


def test_drill_steps_command_describes_every_step_and_fault() -> None:
    output = kessai("steps").output
    for do in (*STEPS, *FAULTS):
        assert re.search(rf"^  {do}\b.*\n      \S", output, re.MULTILINE), do
    assert "  kill: target, also = []\n" in output
    assert "Targets\n\n  Nodes: leader" in output


def test_drill_show_prints_a_file_that_loads_as_the_same_drill(tmp_path: Path) -> None:
    path = tmp_path / "copy.toml"
    path.write_text(kessai("show", "leader-crash").output)
    original = find("leader-crash")
    assert not load(path).is_built_in
    assert msgspec.structs.replace(load(path), name=original.name, is_built_in=True) == original
    assert kessai("show", "tea-break").exit_code == 1


# --- playing --------------------------------------------------------------------------------------


class FakeDrillRunner:
    """Replaces `run_drill`: calls `before_verdict`, then returns the next of `rulings`."""

    def __init__(self, folder: Path, sealed: RunResult, rulings: list[Ruling]) -> None:
        self.folder = folder
        self.sealed = sealed
        self.rulings = rulings
        self.row = "what"
        self.seeds: list[int] = []
        self.before_verdict: Callable[[], None] = lambda: None

    def __call__(
        self, drill: Any, topology: Any, root: Path, options: RunOptions, reporter: ProgressReporter
    ) -> DrillResult:
        self.traffic, self.load = options.traffic, drill.load
        self.steps, self.base_rate = drill.steps, drill.base_rate
        self.seeds.append(options.seed)
        reporter.log("-- kill a1 (leader)")
        reporter.progress(SECOND)
        self.before_verdict()
        ruling = self.rulings.pop(0)
        rows = (Row(self.row, "何", "3 ms"),)
        verdict = RunResult(ruling, rows, self.sealed.findings, self.sealed.figures)
        return DrillResult(verdict, self.folder)


@pytest.fixture
def fake_runner(drill_evidence, tmp_path, monkeypatch) -> FakeDrillRunner:
    folder = shutil.copytree(drill_evidence, tmp_path / "evidence")
    runner = FakeDrillRunner(folder, record.read_verdict(folder), [Ruling.PASS])
    monkeypatch.setattr(execution, "run_drill", runner)
    return runner


def test_drill_text_output_has_events_and_verdict_but_no_per_second_progress(
    fake_runner: FakeDrillRunner,
) -> None:
    done = kessai("run", "leader-crash")
    assert done.exit_code == 0
    assert "-- kill a1 (leader)" in done.output
    assert "PASS" in done.output
    assert done.output.count("何") == done.output.count("合格") == 0
    assert "59/s" not in done.output


@pytest.fixture
def sample_run(drill_evidence, monkeypatch):
    """Replay the sample drill's events. Return a function that replaces parts of its verdict."""
    changes = {}

    def run(drill, topology, root, options, reporter):
        log = EventLog(say=reporter.log, say_detail=reporter.detail)
        for event in record.read_events(drill_evidence):
            log.add(event)
        verdict = dataclasses.replace(record.read_verdict(drill_evidence), **changes)
        return DrillResult(verdict, drill_evidence)

    monkeypatch.setattr(execution, "run_drill", run)
    return changes.update


def test_demo_ends_with_its_figures_the_next_command_and_a_conclusion(sample_run):
    output = CliRunner().invoke(main, ["demo"]).output
    assert len(output.splitlines()) <= 25 - 5  # the sample has no messages of a real cluster
    progress, conclusion = output.split("\nPASS ")
    assert "-- kill a1" in progress
    assert re.match(r" The longest downtime was 1\.\d\d s", conclusion)
    assert re.search(r"^  lost payments \(RPO\) +0$", progress, re.MULTILINE)
    *_, command, outage = progress.splitlines()
    assert command.endswith("kessai report latest")
    assert "a2 took over from a1" in outage


@pytest.mark.parametrize("ruling", Ruling)
@pytest.mark.parametrize("command", ["demo", "drill run leader-crash --verbose"])
def test_only_the_last_line_starts_with_the_verdict(sample_run, drill_evidence, command, ruling):
    sample_run(ruling=ruling, reason="two\nlines", course=RunSummary(broken="two\nlines"))
    *others, last = CliRunner().invoke(main, command.split()).stdout.splitlines()
    assert last.startswith(f"{ruling.name}  ")
    assert last.endswith(f"  evidence: {drill_evidence}")
    assert f"Evidence: {drill_evidence}" in others
    assert not any(line.startswith(tuple(Ruling.__members__)) for line in others)


@pytest.mark.parametrize("words", ["in-sync set", "payment throughput", "Slowest", "stale_read"])
def test_details_of_a_passing_drill_need_verbose(sample_run, words):
    assert words not in kessai("run", "leader-crash").output
    assert words in kessai("run", "leader-crash", "--verbose").output


LOST = Finding("lost_approval", "Is it there?", Verdict.FAIL, 9, problems=("T1.7 is missing",))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"rows": (Row("refused", "", "9", "<= 1%", False),)}, "refused: 9 (threshold <= 1%)"),
        ({"findings": (LOST,)}, "T1.7 is missing"),
        ({"course": RunSummary(broken="a1 never rejoined")}, "a1 never rejoined"),
        ({"course": RunSummary(broken="x", unplayed="no such node")}, "no such node"),
        ({"ruling": Ruling.INCONCLUSIVE, "reason": "[other] programs"}, "[other] programs"),
    ],
)
def test_drill_that_does_not_pass_says_why_without_verbose(sample_run, changes, reason):
    sample_run({"ruling": Ruling.FAIL} | changes)
    assert reason in kessai("run", "leader-crash").output


def test_passing_drill_says_what_was_not_checked_and_that_the_machine_was_busy(sample_run):
    finding = Finding("divergence", "Equal?", Verdict.PASS, 9, notes=("b1: not compared",))
    sample_run(findings=(finding,), usage=Usage(0.1, 90.0, 2, 1.0, 0.7, None, {}))
    output = kessai("run", "leader-crash").output
    assert "b1: not compared" in output
    assert "other programs: 70%" in output


def test_drill_check_says_that_a_file_is_valid_outside_its_json():
    done = kessai("check", "leader-crash")
    assert json.loads(done.stdout)["name"] == "leader-crash"
    assert "is valid" in done.stderr


def test_drill_json_output_is_a_single_document_with_events_on_stderr(
    fake_runner: FakeDrillRunner,
) -> None:
    done = kessai("run", "leader-crash", "--json")
    assert done.exit_code == 0
    document = json.loads(done.stdout)
    assert (document["drill"], document["ruling"]) == ("leader-crash", "pass")
    (run,) = document["runs"]
    assert run["rows"] == [
        {"what": "what", "what_ja": "何", "value": "3 ms", "limit": "", "good": None}
        | {"metric": None, "is_main": False}
    ]
    assert {finding["verdict"] for finding in run["findings"]} == {"pass"}
    assert run["figures"]["longest_gap_ms"] > 0
    assert run["evidence"] == str(fake_runner.folder)
    assert "-- kill a1 (leader)" in done.stderr


def test_repeated_drills_use_consecutive_seeds_and_report_the_worst_verdict(
    fake_runner: FakeDrillRunner,
) -> None:
    fake_runner.rulings = [Ruling.PASS, Ruling.FAIL, Ruling.INCONCLUSIVE]
    done = kessai("run", "leader-crash", "--repeat", "3", "--seed", "7", "--json")
    assert done.exit_code == 1
    document = json.loads(done.stdout)
    assert document["ruling"] == "fail"
    assert [run["ruling"] for run in document["runs"]] == ["pass", "fail", "inconclusive"]
    assert fake_runner.seeds == [7, 8, 9]
    assert "1 of 3 passed" in done.stderr


@pytest.mark.parametrize(
    ("problem", "status", "words"),
    [
        (ClusterError("a1 does not start"), 3, "a1 does not start"),
        (GeneratorFailed("locust ended early"), 3, "locust ended early"),
        (KeyboardInterrupt(), 130, "interrupted; healed and stopped"),
    ],
)
def test_drill_that_did_not_run_exits_with_an_error_instead_of_a_verdict(
    fake_runner: FakeDrillRunner, problem: BaseException, status: int, words: str
) -> None:
    def fail() -> None:
        raise problem

    fake_runner.before_verdict = fail
    done = kessai("run", "leader-crash", "--json")
    assert done.exit_code == json.loads(done.stdout)["error"]["exit_code"] == status
    assert words in done.stderr


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("tea-break",), "unknown drill 'tea-break'"),
        (("leader-crash", "--topology", "moon"), "moon"),
        (("leader-crash", "tea-break"), "unknown drill"),
        (("leader-crash", "--rate", "0"), "--rate"),
        (("demo", "--fault-at=5"), "needs --replay"),
        (("demo", REPLAY, "--rate=5"), "cannot be used with --replay"),
        (("demo", REPLAY, "--fault-at=1m"), "too soon for a fault"),
        (("burst-at-failover", TABLE), "controls the load"),
    ],
)
def test_drill_usage_error_exits_3_to_differ_from_a_verdict(
    arguments: tuple[str, ...], words: str
) -> None:
    done = kessai("run", *arguments)
    assert done.exit_code == 3
    assert words in done.output


@pytest.mark.parametrize("terminal", [True, False])
def test_live_status_line_is_shown_only_on_a_tty(terminal: bool) -> None:
    written = io.StringIO()
    console = Console(file=written, force_terminal=terminal, width=120, color_system=None)
    with progress_display(console) as reporter:
        reporter.log("-- kill a1 (leader)")
        reporter.on_step(CurrentStep("hold for_s 4", 3, 9))
        reporter.progress(SECOND)
        reporter.log("-- a1 is gone")
    assert "-- kill a1 (leader)\n" in written.getvalue()
    for words in ("3/9 hold for_s 4", "59/s  p99 31 ms"):
        assert (words in written.getvalue()) is terminal


@pytest.mark.parametrize(("options", "rate"), [((), 50), (("--rate", "5,000"), 5000)])
def test_drill_runs_at_a_light_rate_unless_the_user_sets_one(fake_runner, options, rate):
    assert kessai("run", "leader-crash", *options).exit_code == 0
    assert fake_runner.load.rate == rate


@pytest.mark.soak(ci=True)
def test_capacity_command_does_not_require_the_load_to_reach_the_peak_rate(fake_runner, tmp_path):
    """`kessai capacity --peak` does not make the peak a request rate that its drill must reach."""
    CliRunner().invoke(main, ["capacity", "--peak", "9000", "--out", str(tmp_path / "c.html")])
    assert (fake_runner.load.rate, fake_runner.base_rate) == (9000, 50)


@pytest.mark.parametrize(("topology", "states"), [("one-site-3node", 2), ("renewed-3node", 3)])
def test_capacity_command_tests_site_loss_only_with_two_sites(
    fake_runner, tmp_path, topology, states
):
    CliRunner().invoke(main, ["capacity", "--topology", topology, "--out", f"{tmp_path}/c.html"])
    assert sum(isinstance(each, MeasureCapacity) for each in fake_runner.steps) == states
    assert (Kill("active-site") in fake_runner.steps) == (states == 3)


def test_drill_output_prints_markup_in_user_text_literally(fake_runner, tmp_path):
    file = tmp_path / "own.toml"
    file.write_text('title = "[/b] :smile:"\nmethod = [{ do = "kill", target = "leader" }]')
    fake_runner.row = "[/s] :cat:"
    fake_runner.folder = fake_runner.folder.rename(tmp_path / "訓練 [draft] :dog:")
    output = kessai("run", str(file), "--verbose").output
    for text in ("[/b] :smile:", fake_runner.row, str(fake_runner.folder)):
        assert text in output


def test_users_text_is_escaped_in_markdown_output(capsys):
    title = r"*a* <b> [c](d) `e` f|g &amp; \_ :smile:"
    show_markdown(markdown(["drill"], [[escape_markdown(title)]]))
    assert title in capsys.readouterr().out


@pytest.mark.parametrize("arguments", [("report", "latest"), ("capacity",), ("compare",)])
@pytest.mark.parametrize(
    ("out", "error"), [("r.json", "r.html"), ("file/r.html", "cannot write"), (".", "a directory")]
)
def test_an_unusable_report_path_is_rejected_before_anything_runs(arguments, out, error, tmp_path):
    (tmp_path / "file").touch()
    done = CliRunner().invoke(main, [*arguments, "--out", str(tmp_path / out)])
    assert done.exit_code in (2, 3)
    assert error in done.output


@pytest.mark.parametrize(
    ("ruling", "status", "tag"),
    [
        (Ruling.PASS, 0, "system-out"),
        (Ruling.FAIL, 1, "failure"),
        (Ruling.INCONCLUSIVE, 2, "error"),
        (None, 3, "error"),
    ],
)
def test_drill_batch_exits_with_the_worst_status_and_writes_junit(
    fake_runner, tmp_path, monkeypatch, ruling, status, tag
):
    fake_runner.rulings, fake_runner.row = [Ruling.PASS, ruling], "<a> & \x1b"
    for name in ("leader-crash", "demo") if ruling else ("leader-crash",):
        (tmp_path / name).write_text(kessai("run", name, "--json").stdout)
    monkeypatch.chdir(tmp_path)
    replay = "import sys; print(open(sys.argv[-1]).read())"
    monkeypatch.setattr(batch, "COMMAND", (sys.executable, "-c", replay))
    done = kessai("run", "demo", "leader-crash", "--junit", "junit.xml", "--json")
    assert done.exit_code == status
    assert [each["ruling"] for each in json.loads(done.stdout)["drills"]] == [
        ruling or "not-run",
        "pass",
    ]
    root = ElementTree.parse("junit.xml").getroot()
    assert [case[0].tag for case in root.iter("testcase")] == [tag, "system-out"]
    assert int(root.get("failures")) + int(root.get("errors")) == bool(status)


def test_an_interrupted_batch_reports_the_remaining_drills_as_errors(tmp_path, monkeypatch):
    monkeypatch.setattr(batch, "_run_child", Mock(side_effect=KeyboardInterrupt))
    names = ("demo", "leader-crash", "site-loss")
    assert kessai("run", *names, "--junit", str(tmp_path / "j.xml")).exit_code == 130
    errors = ElementTree.parse(tmp_path / "j.xml").getroot().get("errors")
    assert int(errors) == len(names)


@pytest.mark.parametrize("arguments", [("tea-break",), ("demo", "--rate=x"), ("demo", "--mix=no")])
def test_a_drill_that_cannot_start_replaces_an_earlier_junit_result(tmp_path, arguments):
    (tmp_path / "j.xml").write_text('<testsuites name="kessai" errors="0"/>')
    assert kessai("run", *arguments, "--junit", str(tmp_path / "j.xml")).exit_code == 3
    assert ElementTree.parse(tmp_path / "j.xml").getroot().get("errors") == "1"


@pytest.fixture
def child(monkeypatch):
    passing = Mock(return_value={"ruling": "pass"})
    monkeypatch.setattr(batch, "_run_child", passing)
    return passing


@pytest.mark.soak
def test_run_all_skips_drills_that_the_topology_or_traffic_cannot_support(child):
    done = kessai("run", "--all", "--topology", "one-site-3node", TABLE)
    assert done.exit_code == 0
    assert "leader-crash" in [call.args[0][-1] for call in child.mock_calls]
    for name in ("postgres-patroni-crash", "standby-node-loss", "burst-at-failover"):
        assert f"skipping {name}: " in done.stderr


@pytest.mark.parametrize(
    ("options", "peak", "fault_at_s"),
    [
        ((TABLE, "--speed=60", "--rate=500"), 500, 60),
        ((TABLE, "--fault-at=2m"), 120, 120),
        ((REPLAY, "--speed=0.6"), 1, 2),
    ],
)
def test_drill_batch_passes_its_traffic_options_to_each_drill(
    fake_runner, child, options, peak, fault_at_s
):
    kessai("run", "demo", "leader-crash", *options)
    assert kessai("run", *child.call_args.args[0]).exit_code == 0
    assert (fake_runner.traffic.file.peak_rate, fake_runner.traffic.fault_at_s) == (
        peak,
        fault_at_s,
    )
    assert fake_runner.load.rate == 20


def test_drill_batch_passes_verbose_to_each_drill(child):
    kessai("run", "demo", "leader-crash", "--verbose")
    assert "--verbose" in child.call_args.args[0]


def test_drills_and_capacity_apply_mapping_rules_to_each_table(fake_runner, child, tmp_path):
    rates, sales, own = tmp_path / "rates.csv", tmp_path / "sales.csv", tmp_path / "own.toml"
    rates.write_text("time,count\n10:00,600\n10:01,1200")
    sales.write_text("time,paid\n0,500\n9,500")
    rules = ["rate-table:column.rate=count", "rate-table:unit.rate=/min", "mix:column.amount=paid"]
    options = [f"--rate-table={rates}", f"--mix={sales}", *(f"--map={each}" for each in rules)]
    kessai("run", "demo", "leader-crash", *options)
    assert kessai("run", *child.call_args.args[0]).exit_code == 0
    assert fake_runner.traffic.file.peak_rate == 20
    assert [each.amount for each in fake_runner.load.mix.payments] == [500]

    options = [f"--replay={sales}", "--map=column.amount=paid", f"--out={tmp_path}/c.html"]
    CliRunner().invoke(main, ["capacity", *options])
    assert fake_runner.load.rate == 1

    own.write_text(
        'title = "t"\nload = { mix = "sales.csv", map = "column.amount=paid" }\n'
        'steps = [{ do = "steady", for_s = 5 }]'
    )
    assert load(own).load.mix == fake_runner.load.mix


@pytest.mark.parametrize(
    ("options", "peak", "mixed"), [((TABLE,), 120, False), ((REPLAY, "--speed=10"), 5, True)]
)
def test_capacity_command_takes_its_peak_rate_from_a_traffic_file(
    fake_runner, tmp_path, options, peak, mixed
):
    CliRunner().invoke(main, ["capacity", *options, "--out", str(tmp_path / "c.html")])
    assert (fake_runner.load.rate, bool(fake_runner.load.mix)) == (peak, mixed)


@pytest.mark.parametrize(("ruling", "failures"), [(Ruling.PASS, 0), (Ruling.FAIL, 1)])
def test_cutover_rehearsal_uses_a_replay_file_and_writes_its_verdict_as_junit(
    fake_runner, tmp_path, monkeypatch, ruling, failures
):
    """`kessai cutover rehearse` replays a sales file, and reports pass or fail in a JUnit file."""
    monkeypatch.setattr("loadtest.cli.cutover.REHEARSED", tmp_path / "rehearsed.json")
    steps = [CutoverStepDone("back", 1), CutoverStepDone("verify", 1)]
    monkeypatch.setattr("loadtest.drills.verdict.record.read_events", lambda folder: steps)
    fake_runner.rulings, junit = [ruling], tmp_path / "cutover.xml"
    options = ["--replay", str(EXAMPLES / "sales.csv"), "--junit", str(junit)]
    result = CliRunner().invoke(main, ["cutover", "rehearse", *options])
    assert result.exit_code == failures, result.output
    assert fake_runner.traffic.file.replay.rows
    assert f'tests="1" failures="{failures}" errors="0"' in junit.read_text()
    assert (tmp_path / "rehearsed.json").exists() is (ruling is Ruling.PASS)
