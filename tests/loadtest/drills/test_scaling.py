"""Built-in time limits grow with a topology that is slower by design, and a user's own do not."""

import pytest
from msgspec.structs import replace

from deploy.topology import find as find_topology
from loadtest.drills.drill import Thresholds, find
from loadtest.drills.scaling import scale_thresholds
from node.settings import Timings

DEFAULT = find_topology("renewed-3node")
SLOW = replace(DEFAULT, timings=Timings(suspicion_ms=500, eviction_ms=1500))


@pytest.mark.parametrize(
    ("topology", "limit_ms"),
    [
        (DEFAULT, 800),
        (replace(DEFAULT, timings=Timings(suspicion_ms=150, slow_node_ms=500)), 800),
        (SLOW, 2400),
        (replace(DEFAULT, switching=replace(DEFAULT.switching, agree_ms=2000)), 4000),
        (replace(DEFAULT, rtt_ms=10), 1000),
        (find_topology("legacy-2node"), 2500),
    ],
)
def test_built_in_downtime_limit_follows_the_topology(topology, limit_ms):
    assert scale_thresholds(find("leader-crash"), topology).thresholds.longest_gap_ms == limit_ms


def test_latency_limit_grows_with_the_round_trip_but_not_with_timeouts():
    thresholds = scale_thresholds(find("handover"), replace(SLOW, rtt_ms=10)).thresholds
    assert (thresholds.steady_p50_ms, thresholds.longest_wait_ms) == (105, 1100)


def test_limits_of_a_users_drill_are_kept_on_a_slow_topology():
    drill = replace(find("leader-crash"), thresholds=Thresholds(longest_gap_ms=800))
    assert scale_thresholds(drill, SLOW) == drill
