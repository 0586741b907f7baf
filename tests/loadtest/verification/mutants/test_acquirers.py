"""Generated runs with acquirers reach every rare case, and detect every acquirer mutant."""

from collections import Counter

import pytest

from loadtest.verification.mutants import catalogue, seeds
from loadtest.verification.simulator import run
from loadtest.verification.simulator.checks import lasting_faults
from loadtest.verification.simulator.checks.acquirer_checks import CHECKER
from loadtest.verification.simulator.events import EventKind

RARE_CASES = (
    EventKind.REPEATED_AFTER_FAILOVER,
    EventKind.ORPHAN_GIVEN_UP,
    EventKind.LATE_APPROVAL,
    EventKind.REVERSAL_OVERTOOK,
    EventKind.PENDING_REVERSED,
    EventKind.SENT_WHEN_DEPOSED,
    EventKind.HELD,
    EventKind.RESENT,
    EventKind.DISMISSED,
    EventKind.EXCUSED_DISCARDED,
)


@pytest.mark.soak
def test_generated_seeds_reach_every_rare_case_without_a_violation() -> None:
    results = list(run.run_many(range(1, 51), jobs=1, acquirers=True))
    assert [(each.plan.seed, each.violation) for each in results if each.violation] == []
    counts = sum((each.counts for each in results), Counter[str]())
    assert [kind for kind in RARE_CASES if not counts[kind]] == []


@pytest.mark.soak
@pytest.mark.parametrize("name", [each.name for each in catalogue.SIMULATED if each.acquirers])
def test_generated_seeds_detect_acquirer_mutant(name: str) -> None:
    liveness = (run.LIVENESS, lasting_faults.INVARIANT)
    expected = (catalogue.find(name).rule, "C5", CHECKER, *liveness)
    assert seeds.search_seeds(name, 1, 300).invariant in expected
