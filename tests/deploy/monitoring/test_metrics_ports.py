"""What the metrics ports of a node, the exporter and a backup have in common."""

import asyncio
import signal
import socket
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from unittest.mock import Mock, patch

import pytest

from coordinator.runtime.wsgi_server import WsgiServer
from deploy.backup.metrics import ArchiveMetrics, BackupMetrics, serve_metrics
from deploy.clusters.cluster_status import ClusterStatus
from deploy.monitoring import exporter
from deploy.signals import interrupt_on_signals
from deploy.topology import find
from kessai_wire.control_pb2 import NodeStatus
from node.api import http
from node.metrics import Metrics
from tests.ports import free_port

pytestmark = pytest.mark.soak(ci=True)


@contextmanager
def serve_node(address):
    with http.serve(Metrics(NodeStatus, lambda: (0, 0.0)), NodeStatus, address) as server:
        yield "kessai_serving"
        server.shutdown()


@contextmanager
def serve_exporter(address):
    topology = find("one-site-3node")
    status = ClusterStatus(topology, dict.fromkeys(("a1", "a2", "a3")))
    with (
        patch.object(exporter, "fetch_status", return_value=status),
        exporter.serve(topology, address),
    ):
        yield "kessai_alarms"


@contextmanager
def serve_backup(address):
    registry = BackupMetrics().registry
    registry.register(ArchiveMetrics().registry)
    with patch.object(WsgiServer, "start", autospec=True, side_effect=WsgiServer.start) as start:
        serve_metrics(address, registry)
    with start.call_args.args[0] as server:
        yield "kessai_retention_errors_total"
        server.shutdown()


SERVERS = [serve_node, serve_exporter, serve_backup]


def scrape_names(port, query=""):
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", f"/metrics{query}")
        lines = connection.getresponse().read().decode().splitlines()
    return {line.split()[0] for line in lines if not line.startswith("#")}


@pytest.mark.parametrize("serve", SERVERS)
async def test_server_starts_and_answers_without_looking_up_a_name(serve, monkeypatch):
    look_up = Mock(side_effect=socket.herror)
    monkeypatch.setattr(socket, "gethostbyaddr", look_up)
    port = free_port()
    with serve(f"127.0.0.1:{port}") as name:
        assert name in await asyncio.to_thread(scrape_names, port)
    look_up.assert_not_called()


@pytest.mark.parametrize("serve", SERVERS)
async def test_scrape_with_a_filter_gets_only_the_named_metric(serve):
    port = free_port()
    with serve(f"127.0.0.1:{port}") as name:
        assert await asyncio.to_thread(scrape_names, port, f"?name[]={name}") == {name}
        assert not await asyncio.to_thread(scrape_names, port, "?name[]=kessai_unknown")


def test_exporter_stops_for_a_sigterm_during_its_first_query(monkeypatch):
    def swallow_signal(topology, *arguments):
        with suppress(KeyboardInterrupt):  # as the finalizer of a gRPC channel does
            signal.raise_signal(signal.SIGTERM)
        return ClusterStatus(topology, dict.fromkeys(("a1", "a2", "a3")))

    monkeypatch.setattr(exporter, "fetch_status", swallow_signal)
    serving = exporter.serve(find("one-site-3node"), f"127.0.0.1:{free_port()}")
    with interrupt_on_signals(), pytest.raises(KeyboardInterrupt), serving:
        pass
