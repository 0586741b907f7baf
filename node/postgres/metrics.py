"""The Prometheus metrics that only a node on PostgreSQL has."""

from collections.abc import Callable, Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kessai_wire.control_pb2 import NodeStatus
from node.metrics import LATENCY_S, Histogram


class DatabaseMetrics(Collector):
    """Collects transaction statistics and the state of the database. Event loop only."""

    def __init__(self, status: Callable[[], NodeStatus]) -> None:
        self.transactions = Histogram(LATENCY_S)
        self.failures = 0
        self._status = status

    def collect(self) -> Iterable[Metric]:
        """Yield the transaction, failure, standby and index usage metrics."""
        status = self._status()
        yield self.transactions.family(
            "kessai_database_transaction_seconds", "Time from BEGIN to the confirmed commit"
        )
        yield CounterMetricFamily(
            "kessai_database_failures",
            "Failed transactions and connection attempts",
            value=self.failures,
        )
        yield GaugeMetricFamily(
            "kessai_database_synchronous_standbys",
            "Standbys named in synchronous_standby_names; 0 while not serving",
            value=len(status.database_standbys),
        )
        yield GaugeMetricFamily(
            "kessai_database_index_used_ratio",
            "Used fraction of the batch index range",
            value=status.index_used,
        )
