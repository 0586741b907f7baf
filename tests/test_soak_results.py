"""A release's run keeps its results, resumes, and passes only when every test has passed."""

import random
import subprocess
import sys

import pytest

from tests import soak
from tests.soak_results import Result, UnusableResultsError, find_valid, read_results, summarise
from tests.test_soak import write_tests  # noqa: F401

ONE, TWO = "tests/test_a.py::test_one", "tests/test_b.py::test_two"


def judge(*results, again=(), tests=(ONE, TWO)):
    results = [Result(test, has_passed, commit, 1.0) for test, has_passed, commit in results]
    return summarise(dict.fromkeys(tests, 2), results, find_valid(results, "new", again))


@pytest.mark.parametrize(
    ("results", "last_line"),
    [
        ([], "0 passed, 0 failed, 2 never ran"),
        ([(ONE, False, "new"), (TWO, False, "new")], "0 passed, 2 failed, 0 never ran"),
        (
            [(ONE, True, "new"), ("tests/gone.py::test", True, "new")],
            "1 passed, 0 failed, 1 never ran",
        ),
        (
            [(ONE, True, "old"), (TWO, True, "old"), (TWO, False, "new")],
            "1 passed, 1 failed, 0 never ran",
        ),
    ],
)
def test_run_fails_unless_every_test_has_passed(results, last_line):
    has_passed, report = judge(*results)
    assert not has_passed
    assert report.endswith(last_line)


def test_run_without_any_test_fails():
    assert not judge(tests=())[0]


def test_passing_run_names_its_commits_and_the_tests_that_failed_earlier():
    has_passed, report = judge((ONE, True, "old"), (TWO, False, "old"), (TWO, True, "new"))
    assert has_passed
    assert "old (1), new (1)" in report
    assert f"passed after failing at old: {TWO}" in report


def test_again_discards_only_the_named_results_of_earlier_commits():
    results = (ONE, True, "old"), (TWO, True, "new")
    assert judge(*results, again=["tests/test_b"])[0]
    assert "never ran: 1 in tests/test_a.py" in judge(*results, again=["tests/"])[1]


@pytest.mark.parametrize("seed", range(20))
def test_damaged_line_is_named_and_never_read_as_a_pass(seed, tmp_path):
    line = '{"test": "t", "has_passed": false, "commit": "c", "seconds": 1.5}'
    file = tmp_path / "results"
    file.write_text(f"{line}\n")
    assert read_results(file) == [Result("t", False, "c", 1.5)]
    damaged = line[: random.Random(seed).randrange(1, len(line))]
    file.write_text(f"{line}\n{damaged if seed else line.replace('false', '[0]')}\n")
    with pytest.raises(UnusableResultsError, match="results:2"):
        read_results(file)


@pytest.fixture
def release(write_tests, tmp_path, tmp_path_factory, monkeypatch, capsys):  # noqa: F811
    """Return a function that commits a test file, if given one, and continues the release's run."""
    file = tmp_path_factory.mktemp("outside") / "results.jsonl"
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "init", "-q"], check=True)
    (tmp_path / ".gitignore").write_text("__pycache__\n")
    monkeypatch.setattr(soak, "_WORKERS", ("-n", "1"))

    def run(source, *arguments):
        if source:
            write_tests("new/test_a.py", f"pytestmark = pytest.mark.soak\n{source}")
            subprocess.run([*git, "add", "."], check=True)
            subprocess.run([*git, "commit", "-qm", "Change"], check=True)
        before = len(read_results(file))
        monkeypatch.setattr(sys, "argv", ["soak", f"--release={file}", "--shard=14", *arguments])
        status = soak.main()
        ran = [each.test.partition("::test_")[2] for each in read_results(file)[before:]]
        return status, sorted(ran), capsys.readouterr().out.splitlines()[-1]

    return run


@pytest.mark.soak(ci=True)
def test_resumed_run_repeats_a_failed_test_only_after_a_change(release):
    source = "def test_good(): pass\n@pytest.mark.alone\ndef test_bad(): {}\n"
    failing = "1 passed, 1 failed, 0 never ran"
    assert release(source.format("assert False")) == (1, ["bad", "good"], failing)
    assert release("") == (1, [], failing)
    assert release(source.format("pass")) == (0, ["bad"], "2 passed, 0 failed, 0 never ran")
    assert release("", "--again", "tests/new")[:2] == (0, ["good"])


@pytest.mark.soak(ci=True)
def test_matrix_keeps_its_sample_across_commits(release):
    source = (
        "@pytest.mark.matrix(sample=2)\n@pytest.mark.parametrize('n', range(50))\n"
        "def test_large(n): pass\n"
        "@pytest.mark.parametrize('n', range(3))\ndef test_small(n): pass\n"
    )
    status, ran, _ = release(source)
    assert (status, [each[:5] for each in ran]) == (0, ["large"] * 2 + ["small"] * 3)
    assert release(f"{source}# changed\n")[:2] == (0, [])


@pytest.mark.soak(ci=True)
def test_skipped_crashed_and_unclean_tests_do_not_pass(release):
    source = (
        "@pytest.fixture\ndef leaky():\n    yield\n    raise OSError\n"
        "def test_unclean(leaky): pass\n"
        "def test_skipped(): pytest.skip()\n"
        "def test_crashed(): import os; os._exit(0)\n"
    )
    assert release(source) == (1, ["crashed", "unclean"], "0 passed, 2 failed, 1 never ran")


def test_uncommitted_change_is_refused(release, capsys):
    with pytest.raises(SystemExit, match="2"):
        release("")
    assert "pytest.ini" in capsys.readouterr().err
