"""Which runs a topology may borrow, and which runs a review plans so that all combinations can."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from deploy.topology import find
from deploy.topology.derived import with_one_switch
from deploy.topology.toml_file import topology_toml
from loadtest.client.services import OFFERED
from loadtest.review import published
from loadtest.review.borrowing import agree, borrow
from loadtest.review.combinations import CHANGES, has_change, list_combinations, mix
from loadtest.review.combined import combine
from loadtest.review.completion import with_borrowed
from loadtest.review.scenarios import SCENARIOS, UNPLANNED_SINGLE_FAILURES
from loadtest.review.store import ReviewStore
from loadtest.review.summary import Origin, summarise
from tests.loadtest.review.results import FORCED, completed, plan_of

OLD, NEW = find("legacy-2node"), find("renewed-3node")
COMBINATIONS = list(list_combinations(tuple(CHANGES)))
SINGLE = {each.name for each in UNPLANNED_SINGLE_FAILURES}


def list_gaps(review):
    old, new = (review.systems[name].topology for name in ("legacy-2node", "renewed-3node"))
    systems = (with_borrowed(review, "", mix(old, new, bought)) for bought in COMBINATIONS)
    return {name for each in systems for name in (SINGLE | {"capacity"}) - each.origins.keys()}


def test_four_changes_allow_twelve_different_topologies_from_the_old_to_the_new():
    topologies = [mix(OLD, NEW, bought) for bought in COMBINATIONS]
    assert len(set(topologies)) == 12
    assert (topologies[0], topologies[-1]) == (OLD, NEW)


@pytest.mark.parametrize(
    ("scenario", "other", "agrees"),
    [
        ("leader", with_one_switch(NEW), True),
        ("leader", find("renewed-2node"), False),
        ("leader", replace(NEW, rtt_ms=20), False),
        ("leader", replace(NEW, timings=replace(NEW.timings, eviction_ms=900)), False),
        ("leader", find("postgres-two-sites"), False),
        ("switch", find("renewed-2node"), True),
        ("switch", with_one_switch(NEW), False),
        ("switch-lossy", with_one_switch(NEW), False),
        ("site", find("renewed-2node"), True),
        ("site", find("renewed-3node-manual"), False),
        ("site", replace(NEW, copies_min=3), False),
        ("site-slow-disks", find("renewed-3node-manual"), False),
        ("standby", find("renewed-3node-async"), False),
        ("steady", find("renewed-5node"), False),
    ],
)
def test_design_lends_a_run_only_where_the_difference_cannot_matter(scenario, other, agrees):
    assert agree(SCENARIOS[scenario], NEW, other) == agrees


def test_standby_that_lists_every_service_is_identical_to_a_site_that_lists_none():
    active, standby = NEW.sites
    names = tuple(service.name for service in OFFERED)
    for services, is_identical in ((names, True), (names[1:], False)):
        topology = replace(NEW, sites=(active, replace(standby, services=services)))
        assert has_change(topology, "synchronous_standby") == is_identical


def test_packet_loss_on_a_single_switch_is_never_borrowed_from_another_layout():
    lossy = SCENARIOS["switch-lossy"]
    assert not agree(lossy, with_one_switch(NEW), with_one_switch(find("renewed-2node")))
    assert agree(lossy, with_one_switch(NEW), with_one_switch(replace(NEW, cluster="ours")))


def test_borrower_takes_a_bad_run_as_it_is():
    run = next(each for each in completed(plan_of(nodes=(2,))) if each.name == "renewed-3node")
    run = replace(run, observations={"site": replace(FORCED, services=5)})
    (found,) = borrow(find("renewed-2node"), [SCENARIOS["site"]], [run])
    assert found.observations == run.observations


def test_published_runs_that_agree_had_the_same_outcome():
    review = combine(published.load())
    for name, scenario in SCENARIOS.items():
        measured = [each for each in review.systems.values() if name in each.failures]
        for one in measured:
            outcomes = (
                e.failures[name] for e in measured if agree(scenario, one.topology, e.topology)
            )
            assert len({(e.tolerated, e.lost.greatest > 0, e.services) for e in outcomes}) == 1, (
                name
            )


def test_packet_loss_with_one_switch_depends_on_whether_operators_fail_over():
    waiting = find("legacy-2node")
    acting = replace(waiting, operators=NEW.operators)
    assert not agree(SCENARIOS["switch-lossy"], waiting, acting)
    assert agree(SCENARIOS["switch-lossy"], NEW, replace(NEW, operators=waiting.operators))


def test_published_review_gives_every_combination_every_single_failure():
    assert not list_gaps(combine(published.load()))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("nodes", [(), (2, 3)])
def test_plan_has_no_run_of_a_combination_that_could_be_left_out(nodes):
    plan = plan_of(nodes=nodes)
    runs = completed(plan)
    assert not list_gaps(summarise(plan, runs))
    planned = [(each.name, one.name) for each in plan.further_runs() for one in each.scenarios]
    assert len(planned) == (9 if nodes else 11)
    for name, scenario in planned:
        others = [run for run in runs if not (run.name == name and scenario in run.observations)]
        assert list_gaps(summarise(plan, others)) == {scenario}


def test_added_column_leaves_the_planned_runs_of_combinations_as_they_are():
    plan = plan_of()
    assert (
        plan.with_topologies(["renewed-3node-manual"], None).further_runs() == plan.further_runs()
    )
    assert not plan_of(attribution=False).further_runs()


@pytest.mark.parametrize(("number", "is_planned"), [(7, False), (8, True)])
def test_only_a_review_in_file_format_8_plans_runs_of_combinations(number, is_planned):
    store = ReviewStore(Path(__file__).with_name(f"format{number}"))
    results = summarise(store.plan, store.runs)
    assert (store.plan.combinations, bool(results.combinations)) == (is_planned, is_planned)
    assert results.missing == 0


def test_review_in_file_format_8_keeps_the_runs_of_its_combinations():
    store = ReviewStore(Path(__file__).with_name("format8"))
    assert store.plan.current(store.runs) == store.runs
    planned = {each.name: each.topology for each in store.plan.further_runs()}
    today = {
        e.name: e.topology for e in replace(store.plan, earlier_combinations=False).further_runs()
    }
    name = "legacy-2node-with-standby"
    assert [each[name].operators.network_failures for each in (planned, today)] == [False, True]


def test_file_with_the_name_of_another_combination_is_a_column_and_takes_no_runs_away(tmp_path):
    """0.8.0 wrote this choice, whose operators wait after a network failure."""
    name = "legacy-2node-with-standby"
    earlier = replace(published.load()[0], earlier_combinations=True).all_topologies()[name]
    (path := tmp_path / f"{name}.toml").write_bytes(topology_toml(earlier))
    review = combine(published.load(), unmeasured=[str(path)])
    assert review.systems[name].failures["site-vanishes"].ended_by == "repair"
    assert review.systems[f"{name}-0"].failures["site-vanishes"].ended_by == "operators"
    assert (review.missing, list_gaps(review)) == (0, set())


def test_five_nodes_use_their_own_runs_where_there_are_any():
    plan, sizes = published.load(published.SIZES)
    measured = summarise(plan, sizes).systems["renewed-5node"]
    review = combine(published.load(), nodes=[2, 3, 5], further=sizes)
    five = review.systems["renewed-5node"]
    assert five.failures["leader"] == measured.failures["leader"]
    assert (five.origins["leader"], five.origins["switch"]) == (Origin.PUBLISHED, Origin.ESTIMATED)
    assert (five.p99_ms, review.missing, review.estimated_columns) == (None, 0, (five.name,))
