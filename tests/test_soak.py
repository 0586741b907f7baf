"""The soak runner reports failures, and CI acts on them."""

import itertools
import re
import shutil
import subprocess
import sys

import pytest

from tests import soak
from tests.soak import PROJECT, Job, fixed_jobs, random_jobs, run_jobs
from tests.soak_shards import CI_SHARD, SHARDS, shard_of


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


@pytest.mark.parametrize(("own", "other"), [(PASSING, FAILING), (FAILING, PASSING)])
def test_soak_run_fails_if_either_of_two_concurrent_jobs_fails(own, other):
    assert run_jobs([own._replace(beside=(other, PASSING))], stop_at_failure=False) == 1


def test_jobs_beside_another_are_counted(capsys):
    assert run_jobs([PASSING._replace(beside=(PASSING, PASSING))], stop_at_failure=False) == 0
    assert "9 passed, 0 failed" in capsys.readouterr().out


def with_those_beside(jobs):
    return [each for first in jobs for each in (first, *first.beside)]


def selected_jobs(monkeypatch, *arguments):
    monkeypatch.setattr(soak, "run_jobs", lambda jobs, stop_at_failure: list(jobs))
    monkeypatch.setattr(sys, "argv", ["soak", *arguments])
    return soak.main()


def test_all_runs_every_shard_and_ci_runs_the_first(monkeypatch):
    def shards(*arguments):
        jobs = selected_jobs(monkeypatch, *arguments)
        return set(re.findall(r"--shard=(\d+)", " ".join(w for job in jobs for w in job.command)))

    assert shards("--all") == set(map(str, SHARDS))
    assert shards("--all", "--shard=4") == {"4"}
    assert selected_jobs(monkeypatch, "--all", "--shard=1") == selected_jobs(monkeypatch, "--ci")


@pytest.mark.parametrize(
    "arguments",
    ["--shard=1", "--ci --shard=1", "--all --shard=0", "--all --again tests", "--release r"],
)
def test_wrong_combination_of_options_is_refused(monkeypatch, arguments):
    with pytest.raises(SystemExit, match="2"):
        selected_jobs(monkeypatch, *arguments.split())


def test_every_pattern_of_a_shard_matches_a_file():
    tests = PROJECT / "tests"
    files = [str(path.relative_to(tests)) for path in tests.rglob("test_*.py")]
    for shard in SHARDS.values():
        for pattern in shard.patterns:
            assert any(re.match(pattern.partition("::")[0], file) for file in files), pattern


@pytest.fixture
def write_tests(tmp_path, monkeypatch):
    """Make jobs run in an empty project, and return a function that adds a test file to it."""
    monkeypatch.setattr(soak, "PROJECT", tmp_path)
    monkeypatch.setenv("CI", "true")  # pytest then prints whole messages in its summary
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # they take most of a run's time
    (tmp_path / "conftest.py").write_text(
        "def pytest_addoption(parser): parser.addoption('--hypothesis-seed')"
    )
    marks = "soak\n  alone\n  matrix"
    (tmp_path / "pytest.ini").write_text(f"[pytest]\naddopts = -q -p xdist\nmarkers = {marks}")

    def write(name, source):
        path = tmp_path / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"import pytest\n{source}")

    return write


@pytest.mark.soak(ci=True)
def test_each_soak_test_runs_once_and_beside_others_unless_it_must_be_alone(write_tests, tmp_path):
    source = (
        "@pytest.mark.soak(ci=True)\ndef test_marked(): pass\n"
        "@pytest.mark.soak\ndef test_plain(): pass\n"
        "@pytest.mark.soak\n@pytest.mark.alone\ndef test_alone(): pass\n"
        "def test_quick(): pass\n"
    )
    for name in ("node/test_a.py", "new/test_b.py", "loadtest/verification/simulator/test_c.py"):
        write_tests(name, source)
    found = []
    for tests in with_those_beside(fixed_jobs(list(SHARDS))):
        if tests.label != "long tests":
            continue
        command = [*tests.command, "--collect-only"]
        output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
        how = "alone" if "-n 0" in " ".join(command) else "together"
        how = "ci" if f"--shard={CI_SHARD}" in command else how
        found += [(*each, how) for each in re.findall(r"test_(\w)\.py::test_(\w+)", output)]
    in_ci = itertools.product("ac", ("alone", "marked", "plain"), ["ci"])
    others = [("b", "alone", "alone"), ("b", "marked", "ci"), ("b", "plain", "together")]
    assert sorted(found) == sorted([*in_ci, *others])


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "folder", ["new", pytest.param("loadtest/verification/model", marks=pytest.mark.soak(ci=True))]
)
def test_shard_reports_a_failure_at_once_goes_on_and_lists_it_last(write_tests, folder, capsys):
    write_tests(f"{folder}/test_a.py", "import missing_module")
    write_tests(
        f"{folder}/test_b.py",
        "pytestmark = pytest.mark.soak\n"
        "def test_bad(): print('its', 'output'); assert False\n"
        "def test_good(): pass\n",
    )
    assert run_jobs(fixed_jobs([shard_of(f"tests/{folder}/")]), stop_at_failure=False) == 1
    progress, summary = capsys.readouterr().out.split("These did not pass:")
    assert re.search(r"(?s)missing_module.*its output.* 2/2 +\d+ s  \S+test_b.py", progress)
    assert progress.count("its output") == 1
    listed = re.findall(r"(?m)^(?:FAILED|ERROR) \S+/(\S+)", summary)
    assert set(listed) == {"test_a.py", "test_b.py::test_bad"}


def test_fixed_and_random_soak_runs_simulate_plain_with_acquirers_and_with_retention():
    def options(jobs):
        return [each.command[3] for each in with_those_beside(jobs) if "sim" in each.command]

    first_round = itertools.islice(random_jobs(minutes=60), 5)
    assert options(first_round) == ["--seeds", "--acquirers", "--retention"]
    assert options(fixed_jobs([CI_SHARD])) == ["--seeds", "--acquirers"]
    assert (
        shard_of("tests/loadtest/verification/simulator/test_retention.py::test_generated_seeds")
        == CI_SHARD
    )


@pytest.mark.parametrize(("step", "status"), [("check", 1), ("test", 1), ("soak", 1), ("", 0)])
def test_ci_script_fails_when_any_step_fails(step, status, tmp_path):
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    launcher = tmp_path / "kessai"
    launcher.write_text(f'#!/bin/sh\n[ "$1" != "{step}" ]\n')
    launcher.chmod(0o755)
    assert subprocess.run(["sh", tmp_path / ".ci" / "run"], check=False).returncode == status
