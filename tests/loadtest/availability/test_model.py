import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from coordinator.etcd.external import ExternalEtcd
from deploy.inputs.values import InputError
from deploy.topology import find
from deploy.topology.hosts import Host
from loadtest.availability import chain
from loadtest.availability.assumptions import YEAR_S, load_assumptions
from loadtest.availability.estimate import Model, downtime_function, estimate
from loadtest.availability.measurements import Measurement
from loadtest.availability.page import html_section
from loadtest.availability.rules import QuorumLogRules
from tests.loadtest.availability.topologies import sized

DEFAULTS = load_assumptions()
HOUR = 3600
seeded = settings(derandomize=True, max_examples=15)
rates, repairs = st.floats(2, 500), st.floats(4 * HOUR, 500 * HOUR)


def only(**given):
    """Inputs under which nothing fails or pauses, except as given (`node__per_year=2`)."""
    quiet = {
        key: 0 if "per_year" in key or "failover" in key else each.value
        for key, each in DEFAULTS.inputs().items()
    }
    return quiet | {key.replace("__", "."): value for key, value in given.items()}


def downtime_s(topology, values, rules=QuorumLogRules):
    return Model(rules(topology), values).downtime_s(values)


def server_failures(per_year, repair_s):
    """The inputs, and one server's unavailability."""
    odds = per_year * repair_s / YEAR_S
    return only(node__per_year=per_year, node__duration_s=repair_s), odds / (1 + odds)


@seeded
@given(rates, repairs)
def test_three_node_downtime_matches_the_closed_form_for_2_of_3(per_year, repair_s):
    """The model's downtime for three nodes equals the exact formula for a 2-of-3 quorum."""
    values, q = server_failures(per_year, repair_s)
    found = downtime_s(find("one-site-3node"), values) / YEAR_S
    assert found == pytest.approx(3 * q**2 - 2 * q**3, rel=1e-6)


class AnyServerWillDo(QuorumLogRules):
    def _recover(self, state, network):
        return replace(state, serving=bool(network.visible(state.active)))


@seeded
@given(rates, repairs)
def test_two_node_downtime_matches_the_closed_forms_for_1_of_2(per_year, repair_s):
    """The model's downtime for two nodes equals the exact formulas for needing one of them."""
    values, q = server_failures(per_year, repair_s)
    pair = sized("one-site-3node", 2, copies_min=1)
    assert downtime_s(pair, values, AnyServerWillDo) / YEAR_S == pytest.approx(q**2, rel=1e-6)
    # With the real rules, the server that failed first is stale and must wait for the other.
    assert downtime_s(pair, values) / YEAR_S == pytest.approx(2 * q**2 - q**3, rel=1e-6)


def test_dense_and_iterative_markov_solvers_agree(monkeypatch):
    values = only(node__per_year=50, link__per_year=20)
    iterative = downtime_s(sized("renewed-3node", 2), values)
    monkeypatch.setattr(chain, "_MAX_ITERATIONS", 0)
    assert 0 < iterative == pytest.approx(downtime_s(sized("renewed-3node", 2), values))


@pytest.mark.soak(ci=True)
def test_iterative_solver_converges_with_a_long_rebuild_time(monkeypatch):
    values = {key: each.value for key, each in DEFAULTS.inputs().items()}
    values |= {"disaster.duration_s": YEAR_S, "node.per_year": 6}
    model = Model(QuorumLogRules(find("renewed-3node")), values)
    with monkeypatch.context() as patch:
        patch.setattr("numpy.linalg.solve", None)  # the sensitivities would take over 10 s
        iterative = model.downtime_s(values)
    monkeypatch.setattr(chain, "_MAX_ITERATIONS", 0)
    assert iterative == pytest.approx(model.downtime_s(values))


