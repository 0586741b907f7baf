"""Patroni's rules in the availability model."""

import pytest

from deploy.topology import find
from loadtest.availability.assumptions import YEAR_S
from loadtest.availability.estimate import Model
from loadtest.availability.rules import PatroniRules
from loadtest.availability.state import Fault
from tests.loadtest.availability.test_model import HOUR, downtime_s, only, server_failures
from tests.loadtest.availability.topologies import sized

TWO_SITES = PatroniRules(find("postgres-two-sites"))
LINK, SITE_A, SITE_B = Fault("link"), Fault("site", "a"), Fault("site", "b")
WITNESS, ETCD_A = Fault("etcd", "witness"), Fault("etcd", "a")


@pytest.mark.parametrize(
    ("faults", "in_sync", "serving_in"),
    [
        ([], "aaab", "a"),
        ([SITE_A], "bbb", "b"),
        ([SITE_B], "aaa", "a"),
        ([LINK, SITE_A], "aaa", None),  # no synchronous standby is left
        ([WITNESS, SITE_A], "aaab", None),  # no election without etcd
        ([WITNESS, ETCD_A], "aaab", "a"),  # failsafe mode
        ([WITNESS, SITE_B], "aaab", None),  # which needs every member
        ([Fault("switch", "a")] * 2, "bbb", "b"),
    ],
)
def test_patroni_model_picks_the_expected_leader_after_failures(faults, in_sync, serving_in):
    """After each set of faults, the Patroni model has the right serving site and replicas."""
    state = TWO_SITES.healthy()
    for fault in faults:
        state = TWO_SITES.react(state.with_fault(fault))
    assert "".join(each.site for each in state.servers if each.in_sync) == in_sync
    assert (state.active if state.serving else None) == serving_in


def test_two_node_patroni_model_matches_the_closed_forms():
    """The model's downtime for a two-node Patroni cluster equals the exact formulas."""
    values, q = server_failures(50, 20 * HOUR)
    for copies_min, expected in ((2, 2 * q - q**2), (1, 2 * q**2 - q**3)):
        pair = sized("postgres-3node", 2, copies_min=copies_min)
        assert downtime_s(pair, values, PatroniRules) / YEAR_S == pytest.approx(expected, rel=1e-6)


def test_only_failures_of_the_primary_or_a_synchronous_standby_pause_payments():
    """The Patroni model counts downtime only if the primary or a synchronous standby fails."""
    values = only(node__per_year=1, failover__leader_s=20, failover__follower_s=1)
    assert Model(TWO_SITES, values).downtime_s(values) == pytest.approx(20 + 3, rel=0.01)


def test_site_disaster_loses_the_payments_approved_since_the_inter_site_link_failed():
    model = Model(TWO_SITES, values := only(disaster__per_year=1e-4, link__per_year=1))
    lost = model.lost_payments(model.chain.solve(values)[1], values)
    assert lost == pytest.approx(1e-4 * (4 * HOUR / YEAR_S) * 4 * HOUR * 150, rel=0.01)
