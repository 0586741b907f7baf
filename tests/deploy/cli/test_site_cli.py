"""`kessai site`, `upgrade`, `events`, `audit --for`: as typed, against fake nodes."""

import dataclasses
import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result

import deploy.cli.options
from coordinator.event_log import write_event
from coordinator.records import EventRecord
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.node_client import Control
from deploy.topology import PLAIN, Endpoint, Topology, find
from kessai import main
from kessai_wire.control_pb2 import MoveReply
from tests.deploy.fakes import FakeReplica, FakeSites, serving, two_sites
from tests.deploy.operations.test_forced_promotion import node
from tests.etcd_cluster import EtcdCluster


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(deploy.cli.options, "CLUSTERS", tmp_path / "home")
    return tmp_path / "home"


@contextmanager
def known(topology: Topology) -> Iterator[list[str]]:
    """The options that name this topology on the command line, which checks no port of it."""
    patch = pytest.MonkeyPatch()
    patch.setattr(deploy.cli.options, "find", lambda name: topology)
    try:
        yield ["-t", "fakes"]
    finally:
        patch.undo()


def run(two: FakeSites, *arguments: str, group: str = "site", typed: str | None = None) -> Result:
    with known(two.topology) as option:
        words = [group, *arguments[:1], *option, *arguments[1:]] if group == "site" else []
        return CliRunner().invoke(main, words or [group, *option, *arguments], input=typed)


def test_rejected_site_switch_prints_a_one_line_error(etcd: EtcdCluster) -> None:
    with two_sites(etcd) as two:
        two.nodes["a1"].on_switch = lambda site: MoveReply(reason="site b is not in sync")
        degraded = run(two, "switch", "--to", "b")
        assert degraded.exit_code == 1
        assert degraded.output == "Error: a1 rejected the switchover: site b is not in sync\n"
        assert run(two, "switch").exit_code == 2


def test_E6_upgrade_finish_reports_the_new_log_format_or_the_reason_for_refusal(
    etcd: EtcdCluster,
) -> None:
    with two_sites(etcd) as two, known(two.topology) as option:
        finish = ["upgrade", "finish", *option]
        refused, done = (CliRunner().invoke(main, finish) for _ in range(2))
    assert (refused.exit_code, refused.output) == (
        1,
        "Error: the upgrade is not finished: a2 is away\n",
    )
    assert (done.exit_code, done.output) == (0, f"{two.topology.cluster} writes log format 2\n")


def test_E6_upgrade_is_not_finished_while_the_leader_runs_an_earlier_release(etcd, monkeypatch):
    """`kessai upgrade finish` is refused until the leader supports the newest log format."""
    status = Control.status
    monkeypatch.setattr(
        Control,
        "status",
        lambda *args, **options: dataclasses.replace(status(*args, **options), log_format_max=4),
    )
    with two_sites(etcd) as two, known(two.topology) as option:
        refused = CliRunner().invoke(main, ["upgrade", "finish", *option])
    assert refused.exit_code == 1
    assert "log format 4" in refused.output


def test_forced_failover_requires_typing_the_site_name(etcd: EtcdCluster, home: Path) -> None:
    with two_sites(etcd, node, standby=()) as two:
        refused = run(two, "switch", "--to", "b", "--allow-data-loss", typed="a\n")
        assert refused.exit_code == 1
        assert "site b lacks 5 settlements" in refused.output
        assert "Type the name of the site that takes over (b)" in refused.output
        assert "not confirmed: site a stays active" in refused.output
        forced = ("switch", "--to", "b", "--allow-data-loss")
        assert run(two, *forced, "--yes").exit_code == 1
        dry = run(two, *forced, "--confirm", "b", "--dry-run", "--json")
        assert (dry.exit_code, json.loads(dry.stdout)["changed"]) == (0, False)
        assert two.active_site() == "a"
        assert all(each.asked == [] for each in two.nodes.values())

        two.nodes["b1"].on_fence = lambda count: two.leads("b1", 99)
        done = run(two, "switch", "--to", "b", "--allow-data-loss", typed="b\n")
        assert done.exit_code == 0, done.output
        assert "site a is discarded" in done.output
        assert "lost: 3 settlements above index 42, 3 of them approved (JPY 300)" in done.output
        assert "b1 leads in site b, epoch 99" in done.output
        assert list((home / two.topology.cluster / "given-up").iterdir())


def test_events_command_lists_the_latest_events_as_text_and_json(etcd: EtcdCluster) -> None:
    with two_sites(etcd) as two:
        for number in (0, 1):
            event = EventRecord(1000 + number, "a1", "a", "evicted", 5, 40, f"no {number}")
            with_etcd(two.topology, partial(write_event, cluster=two.topology.cluster, event=event))
        (line,) = run(two, "-n", "1", group="events").output.splitlines()
        assert line.endswith("a1 in site a  evicted (epoch 5, index 40): no 1")
        document = json.loads(run(two, "--json", "-n", "1", group="events").output)
        assert msgspec.convert(document, EventRecord).why == "no 1"


def audited(endpoints: dict[str, Endpoint], *arguments: str) -> Result:
    patch = pytest.MonkeyPatch()
    patch.setattr("deploy.topology.Topology.control_endpoints", endpoints)
    plain = msgspec.structs.replace(find("renewed-3node"), cluster="audit-test", tls=PLAIN)
    try:
        with known(plain) as option:
            return CliRunner().invoke(main, ["audit", *option, *arguments])
    finally:
        patch.undo()


@pytest.mark.soak(ci=True)
def test_repeated_audit_prints_each_round_and_a_summary() -> None:
    names = ("a1", "a2", "a3", "b1", "b2", "b3")
    with serving(*(FakeReplica(name) for name in names)) as endpoints:
        result = audited(endpoints, "--every", "0.1", "--for", "0.5")
    assert result.exit_code == 0, result.output
    lines = result.output.splitlines()
    assert all(line.endswith("all 6 agree") for line in lines[:-1])
    assert lines[-1] == f"{len(lines) - 1} of {len(lines) - 1} rounds: all replicas agree"


def test_audit_exits_with_1_when_a_replica_has_diverged() -> None:
    with serving(FakeReplica("a1"), FakeReplica("b1", fork_at=30)) as endpoints:
        result = audited(endpoints, "--json")
    assert result.exit_code == 1
    assert json.loads(result.output)["ok"] is False
