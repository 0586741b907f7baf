"""The scripted operator: when it waits, when it fails over, and which commands it logs."""

from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from coordinator.configuration import SwitchRefused
from coordinator.monitor.settings import Mode, Switching
from deploy.clusters.node_client import NodeStatus
from deploy.topology import Operators, Topology, find
from loadtest.drills.control import operators
from loadtest.drills.control.operator_policy import OperatorPolicy, RecoveryPath, recovery_path
from loadtest.drills.control.operators import NOTE_PREFIX, ScriptedOperator
from loadtest.drills.faults import Fault
from loadtest.drills.faults.machine import SlowDisk
from loadtest.drills.faults.network import Lossy, LossySwitch, SwitchDown
from loadtest.drills.faults.process import Kill, Pause
from loadtest.evidence.events import EventLog, sentence
from loadtest.runs.watch import ClusterObserver
from tests.loadtest.fake_cluster import FakeCluster, leader

LEGACY = find("legacy-2node")
RENEWED = find("renewed-3node")
NETWORK: Sequence[Fault] = (SwitchDown("switch:a/1"),)
NODES: Sequence[Fault] = (Kill("a1"), Kill("a2"))
MANUAL = msgspec.structs.replace(RENEWED, switching=Switching(mode=Mode.MANUAL), coordinators=())


class StubOperator(ScriptedOperator):
    """An operator that promotes no real site. A non-empty `problem` makes promotion fail."""

    problem = ""

    def needs_forced_failover(self, to: str) -> bool:
        return True

    def promote(self, to: str) -> str:
        if self.problem:
            raise SwitchRefused(self.problem)
        return "done"


def run_operator(
    *statuses: NodeStatus | None,
    done: Sequence[Fault] = NODES,
    decide_s: float = 0,
    problem: str = "",
) -> tuple[list[str], list[str]]:
    """Return the cluster operations and log messages of an operator that polls `statuses`."""
    topology = msgspec.structs.replace(
        LEGACY, operators=Operators(decide_s=decide_s, network_failures=False)
    )
    cluster, log = FakeCluster(*statuses, topology=topology), EventLog()
    operator = StubOperator(cluster, ClusterObserver(cluster, log), log, Path("nowhere"))
    operator.problem = problem
    operator.act(2.0, done)
    return cluster.actions, [sentence(event) for event in log.events]


TAKEOVER = "operator command: kessai site switch --to b --allow-data-loss"


def settled(*counts: int) -> list[NodeStatus]:
    """Return successive leader statuses with these settled counts."""
    return [leader(settled=count) for count in counts]


@pytest.mark.parametrize(
    ("topology", "done", "way"),
    [
        (RENEWED, NODES, RecoveryPath.AUTOMATIC),
        (RENEWED, NETWORK, RecoveryPath.AUTOMATIC),
        (LEGACY, NETWORK, RecoveryPath.REPAIR),
        (LEGACY, (Lossy("switch:a/1", 0.3),), RecoveryPath.REPAIR),
        (LEGACY, NODES, RecoveryPath.MANUAL),
        (LEGACY, (*NETWORK, *NODES), RecoveryPath.MANUAL),
        (LEGACY, (), RecoveryPath.MANUAL),
        (MANUAL, NODES, RecoveryPath.MANUAL),
        (find("one-site-3node"), NODES, RecoveryPath.ONE_SITE),
    ],
)
def test_operators_recovery_action_is_chosen_from_the_topology_and_injected_faults(
    topology: Topology, done: Sequence[Fault], way: RecoveryPath
) -> None:
    """A drill's scripted operator picks its recovery action from the topology and the faults."""
    assert recovery_path(topology, done) is way


@pytest.mark.parametrize("topology", [LEGACY, RENEWED, MANUAL])
def test_chosen_policy_gives_every_topology_the_same_procedure(topology):
    assert recovery_path(topology, NODES, OperatorPolicy.FAIL_OVER) is RecoveryPath.MANUAL
    assert recovery_path(topology, NODES, OperatorPolicy.WAIT) is RecoveryPath.WAIT


@pytest.mark.parametrize(
    ("policy", "copies_min", "actions"),
    [
        (OperatorPolicy.FAIL_OVER, 1, ["kill a1 a2", "start a1 a2"]),
        (OperatorPolicy.FAIL_OVER, 2, []),  # only b1 responds
        (OperatorPolicy.RUNBOOK, 1, []),
        (OperatorPolicy.WAIT, 1, []),
    ],
)
def test_operator_powers_off_a_hung_site_only_to_fail_over_to_a_standby_that_can_serve(
    monkeypatch, policy, copies_min, actions
):
    def promotion(_topology, _to, _by, confirmed, *_, **__):
        confirmed("Is it off?", "a")
        return Mock()

    monkeypatch.setattr(operators, "Promotion", promotion)
    monkeypatch.setattr(operators, "site_switch", Mock())
    monkeypatch.setattr(ScriptedOperator, "needs_forced_failover", lambda *_: True)
    cluster = FakeCluster(None, topology=msgspec.structs.replace(LEGACY, copies_min=copies_min))
    log = EventLog()
    operator = ScriptedOperator(cluster, ClusterObserver(cluster, log), log, Path("nowhere"))
    operator.act(2.0, NODES, policy)
    operator.act(2.0, NODES, OperatorPolicy.WAIT)
    assert cluster.actions == actions


def test_scripted_operator_takes_no_action_while_payments_settle() -> None:
    assert run_operator(*settled(10, 20, 30)) == ([], [])


