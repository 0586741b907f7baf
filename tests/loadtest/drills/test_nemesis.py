"""Fault targets resolve to the right processes, and faults are healed in reverse order."""

from dataclasses import replace

import pytest

from deploy.clusters import ClusterError
from deploy.clusters.interface import Cut, Impairment, SwitchDown, SwitchLoss
from deploy.clusters.roles import NoTarget, RoleSnapshot, find
from deploy.local.program import ProgramFailed
from deploy.topology import find as topology
from loadtest.drills.control.nemesis import Nemesis
from loadtest.drills.control.recovery_cores import RecoveryCores
from loadtest.drills.faults import Fault, machine, network, planned, process
from loadtest.drills.faults.process import Kill, Pause
from loadtest.drills.targets import missing
from loadtest.evidence.events import EventLog
from loadtest.runs.watch import ClusterObserver, DrillFailed, StepCheckFailed
from tests.loadtest.fake_cluster import FakeCluster

TWO = RoleSnapshot(topology("renewed-3node"), leader="a2", active="a", etcd_leader="e1")
ONE = RoleSnapshot(topology("one-site-3node"), leader="a2", active="a")
OLD = RoleSnapshot(topology("legacy-2node"), leader="a1", active="a")


def test_fault_targets_resolve_to_process_names() -> None:
    expected = {
        "leader": "a2",
        "follower": "a1",
        "standby-node": "b1",
        "etcd-leader": "e1",
        "etcd-member": "e2",
        "all-etcd": "e1 e2 e3",
        "coordinator": "ca",
        "active-site": "site:a",
        "standby-site": "site:b",
        "between-sites": "between-sites",
        "terminals-link": "terminals-link:a",
        "switch-1": "switch:a/1",
        "all-switches": "switch:a/1 switch:a/2",
        "standby-switch-2": "switch:b/2",
        "everything": "site:a site:b site:witness",
        # Names stand for themselves.
        **{name: name for name in ("b2", "e3", "cw", "site:witness", "terminals-link:b")},
        "switch:b/1": "switch:b/1",
    }
    assert {role: " ".join(find([role], TWO)) for role in expected} == expected


def test_fault_targets_follow_the_active_site_after_a_switchover() -> None:
    switched = replace(TWO, leader="b1", active="b")
    roles = ["active-site", "standby-node", "follower", "terminals-link", "standby-switch-1"]
    names = ("site:b", "a1", "b2", "terminals-link:b", "switch:a/1")
    assert tuple(find([role], switched)[0] for role in roles) == names


def test_simultaneous_fault_targets_resolve_to_distinct_processes() -> None:
    assert find(["follower", "follower"], TWO) == ("a1", "a3")
    assert find(["leader", "follower", "standby-site"], TWO) == ("a2", "a1", "site:b")
    with pytest.raises(NoTarget, match="no follower is left"):
        find(["follower"] * 3, TWO)
    # With a whole site goes the member of etcd that stands there.
    assert find(["standby-site", "etcd-member"], TWO) == ("site:b", "e3")


def test_fault_target_prefers_a_running_process_that_was_not_targeted_before() -> None:
    one_down = replace(ONE, down=frozenset({"a1"}), touched=frozenset({"a1"}))
    assert find(["follower"], one_down) == ("a3",)
    assert find(["follower"], replace(ONE, touched=frozenset({"a1"}))) == ("a3",)
    assert find(["follower"], replace(ONE, touched=frozenset({"a1", "a3"}))) == ("a1",)
    alone = replace(TWO, down=frozenset({"e2", "e3"}))
    assert find(["etcd-member"], alone) == ("e1",)


@pytest.mark.parametrize(
    ("role", "snapshot", "message"),
    [
        ("leeder", TWO, "unknown target 'leeder'"),
        ("site:moon", TWO, "unknown target 'site:moon'"),
        ("switch:a/3", TWO, "site a has no switch 3: it has 2"),
        ("switch-2", OLD, "site a has no switch 2: it has 1"),
        ("standby-site", ONE, "no standby site"),
        ("between-sites", ONE, "only one site"),
        ("coordinator", ONE, "the cluster has no coordinator"),
    ],
)
def test_fault_target_absent_from_the_topology_is_rejected_with_the_reason(
    role: str, snapshot: RoleSnapshot, message: str
) -> None:
    with pytest.raises(NoTarget, match=message):
        find([role], snapshot)
    assert message in missing([role], snapshot.topology, snapshot.active)


# --- injecting and healing ------------------------------------------------------------------------


