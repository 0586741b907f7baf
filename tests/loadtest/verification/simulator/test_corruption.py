"""Simulated corruption is detected, and never leaves the damaged replica."""

import pytest

from loadtest.verification.mutants import catalogue
from loadtest.verification.mutants.mutant import applied
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.faults.generator import FAST_TIMINGS
from loadtest.verification.simulator.plan import At, Fault, FaultKind, Plan, Setup, Target
from loadtest.verification.simulator.run import run_plan
from node.settings import Limits

SITES = {"a": ("a1", "a2", "a3"), "b": ("b1", "b2", "b3")}


def catch_up_from_damaged_leader(what):
    """Return a plan that corrupts the leader's disk just before a standby node catches up."""
    setup = Setup(SITES, 2, FAST_TIMINGS, Limits(entries_in_memory=4), rate=30.0, safety_ms=4500)
    faults = (
        Fault(At(2000), FaultKind.CRASH, Target.STANDBY, 1500),
        Fault(At(3499), what, Target.LEADER, magnitude=8),
    )
    return Plan(1, "corruption", setup, faults)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "what", [FaultKind.CORRUPT_LOG, pytest.param(FaultKind.CORRUPT_LEDGER, marks=pytest.mark.soak)]
)
def test_damaged_leader_halts_and_is_replaced(what):
    """In simulation, a leader with a corrupt disk is replaced and no consistency check fails."""
    result = run_plan(catch_up_from_damaged_leader(what))
    assert (result.violation, result.excused) == (None, "")
    assert result.counts[EventKind.DISK_CORRUPTED] == result.counts[EventKind.DISK_LOST] == 1


@pytest.mark.soak(ci=True)
def test_replicating_a_corrupt_log_entry_violates_the_integrity_invariant():
    """The simulator's checker reports a leader that sends a corrupt log entry to its peers."""
    with applied(catalogue.find("log-sent-unverified")):
        result = run_plan(catch_up_from_damaged_leader(FaultKind.CORRUPT_LOG))
    assert result.violation.invariant == "integrity"
