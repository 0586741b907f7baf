"""Liveness while faults last (L1 to L3, T11): the sufficient sets, the check, and the cluster."""

import re
from dataclasses import replace

import pytest

from coordinator.monitor.settings import Mode, Switching
from deploy.state import PROJECT
from loadtest.verification.mutants import liveness
from loadtest.verification.mutants.mutant import applied
from loadtest.verification.simulator.checks import deadlines, exemptions, lasting_faults
from loadtest.verification.simulator.checks.exemptions import Exemption
from loadtest.verification.simulator.checks.lasting_faults import LastingFaults
from loadtest.verification.simulator.checks.sufficiency import (
    ClusterState,
    SiteState,
    can_replace_leader,
    can_replace_site,
    can_spare,
    is_sufficient,
    minimal_sets,
    needs_slow_member,
)
from loadtest.verification.simulator.events import ProtocolPoint
from loadtest.verification.simulator.faults.generator import FAST_TIMINGS
from loadtest.verification.simulator.faults.injector import FaultInjector
from loadtest.verification.simulator.hosts.disk import SimDisk
from loadtest.verification.simulator.plan import At, Fault, FaultKind, Plan, Setup, Target, Trigger
from loadtest.verification.simulator.run import run_plan

THREE = {"a": ("a1", "a2", "a3")}
TWO_AND_TWO = {"a": ("a1", "a2"), "b": ("b1", "b2")}
soak = pytest.mark.soak
PROTOCOL = (PROJECT / "docs" / "protocol.md").read_text()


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
        is_leader_slow=False,
        slow_site_ms=0.0,
        is_broken_first=False,
        magnitude=0.0,
        copies_min=2,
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
        monkeypatch.setattr(lasting_faults, "_SLOW_LEADER_SHARE", float(is_leader_slow))
        monkeypatch.setattr(lasting_faults, "_SLOW_SITE_SHARE", float(slow_site_ms > 0))
        monkeypatch.setattr(lasting_faults, "_SLOW_SITE_SYNC_MS", [slow_site_ms])
        monkeypatch.setattr(lasting_faults, "_EXTRA_MS", 12_000 if slow_site_ms else 0)
        setup = Setup(
            sites, copies_min, FAST_TIMINGS, switching=Switching(mode), terminals=2, rate=8
        )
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


def test_L2_share_and_deadline_are_those_of_the_protocol():
    stated = re.search(r"(\d+) of (\d+) consecutive offered payments .* within (\d+) s", PROTOCOL)
    checked = deadlines.REQUIRED, deadlines.WINDOW, deadlines.DEADLINE_MS / 1000
    assert tuple(map(int, stated.groups())) == checked


@pytest.mark.soak(ci=True)
def test_L2_check_detects_a_slow_leader_that_never_hands_over(run_round):
    def run():
        return run_round(THREE, lambda leader, rest: (rest, {}), is_leader_slow=True)

    assert_served(run())
    with applied(liveness.slow_leader_stays):
        assert run().violation.invariant == lasting_faults.INVARIANT


@pytest.mark.parametrize(
    ("members", "leader", "expected"),
    [("a1 a2 a3", "a1", True), ("a1 a2 b1 b2", "a1", False), ("a1 a2 a3", "", False)],
)
def test_slow_leader_round_needs_a_majority_without_the_leader(members, leader, expected):
    assert can_spare(state({**TWO_AND_TWO, **THREE}, members), leader) == expected


@soak(ci=True)
def test_L2_check_detects_a_slow_site_that_is_not_replaced(run_round):
    def run():
        return run_round(TWO_AND_TWO, without_standby, mode=Mode.AUTOMATIC, slow_site_ms=400)

    assert_served(run())
    with applied(liveness.slow_site_stays):
        assert run().violation.invariant == lasting_faults.INVARIANT


@pytest.mark.soak(ci=True)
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


def test_L3_exemptions_are_exactly_those_of_the_protocol():
    rule = PROTOCOL.partition("**L3 ")[2].partition("\n## ")[0]
    heading, *names = re.findall(r"^ *\| `?(.+?)`? \|", rule, re.MULTILINE)
    assert heading == "name"
    assert sorted(names) == sorted(Exemption)


