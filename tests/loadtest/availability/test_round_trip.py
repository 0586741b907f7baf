"""Failover times for a topology that is like a measured one."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from deploy.topology import DEFAULT, find
from loadtest.availability.comparison import with_nearest_measurements
from loadtest.availability.estimate import estimate
from loadtest.availability.measurements import (
    SHIPPED,
    MeasuredTopology,
    Measurement,
    load_measurements,
)
from loadtest.availability.round_trip import added_downtime_ms, added_latency_ms
from loadtest.review.scenarios import FAILURES
from tests.loadtest.availability.test_model import DEFAULTS
from tests.loadtest.availability.topologies import sized


def apart(rtt_ms, name="renewed-3node"):
    return replace(find(name), rtt_ms=rtt_ms)


def leader_time(topology):
    stored = [
        MeasuredTopology("near", apart(8), {"leader": Measurement((0.01,))}),
        MeasuredTopology("far", apart(30), {"leader": Measurement((1.0,))}),
    ]
    return with_nearest_measurements("ours", topology, stored).measured.get("leader")


def test_only_a_change_of_leader_costs_two_round_trips():
    for scenario in FAILURES:
        changes_leader = scenario.faults[-1].target in ("leader", "active-site")
        assert added_downtime_ms(scenario.name, apart(20), 8) == (24 if changes_leader else 0)


@pytest.mark.parametrize(
    ("name", "added_ms"),
    [("renewed-3node", 12), ("renewed-acquirers", 24), ("legacy-2node", 0), ("one-site-3node", 0)],
)
def test_a_commit_waits_only_for_a_synchronous_standby(name, added_ms):
    assert added_latency_ms(apart(20, name), 8) == added_ms


@pytest.mark.parametrize(
    ("rtt_ms", "downtime_s", "estimated"),
    [(8, 0.01, False), (9, 0.012, True), (25, 0.99, True), (0, 0, True)],
)
def test_another_round_trip_adjusts_the_nearest_measurement(rtt_ms, downtime_s, estimated):
    found = leader_time(apart(rtt_ms))
    assert found.downtime_s == pytest.approx((downtime_s,))
    assert found.estimated == estimated


def test_no_time_is_adjusted_by_more_than_the_election_timeout():
    assert leader_time(apart(130)).downtime_s == pytest.approx((1.2,))
    assert leader_time(apart(131)) is None


def test_measurements_carry_over_to_other_names_and_addresses(tmp_path):
    text = DEFAULT.read_text().replace("127.0.0.1", "127.0.0.2").replace('"renewed"', '"ours"')
    (file := tmp_path / "ours.toml").write_text(text.replace('"a"', '"tokyo"').replace("a1", "t1"))
    assert leader_time(apart(8, str(file))) == Measurement((0.01,), estimated=True)


def test_measurements_do_not_carry_over_to_another_size_engine_or_timeout():
    design = apart(8)
    slower = replace(design, timings=replace(design.timings, eviction_ms=900))
    for other in (slower, sized("renewed-3node", 2), apart(8, "postgres-two-sites")):
        assert leader_time(other) is None


@pytest.mark.soak(ci=True)
def test_yearly_downtime_grows_smoothly_and_keeps_the_ranking_from_1_to_40_ms():
    stored = {each.name: each for each in load_measurements(SHIPPED)}
    round_trips = (1, 8, 9, 40)

    def downtime_s(name, rtt_ms):
        topology = replace(stored[name].topology, rtt_ms=rtt_ms)
        found = with_nearest_measurements(name, topology, list(stored.values()))
        return estimate(name, topology, DEFAULTS, found.measured).downtime_s

    three = {each: downtime_s("renewed-3node", each) for each in round_trips}
    pair = {each: downtime_s("renewed-2node-one-copy", each) for each in round_trips}
    assert all(three[each] < pair[each] for each in round_trips)
    for yearly in (three, pair):
        for near, far in pairwise(round_trips):
            assert 0 < (yearly[far] - yearly[near]) / (far - near) < 0.1


@pytest.mark.parametrize(("nodes", "pause_s"), [(2, 0.5), (3, 0.05)])
def test_an_unmeasured_follower_failure_waits_for_an_eviction_only_in_a_pair(nodes, pause_s):
    found = estimate("ours", sized("one-site-3node", nodes), DEFAULTS, {})
    assert found.inputs["failover.follower_s"].value == pause_s
