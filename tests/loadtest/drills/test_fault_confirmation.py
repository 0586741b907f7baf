"""Faults are rejected on unsupported targets, and must be seen to take effect."""

import pytest

from deploy.clusters import ClusterError
from deploy.local import observe
from kessai_wire.control_pb2 import MoveReply
from loadtest.drills.definition import drill
from loadtest.drills.definition.drill import DrillError, Thresholds
from loadtest.drills.faults import FAULTS, Fault, machine, network, planned
from loadtest.drills.faults.process import Kill, LoseDisk, Pause, Stop
from loadtest.drills.steps.repair import Heal
from loadtest.drills.steps.replication import Await, AwaitInSync
from loadtest.drills.steps.resources import StarveCpu
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import compute_verdict
from loadtest.evidence.ruling import Ruling
from node.storage.faults import DiskFaults
from tests.loadtest.drills.test_steps import StepHarness
from tests.loadtest.drills.test_verdict import PASSED, figures


def run(*steps, **cluster_methods):
    harness = StepHarness()
    vars(harness.cluster).update(cluster_methods)
    return compute_verdict(Thresholds(), Measurements(figures(), harness.run(*steps), PASSED))


@pytest.mark.parametrize(
    "fault",
    [
        'do = "full-disk", target = "all-etcd"',
        'do = "full-disk", target = "active-site"',
        'do = "slow-disk", target = "etcd-leader", delay_ms = 5000',
        'do = "wrong-clock", target = "coordinator", offset_s = 3600',
        'do = "lose-disk", target = "e1"',
        'do = "kill", target = "leader", also = ["switch-1"]',
        'do = "cut", target = "leader"',
        'do = "switch-down", target = "between-sites"',
        'do = "switch", target = "b1"',
    ],
)
def test_unsupported_fault_target_is_rejected_when_the_drill_is_loaded(fault, tmp_path):
    file = tmp_path / "own.toml"
    file.write_text(f'title = "Own"\nmethod = [{{ {fault} }}]\n')
    with pytest.raises(DrillError, match="not supported by this fault; expected a"):
        drill.load(file)


def test_every_built_in_fault_declares_its_target_kinds_and_a_way_to_confirm_it():
    """Each fault type says what it can target, and how to check that it took effect."""
    for name, kind in FAULTS.items():
        assert "target_kinds" in vars(kind), kind
        # The user's own `healthy` confirms a `command`, which no cluster runs.
        assert {"took_effect", "impairments"} & set(vars(kind)) or name == "command", kind


@pytest.mark.parametrize("ending", [(), (Heal(),)])
@pytest.mark.parametrize(
    ("fault", "probe"),
    [
        (Pause("leader"), "is_paused"),
        (StarveCpu(0.01), "is_paused"),
        (LoseDisk("leader"), "has_empty_disk"),
        (machine.SlowDisk("leader", 5), "disk_fault_hit"),
        (machine.SlowDisk("active-site", 5), "disk_fault_hit"),
        (machine.FullDisk("leader"), "disk_fault_hit"),
        (machine.FailingDisk("leader"), "disk_fault_hit"),
        (machine.WrongClock("leader", 60), "clock_is_offset"),
        (network.Cut("between-sites"), "impairment_hit"),
        (network.SwitchDown("switch-1"), "impairment_hit"),
    ],
)
def test_drill_cannot_pass_if_a_fault_has_no_observed_effect(fault, probe, ending):
    assert run(fault, *ending, **{probe: lambda *_: True}).ruling is Ruling.PASS
    verdict = run(fault, *ending, **{probe: lambda *_: False})
    assert verdict.ruling is Ruling.INCONCLUSIVE
    assert "no effect observed" in verdict.course.unplayed


@pytest.mark.parametrize("fault", [Kill("active-site"), Stop("follower")])
def test_drill_is_inconclusive_if_the_target_process_survives_the_fault(fault):
    assert run(fault, Await(active="b"), running=lambda: ("a2",)).ruling is Ruling.INCONCLUSIVE


def test_stopping_a_process_that_is_already_down_is_inconclusive():
    assert run(Stop("a2")).ruling is Ruling.PASS
    assert run(Stop("a2"), running=lambda: ("a1",)).ruling is Ruling.INCONCLUSIVE


def test_fault_is_not_confirmed_if_checking_its_effect_raises():
    def broken(name):
        raise ClusterError("no access")

    assert run(Pause("leader"), is_paused=broken).ruling is Ruling.INCONCLUSIVE


def test_fault_that_cannot_be_confirmed_is_reported_as_not_checked_and_the_drill_passes():
    class Own(Fault, frozen=True, tag="own"):
        pass

    verdict = run(Own("all-switches"), Pause("leader"), Kill("follower"))
    (row,) = (row for row in verdict.rows if row.what == "faults confirmed")
    assert verdict.ruling is Ruling.PASS
    assert row.value.startswith("1 of 4; own switch:a/1: not checked")


@pytest.mark.parametrize("wait", [Await(active="b"), AwaitInSync()])
def test_a_failover_that_never_happens_fails_the_drill(wait):
    assert run(Kill("active-site"), wait).ruling is Ruling.FAIL


def test_timeout_before_any_fault_makes_the_drill_inconclusive():
    """A drill that times out before injecting any fault proves nothing, so it does not fail."""
    assert run(Await(active="b"), Kill("leader")).ruling is Ruling.INCONCLUSIVE


def test_handover_or_switchover_cannot_pass_unless_the_leader_moves():
    """A drill's leadership handover or site switchover passes only if the leader changes."""

    def ignore(*_):
        return MoveReply(started=True)

    assert run(planned.HandOver("leader"), handover=ignore).ruling is Ruling.FAIL
    assert run(planned.Switch("standby-site"), switch_site=ignore).ruling is Ruling.FAIL
    assert run(planned.Switch("active-site")).ruling is Ruling.INCONCLUSIVE


def test_disk_fault_is_confirmed_only_after_an_io_operation_hits_it(tmp_path, capfdbinary):
    file = tmp_path / "a1.disk"
    file.write_text('{"full": true}')
    disk = DiskFaults(file)
    disk.before_read()
    assert not observe.disk_fault_hit(file, capfdbinary.readouterr().err)
    with pytest.raises(OSError, match="no space"):
        disk.before_write()
    assert observe.disk_fault_hit(file, capfdbinary.readouterr().err)


def test_disk_fault_is_logged_once_although_the_store_is_reopened(tmp_path, capfdbinary):
    file = tmp_path / "a1.disk"
    for fault in ('{"full": true}', '{"io_error": true}'):
        file.write_text(fault)
        for _ in range(3):
            with pytest.raises(OSError, match="the disk"):
                DiskFaults(file).before_write()
        assert capfdbinary.readouterr().err.count(b"took effect") == 1
