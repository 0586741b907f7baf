"""Publishes the alarms of `kessai status` as Prometheus metrics."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from coordinator.runtime.interrupts import interrupts_held
from coordinator.runtime.wsgi_server import WsgiServer
from coordinator.tls.names import Role
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status
from deploy.operations.alarms import alarms
from deploy.operations.failovers import recent_failovers
from deploy.operations.redundancy import lost_redundancy
from deploy.topology import Topology

DEFAULT_ADDRESS: Final = "127.0.0.1:7300"

CACHE_S: Final = 1.0
"""How long a status is reused. It bounds the load that scrapes can put on the cluster."""

_STATUS_TIMEOUT_S: Final = 3.0


class AlarmCollector(Collector):
    """Queries the cluster during a scrape. If `fetch` raises, the scrape fails."""

    def __init__(
        self, fetch: Callable[[], ClusterStatus], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._fetch = fetch
        self._clock = clock
        self._lock = threading.Lock()
        self._metrics: list[Metric] = []
        self._expires_at = clock()

    def collect(self) -> list[Metric]:
        """Return the alarm metrics, cached for `CACHE_S`."""
        with self._lock:
            if self._clock() >= self._expires_at:
                self._metrics = list(_metrics(self._fetch()))
                self._expires_at = self._clock() + CACHE_S
            return self._metrics


def _metrics(status: ClusterStatus) -> Iterator[Metric]:
    """Yield the Prometheus metrics for a cluster's alarms."""
    # Alarms that differ only in their text are one series.
    raised = {(a.kind, a.about, a.type.severity, a.runbook) for a in alarms(status)}
    each = GaugeMetricFamily(
        "kessai_alarm", "1 for each active alarm", labels=("kind", "about", "severity", "runbook")
    )
    for labels in sorted(raised):
        each.add_metric(labels, 1)
    yield each
    yield GaugeMetricFamily("kessai_alarms", "The number of active alarms", len(raised))
    lost = GaugeMetricFamily(
        "kessai_redundancy_lost",
        "1 if this site or process is missing, and one more failure could stop payments",
        labels=("about",),
    )
    for name, is_missing in lost_redundancy(status).items():
        lost.add_metric((name,), is_missing)
    yield lost
    failover = GaugeMetricFamily(
        "kessai_site_failover_timestamp_seconds",
        "The time of the recent site failover, if there was one",
        labels=("previous", "to", "cause"),
    )
    for found in recent_failovers(status):
        if found.kind == "site":
            failover.add_metric((found.previous, found.to, found.cause), found.at_ms / 1000)
    yield failover


@contextmanager
def serve(topology: Topology, address: str) -> Iterator[None]:
    """Serve HTTP in the background. Raises `ClusterError` or `CertificateError`."""
    if tls := topology.credentials(Role.WATCHER):
        tls.check()
    collector = AlarmCollector(lambda: fetch_status(topology, _STATUS_TIMEOUT_S, Role.WATCHER))
    with interrupts_held():  # gRPC's finalizers could swallow an interrupt
        collector.collect()  # report unusable credentials now, not in every scrape
    registry = CollectorRegistry(support_collectors_without_names=True)  # for `name[]`
    registry.register(collector)
    try:
        server = WsgiServer(address)
    except OSError as problem:
        raise ClusterError(f"cannot listen on {address}: {problem.strerror}") from problem
    with server:
        server.start(make_wsgi_app(registry))
        try:
            yield
        finally:
            server.shutdown()
