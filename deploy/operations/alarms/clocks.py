"""Alarms about the nodes' wall clocks and the ledger's time."""

from collections.abc import Iterator
from statistics import median_low
from typing import Final

from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms.types import Alarm
from deploy.operations.ledger_time import clock_skews_ms, describe_skew, most_clocks_differ

SKEW_ALARM_MS: Final = 1000
"""Well below `QUIET_ALARM_MS`, at which skew would make a coordinator look down."""


def ledger_time_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if the time that payments get differs from most wall clocks."""
    for node in cluster.serving:
        skew_ms = node.clock_skew_ms + node.ledger_skew_ms
        if most_clocks_differ(cluster, skew_ms):
            clocks_ms = median_low(clock_skews_ms(cluster))
            yield Alarm(
                "ledger-time-wrong",
                f"{describe_skew(skew_ms - clocks_ms)} the clocks: once they are right, "
                "run `kessai window correct-time`",
            )
            return


def clock_skew_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each node whose wall clock is too far off."""
    for name, status in cluster.statuses.items():
        if status and abs(skew_ms := status.clock_skew_ms) > SKEW_ALARM_MS:
            offset = f"{abs(skew_ms) / 1000:.1f} s {'ahead of' if skew_ms > 0 else 'behind'}"
            yield Alarm("clock-skew", f"the clock of {name} is {offset} this machine's", name)
