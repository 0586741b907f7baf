"""The soak runner reports failures, and CI acts on them."""

import itertools
import re
import shutil
import subprocess
import sys

import pytest

from tests.soak import CI_PATHS, PROJECT, Job, ci_jobs, fixed_jobs, random_jobs, run_jobs


def job(code):
    """Return a soak job that runs the Python source `code`."""
    return Job("tests", (sys.executable, "-S", "-c", code))


PASSING, FAILING = job("print('3 passed')"), job("print('the cause'); raise SystemExit(1)")


def test_soak_summary_adds_up_the_passed_tests_of_all_jobs(capsys):
    assert run_jobs([PASSING, PASSING], stop_at_failure=True) == 0
    assert "6 passed, 0 failed" in capsys.readouterr().out


@pytest.mark.parametrize("jobs", [[], [job("print('2 skipped')")], [FAILING], [FAILING, PASSING]])
def test_soak_run_exits_with_1_if_a_job_fails_or_no_test_passes(jobs):
    assert run_jobs(jobs, stop_at_failure=False) == 1


@pytest.mark.parametrize(("stop", "failures"), [(True, 1), (False, 2)])
def test_soak_run_prints_each_failure_with_the_command_to_reproduce_it(stop, failures, capsys):
    run_jobs([FAILING, FAILING], stop_at_failure=stop)
    assert capsys.readouterr().out.count("the cause\n\nFAILED; reproduce with: ") == failures


def test_ci_soak_jobs_are_deterministic_and_name_existing_test_paths():
    assert ci_jobs() == ci_jobs()
    assert [path for path in CI_PATHS if not (PROJECT / path).exists()] == []


def test_ci_runs_each_soak_test_that_is_in_its_paths_or_marked_for_it_once(tmp_path):
    tests = "".join(
        f"@pytest.mark.{mark}\ndef test_{name}(): pass\n"
        for name, mark in (("marked", "soak(ci=True)"), ("plain", "soak"))
    )
    for path in CI_PATHS:
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / CI_PATHS[0] / "test_inside.py").write_text(f"import pytest\n{tests}")
    (tmp_path / "tests/test_outside.py").write_text(f"import pytest\n{tests}")
    output = "".join(
        subprocess.check_output([*each.command, "--collect-only", "-q"], cwd=tmp_path, text=True)
        for each in ci_jobs()
        if each.label == "long tests"
    )
    found = re.findall(r"^tests/\S*test_(\w+)\.py::test_(\w+)$", output, re.MULTILINE)
    assert found == [("inside", "marked"), ("inside", "plain"), ("outside", "marked")]


@pytest.mark.parametrize(("paths", "workers"), [(CI_PATHS, "2"), (("tests",), "0")])
def test_only_the_soak_tests_that_tolerate_a_busy_machine_run_in_parallel(paths, workers):
    command = fixed_jobs(paths)[-1].command
    assert command[command.index("-n") + 1] == workers


def test_fixed_and_random_soak_runs_simulate_plain_with_acquirers_and_with_retention():
    for jobs in (fixed_jobs(CI_PATHS), itertools.islice(random_jobs(minutes=60), 5)):
        options = [each.command[3] for each in jobs if "sim" in each.command]
        assert options == ["--seeds", "--acquirers", "--retention"]


@pytest.mark.parametrize(("step", "status"), [("check", 1), ("test", 1), ("soak", 1), ("", 0)])
def test_ci_script_fails_when_any_step_fails(step, status, tmp_path):
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    launcher = tmp_path / "kessai"
    launcher.write_text(f'#!/bin/sh\n[ "$1" != "{step}" ]\n')
    launcher.chmod(0o755)
    assert subprocess.run(["sh", tmp_path / ".ci" / "run"], check=False).returncode == status
