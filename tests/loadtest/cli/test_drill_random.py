"""`kessai drill random` saves its drill before the run, and a blind run hides it until the end."""

import json
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from loadtest.cli import drill_execution, drill_random
from loadtest.cli.drill import drill as group
from loadtest.drills import record
from loadtest.drills.drill import load
from loadtest.drills.faults import Fault
from loadtest.drills.runner import DrillResult, run_drill
from loadtest.drills.steps import describe_step
from loadtest.mutants import catalogue
from loadtest.mutants.trials import mutant_command
from loadtest.reports.live import RecordingFinder
from loadtest.runs.progress import CurrentStep, ProgressReporter


def kessai(*arguments):
    return CliRunner().invoke(group, [str(each) for each in arguments])


@pytest.fixture
def state(tmp_path, monkeypatch):
    for module in (drill_execution, drill_random):
        monkeypatch.setattr(module, "STATE", tmp_path)
    monkeypatch.setattr(drill_random, "CLUSTERS", tmp_path / "clusters")
    return tmp_path


class RecordingRunner:
    """Replaces `run_drill`: reports every step, and records what a trainee could see meanwhile."""

    def __init__(self, state: Path, verdict) -> None:
        self.state, self.verdict = state, verdict
        self.error: BaseException | None = None
        self.shown: list[str] = []

    def __call__(self, drill, topology, root, options, reporter) -> DrillResult:
        self.drill, self.saved = drill, [load(each) for each in self.state.glob("game-days/*")]
        folder = options.evidence / f"20260101-000000-{drill.name}"
        folder.mkdir(parents=True)
        root.mkdir(parents=True)
        record.begin(folder, drill, topology)
        for number, step in enumerate(drill.steps, start=1):
            reporter.on_step(CurrentStep(describe_step(step), number, len(drill.steps)))
            reporter.log(f"-- {describe_step(step)}")
        self.visible = " ".join([*self.shown, *(path.name for path in self.state.rglob("*"))])
        self.live = RecordingFinder(self.state / "evidence").look()
        if self.error:
            raise self.error
        return DrillResult(self.verdict, folder)

    @property
    def faults(self) -> list[str]:
        return [describe_step(step) for step in self.drill.steps if isinstance(step, Fault)]


@pytest.fixture
def runner(state, drill_evidence, monkeypatch):
    fake = RecordingRunner(state, record.read_verdict(drill_evidence))

    class Display:
        def __init__(self, console):
            pass

        def __enter__(self):
            show = fake.shown.append
            return ProgressReporter(show, on_step=lambda step: show(step.description))

        def __exit__(self, *problem):
            return None

    monkeypatch.setattr(drill_execution, "run_drill", fake)
    monkeypatch.setattr(drill_execution, "progress_display", Display)
    return fake


def test_game_day_is_saved_before_it_runs_and_shows_its_faults(runner):
    done = kessai("random", "--seed", 5, "--duration", "30s", "--json")
    assert done.exit_code == 0, done.output
    document = json.loads(done.stdout)
    assert (document["seed"], document["ruling"]) == (5, "pass")
    assert runner.saved == [runner.drill] == [load(Path(document["file"]))]
    assert all(fault in runner.visible for fault in runner.faults)
    assert runner.live


@pytest.mark.parametrize(
    ("error", "status"), [(None, 0), (KeyboardInterrupt(), 130), (OSError(), 3)]
)
def test_blind_game_day_reveals_its_faults_only_at_the_end(runner, state, error, status):
    runner.error = error
    done = kessai("random", "--seed", 5, "--duration", "30s", "--blind")
    assert done.exit_code == status, done.output
    assert runner.faults
    for fault in runner.faults:
        assert fault.split()[0] not in runner.visible + done.output.partition("metric")[0]
        assert any(fault in message for message in runner.shown)
    assert runner.live == ()
    (evidence,) = (state / "evidence").iterdir()
    assert record.read_drill(evidence) == runner.drill
    assert error or str(evidence) in done.output
    assert not any((state / "clusters").iterdir())


def test_dry_run_saves_the_drill_but_never_replaces_another_file(state):
    out = state / "day.toml"
    save = partial(kessai, "random", "--dry-run", "--on", "netns", "--out", out, "--seed")
    assert save(1).exit_code == save(1).exit_code == 0
    first = load(out)
    refused = save(2)
    assert (refused.exit_code, load(out)) == (3, first)
    assert "day.toml" in refused.output


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["--blind", "--watch"], "--watch"),
        (["--duration", "0"], "--duration"),
        (["--out", "day.txt"], "day.txt"),
        (["--confirm", "renewed"], "--on ssh"),
        (["--on", "ssh"], "--topology"),
        (["--on", "ssh", "-t", "renewed-3node"], "[[hosts]]"),
        (["--on", "ssh", "-t", "renewed-3node", "--hold", "5m"], "--repair-after"),
        (["-t", "absent.toml"], "absent.toml"),
    ],
)
def test_game_day_with_bad_options_is_not_run(state, arguments, named):
    done = kessai("random", *arguments)
    assert done.exit_code == 3
    assert named in done.output


@pytest.mark.soak
def test_game_day_against_a_mutant_fails_and_its_saved_file_fails_again(state, monkeypatch):
    mutant = catalogue.find("replay-applied-twice")
    mutated = partial(run_drill, command=mutant_command(mutant))
    monkeypatch.setattr(drill_execution, "run_drill", mutated)
    out, options = state / "day.toml", ("--seed", 1, "--rate", 20, "--json")
    for command in (
        ("random", "-t", "one-site-3node", "--duration", 25, "--out", out),
        ("run", out),
    ):
        done = kessai(*command, *options)
        assert done.exit_code == 1, done.output
        (run,) = json.loads(done.stdout)["runs"]
        assert mutant.checker in {f["checker"] for f in run["findings"] if f["verdict"] == "fail"}
