"""One short drill on a real cluster: real nodes, a real etcd, a real locust, a real SIGKILL."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

from deploy.local.processes import ProcessCluster
from deploy.state import PROJECT
from deploy.topology import Topology
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.definition.drill import Drill, Load, Thresholds
from loadtest.drills.faults import Fault
from loadtest.drills.faults.process import Kill, Pause
from loadtest.drills.runner import DrillResult, RunOptions
from loadtest.drills.steps.base import Step
from loadtest.drills.steps.load import Hold, MeasureCapacity, Rate, RollOver, Steady
from loadtest.drills.steps.repair import Heal, Operators
from loadtest.drills.steps.replication import AwaitInSync
from loadtest.drills.steps.service import Services
from loadtest.drills.verdict import record
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.ruling import Ruling
from loadtest.reports.build import build
from loadtest.reports.model import FailoverStage
from loadtest.runs.progress import ProgressReporter
from tests.deploy.small import topology


def run_short_drill(
    folder: Path,
    layout: Topology,
    log: Callable[[str], None],
    *steps: Step | Fault,
    **thresholds: Any,
) -> DrillResult:
    drill = Drill(
        title="t",
        title_ja="t",
        name="short",
        steps=steps,
        thresholds=Thresholds(**thresholds),
        load=Load(rate=60, terminals=20),
    )
    options = RunOptions(5, folder / "evidence", "test")
    reporter = ProgressReporter(log, lambda second: log(f"second {second.at_s:.0f}"))
    return run_drill(drill, layout, folder / "cluster", options, reporter)


@pytest.fixture(scope="module")
def leader_kill(tmp_path_factory: pytest.TempPathFactory) -> tuple[DrillResult, list[str]]:
    """The result and messages of a drill that kills the leader."""
    messages: list[str] = []
    steps = (
        Steady(1.0),
        Rate(2.0),
        RollOver(),
        Kill("leader"),
        Operators(),
        Rate(1.0),
        Hold(1.0),
        Services(required=False),
        Heal(),
        AwaitInSync(),
        Steady(1.0),
    )
    folder = tmp_path_factory.mktemp("drill")
    limits = {"failed": 0, "unserved": 0, "new_leader": True, "services": 7}
    return run_short_drill(folder, topology(), messages.append, *steps, **limits), messages


def test_leader_kill_drill_passes_and_reports_its_progress(
    leader_kill: tuple[DrillResult, list[str]],
) -> None:
    result, messages = leader_kill
    assert result.verdict.ruling is Ruling.PASS, (result.verdict, messages)
    figures = result.verdict.figures
    assert figures is not None
    assert figures.unserved == figures.unknown_at_end == 0
    for message in (
        *("-- kill", "second", "load changed to ", "-- 7 of 7 services available"),
        "-- replicas in sync: ",
    ):
        assert any(message in each for each in messages), message


def test_drill_report_derives_the_leader_change_from_events_and_node_logs(
    leader_kill: tuple[DrillResult, list[str]],
) -> None:
    """The report of a real leader kill shows the new leader and the phases of the failover."""
    report = build(record.read(leader_kill[0].folder))
    assert report.timeline is not None
    assert [span.kind for span in report.timeline.faults] == ["rate", "roll-over", "kill", "rate"]
    former, *_, latter = report.timeline.reigns
    assert former.epoch < latter.epoch
    (recovery,) = report.recoveries
    assert {phase.stage for phase in recovery.phases} >= {
        FailoverStage.NOTICED,
        FailoverStage.WON,
        FailoverStage.SETTLED,
    }


def test_evidence_of_a_real_drill_passes_verification(
    leader_kill: tuple[DrillResult, list[str]],
) -> None:
    verified = verify(leader_kill[0].folder)
    assert verified.holds, verified
    assert verified.now is Ruling.PASS


@pytest.mark.soak
def test_interrupted_drill_leaves_no_process_running(tmp_path: Path) -> None:
    layout = topology()

    def log(message: str) -> None:
        if message.startswith("-- pause"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_short_drill(tmp_path, layout, log, Steady(0.2), Pause("follower"), Hold(60), Steady(1))
    assert ProcessCluster(layout, tmp_path / "cluster").running() == ()
    assert running_generators() == []
    (events,) = (tmp_path / "evidence").glob("*/events.ndjson")
    assert "interrupted by Ctrl-C" in events.read_text().splitlines()[-1]


def running_generators() -> list[str]:
    """Return the command lines of this process's load generators, excluding zombies."""
    found = []
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            found.append(" ".join(process.cmdline()))
    return [command for command in found if "planned.py" in command]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("drill", "on", "rate"), [("switch-lossy", "netns", 60), ("clock-wrong", "processes", 20)]
)
@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_built_in_drill_passes_on_a_real_cluster(drill: str, on: str, rate: int) -> None:
    """`kessai drill run` exits 0 for built-in failure drills run against real node processes.

    The drills that need Docker are in tests/deploy/local/test_containers.py.
    """
    arguments = ["drill", "run", drill, "--on", on, "--rate", str(rate)]
    done = subprocess.run([sys.executable, "kessai.py", *arguments], cwd=PROJECT, check=False)
    assert done.returncode == 0


