"""The share of offered payments that must meet their deadline (L2)."""

import pytest

from loadtest.client.history import Result, ResultRecord
from loadtest.verification.simulator.checks import deadlines
from loadtest.verification.simulator.checks.deadlines import Payment, TimedPayments, why_too_late
from loadtest.verification.simulator.plan import Setup
from loadtest.verification.simulator.world import World


def answered(result: Result, after_ms: float) -> Payment:
    """Return a payment that was offered at 5 s, and got `result` after that time."""
    return Payment(5_000, ResultRecord("t/1", "k", result, 5_000, 5_000, 5_000 + after_ms, 1, "a1"))


ON_TIME = answered(Result.OK, 1_000)
LATE = answered(Result.OK, 1_001)
UNANSWERED = Payment(5_000)


@pytest.mark.parametrize(
    ("payments", "is_met"),
    [
        pytest.param([ON_TIME] * 20, True, id="all"),
        pytest.param([LATE, *[ON_TIME] * 9] * 2, True, id="just enough"),
        pytest.param([UNANSWERED] * 50 + [ON_TIME] * 18, True, id="after an outage"),
        pytest.param([ON_TIME] * 17 + [UNANSWERED] * 3, False, id="one too few"),
        pytest.param([LATE, *[ON_TIME] * 4] * 30, False, id="many, but too small a share"),
        pytest.param([LATE] * 50, False, id="all approved, but late"),
        pytest.param([ON_TIME] * 19, False, id="too little data"),
        pytest.param([], False, id="no data"),
    ],
)
def test_L2_requires_18_of_20_consecutive_payments_within_a_second(payments, is_met):
    assert (why_too_late(payments) == "") == is_met


@pytest.mark.parametrize("result", [each for each in Result if each is not Result.OK])
def test_prompt_errors_do_not_meet_the_deadline(result):
    assert "0 of 20" in why_too_late([answered(result, 5)] * 50)


def test_payments_that_busy_terminals_cannot_send_count_as_missed():
    world = World(1, Setup({"a": ("a1",)}, copies_min=1))  # its node is never started
    payments = TimedPayments(world)
    offered = [payments.offer() for _ in range(deadlines.WINDOW)]
    world.run(deadlines.MEASURING_MS)
    world.close()
    assert len(world.lines) < len(offered)
    assert "0 of 20" in why_too_late(offered)
