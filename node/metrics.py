"""A node's Prometheus metrics.

prometheus_client's counters take a lock and microseconds per update, three times per payment. The
hot path therefore updates plain lists and dicts, which a scrape converts on the same event loop.
All other values come from the node's status at scrape time.
"""

import shutil
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate, product
from pathlib import Path
from typing import Final

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector

from coordinator.runtime.installation import build_version
from kessai_wire.control_pb2 import AcquirerStatus, NodeStatus
from node.health.detector import CAUSES
from node.ledger.commands import Outcome, Service
from node.rebuild.files import archives

LATENCY_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
STAGE_S: Final = (0.0001, 0.0002, 0.0005, *LATENCY_S)
ACQUIRER_S: Final = (0.05, 0.1, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 2.0, 3.0, 5.0, 10.0, 30.0)
STAGES: Final = ("queue", "commit", "apply")
RESOURCES: Final = ("fsync", "replication")
BATCH_COMMANDS: Final = (1, 2, 4, 8, 16, 32, 64, 128, 256)
ROLES: Final = ("unconfigured", "follower", "campaigning", "takeover", "leader", "halted", "writer")
DEGRADED: Final = "degraded"
_ACQUIRER_RESULTS: Final = {  # by label: the field of `AcquirerStatus`
    "approved": "approved",
    "declined": "declined",
    "timeout": "timeouts",
    "refused": "refused",
    "orphaned": "orphans_given_up",
}
_ACQUIRER_COUNTERS: Final = {
    "repeats": "Payments sent again",
    "delivered": "Advices and reversals answered",
    "rejected_advices": "Advices and reversals answered with an error",
    "matched_reversals": "Reversals and voids that the acquirer accepted",
    "unmatched_reversals": "Reversals of unanswered payments that found nothing to undo",
    "late_responses": "Responses to requests that were already over",
    "late_approvals": "Approvals of declined payments, which were reversed again",
    "invalid_messages": "Malformed, oversized or unsolicited messages",
}


class Histogram:
    """A lock-free histogram with ascending upper `bounds` and an overflow bucket."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = tuple(bounds)
        self.counts = [0] * (len(bounds) + 1)
        self._sum = 0.0

    def observe(self, value: float) -> None:
        """Add `value` to its histogram bucket and to the sum."""
        self.counts[bisect_left(self._bounds, value)] += 1
        self._sum += value

    def observe_many(self, value: float, count: int) -> None:
        """Count the same value `count` times."""
        self.counts[bisect_left(self._bounds, value)] += count
        self._sum += value * count

    def family(self, name: str, text: str) -> HistogramMetricFamily:
        """Return this histogram as a Prometheus metric family without labels."""
        family = HistogramMetricFamily(name, text)
        self.add_to(family, ())
        return family

    def add_to(self, family: HistogramMetricFamily, labels: Sequence[str]) -> None:
        """Add this histogram's cumulative buckets and sum to a Prometheus metric family."""
        bounds = (*map(str, map(float, self._bounds)), "+Inf")
        buckets = list(zip(bounds, map(float, accumulate(self.counts)), strict=True))
        family.add_metric(labels, buckets, self._sum)