def test_omitted_markov_states_account_for_the_truncation_error(monkeypatch):
    """The availability model reports enough omitted probability to cover the states it drops."""
    values, q = server_failures(2, 4 * HOUR)
    monkeypatch.setattr(chain, "_NEGLIGIBLE", 1e-4)
    model = Model(QuorumLogRules(find("one-site-3node")), values)
    assert model.downtime_s(values) == 0
    assert 3 * q**2 <= model.chain.omitted(model.chain.solve(values)[0]) <= 7 * q**2


@pytest.mark.parametrize("per_year", [2, 8])
def test_modelled_server_failures_do_not_cancel_planned_stops(per_year):
    """In the availability model, planned downtime is the same however often servers fail."""
    values, _ = server_failures(per_year, 24 * HOUR)
    values |= {"planned_stop.per_year": 2, "planned_stop.duration_s": 3 * HOUR}
    assert downtime_s(find("renewed-3node"), values) == pytest.approx(6 * HOUR, rel=0.005)


@pytest.mark.parametrize("per_year", [12, 365, 2000])
def test_downtime_from_planned_stops_is_their_count_times_their_duration(per_year):
    """Modelled yearly downtime from planned stops is their number times their length."""
    values = only(planned_stop__per_year=per_year, planned_stop__duration_s=3 * HOUR)
    model = Model(QuorumLogRules(find("one-site-3node")), values)
    assert model.downtime_s(values) == pytest.approx(per_year * 3 * HOUR)
    doubled_s = [each.downtime_s for each in model.vary(values) if each.factor == 2]
    assert doubled_s == [pytest.approx(min(YEAR_S, per_year * 6 * HOUR))] * 2


def test_an_assumptions_file_takes_only_the_documented_tables(tmp_path):
    """An availability assumptions file with an unknown top-level key is refused, naming the key."""
    path = tmp_path / "ours.toml"
    path.write_text("defaulted = []")
    with pytest.raises(
        InputError, match=r"unknown key 'defaulted'.*failover, targets, prices, business$"
    ):
        load_assumptions(path)


def test_modelled_downtime_is_zero_without_failures():
    assert downtime_s(find("renewed-3node"), only()) == 0


def test_manual_failover_downtime_and_loss_match_the_closed_forms():
    """The model's downtime and data loss for a manual failover equal the exact formulas."""
    values = only(site__per_year=0.01, site__duration_s=3 * HOUR, operator__response_s=HOUR)
    model = Model(QuorumLogRules(find("legacy-2node")), values)
    shares, counts = model.chain.solve(values)
    failovers = 0.01 * 3 / 4
    assert model.downtime_s(values) == pytest.approx(failovers * HOUR, rel=1e-3)
    assert model.lost_payments(counts, values) == pytest.approx(failovers * 2.5 * 150, rel=1e-3)
    assert model.reduced_service_s(shares) == pytest.approx(failovers * 3 * HOUR, rel=1e-3)


def test_a_synchronous_standby_loses_payments_only_to_a_disaster_while_it_is_out_of_sync():
    """The model loses payments only if a site is destroyed while its standby is cut off."""

    def lost(**given):
        model = Model(QuorumLogRules(find("renewed-3node")), values := only(**given))
        return model.lost_payments(model.chain.solve(values)[1], values)

    assert lost(site__per_year=1, link__per_year=1) == 0
    assert lost(disaster__per_year=1e-4) == 0
    expected = 1e-4 * (4 * HOUR / YEAR_S) * 4 * HOUR * 150
    assert lost(disaster__per_year=1e-4, link__per_year=1) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("rebuild_s", [7 * 24 * HOUR, YEAR_S])
def test_destruction_of_both_sites_loses_payments_since_the_last_backup(rebuild_s):
    values = only(disaster__per_year=0.002, disaster__duration_s=rebuild_s)
    model = Model(QuorumLogRules(find("renewed-3node")), values)
    both_per_year = 2 * 0.002 * (0.002 * rebuild_s / YEAR_S)
    lost = model.lost_payments(model.chain.solve(values)[1], values)
    assert lost == pytest.approx(both_per_year * 10 * 150, rel=0.01)