class NemesisHarness:
    """A nemesis on a fake cluster. Each method returns the cluster operations that it caused."""

    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.notes: list[str] = []
        log = EventLog(say=self.notes.append)
        self.nemesis = Nemesis(self.cluster, ClusterObserver(self.cluster, log), log)

    def inject(self, *faults: Fault) -> list[str]:
        for fault in faults:
            self.nemesis.inject(fault)
        return self.cluster.take_actions()

    def heal(self, target: str = "", *, everything: bool = False) -> list[str]:
        self.nemesis.heal(target, everything=everything)
        return self.cluster.take_actions()

    def heal_all_ignoring_errors(self) -> list[str]:
        self.nemesis.heal_all_ignoring_errors()
        return self.cluster.take_actions()


@pytest.fixture
def harness() -> NemesisHarness:
    return NemesisHarness()


@pytest.mark.parametrize(
    ("target", "confined"), [("site:b", [{"b1", "b2", "e2", "cb"}]), ("leader", [])]
)
def test_returning_processes_are_confined_unless_one_of_them_leads(
    harness, monkeypatch, target, confined
):
    calls = []
    monkeypatch.setattr(RecoveryCores, "confine", lambda _, names: calls.append(names))
    harness.inject(Pause(target))
    harness.heal()
    assert calls == confined


@pytest.mark.parametrize(
    ("fault", "done", "healed"),
    [
        (Kill("active-site"), ["kill site:a"], ["start site:a"]),
        (Kill("coordinator"), ["kill ca"], ["start ca"]),
        (process.Stop("site:witness"), ["stop site:witness"], ["start site:witness"]),
        (process.LoseDisk("follower"), ["kill a2", "replace-disk a2"], ["start a2"]),
        (Pause("etcd-member"), ["pause e2"], ["resume e2"]),
        (
            machine.SlowDisk("leader", 300),
            ["set-disk a1 slow_sync_ms=300"],
            ["set-disk a1", "start a1"],
        ),
        (machine.FullDisk("follower"), ["set-disk a2 full=True"], ["set-disk a2", "start a2"]),
        (
            machine.FailingDisk("leader"),
            ["set-disk a1 io_error=True"],
            ["stop a1", "replace-disk a1", "set-disk a1", "start a1"],
        ),
        (machine.WrongClock("leader", 3600), ["set-clock a1 3600"], ["set-clock a1 0"]),
        (planned.HandOver("leader"), ["handover a1"], []),
        (planned.Switch("standby-site"), ["switch a1 b"], []),
    ],
)
def test_fault_is_injected_and_healed_with_the_expected_cluster_operations(
    harness: NemesisHarness, fault: Fault, done: list[str], healed: list[str]
) -> None:
    harness.cluster.up += ("cw",)
    assert harness.inject(fault) == done
    assert harness.heal() == healed
    assert harness.heal_all_ignoring_errors() == []


BOTH_WAYS = {Cut("site:a", "site:b"), Cut("site:b", "site:a")}


@pytest.mark.parametrize(
    ("fault", "impairments"),
    [
        (network.Cut("between-sites"), BOTH_WAYS),
        (network.Cut("terminals-link", "from"), {Cut("terminals", "site:a")}),
        (network.CutOff("leader", "etcd", "to"), {Cut("a1", each) for each in ("e1", "e2", "e3")}),
        (network.SwitchDown("switch-2"), {SwitchDown("switch:a/2")}),
        (network.PortDown("standby-node"), {SwitchDown("switch:b/1", "b1")}),
        (network.LossySwitch("switch-1", 0.3), {SwitchLoss("switch:a/1", 0.3)}),
    ],
)
def test_network_fault_applies_its_impairments_until_it_is_healed(
    harness: NemesisHarness, fault: Fault, impairments: set[Impairment]
) -> None:
    harness.inject(fault)
    assert harness.cluster.impairments == impairments
    assert {each.needs for each in harness.cluster.impairments} == fault.needs
    harness.heal()
    assert harness.cluster.impairments == set()


def test_overlapping_network_faults_are_healed_independently(harness: NemesisHarness) -> None:
    harness.inject(network.Isolate("active-site"), network.Cut("between-sites"))
    both = harness.cluster.impairments
    assert len(both) == 6  # there and back: the other site, the witness, the terminals
    harness.heal()
    assert harness.cluster.impairments == both
    harness.inject(network.Cut("between-sites"))
    harness.heal("site:a")
    assert harness.cluster.impairments == BOTH_WAYS