class Metrics(Collector):
    """Collects one node's metrics. Call all methods on the event loop.

    `fsyncs` returns the count and total seconds of fsync calls. Counters start at zero for every
    service, outcome and entry of `reasons`: `increase()` misses the event that creates a series.
    """

    def __init__(
        self,
        status: Callable[[], NodeStatus],
        fsyncs: Callable[[], tuple[int, float]],
        *,
        etcd_reachable: Callable[[], bool] | None = lambda: False,
        reasons: Iterable[str] = (),
        queued: Callable[[], int] = lambda: 0,
        engine_metrics: Callable[[], Iterable[Metric]] = tuple,
        acquirers: Iterable[str] = (),
    ) -> None:
        self._response_times = {name: Histogram(ACQUIRER_S) for name in acquirers}
        self._engine_metrics = engine_metrics
        self._etcd_reachable = etcd_reachable
        self._queued = queued
        self._version = build_version()
        self._status = status
        self._fsyncs = fsyncs
        self._settled: Counter[tuple[int, int]] = Counter(
            dict.fromkeys(product((0, *Service), Outcome), 0)
        )
        self._latency = Histogram(LATENCY_S)
        self._refused: Counter[str] = Counter(dict.fromkeys(reasons, 0))
        self._batches = Histogram(BATCH_COMMANDS)
        self.stages = {name: Histogram(STAGE_S) for name in (*STAGES, *RESOURCES)}
        """Filled by `node.stages`."""
        self._takeovers = 0
        self._snapshot_sent = 0
        self._snapshot_received = 0

    def record_reply(self, service: int, outcome: int, seconds: float) -> None:
        """Record a reply and its latency. `service` is 0 for a close of all services."""
        self._settled[service, outcome] += 1
        self._latency.observe(seconds)

    def latency_bucket_counts(self) -> Sequence[int]:
        """Return the reply counts per latency bucket of `LATENCY_S`, then the overflow bucket."""
        return self._latency.counts

    def record_rejection(self, reason: str) -> None:
        """Count a rejected request."""
        self._refused[reason] += 1

    def count_rejections(self, reasons: Iterable[str]) -> int:
        """Return the number of requests that were rejected for any of `reasons`."""
        return sum(self._refused[each] for each in reasons)

    def record_acquirer_response(self, acquirer: str, seconds: float) -> None:
        """Record how long one of `acquirers` took to answer a payment."""
        self._response_times[acquirer].observe(seconds)

    def count_acquirer_responses_over(self, acquirer: str, seconds: float) -> int:
        """Return how many of an acquirer's responses took over `seconds`, a bound of a bucket."""
        times = self._response_times.get(acquirer)
        return sum(times.counts[ACQUIRER_S.index(seconds) + 1 :]) if times else 0

    def record_batch(self, commands: int) -> None:
        """Record the size of a proposed batch."""
        self._batches.observe(commands)

    def record_takeover(self) -> None:
        """Count that this node became leader."""
        self._takeovers += 1

    def record_snapshot_sent(self, size: int) -> None:
        """Count snapshot bytes sent to a peer."""
        self._snapshot_sent += size

    def record_snapshot_received(self, size: int) -> None:
        """Count snapshot bytes received."""
        self._snapshot_received += size

    def collect(self) -> Iterable[Metric]:
        """The current value of every metric."""
        yield from self._traffic_metrics()
        yield from self._stage_time_metrics()
        status = self._status()
        yield from self._status_metrics(status)
        yield from _size_metrics(status)
        yield from _certificate_metrics(status)
        yield from _acquirer_metrics(status.acquirers, self._response_times)
        yield GaugeMetricFamily(
            "kessai_queue_length",
            "Requests waiting for admission or for a batch",
            value=self._queued(),
        )
        build = GaugeMetricFamily("kessai_build_info", "Always 1", labels=("version",))
        yield _add_labelled_samples(build, {self._version: 1})
        yield from self._engine_metrics()
        if self._etcd_reachable is not None:  # None: the process has no lease
            yield GaugeMetricFamily(
                "kessai_etcd_reachable",
                "1 if etcd answered this node's last lease request",
                value=float(self._etcd_reachable()),
            )

    def _traffic_metrics(self) -> Iterable[Metric]:
        """Yield the metrics of replies, batches, refusals, snapshots, takeovers and fsyncs."""
        settled = CounterMetricFamily(
            "kessai_settlements",
            "Settlement replies, including replays, by service and outcome",
            labels=("service", "outcome"),
        )
        for (service, outcome), count in sorted(self._settled.items()):
            settled.add_metric((_service_label(service), Outcome(outcome).name.lower()), count)
        yield settled
        yield self._latency.family(
            "kessai_settlement_seconds", "Latency from decoding a request to its reply"
        )
        yield self._batches.family("kessai_batch_commands", "Batch size: commands per log entry")
        for name, text, label, values in (
            (
                "kessai_refused",
                "Requests that failed with a gRPC error, by reason",
                "reason",
                {reason.lower(): count for reason, count in self._refused.items()},
            ),
            (
                "kessai_snapshot_bytes",
                "Snapshot bytes transferred, by direction",
                "direction",
                {"sent": self._snapshot_sent, "received": self._snapshot_received},
            ),
        ):
            yield _add_labelled_samples(CounterMetricFamily(name, text, labels=(label,)), values)
        yield CounterMetricFamily(
            "kessai_takeovers", "Times this process became leader", value=self._takeovers
        )
        count, seconds = self._fsyncs()
        yield SummaryMetricFamily(
            "kessai_fsync_seconds", "Time in fsync", count_value=count, sum_value=seconds
        )

    def _stage_time_metrics(self) -> Iterable[Metric]:
        """Yield histograms of a payment's time in each stage and its wait for each resource."""
        for name, text, label, values in (
            ("kessai_stage_seconds", "Time of a payment in each stage", "stage", STAGES),
            (
                "kessai_stage_wait_seconds",
                "The part of the commit that a payment waited for a resource",
                "resource",
                RESOURCES,
            ),
        ):
            family = HistogramMetricFamily(name, text, labels=(label,))
            for value in values:
                self.stages[value].add_to(family, (value,))
            yield family

    def _status_metrics(self, now: NodeStatus) -> Iterable[Metric]:
        """Yield the counters and gauges that are derived from the node's status."""
        yield CounterMetricFamily(
            "kessai_applied_commands", "Commands applied since start", value=now.settled
        )
        yield CounterMetricFamily(
            "kessai_shed_requests", "Calls rejected by load shedding", value=now.shed
        )
        for name, text, value in (
            ("kessai_overloaded", "1 during sustained load shedding", now.overloaded),
            (
                "kessai_waiting_handshakes",
                "New connections that wait for their TLS handshake",
                now.waiting_handshakes,
            ),
            (
                "kessai_queue_delay_seconds",
                "Age of the oldest queued call",
                now.queue_delay_ms / 1e3,
            ),
            ("kessai_epoch", "Highest epoch (leader term) promised", now.epoch),
            ("kessai_commit_index", "Last log index known to be committed", now.commit_index),
            ("kessai_applied_index", "Last log index applied to the ledger", now.applied_index),
            ("kessai_last_index", "Last index in the log", now.last_index),
            ("kessai_serving", "1 while this node accepts payments", now.serving),
            ("kessai_data_damaged", "1 while this node is halted by damaged data", now.damaged),
            ("kessai_disk_full", "1 while this node is halted by a full disk", now.disk_full),
            ("kessai_ballast_bytes", "Disk space held in reserve", now.ballast_bytes),
            ("kessai_prune_index", "Last log index removed by compaction", now.prune_index),
            (
                "kessai_manoeuvre",
                "1 during a leader change, site switchover or in-sync set change",
                bool(now.manoeuvre),
            ),
            ("kessai_degraded", "1 while the standby site is out of sync", now.mode == DEGRADED),
        ):
            yield GaugeMetricFamily(name, text, value=float(value))
        lag = {peer.node: peer.lag for peer in now.peers}
        snapshots = {peer.node: peer.snapshots for peer in now.peers}
        connected = {peer.node: peer.connected for peer in now.peers}
        in_sync = {"active": len(now.in_sync), "standby": len(now.standby_in_sync)}
        for name, text, label, values in (
            ("kessai_role", "1 for the node's role", "role", {r: now.role == r for r in ROLES}),
            (
                "kessai_node_slow",
                "1 while this node is much slower than a peer, or on probation after that",
                "cause",
                {cause: now.slow_cause == cause for cause in CAUSES},
            ),
            (
                "kessai_site_slow",
                "1 while the disks of this node's site are slow",
                "site",
                {now.site: bool(now.slow_site) and now.slow_site == now.site},
            ),
            ("kessai_peer_lag", "Replication lag in log entries", "peer", lag),
            ("kessai_peer_snapshots", "Snapshots offered since it caught up", "peer", snapshots),
            ("kessai_peer_connected", "1 while the peer is connected", "peer", connected),
            ("kessai_in_sync_replicas", "In-sync replicas, by site", "site", in_sync),
            (
                "kessai_window_open",
                "1 for each open service window",
                "window",
                dict.fromkeys(now.open_windows, 1),
            ),
        ):
            yield _add_labelled_samples(GaugeMetricFamily(name, text, labels=(label,)), values)


