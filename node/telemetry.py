"""What either engine reports its work to: the metrics, the stage times and the first payment."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from prometheus_client.core import Metric

from kessai_wire.control_pb2 import NodeStatus
from node.api.errors import REASONS
from node.first_payment import FirstPaymentReporter
from node.metrics import Metrics
from node.settings import Settings
from node.stages import StageRecorder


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
        self.first_payment = FirstPaymentReporter(log)
        self.stages: StageRecorder | None = None
        if settings.limits.stage_timing:
            self.stages = StageRecorder(settings.node, self.metrics.stages)
