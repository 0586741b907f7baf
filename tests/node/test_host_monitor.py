"""What a node reports about its build, settings file, disk and rejected peers."""

import pytest
from msgspec.structs import replace

from coordinator.configuration import ReplicaId
from coordinator.runtime import installation
from coordinator.runtime.settings import dump
from deploy import topology
from kessai_wire.control_pb2 import NodeStatus
from node.host_monitor import HostMonitor, pending_settings
from node.metrics import Metrics
from node.settings import Limits, Postgres, topology_beside
from node.transport.rejections import FORGET_S, RejectedPeers


@pytest.fixture
def settings(tmp_path):
    return topology.load(topology.DEFAULT).settings("a1", tmp_path)


def report(monitor):
    monitor.refresh()
    monitor.add_to(status := NodeStatus())
    return status


def test_status_and_metric_keep_the_started_build_after_an_upgrade(settings, tmp_path, monkeypatch):
    """A node reports the version that it started with, even after a newer one is installed."""
    monkeypatch.setattr(installation, "_ROOT", tmp_path)
    (tmp_path / installation.BUILD_FILE).write_text("0.2.0+py3.11.old\n")
    monitor, metrics = HostMonitor(settings, None), Metrics(NodeStatus, lambda: (0, 0.0))
    (tmp_path / installation.BUILD_FILE).write_text("0.2.0+py3.11.new\n")
    (info,) = (each for each in metrics.collect() if each.name == "kessai_build_info")
    assert report(monitor).build == info.samples[0].labels["version"] == "0.2.0+py3.11.old"


def test_settings_file_in_another_encoding_is_reported_as_an_error(settings, tmp_path):
    file = tmp_path / "settings.json"
    file.write_bytes(dump(replace(settings, folder="/決済")).decode().encode("shift_jis"))
    assert str(file) in report(HostMonitor(settings, file)).settings_error


def test_changed_settings_file_is_reported_as_pending_and_a_broken_one_as_an_error(
    settings, tmp_path
):
    """Status lists settings edited since startup, and reports an error for an unparsable file."""
    file = tmp_path / "settings.json"
    file.write_bytes(dump(settings))
    monitor = HostMonitor(settings, file)
    unchanged = report(monitor)
    assert (list(unchanged.pending_settings), unchanged.settings_error) == ([], "")
    assert 0 < unchanged.disk_free_bytes <= unchanged.disk_size_bytes
    assert len(unchanged.members) == 6

    file.write_bytes(dump(replace(settings, limits=Limits(queue_delay_ms=7), services=("DEBIT",))))
    assert report(monitor).pending_settings == ["limits.queue_delay_ms", "services"]

    file.write_text("{")
    assert str(file) in report(monitor).settings_error


def test_moved_peer_is_pending_only_with_the_engine_that_does_not_follow_it(settings):
    """A peer's new address is listed as an unapplied setting only with the PostgreSQL engine."""
    moved = (replace(settings.others[0], terminals="127.0.0.1:9"), *settings.others[1:])
    assert pending_settings(settings, replace(settings, others=moved)) == []
    assert pending_settings(settings, replace(settings, others=moved[1:])) == ["others"]
    writer = replace(settings, postgres=Postgres("host=127.0.0.1"))
    assert pending_settings(writer, replace(writer, others=moved)) == ["others"]


def test_rejected_peer_is_announced_once_and_forgotten_when_it_stops_or_is_accepted():
    """A rejected peer is reported once, and unlisted when it stops retrying or is accepted."""
    now_s, announced, peer = [0.0], [], ReplicaId("a2", "old")
    rejected = RejectedPeers(lambda: now_s[0], announced.append)
    for _ in range(3):
        rejected.record_handshake(peer, "duplicate")
        rejected.record_handshake(ReplicaId("a2", "new"), "")
        now_s[0] += FORGET_S / 2
    assert (rejected.current(), announced) == ({peer: "duplicate"}, ["duplicate"])
    now_s[0] += FORGET_S
    assert rejected.current() == {}
    rejected.record_handshake(peer, "duplicate")
    rejected.record_handshake(peer, "")
    assert rejected.current() == {}


def test_topology_beside_the_settings_file_is_reported_if_there_is_one(settings, tmp_path):
    file = tmp_path / "settings.json"
    file.write_bytes(dump(settings))
    assert report(HostMonitor(settings, file)).installed_topology == b""
    topology_beside(file).write_bytes(b"{}")
    assert report(HostMonitor(settings, file)).installed_topology == b"{}"
