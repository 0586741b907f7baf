"""The safeguards of a drill on a running cluster. test_drills_on_hosts.py has real hosts."""

import json
import shutil
import uuid

import msgspec
import pytest
from click.testing import CliRunner

from coordinator.keyvalue import Put
from coordinator.records import Keys
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.interface import Ability, Cluster, NotAble
from deploy.topology import PLAIN, EtcdMember
from deploy.topology import find as find_topology
from loadtest.cli.drill.commands import run
from loadtest.drills.attached.lock import DrillLock
from loadtest.drills.attached.preflight import require_host_support, require_supported
from loadtest.drills.control.guard import AbortGuard, SafetyLimits
from loadtest.drills.control.survey import service_probes
from loadtest.drills.definition import drill
from loadtest.drills.verdict import record
from loadtest.evidence.events import EventLog, Healed, Injected, OperatorCommand
from loadtest.load.mix_file import read_mix
from loadtest.load.plan import Progress
from loadtest.runs.watch import ClusterObserver, DrillFailed, StepCheckFailed
from tests.loadtest.drills.test_operators import LEGACY, NODES, StubOperator
from tests.loadtest.fake_cluster import FakeCluster
from tests.loadtest.load.test_traffic_files import EXAMPLES
from tests.waiting import LIMIT_S, until

RENEWED = find_topology("renewed-3node")


@pytest.fixture
def topology(etcd):
    return msgspec.structs.replace(
        RENEWED,
        cluster=uuid.uuid4().hex,
        tls=PLAIN,
        etcd=tuple(EtcdMember("e", "a", each, each) for each in etcd.endpoints),
        timings=msgspec.structs.replace(RENEWED.timings, etcd_deadline_ms=int(1000 * LIMIT_S)),
    )


def test_drill_lock_names_its_owner_and_cannot_be_released_by_a_stopped_drill(topology):
    """Only one drill holds the cluster's drill lock, and a former holder cannot release it."""
    first, second = DrillLock(topology), DrillLock(topology)
    first.acquire("first", 600)
    with pytest.raises(ClusterError, match=": first, locked until"):
        second.acquire("second", 600)
    second.release()
    assert not first.is_lost()
    assert second.force_release().startswith("first")
    second.acquire("second", 600)
    until(first.is_lost)
    first.release()
    with pytest.raises(ClusterError, match=": second"):
        first.require_free()
    second.release()
    assert first.force_release() is None


def test_no_drill_starts_during_a_reconfiguration(topology):
    lock, put = DrillLock(topology), Put(Keys(topology.cluster).reconfiguration, b"{}")
    with_etcd(topology, lambda etcd: etcd.transact((), [put]))
    for attempt in (lock.require_free, lambda: lock.acquire("drill", 600)):
        with pytest.raises(ClusterError, match="kessai reconfigure"):
            attempt()
    assert lock.force_release() is None


def guarded(lock_lost=False):
    cluster = FakeCluster()
    log = EventLog(clock=cluster.now_ms)
    log.add(Injected(0, "kill", ("a1", "a2")))
    return cluster, log, AbortGuard(cluster, log, SafetyLimits(3, 60), lambda: lock_lost)


@pytest.mark.parametrize(("waiting", "refused"), [(5, 0), (0, 5)])
def test_guard_aborts_drill_on_an_outage_but_not_on_idle_time(waiting, refused):
    """A drill on live hosts aborts when payments stall, but not when there is no traffic."""
    _, _, guard = guarded()
    guard.observe(Progress(9, 0, 0, 0, 0, 0, 0))
    guard.observe(Progress(11, 0, 0, 0, 0, 0, waiting, refused))
    guard.check()
    guard.observe(Progress(12, 0, 0, 0, 0, 0, waiting, refused))
    with pytest.raises(StepCheckFailed, match="for 3 s"):
        guard.check()


