"""What either engine reports its work to: the metrics, the stage times and the log."""

from collections.abc import Callable, Iterable
from typing import Final

from prometheus_client.core import Metric

from kessai_wire.control_pb2 import NodeStatus
from node.api.errors import REASONS
from node.metrics import LATENCY_S, Metrics
from node.payment_counts import DELAYED_S, PaymentReporter
from node.settings import Settings
from node.stages import StageRecorder

# Without NOT_LEADER and AT_ACQUIRER, which probes and hedged requests get from a healthy cluster.
_UNKNOWN: Final = ("OUTCOME_UNKNOWN", "UNFORESEEN")
_RETRY: Final = ("NOT_PROPOSED", "NO_QUORUM", "OVERLOADED", "STORAGE_DOWN", "EXPIRED")


class Telemetry:
    """Holds a node's recorders. `stages` is None if stage timing is off.

    `log` writes to the node's log. The other callbacks are called at each scrape; see `Metrics`.
    """

    def __init__(
        self,
        settings: Settings,
        log: Callable[[str, str], None],
        *,
        status: Callable[[], NodeStatus],
        fsyncs: Callable[[], tuple[int, float]],
        etcd_reachable: Callable[[], bool],
        queued: Callable[[], int],
        engine_metrics: Callable[[], Iterable[Metric]],
    ) -> None:
        self.metrics = Metrics(
            status,
            fsyncs,
            etcd_reachable=etcd_reachable,
            reasons=REASONS,
            queued=queued,
            engine_metrics=engine_metrics,
            acquirers=[each.name for each in settings.acquirers],
        )
        self.payments = PaymentReporter(log, self._count_troubled_calls)
        self.stages: StageRecorder | None = None
        if settings.limits.stage_timing:
            self.stages = StageRecorder(settings.node, self.metrics.stages)

    def _count_troubled_calls(self) -> tuple[int, int, int]:
        """Return how many calls were delayed, left unknown and told to retry since the start."""
        metrics = self.metrics
        delayed = sum(metrics.latency_bucket_counts()[LATENCY_S.index(DELAYED_S) + 1 :])
        return delayed, metrics.count_rejections(_UNKNOWN), metrics.count_rejections(_RETRY)
