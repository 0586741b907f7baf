"""A node's Prometheus metrics, and access to them."""

import asyncio
import socket
from datetime import UTC, datetime
from pathlib import Path
from urllib.request import urlopen

import pytest
from prometheus_client import CollectorRegistry

from coordinator.tls.connections import Credentials
from deploy.tls import certificates
from deploy.topology import find
from kessai_wire.control_pb2 import NodeStatus, PeerStatus
from node.api.http import serve
from node.metrics import Metrics
from tests.node.api.fake_engine import altered

STATUS = NodeStatus(
    node="n1",
    role="leader",
    epoch=7,
    commit_index=40,
    applied_index=39,
    last_index=41,
    serving=True,
    in_sync=("n1/d1", "n2/d2"),
    peers=(
        PeerStatus(node="n2", connected=True, lag=1),
        PeerStatus(node="n3", lag=41, snapshots=2),
    ),
    settled=1234,
    mode="degraded",
    manoeuvre="set change, sent: b3 is silent",
    standby_in_sync=("b1/d4",),
    prune_index=12,
)


def read(metrics: Metrics, name: str, **labels: str) -> float | None:
    """Return the current value of one metric sample, or None if it does not exist."""
    registry = CollectorRegistry()
    registry.register(metrics)
    return registry.get_sample_value(name, labels)


def test_counters_are_labelled_by_kind_and_separate_per_node() -> None:
    """Each node has its own payment, refusal and snapshot counters, with the right labels."""
    metrics, other = (Metrics(lambda: STATUS, lambda: (0, 0.0)) for _ in range(2))
    for outcome in (1, 1, 2):
        metrics.record_reply(4, outcome, 0.003)
    metrics.record_reply(0, 3, 0.2)
    metrics.record_rejection("BAD_INPUT")
    metrics.record_snapshot_sent(1000)
    metrics.record_snapshot_sent(24)
    metrics.record_snapshot_received(7)
    settlements, snapshots = "kessai_settlements_total", "kessai_snapshot_bytes_total"
    assert read(metrics, settlements, service="e_money", outcome="approved") == 2
    assert read(metrics, settlements, service="e_money", outcome="declined") == 1
    assert read(metrics, settlements, service="all", outcome="mismatch") == 1
    assert read(metrics, "kessai_refused_total", reason="bad_input") == 1
    assert read(metrics, snapshots, direction="sent") == 1024
    assert read(metrics, snapshots, direction="received") == 7
    assert not read(other, settlements, service="e_money", outcome="approved")


def test_histograms_bucket_latencies_and_batch_sizes() -> None:
    metrics = Metrics(lambda: STATUS, lambda: (0, 0.0))
    for seconds in (0.001, 0.0011, 7.0):
        metrics.record_reply(1, 1, seconds)
    metrics.record_batch(3)
    metrics.record_batch(64)
    bucket = "kessai_settlement_seconds_bucket"
    assert read(metrics, bucket, le="0.001") == 1
    assert read(metrics, bucket, le="0.002") == 2
    assert read(metrics, bucket, le="5.0") == 2
    assert read(metrics, bucket, le="+Inf") == 3
    assert read(metrics, "kessai_settlement_seconds_count") == 3
    assert read(metrics, "kessai_settlement_seconds_sum") == pytest.approx(7.0021)
    assert read(metrics, "kessai_batch_commands_sum") == 67
    assert read(metrics, "kessai_batch_commands_count") == 2


def test_ledger_and_log_sizes_have_no_sample_until_they_are_known() -> None:
    for status, sizes in (STATUS, [None] * 2), (altered(STATUS, ledger_bytes=9), [9, 0]):
        metrics = Metrics(lambda known=status: known, lambda: (0, 0.0))
        assert [read(metrics, f"kessai_{part}_bytes") for part in ("ledger", "log")] == sizes


