"""Latency before, during and after a fault."""

import pytest

from loadtest.client.history import Result
from loadtest.evidence.events import Healed, Injected, Steady
from loadtest.evidence.latency import Latency, around_faults
from loadtest.evidence.payments import Payment
from loadtest.reports import page
from loadtest.reports.compare import compare
from loadtest.reports.model import DrillReport

EVENTS = (
    Steady(10, at_ms=1000),
    Injected(0, "kill", ("a1",), at_ms=2000),
    Healed(0, "a1", at_ms=3000),
    Injected(1, "handover", ("a2",), lasts=False, at_ms=4000),
)


def test_latency_during_a_fault_includes_every_payment_that_the_fault_delayed() -> None:
    waits = {500: 400, 1500: 10, 1990: 700, 2500: 200, 3500: 20, 3995: 90, 6500: 30}
    payments = [Payment(due, due + wait, Result.OK) for due, wait in waits.items()]
    kill, handover = around_faults(payments, EVENTS, 7000)
    assert kill.periods == (Latency(10, 10, 1), Latency(700, 700, 2), Latency(20, 20, 1))
    assert handover.periods == (Latency(20, 20, 1), Latency(90, 90, 1), Latency(30, 30, 1))


@pytest.mark.parametrize("payments", [[], [Payment(2500)], [Payment(2500, 2501, Result.REFUSED)]])
def test_there_is_no_latency_without_a_completed_payment(payments: list[Payment]) -> None:
    """Latency before, during and after a fault is None if no payment completed."""
    assert next(around_faults(payments, EVENTS, 7000)).periods == (None, None, None)


def test_report_shows_latency_before_during_and_after_a_fault(drill_report: DrillReport) -> None:
    (kill,) = drill_report.latencies
    assert list(map(str, kill.periods)) == ["30 / 30 ms", "30 / 1,200 ms", "30 / 30 ms"]
    assert "30 / 1,200 ms" in page.html(compare([drill_report]))
