"""The backup service's Prometheus metrics."""

from collections.abc import Mapping

from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector, make_wsgi_app

from coordinator.runtime.wsgi_server import WsgiServer
from deploy.backup import BackupError


class BackupMetrics:
    """How current the backup is. Times are 0 until the service has seen a restorable backup."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry(support_collectors_without_names=True)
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


class ArchiveMetrics:
    """The progress of retention. They exist only in a service that archives."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        self.last_pass = Gauge(
            "kessai_retention_last_pass_timestamp_seconds",
            "When all that retention allows had last been archived and deleted.",
            registry=registry,
        )
        self.deleted = Counter(
            "kessai_retention_deleted_records",
            "Archived records that the ledger deleted at this service's request.",
            registry=registry,
        )
        self._kept = Gauge(
            "kessai_retention_kept_records",
            "Records from before the horizon that stay in the ledger.",
            ["reason"],
            registry=registry,
        )
        self.errors = Counter("kessai_retention_errors", "Failed passes.", registry=registry)

    def set_kept(self, counts: Mapping[str, int]) -> None:
        """Replace the counts of the old records that stay."""
        self._kept.clear()
        for reason, count in counts.items():
            self._kept.labels(reason).set(count)


def serve_metrics(address: str, registry: CollectorRegistry) -> None:
    """Serves HTTP at `host:port` in daemon threads. Raises `BackupError`."""
    try:
        WsgiServer(address).start(make_wsgi_app(registry))
    except (OSError, ValueError) as problem:
        raise BackupError(f"cannot serve metrics at {address}: {problem}") from problem