def test_gauges_reflect_the_node_status_at_scrape_time() -> None:
    node_status, fsyncs = STATUS, (10, 0.002)
    metrics = Metrics(lambda: node_status, lambda: fsyncs)
    metrics.record_takeover()
    for name, value in (
        ("kessai_epoch", 7),
        ("kessai_commit_index", 40),
        ("kessai_applied_index", 39),
        ("kessai_last_index", 41),
        ("kessai_serving", 1),
        ("kessai_prune_index", 12),
        ("kessai_manoeuvre", 1),
        ("kessai_degraded", 1),
        ("kessai_takeovers_total", 1),
        ("kessai_applied_commands_total", 1234),
        ("kessai_fsync_seconds_count", 10),
        ("kessai_fsync_seconds_sum", 0.002),
    ):
        assert read(metrics, name) == value, name
    assert read(metrics, "kessai_role", role="leader") == 1
    assert read(metrics, "kessai_role", role="follower") == 0
    assert read(metrics, "kessai_in_sync_replicas", site="active") == 2
    assert read(metrics, "kessai_in_sync_replicas", site="standby") == 1
    assert read(metrics, "kessai_peer_lag", peer="n3") == 41
    assert read(metrics, "kessai_peer_snapshots", peer="n3") == 2
    assert read(metrics, "kessai_peer_connected", peer="n2") == 1
    node_status, fsyncs = (
        altered(STATUS, role="follower", serving=False, mode="", manoeuvre="", peers=()),
        (11, 0.003),
    )
    assert read(metrics, "kessai_role", role="follower") == 1
    for name in ("kessai_serving", "kessai_manoeuvre", "kessai_degraded"):
        assert read(metrics, name) == 0, name
    assert read(metrics, "kessai_fsync_seconds_count") == 11
    assert read(metrics, "kessai_peer_lag", peer="n3") is None


@pytest.mark.soak(ci=True)
async def test_scrape_collects_metrics_on_the_event_loop() -> None:
    loops: list[asyncio.AbstractEventLoop] = []

    def status() -> NodeStatus:
        loops.append(asyncio.get_running_loop())
        return STATUS

    metrics = Metrics(status, lambda: (0, 0.0))
    metrics.record_reply(1, 1, 0.003)
    server = serve(metrics, lambda: STATUS, "127.0.0.1:0")

    def scrape() -> bytes:
        with urlopen(f"http://127.0.0.1:{server.server_port}/metrics", timeout=30) as page:
            read: bytes = page.read()
            return read

    try:
        page = await asyncio.to_thread(scrape)
    finally:
        await asyncio.to_thread(server.shutdown)
        server.server_close()
    assert b'kessai_settlements_total{outcome="approved",service="credit"} 1.0' in page
    assert loops == [asyncio.get_running_loop()]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("secured", [False, True])
async def test_metrics_server_closes_an_idle_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, secured: bool
) -> None:
    monkeypatch.setattr("node.api.http.TIMEOUT_S", 0.01)
    certificates.create(tmp_path, find("one-site-3node"))
    tls = Credentials(tmp_path / "a1") if secured else None
    server = serve(Metrics(lambda: STATUS, lambda: (0, 0.0)), lambda: STATUS, "127.0.0.1:0", tls)
    try:
        with socket.create_connection(("127.0.0.1", server.server_port), timeout=30) as silent:
            assert await asyncio.to_thread(silent.recv, 1) == b"", "it is shown out"
    finally:
        await asyncio.to_thread(server.shutdown)
        server.server_close()


@pytest.mark.soak(ci=True)
async def test_metrics_over_tls_accept_a_watcher_but_not_etcd_or_a_revoked_certificate(
    tmp_path: Path,
) -> None:
    """The TLS metrics endpoint serves a monitoring certificate, but not etcd's or a revoked one."""
    certificates.create(tmp_path, find("one-site-3node"))
    node = Credentials(tmp_path / "a1")
    server = serve(Metrics(lambda: STATUS, lambda: (0, 0.0)), lambda: STATUS, "127.0.0.1:0", node)

    def scrape(holder: str) -> bool:
        tls = Credentials(tmp_path / holder).client_context()
        try:
            with urlopen(
                f"https://127.0.0.1:{server.server_port}", timeout=30, context=tls
            ) as page:
                return b"kessai_role" in page.read()
        except OSError:
            return False

    try:
        assert await asyncio.to_thread(scrape, "watcher")
        assert not await asyncio.to_thread(scrape, "e1")
        node.revoke({"watcher/all": datetime.now(UTC)})
        assert not await asyncio.to_thread(scrape, "watcher")
    finally:
        await asyncio.to_thread(server.shutdown)
        server.server_close()
