"""Runs the examples of docs/extending.md in a copy of the project."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from loadtest.drills.definition import drill
from loadtest.drills.faults.process import Kill
from tests.deploy.small import on_free_ports
from tests.loadtest.sample_evidence import generate_evidence

ROOT = Path(__file__).resolve().parents[1]
# The page and heading of each example that is on another page.
ELSEWHERE = {
    "A drill": ("drill-files.md", "Write a drill"),
    "A load scenario": ("scenarios.md", "Several kinds of terminal"),
}

IN_VIRTUAL_TIME = """
import sys
from pathlib import Path
from loadtest.drills.definition.drill import find
from loadtest.evidence.events import sentence
from tests.loadtest.verification.simulator.drill import play_drill
verdict, log = play_drill(find(sys.argv[1]), seed=1, keep=Path())
print(verdict.ruling, *map(sentence, log.events), sep="\\n")
"""

RUN_CHECKERS = """
import json, sys
from pathlib import Path
from loadtest.checkers import run_checkers
from loadtest.evidence import bundle
findings = run_checkers(bundle.read(Path(sys.argv[1])))
print(json.dumps({each.checker: each.verdict for each in findings}))
"""


def printed(heading: str, kind: str) -> str:
    """Return the first code block in language `kind` under `heading` of the guide."""
    name, heading = ELSEWHERE.get(heading, ("extending.md", heading))
    text = (ROOT / "docs" / name).read_text()
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    found = re.search(rf"^```{kind}\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    assert found, f"{heading} shows no {kind}"
    return found[1]


class Project:
    """A copy of the project with the example service, and a small running cluster."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.gateway = root / ".kessai/clusters/one-site/certificates/gateway"
        for name in ("proto", "node", "coordinator", "deploy", "loadtest"):
            shutil.copytree(ROOT / name, root / name)  # with bytecode, which saves compiling it
        for name in ("kessai.py", "pyproject.toml"):
            shutil.copy(ROOT / name, root)
        (root / "service.diff").write_text(printed("A service", "diff"))
        subprocess.run(["git", "apply", "service.diff"], cwd=root, check=True)
        self.run("proto/build_hook.py")
        text = on_free_ports(ROOT / "deploy/topologies/one-site-3node.toml")
        (root / "small.toml").write_text(text)
        self.host = re.findall(r'terminals = "(.*)"', text)[0]

    def run(self, *arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Run Python in the project, and require an exit status of at most `status`."""
        path = os.pathsep.join((str(self.root), str(self.root / "proto")))
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.root,
            env={**os.environ, "PYTHONPATH": path, "KESSAI_TLS": str(self.gateway)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert 0 <= done.returncode <= status, done.stdout + done.stderr
        return done

    def locust(self, file: str) -> list[dict[str, Any]]:
        """Run Locust and return its statistics, repeating with a longer run if too few arrive."""
        options = ("--headless", "--users", "10", "--spawn-rate", "10", "--pace", "0.2")
        end = ("--json", "--max-p99-ms", "60000", "--run-time")
        for run_s in (5, 20, 80):
            done = self.run(
                *("-m", "locust", "-f", file, "--host", self.host), *options, *end, f"{run_s}s"
            )
            rows: list[dict[str, Any]] = json.loads(done.stdout)
            if sum(row["num_requests"] for row in rows) > 50:
                break
        assert sum(row["num_requests"] for row in rows) > 10
        assert sum(row["num_failures"] for row in rows) == 0, done.stderr
        return rows


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    """Yield a project for trying the extension examples, with its cluster running."""
    made = Project(tmp_path_factory.mktemp("extended"))
    try:
        made.run("kessai.py", "up", "--topology", "small.toml")
        yield made
    finally:
        made.run("kessai.py", "down", "--topology", "small.toml")


@pytest.mark.soak
def test_documented_plain_locust_command_runs_against_a_cluster(project: Project) -> None:
    names = {row["name"] for row in project.locust("loadtest/load/locustfile.py")}
    assert len({name.split()[0] for name in names}) > 2, "every service takes part"


@pytest.mark.soak(ci=True)
def test_documented_load_scenario_runs_from_its_own_file(project: Project) -> None:
    (project.root / "credit.py").write_text(printed("A load scenario", "python"))
    names = {row["name"] for row in project.locust("credit.py")}
    assert "CREDIT SALE" in names
    assert names <= {"CREDIT SALE", "CREDIT REFUND"}


@pytest.mark.soak(ci=True)
def test_documented_new_service_accepts_payments(project: Project) -> None:
    pay = "kessai.py pay --topology small.toml --service qr-code --amount 900"
    slip = project.run(*pay.split()).stdout
    assert "APPROVED" in slip
    assert "QR code" in slip


def add_checker(project: Project) -> None:
    """Write the guide's example checker into the project."""
    checker = project.root / "loadtest" / "checkers" / "reference_numbers.py"
    checker.write_text(printed("A checker", "python"))


@pytest.mark.soak(ci=True)
def test_documented_checker_is_discovered_and_passes_on_valid_evidence(project, tmp_path):
    """The docs' example custom result checker is auto-loaded and passes on a valid test run."""
    add_checker(project)
    folder = generate_evidence(actions=20).write(tmp_path)
    found = json.loads(project.run("-c", RUN_CHECKERS, str(folder)).stdout)
    assert found["reference_numbers"] == "pass"


@pytest.mark.soak(ci=True)
def test_documented_new_drill_is_valid(tmp_path):
    (tmp_path / "mine.toml").write_text(printed("A drill", "toml"))
    assert any(isinstance(step, Kill) for step in drill.load(tmp_path / "mine.toml").steps)


@pytest.mark.soak
def test_documented_new_drill_runs_with_the_new_checker(project: Project) -> None:
    """The docs' example fault scenario also runs the example custom checker, which passes."""
    (project.root / "mine.toml").write_text(printed("A drill", "toml"))
    add_checker(project)
    # On a busy machine the drill may miss its steady state, but the checkers still run.
    done = project.run("kessai.py", "drill", "run", "mine.toml", "--json", status=2)
    (run,) = json.loads(done.stdout)["runs"]
    assert "kill" in done.stderr
    found = {each["checker"]: each["verdict"] for each in run["findings"]}
    assert found["reference_numbers"] == "pass"


@pytest.mark.soak(ci=True)
def test_documented_new_fault_is_injected_and_healed(project: Project) -> None:
    fault = project.root / "loadtest" / "drills" / "faults" / "flapping.py"
    fault.write_text(printed("A fault", "python"))
    (project.root / "flapping.toml").write_text(printed("A fault", "toml"))
    ruling, *happened = project.run("-c", IN_VIRTUAL_TIME, "flapping.toml").stdout.splitlines()
    assert ruling == "pass"
    assert any(line.startswith("flapping a") for line in happened)
    assert any(line.endswith("is healed") for line in happened)