FAULTS = (
    '"pause", target = "follower"',
    '"stop", target = "coordinator"',
    '"slow-disk", target = "standby-node", delay_ms = 20',
    '"full-disk", target = "follower"',
    '"lose-disk", target = "standby-node"',
    '"cut", target = "between-sites", way = "to"',
    '"lossy", target = "terminals-link", share = 0.05',
    '"slow", target = "between-sites", delay_ms = 5',
    '"cut-off", target = "follower", others = "etcd"',
    '"isolate", target = "site:witness"',
    '"port-down", target = "leader"',
    '"lossy-switch", target = "switch-2", share = 0.1',
    '"handover", target = "leader"',
    '"switch", target = "standby-site"',
    '"busy", for_s = 0.1, longest_ms = 100',
)


@pytest.mark.soak
@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_faults_are_confirmed_on_a_real_cluster_only_if_they_have_an_effect(tmp_path):
    """A drill confirms each real fault, but is inconclusive if a fault has no visible effect."""
    harmless = (
        '"slow-disk", target = "leader", delay_ms = 0',
        '"lossy", target = "between-sites", share = 1e-9',
    )
    steps = "".join(f'{{ do = {fault} }}, "heal", "whole", ' for fault in (*FAULTS, *harmless))
    file = tmp_path / "faults.toml"
    file.write_text(
        'title = "Faults"\nload = { rate = 10, terminals = 10 }\n'
        f'steps = [{{ do = "steady", for_s = 1 }}, {steps} {{ do = "steady", for_s = 1 }}]'
    )
    command = [sys.executable, "kessai.py", "drill", "run", str(file), "--json"]
    done = subprocess.run(command, cwd=PROJECT, stdout=subprocess.PIPE, check=False)
    observed = json.loads(done.stdout)["runs"][0]["course"]["observed"]
    assert [each["took_effect"] for each in observed] == [True] * len(FAULTS) + [False] * 2
    assert done.returncode == 2


@pytest.mark.soak(ci=True)
def test_capacity_of_real_nodes_stays_within_their_share_and_passes_verification(tmp_path):
    steps = Steady(1.0), MeasureCapacity("healthy"), Steady(0.0)
    result = run_short_drill(tmp_path, topology(), lambda message: None, *steps, at_peak=True)
    (measured,) = result.verdict.course.carried
    saturation = measured.saturation
    assert result.verdict.ruling is not Ruling.FAIL, result.verdict.measured_checks
    assert saturation.rate > 0
    assert 0 < saturation.leader_cores < 1.1 * saturation.node_cpu
    assert saturation.is_conclusive or saturation.bottleneck
    assert measured.held.served_per_s > 0
    assert result.verdict.size.memory_mib > 0
    assert verify(result.folder).holds
