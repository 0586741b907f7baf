"""`kessai drill random` saves its drill before the run, and a blind run hides it until the end."""

import json
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from deploy.state import PROJECT
from loadtest.cli.drill import execution
from loadtest.cli.drill import game_day as drill_random
from loadtest.cli.drill.commands import drill as group
from loadtest.drills.definition.drill import load
from loadtest.drills.faults import Fault
from loadtest.drills.faults.network import CutOff
from loadtest.drills.runner import DrillResult
from loadtest.drills.steps.base import describe_step
from loadtest.drills.steps.service import Services
from loadtest.drills.verdict import record
from loadtest.reports.live import RecordingFinder
from loadtest.runs.progress import CurrentStep, ProgressReporter
from loadtest.verification.mutants import catalogue
from tests.loadtest.drills.test_game_day import TOPOLOGIES, game_day, rounds_of


def kessai(*arguments):
    return CliRunner().invoke(group, [str(each) for each in arguments])


@pytest.fixture
def state(tmp_path, monkeypatch):
    for module in (execution, drill_random):
        monkeypatch.setattr(module, "STATE", tmp_path)
    monkeypatch.setattr(execution, "CLUSTERS", tmp_path / "clusters")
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
        root.mkdir(parents=True, exist_ok=True)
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

    monkeypatch.setattr(execution, "run_drill", fake)
    monkeypatch.setattr(execution, "progress_display", Display)
    return fake


def test_game_day_is_saved_before_it_runs_and_shows_its_faults(runner):
    """`kessai drill random` saves its generated drill first, and shows faults as it runs."""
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
    """`kessai drill random --blind` hides which faults it injects until the drill has ended."""
    runner.error = error
    done = kessai("random", "--seed", 5, "--duration", "30s", "--blind")
    assert done.exit_code == status, done.output
    assert runner.faults
    for fault in runner.faults:
        printed = runner.visible + done.output.partition("PASS")[0]
        assert not re.search(rf"\b{fault.split()[0]}\b", printed)
        assert any(fault in message for message in runner.shown)
    assert runner.live == ()
    (evidence,) = (state / "evidence").iterdir()
    assert record.read_drill(evidence) == runner.drill
    assert error or str(evidence) in done.output
    assert not any((state / "clusters").iterdir())
    assert not any((state / "runs").iterdir())


def test_dry_run_saves_the_drill_but_never_replaces_another_file(state):
    """`kessai drill random --dry-run` saves its drill, but will not overwrite a different drill."""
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
    """`kessai drill random` with an invalid option exits 3 and names the problem."""
    done = kessai("random", *arguments)
    assert done.exit_code == 3
    assert named in done.output


MUTANT = catalogue.find("answers-before-quorum")

# A process of its own, because the command restarts itself in a network namespace.
KESSAI_DRILL_WITH_MUTANT = f"""
import sys
from functools import partial
from pathlib import Path
from loadtest.cli.drill import commands as drill
from loadtest.cli.drill import execution
from loadtest.verification.mutants import catalogue, trials

command = trials.mutant_command(catalogue.find({MUTANT.name!r}))
execution.run_drill = partial(execution.run_drill, command=command)
execution.STATE = Path(sys.argv[1])
drill.drill(sys.argv[2:])
"""


def partitions_the_leader(seed: int) -> bool:
    drill = game_day(TOPOLOGIES["one-site-3node"], seed, duration_s=1)
    is_held = any(isinstance(step, Services) for step in drill.steps)
    return is_held and rounds_of(drill)[0][0] in (
        CutOff("leader", "peers", "both"),
        CutOff("leader", "peers", "to"),
    )


@pytest.mark.soak
def test_game_day_against_a_mutant_fails_and_its_saved_file_fails_again(tmp_path):
    """A random drill catches a deliberately injected bug, and so does a rerun of its saved file."""
    seed, saved = next(filter(partitions_the_leader, range(1000))), tmp_path / "day.toml"
    generate = ("random", "--on=netns", "-t", "one-site-3node", "--duration=1", f"--out={saved}")
    for command in (generate, ("run", saved)):
        arguments = [tmp_path, *command, f"--seed={seed}", "--rate=30", "--json"]
        done = subprocess.run(
            [sys.executable, "-c", KESSAI_DRILL_WITH_MUTANT, *arguments],
            cwd=PROJECT,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 1, done.stderr
        (run,) = json.loads(done.stdout)["runs"]
        failed = {each["checker"] for each in run["findings"] if each["verdict"] == "fail"}
        assert MUTANT.checker in failed, done.stderr
