"""The last site takes over, and the other one returns with or without the witness (X7)."""

from contextlib import closing, nullcontext, suppress
from unittest import mock

import pytest

from coordinator import superseded
from coordinator.election import transactions
from loadtest.checkers import Verdict, run_checkers
from loadtest.checkers.double_effect import reissued_references
from loadtest.verification.simulator.checks import final_checks
from loadtest.verification.simulator.hosts.operators import keys_of
from loadtest.verification.simulator.invariants import Violation
from node.settings import Settings
from tests.loadtest.verification.simulator.last_site import SITES, LastSiteSimulation, Past, Reach

RETURNS = [
    (Reach.ALL, True),
    (Reach.ETCD, True),
    (Reach.NODES, True),
    (Reach.ALL, False),
    (Reach.NODES, False),
    (Reach.NOTHING, False),
    (Reach.NOTHING, True),
]
"""What the returning site reaches, and whether the witness returns too."""

CASES = [(past, reach, with_witness) for reach, with_witness in RETURNS for past in Past]


def settle(simulation):
    """Wait until all replicas are in sync and at rest, and return the evidence."""
    simulation.wait_until(lambda: final_checks.why_not_in_sync(simulation))
    for terminal in simulation.terminals:
        terminal.stop()
    simulation.wait_until(
        lambda: (
            ", ".join(each.name for each in simulation.terminals if not each.idle)
            or final_checks.why_not_converged(simulation)
        )
    )
    return final_checks.collect_evidence(simulation)


def check_seed(seed: int) -> None:
    past, reach, with_witness = CASES[seed % len(CASES)]
    with closing(LastSiteSimulation(seed, past)) as simulation:
        simulation.lose_site_and_witness()
        if seed % 3:
            simulation.take_over(interrupted_ms=4_000)
        simulation.take_over()
        simulation.bring_back(reach, with_witness=with_witness)
        listed = simulation.rejoin()
        evidence = settle(simulation)
    assert not simulation.rivals
    (loss,) = simulation.operator.losses
    assert bool(loss.settled) == past.loses_payments
    assert loss.settled <= {line["key"] for line in listed}
    discarded = keys_of(simulation.invariants.given_up.values())
    # A reversal that arrives first is recorded under the key of its original, with the type 0.
    assert {line["key"] for line in listed if line["type"]} <= discarded
    findings = run_checkers(evidence)
    assert [each for each in findings if each.verdict in (Verdict.FAIL, Verdict.UNKNOWN)] == []
    assert not reissued_references(simulation.history, evidence.restored_ledgers())


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(len(CASES)))
def test_X7_returning_site_never_commits_and_every_lost_payment_is_listed(seed):
    check_seed(seed)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(len(CASES), len(CASES) + 200))
@pytest.mark.matrix(sample=20)
def test_X7_returning_site_never_commits_in_200_seeds(seed):
    check_seed(seed)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("has_rule", [True, False])
def test_X7_replaced_site_does_not_serve_from_the_copied_configuration(has_rule, monkeypatch):
    """Its leader still runs, and evicts the other site as soon as it has an etcd again."""
    if not has_rule:
        monkeypatch.setattr(transactions, "is_copied", lambda *revisions: False)
    with closing(LastSiteSimulation(4, Past.REPLACED_UNAWARE)) as simulation:
        simulation.lose_site_and_witness()
        states = [simulation.nodes[name].running.replica.state for name in SITES["a"]]
        before = max(state.commit for state in states)
        with nullcontext() if has_rule else pytest.raises(Violation):
            simulation.take_over(interrupted_ms=8_000)
        assert max(state.commit for state in states) == before


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(2 * len(Past)))
def test_X7_cancelled_takeover_loses_no_payment(seed):
    past = list(Past)[seed % len(Past)]
    with closing(LastSiteSimulation(seed, past)) as simulation:
        simulation.lose_site_and_witness()
        simulation.take_over(interrupted_ms=4_000)
        simulation.bring_back(Reach.ALL, with_witness=True)
        assert not simulation.rivals, "the takeover could still have been finished"
        simulation.cancel_takeover()
        findings = run_checkers(settle(simulation))
    assert not simulation.operator.losses
    assert [each for each in findings if each.verdict in (Verdict.FAIL, Verdict.UNKNOWN)] == []


def rivals_after_return(reach: Reach, seed: int = 1) -> set[str]:
    """Return a site that had served alone, with the witness, and name its nodes that commit.

    Its nodes do not wait (X8), which would hide the effect of the other rules.
    """
    with (
        mock.patch.object(Settings, "may_be_given_up", False),
        closing(LastSiteSimulation(seed, Past.EVICTED_UNAWARE)) as simulation,
    ):
        simulation.lose_site_and_witness()
        simulation.take_over()
        with suppress(Violation):  # the simulator notices the second ledger too
            simulation.bring_back(reach, with_witness=True)
    return simulation.rivals


@pytest.mark.soak(ci=True)
def test_X7_returning_site_commits_if_clients_accept_the_earlier_etcd(monkeypatch):
    # In some seeds, the nodes start before the earlier etcd, and never choose it. Which ones
    # changes with the code, so search for one that shows the bug.
    for seed in range(2, 22):
        assert not rivals_after_return(Reach.ETCD, seed)
        with monkeypatch.context() as mutant:
            mutant.setattr(superseded, "is_superseded", lambda *revisions: False)
            if rivals_after_return(Reach.ETCD, seed):
                return
    pytest.fail("no seed detects the mutant")


@pytest.mark.soak(ci=True)
def test_X8_site_that_returns_with_the_witness_would_commit_if_it_did_not_wait():
    """It reaches nothing, as in seed 32 above: to that site, the standby is just down."""
    assert rivals_after_return(Reach.NOTHING)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("heard", ["site b", "a3", "the operator"])
def test_X8_restarted_site_serves_once_it_has_heard_from(heard):
    with closing(LastSiteSimulation(1, Past.IN_SYNC)) as simulation:
        nodes = simulation.nodes

        def why_not_serving():
            running = [node.running for node in nodes.values() if node.running]
            return "" if any(each.replica.serving for each in running) else "nobody serves"

        for name in sorted(nodes.keys() - {heard}):
            nodes[name].crash()
        for name in ("a1", "a2"):
            nodes[name].start()
        simulation.advance(6_000)
        assert bool(why_not_serving()) == (heard != "a3")
        if heard == "a3":  # it never stopped, and the others no longer depend on it
            nodes["a3"].crash()
        elif heard == "site b":
            nodes["b1"].start()
            nodes["b2"].start()
        else:
            simulation.resume("a")
        simulation.wait_until(why_not_serving)
        for name in SITES["b"] + SITES["a"]:  # what it has heard does not outlast a restart
            nodes[name].crash()
        for name in SITES["a"]:
            nodes[name].start()
        simulation.advance(6_000)
        assert why_not_serving()