def test_faults_are_healed_in_reverse_order_with_all_their_targets(harness: NemesisHarness) -> None:
    wanted = Kill("leader", also=("e3", "follower", "standby-site"))
    assert harness.inject(wanted, Pause("all-etcd")) == ["kill a1 e3 a2 site:b", "pause e1 e2 e3"]
    assert harness.notes[0] == "-- kill a1, e3, a2, site:b (leader, e3, follower, standby-site)"
    assert harness.heal() == ["resume e1 e2 e3"]
    assert harness.heal(everything=True) == ["start a1 e3 a2 site:b"]
    assert harness.notes[-4:] == [f"-- {name} is healed" for name in ("a1", "e3", "a2", "site:b")]


def test_targets_of_one_fault_can_be_healed_separately(harness: NemesisHarness) -> None:
    harness.inject(Kill("active-site", also=("standby-site", "site:witness")))
    harness.cluster.leader_statuses = [None]  # the site that was active last is known all the same
    assert harness.heal("site:witness") == ["start site:witness"]
    assert harness.heal("standby-site") == ["start site:b"]
    assert harness.heal(everything=True) == ["start site:a"]


def test_heal_by_role_finds_the_fault_after_the_role_has_moved(harness: NemesisHarness) -> None:
    """Undoing a fault aimed at "leader" restarts the killed node, though it no longer leads."""
    harness.inject(Kill("leader"), Pause("standby-node"))
    harness.cluster.leader_statuses = [None]
    assert harness.heal("leader") == ["start a1"]
    assert harness.heal("standby-node") == ["resume b1"]


def test_heal_fails_the_drill_if_a_process_does_not_restart(harness: NemesisHarness) -> None:
    harness.inject(Kill("leader"))
    harness.cluster.failures["start a1"] = ProgramFailed("a1 exited")
    with pytest.raises(StepCheckFailed, match="a1 exited"):
        harness.heal()


def test_next_fault_avoids_earlier_targets_and_sites_that_are_down(harness: NemesisHarness) -> None:
    """A fault aimed at a role picks a process that was not hit before, outside failed sites."""
    assert harness.inject(Kill("standby-node")) == ["kill b1"]
    harness.heal()
    assert harness.inject(Kill("standby-node")) == ["kill b2"]
    assert harness.inject(Kill("active-site"), Pause("etcd-member")) == ["kill site:a", "pause e2"]


def test_nemesis_records_a_killed_nodes_last_index_and_log_file_offset(
    harness: NemesisHarness,
) -> None:
    """The fault injector notes where a killed node's log ended, to measure its catch-up."""
    harness.inject(Kill("standby-node"))
    assert harness.nemesis.absent_index == 70
    harness.heal()
    assert harness.nemesis.returned == ("b1", 7)


def test_cleanup_heals_the_remaining_faults_if_one_cannot_be_healed(
    harness: NemesisHarness,
) -> None:
    harness.inject(network.Isolate("active-site"), machine.SlowDisk("standby-node", 5), Pause("e1"))
    harness.cluster.failures["set-disk b1"] = ClusterError("b1 is not there")
    assert harness.heal_all_ignoring_errors() == ["resume e1"]
    assert harness.cluster.impairments == set()
    assert "-- could not heal b1: b1 is not there" in harness.notes


def test_nemesis_cleanup_heals_faults_whose_injection_or_healing_was_interrupted(
    harness: NemesisHarness,
) -> None:
    """After a drill, faults are undone even if injecting or undoing them was interrupted."""
    harness.inject(Kill("standby-node"))
    harness.cluster.failures = {
        "set-clock a1 9": KeyboardInterrupt(),
        "start b1": KeyboardInterrupt(),
    }
    with pytest.raises(KeyboardInterrupt):
        harness.inject(machine.WrongClock("leader", 9))
    with pytest.raises(KeyboardInterrupt):
        harness.nemesis.heal_all_ignoring_errors()
    harness.cluster.failures.clear()
    assert harness.heal_all_ignoring_errors() == ["set-clock a1 0", "start b1"]


def test_nemesis_raises_different_errors_for_a_missing_target_and_an_unknown_leader(
    harness: NemesisHarness,
) -> None:
    """The fault injector tells "no such target" apart from "no leader is known yet"."""
    for fault in (network.SwitchDown("switch-3"), network.PortDown("leader", 3), Kill("a9")):
        with pytest.raises(NoTarget):
            harness.inject(fault)
    harness.cluster.leader_statuses = [None]
    with pytest.raises(DrillFailed, match="cannot determine the leader"):
        harness.inject(Kill("leader"))
    assert harness.heal_all_ignoring_errors() == []
