"""The backup service's Prometheus metrics."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector, start_http_server

from coordinator.runtime.addresses import split_address
from deploy.backup import BackupError


class BackupMetrics:
    """How current the backup is. Times are 0 until the service has seen a restorable backup."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        self.last_upload = Gauge(
            "kessai_backup_last_upload_timestamp_seconds",
            "The time up to which the backup can be restored.",
            registry=registry,
        )
        self.last_snapshot = Gauge(
            "kessai_backup_last_snapshot_timestamp_seconds",
            "The time up to which the newest verified snapshot is complete.",
            registry=registry,
        )
        self.errors = Counter(
            "kessai_backup_errors",
            "Failed uploads and deletions, and damaged data from a node or the target.",
            registry=registry,
        )

    def serve(self, address: str) -> None:
        """Serves HTTP at `host:port` in daemon threads. Raises `BackupError`."""
        try:
            host, port = split_address(address)
            start_http_server(port, host, self.registry)
        except (OSError, ValueError, OverflowError) as problem:
            raise BackupError(f"cannot serve metrics at {address}: {problem}") from problem
