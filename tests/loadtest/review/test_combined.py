"""How own runs replace published ones, and how these are adjusted to another round trip."""

import shutil

import pytest
from msgspec.structs import replace

from deploy.topology import FOLDER
from loadtest.review.combined import combine
from loadtest.review.plan import ReviewError
from loadtest.review.summary import Origin, UnusedRuns
from tests.loadtest.review.results import IMPACT, LATENCY, completed, plan_of

PLAN = plan_of(nodes=(2, 3), rtt_ms=8, repeat=3)
PUBLISHED = PLAN, completed(PLAN)
DESIGN = PLAN.design


def own_review(topology=DESIGN, scenario="site", **settings):
    """Return a plan, and its runs of one scenario with a downtime of 777 ms."""
    settings = {"rtt_ms": 8, "attribution": False, "chosen_scenarios": (scenario,)} | settings
    plan = plan_of(topology, **settings)
    seen = {scenario: replace(IMPACT, downtime_ms=777)}
    return plan, [
        replace(
            run,
            observations=run.observations if scenario == "steady" else seen,
            rate=plan.rate,
            latency_rate=plan.latency_rate if scenario == "steady" else None,
            settled=plan.settled,
        )
        for run in completed(plan)[: len(plan.columns())]
    ]


def figures_from(origin, review):
    systems = review.systems.values()
    return {(s.name, name) for s in systems for name, each in s.origins.items() if each is origin}


def test_one_own_run_replaces_all_published_runs_of_its_scenario_and_nothing_else():
    review = combine(PUBLISHED, own_review())
    failures = review.systems[DESIGN].failures
    assert (failures["site"].runs, failures["site"].downtime_ms.least) == (1, 777)
    assert failures["leader"].runs == review.systems["renewed-2node"].failures["site"].runs == 3
    assert figures_from(Origin.OWN, review) == {(DESIGN, "site")}
    assert not figures_from(Origin.ESTIMATED, review)
    assert (review.missing, review.unused_runs, review.published_rtt_ms) == (0, (), 8)


def test_own_run_also_replaces_the_outcome_in_which_the_operator_waits():
    assert combine(PUBLISHED).systems["legacy-2node"].failures["site"].waiting
    review = combine(PUBLISHED, own_review("legacy-2node"))
    assert not review.systems["legacy-2node"].failures["site"].waiting


def test_own_run_without_a_result_replaces_nothing_but_its_violation_counts():
    plan, (run,) = own_review()
    failed = replace(run, observations={}, problem="no result", violations=("divergence",))
    review = combine(PUBLISHED, (plan, [failed]))
    assert review.check_failed
    assert not figures_from(Origin.OWN, review)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"rate": 150}, ("rate", 150, 50)),
        ({"rtt_ms": None}, ("rtt_ms", 0, 8)),
        ({"settled": 1000}, ("settled", 1000, 0)),
        ({"latency_rate": 7, "scenario": "steady"}, ("latency_rate", 7, PLAN.latency_rate)),
        ({"acquirers": True}, ("topology",)),
    ],
)
def test_own_runs_under_other_conditions_are_reported_and_not_used(settings, reason):
    plan, runs = own_review(**settings)
    review = combine(PUBLISHED, (plan, runs * 2))
    assert review.unused_runs == (UnusedRuns(DESIGN, 2, *reason),)
    assert not figures_from(Origin.OWN, review)


def test_own_review_with_an_earlier_procedure_is_refused():
    with pytest.raises(ReviewError, match="another --out"):
        combine(PUBLISHED, own_review(earlier_procedure=True))


def test_own_topology_is_a_further_column_that_borrows_no_published_figure(tmp_path):
    path = str(shutil.copy(FOLDER / "one-site-3node.toml", tmp_path / "ours.toml"))
    review = combine(PUBLISHED, own_review(path, "leader", rtt_ms=None))
    assert (review.columns, review.design) == ((*PLAN.columns(), "ours"), DESIGN)
    assert review.systems["ours"].origins == {"leader": Origin.OWN}
    assert review.missing
    assert "ours" not in combine(PUBLISHED, own_review(path, "leader", rate=9)).columns


def test_own_size_of_the_design_stays_derived_from_it():
    review = combine(PUBLISHED, own_review(nodes=(5,)))
    assert "renewed-5node" in set(review.columns) & set(review.derived)


@pytest.mark.parametrize("rtt_ms", [0, 9, 40])
def test_another_round_trip_is_estimated_unless_an_own_run_measured_it(rtt_ms):
    review = combine(PUBLISHED, own_review(rtt_ms=rtt_ms), rtt_ms)
    design = review.systems[DESIGN]
    assert design.failures["leader"].downtime_ms.median == IMPACT.downtime_ms + 2 * (rtt_ms - 8)
    assert design.failures["site"].downtime_ms.median == 777
    assert design.p99_ms.median == LATENCY.p99_ms + rtt_ms - 8
    assert review.systems["legacy-2node"].p99_ms.median == LATENCY.p99_ms
    assert design.capacity is None
    assert review.missing == 0
    assert figures_from(Origin.OWN, review) == {(DESIGN, "site")}
    assert not figures_from(Origin.PUBLISHED, review)


def test_round_trip_beyond_the_timeouts_is_not_estimated():
    with pytest.raises(ReviewError, match="1000 ms is too far from the published 8 ms"):
        combine(PUBLISHED, rtt_ms=1000)


def write_apart(folder, rtt_ms):
    path = folder / f"apart-{rtt_ms}.toml"
    path.write_text(f"rtt_ms = {rtt_ms}\n" + (FOLDER / f"{DESIGN}.toml").read_text())
    return str(path)


@pytest.mark.parametrize(
    ("in_file", "option", "expected"), [(80, None, 80), (0, None, 8), (80, 20, 20)]
)
def test_round_trip_of_a_file_applies_to_every_design_unless_the_option_is_given(
    tmp_path, in_file, option, expected
):
    review = combine(PUBLISHED, rtt_ms=option, unmeasured=[write_apart(tmp_path, in_file)])
    assert {each.topology.rtt_ms for each in review.systems.values()} == {expected}
    assert review.systems[f"apart-{in_file}"].p99_ms.median == LATENCY.p99_ms + expected - 8


def test_files_with_different_round_trips_are_refused(tmp_path):
    files = [write_apart(tmp_path, 20), write_apart(tmp_path, 80)]
    with pytest.raises(ReviewError, match=r"apart-20\.toml has 20, .*apart-80\.toml has 80"):
        combine(PUBLISHED, unmeasured=files)