def test_modelled_downtime_rises_when_an_etcd_member_shares_a_host_with_a_node():
    apart, values = find("renewed-3node"), only(node__per_year=2, site__per_year=1)
    shared = replace(apart, hosts=(Host(name="h", ssh="h", programs=("b1", "e2")),))
    # Site a cannot fail over while b1 is down, until the first of two repairs.
    blocked_s = server_failures(2, 4 * HOUR)[1] * 2 * HOUR
    assert downtime_s(shared, values) - downtime_s(apart, values) >= blocked_s


def test_estimate_uses_measured_failover_times_and_its_causes_sum_to_the_downtime():
    """The availability estimate uses measured failover times, and its downtime by cause adds up."""
    measured = {"leader": Measurement((10, 30), "runs/1.html"), "site": Measurement(())}
    found = estimate("<x>", find("one-site-3node"), DEFAULTS, measured)
    by_cause = {each.causes: each.downtime_s for each in found.contributors}
    assert by_cause["failover.leader",] == pytest.approx(2 * 20, rel=0.01)
    assert ("node", "node") in by_cause
    assert ("node",) not in by_cause
    assert sum(by_cause.values()) == pytest.approx(found.downtime_s)
    assert [key for key, each in found.inputs.items() if each.measured] == ["failover.leader_s"]
    assert found.lost_payments == pytest.approx(0.002 * 10 * 150, rel=0.01)
    swing = next(each for each in found.sensitivity if each.input == "failover.leader_s")
    assert swing.doubled_s - swing.halved_s == pytest.approx(60, rel=0.01)
    page = html_section([found], DEFAULTS)
    assert 'href="runs/1.html"' in page
    assert "<x>" not in page


def test_an_external_etcd_counts_as_one_member_in_each_failure_domain():
    """The availability model treats an external etcd like one member at each location."""
    own, values = find("renewed-3node"), only(etcd__per_year=2, site__per_year=1)
    external = replace(own, etcd=(), external_etcd=ExternalEtcd(("127.0.0.1:2379",)))
    assert 0 < downtime_s(external, values) == pytest.approx(downtime_s(own, values))


@pytest.mark.parametrize(("limit", "value"), [("_NEGLIGIBLE", 1e-5), ("_MAX_STATES", 3)])
def test_server_failure_rate_is_independent_of_which_server_leads(monkeypatch, limit, value):
    """The modelled leader failure rate stays right when servers are not interchangeable."""
    monkeypatch.setattr(chain, limit, value)
    host = Host(name="h", ssh="h", programs=("a1", "e1"))
    values = only(node__per_year=2, software__per_year=1, software__duration_s=HOUR)
    shared = replace(find("one-site-3node"), hosts=(host,))
    assert downtime_s(shared, values) == pytest.approx(HOUR, rel=0.01)


@pytest.mark.parametrize(
    ("name", "share"),
    [("renewed-3node", 4 * HOUR / YEAR_S), ("legacy-2node", 1), ("one-site-3node", 0)],
)
def test_a_site_loss_is_unprotected_for_the_time_that_the_standby_is_out_of_sync(name, share):
    values = only(site__per_year=0.01, link__per_year=1)
    model = Model(QuorumLogRules(find(name)), values)
    _, counts = model.chain.solve(values)
    assert model.unprotected_site_losses(counts) == pytest.approx(0.01 * share, rel=0.03)


@pytest.mark.soak(ci=True)
def test_downtime_function_agrees_with_a_new_estimate():
    topology = find("legacy-2node")
    downtime_with = downtime_function(topology, estimate("old", topology, DEFAULTS, {}))
    expected = estimate("old", topology, DEFAULTS.with_tables({"node": {"per_year": 20}}), {})
    assert downtime_with({"node.per_year": 20}) == pytest.approx(expected.downtime_s, rel=1e-3)
