"""Liveness while faults last (L1 to L3, T11): the sufficient sets, the check, and the cluster."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.monitor.settings import Mode, Switching
from loadtest.mutants import liveness
from loadtest.mutants.mutant import applied
from loadtest.simulator import lasting_faults
from loadtest.simulator.events import ProtocolPoint
from loadtest.simulator.generator import FAST_TIMINGS
from loadtest.simulator.injector import FaultInjector
from loadtest.simulator.lasting_faults import Exemption, LastingFaults
from loadtest.simulator.plan import At, Fault, FaultKind, Plan, Setup, Target, Trigger
from loadtest.simulator.run import run_plan
from loadtest.simulator.sufficiency import (
    ClusterState,
    SiteState,
    can_replace_leader,
    is_sufficient,
    minimal_sets,
)

THREE = {"a": ("a1", "a2", "a3")}
TWO_AND_TWO = {"a": ("a1", "a2"), "b": ("b1", "b2")}
soak = pytest.mark.soak


def state(sites, members, copies_min=2, coordinators=""):
    """Build a cluster state from space-separated names. Site a is active."""
    in_sync = {site: frozenset(nodes) & set(members.split()) for site, nodes in sites.items()}
    states = {
        site: SiteState(frozenset(nodes), in_sync[site], len(in_sync[site]))
        for site, nodes in sites.items()
    }
    return ClusterState(states, "a", copies_min, frozenset(coordinators.split()))


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (state(THREE, "a1 a2 a3"), "a1 a2, a1 a3, a2 a3"),
        (state(THREE, "a1", copies_min=1), "a1"),
        (state(TWO_AND_TWO, "a1 a2 b1 b2"), "a1 a2, a1 b1, a1 b2, a2 b1, a2 b2"),
        (state(TWO_AND_TWO, "a1 b1 b2"), "a1 a2, a1 b1, a1 b2"),
        (state(TWO_AND_TWO, "a1 b1", coordinators="x y"), "a1 a2, a1 b1, a1 b2"),
        (
            state(TWO_AND_TWO, "a1 b1 b2", coordinators="x y"),
            "a1 a2, a1 b1, a1 b2, a2 b1 x y, a2 b2 x y, b1 b2 x y",
        ),
    ],
)
def test_L1_minimal_sufficient_sets_are_those_of_the_protocol(cluster, expected):
    assert ", ".join(" ".join(sorted(each)) for each in minimal_sets(cluster)) == expected


def test_L1_lost_disk_counts_in_the_size_of_its_set_but_not_as_healthy():
    site = SiteState(frozenset(THREE["a"]), frozenset({"a1"}), 3)
    assert not is_sufficient(ClusterState({"a": site}, "a", 2), set(THREE["a"]))


@pytest.fixture
def run_round(monkeypatch):
    """Return a function that simulates one round, with the leader and the others by role.

    `choose(leader, followers)` returns the healthy set, and the lasting fault of other nodes.
    """

    def run(
        sites,
        choose,
        *faults,
        mode=Mode.MANUAL,
        is_slow=False,
        is_broken_first=False,
        magnitude=0.0,
    ):
        chosen = {}

        def choose_set(self, cluster):
            leader = self._world.leader()
            healthy, chosen["faults"] = choose(leader, [n for n in sites["a"] if n != leader])
            return frozenset(healthy)

        def break_others(self, healthy):
            for name, kind in chosen["faults"].items():
                fault = Fault(At(0), kind, Target.CUED, magnitude=magnitude)
                FaultInjector(self._world).inject(fault, (name,))

        monkeypatch.setattr(LastingFaults, "_choose_set", choose_set)
        monkeypatch.setattr(LastingFaults, "_break_others", break_others)
        monkeypatch.setattr(lasting_faults, "_SLOW_SHARE", float(is_slow))
        monkeypatch.setattr(lasting_faults, "_BROKEN_FIRST_SHARE", float(is_broken_first))
        monkeypatch.setattr(lasting_faults, "_PAUSED_SHARE", 0.0)
        setup = Setup(sites, 2, FAST_TIMINGS, switching=Switching(mode), terminals=2, rate=8)
        setup = replace(setup, safety_ms=3_000, liveness_ms=8_000, lasting_rounds=1)
        return run_plan(Plan(1, "one round", setup, faults))

    return run


def assert_served(result):
    assert (result.violation, result.exemption, result.rounds.total()) == (None, "", 1)


def without_standby(leader, followers):
    return [leader, *followers], dict.fromkeys(["b1", "b2"], FaultKind.CRASH)


@soak
@pytest.mark.parametrize("mutant", ["evicts-or-admits", "last-follower-evicted"])
def test_L2_check_detects_a_membership_rule_that_stops_a_sufficient_set(run_round, mutant):
    def run():
        if mutant == "evicts-or-admits":
            follower_down = Fault(At(1_600), FaultKind.CRASH, Target.FOLLOWER)
            return run_round(TWO_AND_TWO, without_standby, follower_down, is_broken_first=True)
        sites = {**THREE, "b": ("b1", "b2")}
        return run_round(
            sites, lambda leader, rest: (rest, {leader: FaultKind.CRASH}), is_slow=True
        )

    assert_served(run())
    with applied(getattr(liveness, mutant.replace("-", "_"))):
        assert run().violation.invariant == lasting_faults.INVARIANT


def test_T11_leader_that_sends_but_cannot_receive_is_replaced(run_round):
    assert_served(run_round(THREE, lambda leader, rest: (rest, {leader: FaultKind.DEAF})))


@soak
def test_T11_election_winner_that_cannot_receive_is_replaced(run_round):
    lease_ends = Fault(At(2_000), FaultKind.LEASE_ENDS, Target.LEADER)
    deaf = Fault(Trigger(ProtocolPoint.WON, since_ms=2_000), FaultKind.DEAF, Target.CUED)
    result = run_round(THREE, lambda leader, rest: (rest, {}), lease_ends, deaf)
    assert result.met[ProtocolPoint.WON, FaultKind.DEAF]
    assert_served(result)


@soak
def test_T11_leader_that_gets_no_response_to_an_eviction_is_replaced(run_round):
    def choose(leader, followers):
        return followers, {leader: FaultKind.DEAF_TO_ETCD, "b1": FaultKind.CRASH}

    assert_served(run_round({**THREE, "b": ("b1",)}, choose))


@soak
def test_L3_run_without_a_sufficient_set_is_counted_as_exempt(run_round):
    result = run_round(THREE, lambda leader, rest: ([], {}))
    assert (result.exemption, result.rounds.total()) == (Exemption.NO_SUFFICIENT_SET, 0)


@soak
@pytest.mark.parametrize(("sites", "is_exempt"), [(TWO_AND_TWO, True), (THREE, False)])
def test_L3_lossy_member_is_an_excuse_only_if_commits_need_it(
    run_round, monkeypatch, sites, is_exempt
):
    def choose(leader, followers):
        others = {node for nodes in sites.values() for node in nodes} - {followers[0]}
        return others, {followers[0]: FaultKind.LOSSY}

    monkeypatch.setattr(LastingFaults, "_wait_for_payments", lambda *_: "no payment was settled")
    result = run_round(sites, choose, magnitude=0.6)
    assert (result.exemption == Exemption.SLOW_MEMBER) == is_exempt
    assert (result.violation is None) == is_exempt


@pytest.mark.parametrize(
    ("members", "copies_min", "expected"),
    [("a1 a2 b1 b2", 2, "a b"), ("a1 b1", 2, ""), ("a1 b1", 1, "b")],
)
def test_L3_site_must_be_able_to_replace_the_leader_after_a_slow_eviction(
    members, copies_min, expected
):
    cluster = state(TWO_AND_TWO, members, copies_min)
    assert [site for site in "ab" if can_replace_leader(cluster, site)] == expected.split()