@pytest.mark.parametrize("counts", [(10,), (10, 20, 20), (20, 10, 30, 30)])
def test_operator_forces_no_failover_while_a_leader_serves(counts: tuple[int, ...]) -> None:
    notes = run_operator(*settled(*counts))[1]
    assert "payments have stopped" in notes[0]
    assert TAKEOVER not in notes


@pytest.mark.parametrize("policy", [OperatorPolicy.RUNBOOK, OperatorPolicy.FAIL_OVER])
@pytest.mark.parametrize(
    ("fault", "running", "is_forced"),
    [
        (LossySwitch("switch-1", 0.4), ("a1", "a2"), False),
        (Lossy("between-sites", 0.5), ("a1", "a2"), False),
        (SlowDisk("active-site", 100), ("a1", "a2"), False),
        (Lossy("between-sites", 0.5), (), True),
        (Pause("active-site"), ("a1", "a2"), True),
        (SwitchDown("switch-1"), ("a1", "a2"), True),
    ],
)
def test_operator_forces_a_failover_from_a_lost_site_but_not_from_a_degraded_one(
    policy, fault, running, is_forced
):
    topology = msgspec.structs.replace(LEGACY, operators=Operators(decide_s=0))
    cluster, log = FakeCluster(None, topology=topology), EventLog()
    cluster.up = running
    operator = StubOperator(cluster, ClusterObserver(cluster, log), log, Path("nowhere"))
    operator.act(2.0, (Kill("b1"), fault), policy)
    assert (TAKEOVER in map(sentence, log.events)) is is_forced


def test_operator_leaves_a_degraded_site_if_the_standby_is_in_sync(monkeypatch):
    monkeypatch.setattr(ScriptedOperator, "needs_forced_failover", lambda *_: False)
    monkeypatch.setattr(operators, "site_switch", Mock())
    cluster, log = FakeCluster(None, topology=MANUAL), EventLog()
    operator = ScriptedOperator(cluster, ClusterObserver(cluster, log), log, Path("nowhere"))
    operator.act(2.0, (LossySwitch("switch-1", 0.4),))
    assert "operator command: kessai site switch --to b" in map(sentence, log.events)


def test_operator_fails_over_to_the_standby_with_one_command() -> None:
    assert run_operator(None)[1][1:] == [TAKEOVER, f"{NOTE_PREFIX}: done"]
    refused = run_operator(None, problem="etcd does not answer")[1]  # typed all the same
    problem = f"{NOTE_PREFIX}: the standby cannot take over: etcd does not answer"
    assert refused[1:] == [TAKEOVER, problem]


def test_operator_waits_for_the_repair_of_failed_network_equipment() -> None:
    assert run_operator(None, done=NETWORK) == (
        [],
        [f"{NOTE_PREFIX}: payments have stopped; {RecoveryPath.REPAIR}"],
    )


def test_operator_does_not_fail_over_if_payments_resume_before_the_decision() -> None:
    notes = run_operator(*[None] * 9, *settled(1, 2, 3, 4), decide_s=60.0)[1]
    assert TAKEOVER not in notes
    assert notes[-1] == f"{NOTE_PREFIX}: payments resumed before the manual failover"


def test_operator_replaces_the_disk_of_a_discarded_node() -> None:
    """A drill's scripted operator gives a new disk to a node that a forced failover discarded."""
    statuses = [leader(settled=n, given_up=("a1/da1",), in_sync=()) for n in (1, 2, 3)]
    done, notes = run_operator(*statuses)
    assert done == ["stop a1", "replace-disk a1", "start a1"]
    assert "operator command: kessai new-disk a1" in notes
    assert notes[-1].startswith(f"{NOTE_PREFIX}: a1 is not in sync after")


@pytest.mark.parametrize(
    ("running", "vouched"), [((), True), (("e1",), True), (("a2",), False), (("b1",), True)]
)
def test_operator_confirms_a_site_is_off_only_if_its_nodes_have_stopped(
    running: tuple[str, ...], vouched: bool
) -> None:
    """A drill's scripted operator declares a site shut down only if its nodes really are."""
    cluster = FakeCluster(topology=LEGACY)
    cluster.up = running
    operator = ScriptedOperator(
        cluster, ClusterObserver(cluster, EventLog()), EventLog(), Path("nowhere")
    )
    assert operator.is_off("a") is vouched


@pytest.mark.parametrize(
    ("off", "last_site", "policy", "resumes"),
    [
        (["site:a"], "", OperatorPolicy.RUNBOOK, True),
        (["site:a"], "", OperatorPolicy.WAIT, False),
        (["site:a"], "a", OperatorPolicy.RUNBOOK, False),
        (["a1", "a2"], "", OperatorPolicy.RUNBOOK, False),
    ],
)
def test_operator_resumes_a_site_only_if_the_other_is_off_and_has_not_taken_over(
    monkeypatch, off, last_site, policy, resumes
):
    cluster, log = FakeCluster(None, topology=RENEWED), EventLog()
    cluster.up = RENEWED.programs
    cluster.kill(off)
    monkeypatch.setattr(cluster, "view", lambda: Mock(waiting_site="b"))
    monkeypatch.setattr(operators, "resume_site", resume_site := Mock())
    operator = ScriptedOperator(cluster, ClusterObserver(cluster, log), log, Path("nowhere"))
    operator._last_site = last_site
    operator.act(2.0, NODES, policy)
    assert [call.args[1:] for call in resume_site.mock_calls] == ([("b", "a")] if resumes else [])
