"""A release's run passes only when every test has passed."""

import random

import pytest

from tests.soak_results import Case, Result, UnusableResultsError, read_results, summarise

ONE, TWO = "tests/test_a.py::test_one", "tests/test_b.py::test_two"


def judge(*results, tests=(ONE, TWO)):
    return summarise([Case(test, 2) for test in tests], [Result(*each) for each in results])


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


def test_failure_stands_on_its_commit():
    assert not judge((ONE, False, "new"), (ONE, None, "new"), (ONE, True, "new"), tests=[ONE])[0]


def test_request_to_run_again_discards_a_pass():
    results = (ONE, True, "old"), (TWO, True, "old"), (ONE, None, "new")
    assert "never ran: 1 in tests/test_a.py" in judge(*results)[1]


LINE = '{"test":"t","has_passed":false,"commit":"c","seconds":1.5}'


@pytest.mark.parametrize("seed", range(20))
def test_cut_line_is_removed_only_at_the_end_of_the_file(seed, tmp_path):
    file = tmp_path / "results"
    cut = LINE[: random.Random(seed).randrange(1, len(LINE))]
    file.write_text(f"{LINE}\n{cut}")
    assert read_results(file) == [Result("t", False, "c", 1.5)]
    assert file.read_text() == f"{LINE}\n"
    file.write_text(f"{LINE}\n{cut}\n{LINE}\n")
    with pytest.raises(UnusableResultsError, match="results:2"):
        read_results(file)


@pytest.mark.parametrize("text", ["my notes", LINE.replace("false", '"no"') + "\n"])
def test_other_file_is_refused_and_left_unchanged(text, tmp_path):
    file = tmp_path / "results"
    file.write_text(text)
    with pytest.raises(UnusableResultsError, match="results:1"):
        read_results(file)
    assert file.read_text() == text