def test_guard_aborts_drill_if_a_fault_outlasts_the_hosts_automatic_repair_time():
    """A drill on live hosts fails if the hosts' safety timer may have undone its fault."""
    cluster, log, guard = guarded()
    log.add(Healed(0, "a1"))
    cluster.sleep(60)
    with pytest.raises(DrillFailed, match="--repair-after"):
        guard.check()
    log.add(Healed(0, "a2"))
    guard.check()


def test_losing_the_drill_lock_cancels_a_wait_but_faults_are_still_healed():
    """`kessai drill stop` interrupts a drill's wait, but not the clean-up that follows."""
    cluster, _, guard = guarded(lock_lost=True)
    with pytest.raises(DrillFailed, match="drill stop"), guard.armed():
        Cluster.sleep(cluster, 10 * LIMIT_S)
    Cluster.sleep(cluster, 0)


def test_drill_on_hosts_never_forces_a_failover_that_loses_data(tmp_path):
    cluster, log = FakeCluster(None, topology=LEGACY), EventLog()
    StubOperator(cluster, ClusterObserver(cluster, log), log, tmp_path, allow_data_loss=False).act(
        2, NODES
    )
    assert "would lose data" in log.events[-1].detail
    assert not any(isinstance(each, OperatorCommand) for each in log.events)


@pytest.mark.parametrize(
    "name",
    [
        "disk-lost",
        "cutover",
        "overload",
        "long-absence",
        "switch-down",
        "leader-full-disk",
        "leader-starved-cpu",
    ],
)
def test_drill_is_refused_if_the_hosts_cannot_undo_its_faults(name):
    with pytest.raises(NotAble, match="cannot run with --on ssh"):
        require_supported(drill.find(name), RENEWED)


def test_only_latency_drills_are_refused_on_a_host_that_cannot_delay_packets():
    unsupported = {Ability.DELAY: "tokyo-1: an old kernel"}
    for name in ("clock-wrong", "leader-slow-disk"):
        require_supported(drill.find(name), RENEWED)
        require_host_support(drill.find(name), unsupported)
    with pytest.raises(NotAble, match="tokyo-1: an old kernel"):
        require_host_support(drill.find("intersite-slow"), unsupported)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--dry-run", "--dry-run needs --on ssh"),
        ("--on ssh", "needs --topology"),
        ("--on ssh -t renewed-3node", "has no [[hosts]]"),
        ("--on ssh -t renewed-3node --confirm other", "not confirmed"),
        ("--mix absent.toml", "absent.toml: cannot be read"),
    ],
)
def test_invalid_command_line_runs_no_drill_on_hosts(options, message):
    done = CliRunner().invoke(run, ["leader-crash", *options.split()])
    assert done.exit_code == 3
    assert message in done.output


def test_service_probes_of_two_runs_share_no_key_or_card():
    """The test payments of two drills never share an idempotency key or a card."""
    probes = [each for tag in ("ABCDEFGH", "BCDEFGHI") for each in service_probes(1, 20261123, tag)]
    assert len({each.key for each in probes}) == len({each.card_token for each in probes}) == 14


def test_drill_log_timestamps_are_corrected_by_each_hosts_clock_offset(drill_evidence, tmp_path):
    folder = shutil.copytree(drill_evidence, tmp_path / "copy")
    entry = record.read(folder).process_logs[0]
    (folder / record.CLOCK_OFFSETS).write_text(json.dumps({entry.who: 5000}))
    assert record.read(folder).process_logs[0].at_ms == pytest.approx(entry.at_ms - 5000)


def test_traffic_mix_of_a_drill_file_is_kept_in_its_evidence(tmp_path):
    """A drill's saved results include the transaction mix that its drill file referred to."""
    shutil.copy(EXAMPLES / "mix.toml", tmp_path)
    (tmp_path / "own.toml").write_text('title = "t"\nmethod = ["heal"]\nload.mix = "mix.toml"')
    record.begin(tmp_path, drill.load(tmp_path / "own.toml"), RENEWED)
    assert record.read_drill(tmp_path).load.mix == read_mix(EXAMPLES / "mix.toml")
