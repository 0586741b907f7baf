"""Reports how a node's payments have fared in the last seconds, at no cost per request."""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from kessai_wire.control_pb2 import NodeStatus
from node.metrics import Metrics

SAMPLE_S: Final = 2.0

LATE_RESPONSE_S: Final = 2.0
"""An acquirer's response is late after this time, as in the Prometheus rule KessaiAcquirerSlow."""

_WINDOW_SAMPLES: Final = 11
_MIN_SAMPLES: Final = 6
"""Nothing is reported for a shorter time, such as the seconds after a failover."""


class RecentTraffic:
    """Samples counters that only grow, and reports their increase over the last 10 to 20 s.

    `relayed` counts the payments that this node has forwarded, and `add_acquirers` adds the
    acquirers' counters to a status. The window starts again when `leader` changes.
    """

    def __init__(
        self,
        metrics: Metrics,
        *,
        leader: Callable[[], str],
        relayed: Callable[[], int],
        add_acquirers: Callable[[NodeStatus], None],
    ) -> None:
        self._metrics = metrics
        self._leader = leader
        self._relayed = relayed
        self._add_acquirers = add_acquirers
        self._sampled_leader = ""
        self._samples: deque[Counter[tuple[str, str]]] = deque(maxlen=_WINDOW_SAMPLES)

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            self.sample()
            await asyncio.sleep(SAMPLE_S)

    def sample(self) -> None:
        """Read the counters."""
        if (leader := self._leader()) != self._sampled_leader:
            self._sampled_leader = leader
            self._samples.clear()
        totals: Counter[tuple[str, str]] = Counter()
        totals["", "replies"] = sum(self._metrics.latency_bucket_counts())
        totals["", "relayed"] = self._relayed()
        status = NodeStatus()
        self._add_acquirers(status)
        for each in status.acquirers:
            slow = self._metrics.count_acquirer_responses_over(each.name, LATE_RESPONSE_S)
            totals[each.name, "payments"] = each.approved + each.declined + each.timeouts
            totals[each.name, "late"] = slow + each.timeouts + each.undecided
            totals[each.name, "repeats"] = each.repeats
        self._samples.append(totals)

    def add_to(self, status: NodeStatus) -> None:
        """Add the recent counts to a status that already lists its acquirers."""
        if len(self._samples) < _MIN_SAMPLES or self._leader() != self._sampled_leader:
            return
        increase = self._samples[-1] - self._samples[0]
        status.recent_replies = increase["", "replies"]
        status.recent_relayed = increase["", "relayed"]
        for each in status.acquirers:
            each.recent_payments = increase[each.name, "payments"]
            # A late payment may also have been repeated, and more than once.
            late = max(increase[each.name, "late"], increase[each.name, "repeats"])
            each.recent_late = min(late, each.recent_payments)
