"""What a new user reads on the way to a first result."""

import pytest

from loadtest.drills.runner import CurrentStep, describe_provoking
from loadtest.drills.steps.load import Hold
from tests.compatibility.command_line import kessai


def test_help_shows_how_to_run_retries():
    assert "drill run retries --system bank.py" in kessai("--help").stdout


@pytest.mark.parametrize(
    ("step", "text"), [(Hold(25), "sending payments for 25 s"), (None, "checking the charges")]
)
def test_progress_of_retries_has_plain_words_and_no_step_number(step, text):
    assert CurrentStep(describe_provoking(step), 1, 1).label == text
    assert CurrentStep("heal", 3, 2).label == "2/2 heal"
