"""Runs docs/tutorial.md and the CI gate of docs/load.md as written, in a copy of the project."""

import re
import shlex
import subprocess

import pytest

from deploy.state import PROJECT
from tests.deploy.runbooks import command_blocks
from tests.waiting import until

TUTORIAL = (PROJECT / "docs/tutorial.md").read_text()
STEPS = {int(text[0]): text for text in TUTORIAL.split("\n## ") if text[0].isdigit()}
CLUSTER_STEPS, BUILT_IN_DRILL_STEP, OWN_DRILL_STEP = (1, 2, 3, 4), 5, 6
DIAGNOSIS_STEP = 7
INCONCLUSIVE = 2


def run_block(checkout, block):
    """Run a shell block of the tutorial and return its output.

    It must exit with 0, or as its comment `exits with N` says.
    A drill or load test is repeated if a busy machine made it inconclusive.
    """
    script = f'bash -eo pipefail -c {shlex.quote(block)}\necho "exit code $?"'
    for _ in range(3 if re.search(r"kessai (drill run|load)", block) else 1):
        output = checkout.shell(f"{{ set +x; }} 2>/dev/null\n{script}", keep_going=True)
        code = int(output.split()[-1])
        if code != INCONCLUSIVE:
            break
    documented = re.search(r"# exits with (\d+)", block)
    assert code == (int(documented[1]) if documented else 0), block
    return output


def run_steps(checkout, *numbers):
    """Run the command blocks of the numbered tutorial steps, and return their outputs."""
    return [run_block(checkout, block) for n in numbers for block in command_blocks(STEPS[n])]


def test_every_tutorial_command_block_belongs_to_a_tested_step():
    tested = (*CLUSTER_STEPS, BUILT_IN_DRILL_STEP, OWN_DRILL_STEP, DIAGNOSIS_STEP)
    blocks = [block for number in tested for block in command_blocks(STEPS[number])]
    assert blocks == command_blocks(TUTORIAL)


@pytest.mark.soak
def test_tutorial_cluster_commands_print_the_documented_output(checkout):
    started, paid, retried, stopped, restarted, load, down = run_steps(checkout, *CLUSTER_STEPS)
    assert "leads epoch" in started
    assert re.search(r"reference \d+", paid)[0] in retried
    assert "count 1  captured ¥4,980" in retried
    assert "APPROVED" in stopped
    assert re.search(r"renewed: payments are served; (?!a1)\w+ leads", stopped)
    assert "operations/node-lost.md" in stopped
    assert "all 6 agree" in restarted
    assert "lost payments (RPO): 0 found" in load
    assert "stopped" in down
    assert (checkout.root / ".kessai/clusters/renewed/data").is_dir()


@pytest.mark.soak
def test_built_in_drill_passes_and_leaves_verifiable_evidence(checkout):
    """The tutorial's fault test passes, prints downtime and data loss, and writes a report."""
    drill, _ = run_steps(checkout, BUILT_IN_DRILL_STEP)
    for label in ("downtime (RTO)", "lost payments (RPO)", "PASS"):
        assert f"`{label}`" in TUTORIAL
        assert label in drill
    assert (checkout.root / "report.html").is_file()


@pytest.mark.soak
def test_tutorial_custom_drill_passes_and_fails_with_a_stricter_downtime_limit(checkout):
    passed, failed = run_steps(checkout, OWN_DRILL_STEP)
    assert re.search(r"^PASS", passed, re.MULTILINE)
    assert re.search(r"^FAIL", failed, re.MULTILINE)
    assert re.search(r"downtime \(RTO\).*50 ms", failed)


@pytest.mark.soak
def test_status_diagnoses_the_tutorials_drill_while_it_runs(checkout):
    checkout.shell(command_blocks(STEPS[OWN_DRILL_STEP])[0].partition("./kessai")[0])
    start, inspect = command_blocks(STEPS[DIAGNOSIS_STEP])
    command = ["bash", "-ec", start.replace("./kessai", "exec ./kessai")]
    with subprocess.Popen(
        command, cwd=checkout.root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as drill:
        try:
            assert any("pause" in line for line in drill.stdout)
            until(lambda: "it is hung" in checkout.shell(inspect, keep_going=True))
            output = checkout.shell(inspect)
        finally:
            drill.terminate()
            drill.communicate()
    for text in ("payments are served", "it is hung", "node-lost.md", "failover"):
        assert f"`{text}`" in STEPS[DIAGNOSIS_STEP]
        assert text in output


@pytest.mark.soak
def test_documented_ci_gate_passes_with_its_scenario_and_stops_the_cluster(checkout):
    page = (PROJECT / "docs/load.md").read_text()
    scenario = re.search(r"```python\n(.*?)```", page, re.DOTALL)[1]
    (checkout.root / "shop.py").write_text(scenario)
    output = run_block(checkout, command_blocks(page)[0])
    assert "lost payments (RPO): 0 found" in output
    assert "<testcase" in (checkout.root / "load.xml").read_text()
    checkout.shell("./kessai status", status=2)


@pytest.mark.soak
def test_demo_passes_in_at_most_25_lines():
    output = subprocess.check_output(
        [PROJECT / "kessai", "demo"], stderr=subprocess.STDOUT, text=True
    )
    # A busy machine adds at most one line of each kind.
    notes = (r"^-- load: .*, reduced from ", r"^  CPU: ")
    note_count = sum(bool(re.search(note, output, re.MULTILINE)) for note in notes)
    assert len(output.splitlines()) - note_count <= 25, output