class DiskMetrics(Collector):
    """Collects the free space and the archives of `folder`. A faulty disk can block it."""

    def __init__(self, folder: str) -> None:
        self._folder = folder

    def collect(self) -> Iterable[Metric]:
        """Yield the disk space and archive metrics, or nothing if the file system fails."""
        try:
            usage = shutil.disk_usage(self._folder)
            kept = archives(Path(self._folder))
        except OSError:
            return
        yield GaugeMetricFamily("kessai_disk_free_bytes", "Space available for data", usage.free)
        yield GaugeMetricFamily("kessai_disk_size_bytes", "Size of the data volume", usage.total)
        yield GaugeMetricFamily(
            "kessai_rebuild_archives", "Damaged copies that automatic rebuilds have kept", len(kept)
        )


def _size_metrics(status: NodeStatus) -> Iterable[Metric]:
    """Yield the sizes of the ledger and the log, without samples while they are unknown."""
    for name, text, value in (
        ("kessai_ledger_bytes", "Size of the ledger and its index", status.ledger_bytes),
        ("kessai_log_bytes", "Estimated size of the replicated log", status.log_bytes),
    ):
        yield GaugeMetricFamily(name, text, value if status.ledger_bytes else None)


def _certificate_metrics(status: NodeStatus) -> Iterable[Metric]:
    """Yield the node and CA certificate expiry times, and the count of expiring clients."""
    family = GaugeMetricFamily(
        "kessai_certificate_expiry_timestamp_seconds",
        "Expiry of the node's certificates, and the earliest expiry of the CAs that it trusts",
        labels=("certificate",),
    )
    expiries = {"node": status.certificate_expires_ms, "ca": status.ca_expires_ms}
    for link in status.acquirers:
        expiries[f"acquirer/{link.name}"] = link.certificate_expires_ms
        expiries[f"acquirer/{link.name}/ca"] = link.ca_expires_ms
    yield _add_labelled_samples(
        family, {name: at_ms / 1000 for name, at_ms in expiries.items() if at_ms}
    )
    yield GaugeMetricFamily(
        "kessai_client_certificates_expiring",
        "Clients seen in the last 24 hours whose certificates have under 14 days left",
        value=status.expiring_clients,
    )


