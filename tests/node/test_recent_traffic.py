"""The counts of recent payments in a node's status."""

from unittest.mock import Mock

from kessai_wire.control_pb2 import NodeStatus
from node.metrics import Metrics
from node.recent_traffic import RecentTraffic


def test_counts_cover_a_bounded_window_under_one_leader():
    metrics = Metrics(NodeStatus, lambda: (0, 0.0), acquirers=["cards"])
    leader, rounds = Mock(return_value="a1"), []

    def add_acquirers(status):
        status.acquirers.add(name="cards", approved=2 * len(rounds), timeouts=len(rounds))

    traffic = RecentTraffic(
        metrics, leader=leader, relayed=lambda: 4 * len(rounds), add_acquirers=add_acquirers
    )

    def counts_after(samples):
        for _ in range(samples):
            rounds.append(None)
            metrics.record_reply(1, 1, 0.01)
            metrics.record_acquirer_response("cards", 2.0)
            metrics.record_acquirer_response("cards", 2.1)
            traffic.sample()
        add_acquirers(status := NodeStatus())
        traffic.add_to(status)
        (cards,) = status.acquirers
        return (
            status.recent_replies,
            status.recent_relayed,
            cards.recent_payments,
            cards.recent_late,
        )

    assert counts_after(5) == (0, 0, 0, 0)
    assert counts_after(1) == (5, 20, 15, 10)
    assert counts_after(50) == (10, 40, 30, 20)
    leader.return_value = "a2"
    assert counts_after(0) == counts_after(5) == (0, 0, 0, 0)
