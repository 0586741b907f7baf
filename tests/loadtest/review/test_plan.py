"""Derived topologies, batches, and what is left to run."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from coordinator.etcd.external import ExternalEtcd
from deploy.local.kinds import Kind
from deploy.local.network.layout import Layout
from deploy.local.network.network import site_delays, translated
from deploy.topology import DEFAULT, FOLDER, TopologyError, find
from loadtest.cli.review import MAX_NODES, parse_counts
from loadtest.drills.definition import drill
from loadtest.drills.steps.load import Hold
from loadtest.review.plan import Plan, ReviewError
from loadtest.review.scenarios import SCENARIOS, SITE, SWITCH, batches, drill_of
from tests.loadtest.review.results import completed, plan_of


def test_resized_topologies_keep_the_minimum_copy_count_of_the_reviewed_design():
    """When a design review varies the node count, each payment still needs as many copies."""
    columns = plan_of(nodes=(2, 3, 5), rtt_ms=8).columns()
    assert [(name, len(t.nodes), t.copies_min, t.rtt_ms) for name, t in columns.items()] == [
        ("legacy-2node", 3, 1, 8),
        ("renewed-2node", 4, 2, 8),
        ("renewed-3node", 6, 2, 8),
        ("renewed-5node", 10, 2, 8),
    ]


@pytest.mark.parametrize("name", sorted(each.stem for each in FOLDER.glob("*.toml")))
def test_every_built_in_topology_can_be_reviewed_in_any_size(name):
    jobs = list(plan_of(name, nodes=(1, 2, MAX_NODES), quick=False, rtt_ms=8).missing([]))
    assert jobs
    for job in jobs:
        made = drill_of(job.batch, job.name, job.topology, 50)
        assert not list(drill.unsupported_steps(made, job.topology))


def test_each_topology_variant_differs_from_the_design_only_in_the_expected_settings():
    """To isolate a design choice, a review's derived topology changes only that choice."""
    design = find("renewed-3node")
    changed = {
        each.change: {
            f for f in design.__struct_fields__ if getattr(design, f) != getattr(each.topology, f)
        }
        for each in plan_of().variants()
    }
    assert changed == {
        "third_node": {"sites"},
        "third_node_one_copy": {"sites", "copies_min"},
        "second_switch": {"sites"},
        "synchronous_standby": {"sites", "switching"},
        "automatic_failover": {"switching"},
        "one_site_approvals": {"copies_min"},
    }


@pytest.mark.parametrize("by_operators", [True, False])
def test_site_failover_is_the_last_scenario_on_its_cluster(by_operators):
    """A design review runs a site failover last, because it changes the cluster for later tests."""
    topology = plan_of().all_topologies()["renewed-3node-one-switch"]
    operators = replace(topology.operators, network_failures=by_operators)
    topology = replace(topology, operators=operators)
    grouped = list(batches(SCENARIOS.values(), topology))
    assert sorted(each.name for batch in grouped for each in batch) == sorted(SCENARIOS)
    assert SWITCH in [batch[-1] for batch in grouped]


def test_review_plan_schedules_only_the_missing_runs():
    """A design review that gains a topology or more repeats runs only the jobs without a result."""
    plan = plan_of()
    runs = completed(plan)
    assert not list(plan.missing(runs))
    wider = plan.with_topologies(["one-site-3node"], None)
    assert wider.design == plan.design
    assert {job.name for job in wider.missing(runs)} == {"one-site-3node"}
    assert {job.seed for job in replace(plan, repeat=3).missing(runs)} == {2, 3}


@pytest.mark.parametrize("change", [{"rtt_ms": 8}, {"rate": 80}])
def test_stored_review_runs_are_not_reused_after_the_plan_settings_change(change):
    assert not plan_of(**change).current(completed(plan_of()))


def test_two_topologies_cannot_share_a_name(tmp_path):
    """A design review is refused if two of its topologies would have the same name."""
    (own := tmp_path / "renewed-2node.toml").write_text(DEFAULT.read_text())
    with pytest.raises(ReviewError, match="would be named 'renewed-2node'"):
        plan_of(str(own), "renewed-3node")


def test_inter_site_round_trip_time_is_split_evenly_between_both_directions(tmp_path):
    (far := tmp_path / "far.toml").write_text("rtt_ms = 8\n" + DEFAULT.read_text())
    topology = find(str(far))
    assert list(translated(Layout(topology), site_delays(topology)).slow.values()) == [4, 4]
    assert not site_delays(find("renewed-3node"))
    assert drill.find("leader-crash", str(far)).on is Kind.NETNS
    far.write_text("rtt_ms = 8\n" + (FOLDER / "one-site-3node.toml").read_text())
    with pytest.raises(TopologyError, match="rtt_ms: expected none with one site"):
        find(str(far))


@settings(derandomize=True, deadline=None, max_examples=50)
@given(st.lists(st.integers(-2, 12), max_size=3), st.sampled_from([",", ", ", "、", "，", " "]))
def test_review_node_counts_are_parsed_and_invalid_ones_refused(counts, separator):
    text = separator.join(map(str, counts))
    if counts and all(1 <= each <= MAX_NODES for each in counts):
        assert parse_counts(text) == tuple(counts)
    else:
        with pytest.raises(ValueError, match="such as 2,3,5"):
            parse_counts(text)


def test_an_external_etcd_is_refused_before_any_run():
    own = replace(find("renewed-3node"), etcd=(), external_etcd=ExternalEtcd(("127.0.0.1:2379",)))
    with pytest.raises(ReviewError, match="starts its own etcd"):
        Plan({"own": own}, design="own").with_topologies([], None)


def test_repeated_runs_lose_the_site_at_different_points_of_the_standbys_lag():
    def delays_s(name):
        drills = (drill_of([SITE], name, find(name), 50, seed=seed) for seed in (1, 2, 3))
        return [sum(s.for_s for s in each.steps if isinstance(s, Hold)) for each in drills]

    first, second, third = sorted(delays_s("legacy-2node"))
    assert min(second - first, third - second, first + 5 - third) > 1
    assert len(set(delays_s("renewed-3node"))) == 1
