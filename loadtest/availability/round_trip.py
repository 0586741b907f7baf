"""Adjusts measured times to another round trip between the sites.

A commit waits one round trip for a synchronous standby (rule X1). A payment is one commit, or two
with an acquirer (Q1, Q2). A change of leader is two: the new leader's first entry (T6), and then
the first payment. That is an upper bound where the other site is down. Any other pause ends by a
timeout, which does not depend on the distance.

The witness and the terminals are taken to stay as near as they were.
"""

from typing import Final

from deploy.topology import Topology

_COMMITS_PER_LEADER_CHANGE: Final = 2
_LEADER_CHANGES: Final = ("leader", "handover", "site")
"""The kinds of failover that change the leader. A scenario's name starts with its kind."""


def can_adjust(topology: Topology, measured_rtt_ms: float) -> bool:
    """Whether the adjustment is within the election timeout. Beyond it, timeouts decide instead."""
    added_ms = added_downtime_ms("leader", topology, measured_rtt_ms)
    return abs(added_ms) <= topology.timings.suspicion_ms


def added_downtime_ms(scenario: str, topology: Topology, measured_rtt_ms: float) -> float:
    """Return how much longer a review's scenario pauses payments at the topology's `rtt_ms`.

    The result is negative for a shorter round trip than the measured one.
    """
    if scenario.partition("-")[0] not in _LEADER_CHANGES:
        return 0.0
    return _COMMITS_PER_LEADER_CHANGE * _added_commit_ms(topology, measured_rtt_ms)


def added_latency_ms(topology: Topology, measured_rtt_ms: float) -> float:
    """Return how much longer a payment takes at the topology's `rtt_ms`; it can be negative."""
    commits = 2 if topology.acquirers else 1
    return commits * _added_commit_ms(topology, measured_rtt_ms)


def _added_commit_ms(topology: Topology, measured_rtt_ms: float) -> float:
    """Return how much longer a commit takes; 0 without a synchronous standby."""
    standbys = (site for site in topology.sites if site.name != topology.active_site)
    if any(not site.batch_every_ms for site in standbys):
        return topology.rtt_ms - measured_rtt_ms
    return 0.0