@pytest.mark.parametrize(
    ("members", "healthy", "slow", "expected"),
    [
        ("a1 a2 a3 b1 b2", "a2 a3", "a1", False),
        ("a1 a2 a3 b1 b2", "b1 b2", "a1", True),
        ("a1 a2 a3 b1 b2", "a1 a2", "a3", False),
        ("a1 a2 a3 b1 b2", "a1 a2", "b1", True),
        ("a1 a2 a3", "a1 a2", "b1 b2", False),
        ("a1 a2 b1 b2", "a2 b1", "a1", True),
    ],
)
def test_L3_slow_node_is_needed_only_without_a_majority_or_a_successor(
    members, healthy, slow, expected
):
    cluster = state({**TWO_AND_TWO, **THREE}, members)
    assert needs_slow_member(cluster, set(healthy.split()), set(slow.split()), "a1") == expected


@pytest.mark.parametrize(
    ("members", "healthy", "expected"),
    [
        ("a1 a2 b1 b2", "b1 b2 x y", True),
        ("a1 a2 b1 b2", "b1 b2 x", False),
        ("a1 a2 b1 b2", "a2 b1 x y", False),
        ("a1 a2 b1", "b1 b2 x y", False),
    ],
)
def test_L3_slow_site_must_be_replaced_only_by_a_sufficient_standby(members, healthy, expected):
    cluster = state(TWO_AND_TWO, members, coordinators="x y")
    assert can_replace_site(cluster, set(healthy.split())) == expected


@soak(ci=True)
def test_L3_slow_member_is_an_exemption_only_if_stopping_it_restores_service(
    run_round, monkeypatch
):
    def choose(leader, followers):
        return [leader, "b1", "b2"], {followers[0]: FaultKind.DISK_SLOW}

    monkeypatch.setattr(deadlines, "DEADLINE_MS", 100)
    result = run_round(TWO_AND_TWO, choose, magnitude=100)
    assert (result.violation, result.exemption) == (None, Exemption.SLOW_MEMBER)
    monkeypatch.setattr(deadlines, "DEADLINE_MS", 0)
    result = run_round(TWO_AND_TWO, choose, magnitude=100)
    assert result.violation.invariant == lasting_faults.INVARIANT


@soak
def test_L3_slow_member_counts_although_its_disk_once_had_unnoticed_damage(run_round, monkeypatch):
    def choose(leader, followers):
        return [leader, *followers], {"b1": FaultKind.DISK_SLOW}

    monkeypatch.setattr(SimDisk, "corrupt_log", lambda disk, *_: disk._record_corruption("pruned"))
    monkeypatch.setattr(deadlines, "DEADLINE_MS", 100)
    damage = Fault(At(2_000), FaultKind.CORRUPT_LOG, Target.STANDBY)
    result = run_round({**THREE, "b": ("b1",)}, choose, damage, magnitude=100)
    assert (result.violation, result.exemption) == (None, Exemption.SLOW_MEMBER)


@pytest.mark.parametrize(
    ("members", "copies_min", "expected"),
    [("a1 a2 b1 b2", 2, "a b"), ("a1 b1", 2, ""), ("a1 b1", 1, "b")],
)
def test_L3_site_must_be_able_to_replace_the_leader_after_a_slow_eviction(
    members, copies_min, expected
):
    cluster = state(TWO_AND_TWO, members, copies_min)
    assert [site for site in "ab" if can_replace_leader(cluster, site)] == expected.split()


@soak
def test_L3_leader_that_cannot_confirm_an_eviction_waits_for_the_slow_member(
    run_round, monkeypatch
):
    def choose(leader, followers):
        slow, deaf = followers
        faults = {leader: FaultKind.DEAF_TO_ETCD, slow: FaultKind.DISK_SLOW, deaf: FaultKind.DEAF}
        return ["b1", "b2", "watch-a", "watch-b"], faults

    def run():
        sites = {**THREE, "b": ("b1", "b2")}
        options = {"mode": Mode.AUTOMATIC, "is_broken_first": True, "magnitude": 400}
        return run_round(sites, choose, copies_min=1, **options)

    result = run()
    assert (result.violation, result.exemption) == (None, Exemption.SLOW_MEMBER)
    with monkeypatch.context() as patch:
        patch.setattr(exemptions, "ETCD", "a host whose link is not cut")
        assert run().violation.invariant == lasting_faults.INVARIANT
    monkeypatch.setattr(deadlines, "DEADLINE_MS", 0)  # stopping the slow member must still help
    assert run().violation.invariant == lasting_faults.INVARIANT
