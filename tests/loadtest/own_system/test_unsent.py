"""An overloaded generator does not reach all of the many terminals that an own system gets."""

import pytest

from loadtest.client.history import Result, ResultRecord, Unsent, gathered
from loadtest.verdicts.undelayed import UndelayedRun


@pytest.mark.parametrize("excuses", [True, False])
def test_unsent_requests_count_only_where_the_system_held_the_terminal_up(excuses):
    def result(terminal, kind, took_ms):
        return ResultRecord(f"{terminal}/0", terminal, kind, 0, 0, took_ms, 1, "shop")

    terminals = ["unused", "quick", "slow", "hanging"]
    lines = [
        result("quick", Result.OK, 5),
        result("slow", Result.OK, 5_000),
        result("hanging", Result.UNKNOWN, 10_000),
        *(Unsent(terminal, 1) for terminal in terminals),
    ]
    run = UndelayedRun(gathered(lines), excuses_free_terminals=excuses)
    counted = [unsent.terminal for unsent in run.history.unsent]
    assert counted == (["slow", "hanging"] if excuses else terminals)