def _acquirer_metrics(
    links: Sequence[AcquirerStatus], response_times: Mapping[str, Histogram]
) -> Iterable[Metric]:
    """Yield the state, counters and response times of each acquirer link."""
    labels = ("acquirer",)
    for name, text, values in (
        ("up", "1 while the link is signed on and responding", [a.state == "up" for a in links]),
        ("in_flight", "Payments in progress on this node", [a.in_flight for a in links]),
        ("queued", "Advices and reversals awaiting a response", [a.queued for a in links]),
        ("held", "Rejected messages awaiting an operator", [a.held for a in links]),
        (
            "oldest_queued_seconds",
            "Age of the oldest queued advice or reversal",
            [a.oldest_queued_ms / 1000 for a in links],
        ),
    ):
        gauge = GaugeMetricFamily(f"kessai_acquirer_{name}", text, labels=labels)
        yield _add_labelled_samples(gauge, {a.name: v for a, v in zip(links, values, strict=True)})
    payments = CounterMetricFamily(
        "kessai_acquirer_payments", "Payments, by acquirer and result", labels=(*labels, "result")
    )
    for link, (result, field) in product(links, _ACQUIRER_RESULTS.items()):
        payments.add_metric((link.name, result), getattr(link, field))
    yield payments
    for field, text in _ACQUIRER_COUNTERS.items():
        counter = CounterMetricFamily(f"kessai_acquirer_{field}", text, labels=labels)
        yield _add_labelled_samples(counter, {a.name: getattr(a, field) for a in links})
    seconds = HistogramMetricFamily(
        "kessai_acquirer_response_seconds", "Time until a payment was answered", labels=labels
    )
    for name, histogram in response_times.items():
        histogram.add_to(seconds, (name,))
    yield seconds


def _add_labelled_samples(
    family: CounterMetricFamily | GaugeMetricFamily, values: Mapping[str, float]
) -> Metric:
    """Add one sample per label in `values` to a Prometheus metric family, and return it."""
    for label, value in values.items():
        family.add_metric((label,), float(value))
    return family


def _service_label(number: int) -> str:
    """Return a payment service's lower-case name as a metric label, or "all" for 0."""
    return Service(number).name.lower() if number else "all"
