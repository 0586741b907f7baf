"""Aggregation, attribution and the inputs of the availability model."""

import re
import shutil

import pytest
from msgspec.structs import replace

from deploy.topology import DEFAULT
from loadtest.availability.measurements import SILENT
from loadtest.evidence.repairs import DowntimeParts
from loadtest.evidence.ruling import Ruling
from loadtest.review import tables
from loadtest.review.summary import Benefit, Outcome, benefit, summarise
from loadtest.review.words import (
    describe,
    downtime,
    headline,
    joined,
    remarks,
    span,
    warnings,
)
from loadtest.review.yearly import measurements
from tests.loadtest.review.results import FORCED, IMPACT, OUTAGE, completed, plan_of

SLOW = replace(IMPACT, downtime_ms=700)


def shown(outcome):
    return joined([downtime(outcome), *remarks(outcome)])


@pytest.mark.parametrize(
    ("present", "absent", "expected"),
    [
        ([IMPACT], [FORCED], Benefit.NO_LOSS),
        ([IMPACT], [IMPACT, OUTAGE], Benefit.NO_OUTAGE),
        ([IMPACT], [replace(FORCED, lost=0)], Benefit.NO_OPERATOR),
        ([IMPACT], [replace(SLOW, site_failover=True)], Benefit.NO_SITE_FAILOVER),
        ([IMPACT] * 2, [SLOW] * 2, Benefit.FASTER),
        ([IMPACT] * 2, [SLOW], Benefit.FASTER_ONCE),
        ([IMPACT], [replace(IMPACT, downtime_ms=350)], Benefit.NOTHING),
        ([IMPACT, IMPACT, SLOW], [SLOW], Benefit.NOTHING),
        ([OUTAGE], [replace(OUTAGE, downtime_ms=20_000)], Benefit.NOTHING),
        ([SLOW] * 2, [IMPACT] * 2, Benefit.WORSE),
        ([SLOW], [IMPACT], Benefit.SLOWER_ONCE),
        ([replace(FORCED, lost=0)], [OUTAGE], Benefit.FASTER),
        ([FORCED], [OUTAGE], Benefit.WORSE),
        ([SLOW] * 2, [replace(IMPACT, added_latency_ms=3000)] * 2, Benefit.WITHIN_LIMITS),
        ([replace(IMPACT, added_latency_ms=3000)] * 2, [SLOW] * 2, Benefit.WORSE),
    ],
)
def test_design_change_benefit_is_classified_from_failure_outcomes_with_and_without_it(
    present, absent, expected
):
    """A review rates a design choice by comparing the same failure with and without it."""
    assert benefit(Outcome.of(present), Outcome.of(absent)) is expected


def test_downtime_text_is_a_range_for_repeated_runs_and_until_repair_for_an_outage():
    outcome = Outcome.of([IMPACT, SLOW])
    assert (downtime(outcome).en, span(outcome.downtime_ms, 1000, 2)) == ("0.40 s", "0.10–0.70")
    assert describe(OUTAGE).en == "until repair, 0 lost"


@pytest.mark.parametrize(
    ("odd", "what"),
    [
        (OUTAGE, "until repair"),
        (FORCED, "forced failover"),
        (replace(IMPACT, site_failover=True), "site failover"),
        (replace(IMPACT, site_failover=True, forced=True), "forced failover"),
    ],
)
def test_outcome_that_only_some_runs_had_says_how_many(odd, what):
    mixed = shown(Outcome.of([IMPACT, odd, IMPACT]))
    assert f"{what} in 1 of 3 runs" in mixed.en
    assert "3 回中 1 回" in mixed.ja
    assert "runs" not in shown(Outcome.of([odd] * 3)).en


def test_automatic_site_failover_is_not_counted_as_forced():
    automatic = replace(IMPACT, site_failover=True)
    mixed = Outcome.of([automatic, replace(automatic, forced=True), automatic])
    assert "forced failover in 1 of 3 runs" in shown(mixed).en


def test_review_is_inconclusive_with_no_data_or_only_failed_runs():
    plan = plan_of()
    for runs in ([], [replace(run, observations={}, problem="no etcd") for run in completed(plan)]):
        review = summarise(plan, runs)
        assert review.ruling is Ruling.INCONCLUSIVE
        assert {b for each in review.attribution for b in each.benefits.values()} == {
            Benefit.UNKNOWN
        }


@pytest.mark.parametrize(("name", "ruling"), [("legacy-2node", "fail"), ("renewed-3node", "pass")])
def test_review_passes_only_if_the_design_tolerates_every_failure(name, ruling):
    assert summarise(plan_of(name), completed(plan_of(name))).ruling == ruling


def test_availability_model_receives_only_the_times_of_automatic_recoveries():
    """The yearly estimate uses measured downtime only where the cluster recovered by itself."""
    found = {m.name: m.measured for m in measurements(summarise(plan_of(), completed(plan_of())))}
    assert set(found["legacy-2node"]) == {
        "leader",
        "follower",
        "handover",
        "standby",
        *SILENT["leader"],
    }
    assert set(found["renewed-3node"]) >= {*SILENT["leader"], *SILENT["site"]}
    assert found["renewed-3node"]["site"].downtime_s == (0.06,)
    assert "site" not in found["renewed-3node-async"]
    assert found["renewed-2node-one-copy"]["leader"].source == "#leader.renewed-2node"


def reviewed(name, repeat=1, crashes_only=False, **first_run):
    plan = plan_of(name, attribution=False, repeat=repeat, crashes_only=crashes_only)
    runs = completed(plan)
    runs[0].observations.update(first_run)
    return summarise(plan, runs)


def test_failures_that_were_not_measured_are_counted_apart_from_the_others():
    plan = plan_of("renewed-3node")
    design = summarise(plan, completed(plan)[:1]).systems[plan.design]
    assert re.findall(r" (\d+)", headline(design).en) == ["5", "5", "5", "15"]


@pytest.mark.parametrize(
    "beyond", [{"downtime_ms": 5_001}, {"longest_wait_ms": 10_001}, {"added_latency_ms": 201}]
)
def test_failure_is_not_tolerated_if_one_run_is_beyond_a_limit(beyond):
    review = reviewed("renewed-3node", repeat=3, switch=replace(IMPACT, **beyond))
    design = review.systems[review.design]
    assert (design.tolerated, review.ruling) == (17, Ruling.FAIL)
    assert "beyond the limits" in shown(design.failures["switch"]).en


@pytest.mark.parametrize(
    ("name", "assumption"),
    [
        ("legacy-2node", "only 10 s for the operator"),
        ("legacy-2node", "lag by up to 5 s"),
        ("renewed-3node", "in 1 of 1 runs of renewed-3node"),
        ("postgres-two-sites", "no failover was forced"),
    ],
)
def test_assumption_stands_once_below_a_table(name, assumption):
    hit = {"site": replace(IMPACT, etcd_leader_hit=True)} if name == "renewed-3node" else {}
    notes = [note for table in tables.measured(reviewed(name, **hit)) for note in table.notes]
    assert joined(notes).en.count(assumption) == 1


def test_a_failure_after_which_no_service_works_is_not_tolerated():
    assert reviewed("renewed-3node", leader=replace(IMPACT, services=0)).ruling is Ruling.FAIL


@pytest.mark.parametrize(
    ("impact", "ruling"),
    [
        (OUTAGE, Ruling.PASS),
        (replace(IMPACT, lost=3), Ruling.FAIL),
        (replace(OUTAGE, failed_check="no steady state"), Ruling.FAIL),
    ],
)
def test_review_accepts_an_expected_outage_only_if_the_cluster_recovers_without_loss(
    impact, ruling
):
    """A failure that the design is known not to survive passes only if no payment is lost."""
    plan = plan_of("renewed-3node", attribution=False)
    runs = completed(plan)
    runs[-1].observations["site-during-standby-outage"] = impact  # the operator waits
    review = summarise(plan, runs)
    assert (review.ruling, review.systems[review.design].tolerated) == (ruling, 18)


@pytest.mark.parametrize(
    ("impact", "ruling"),
    [
        (replace(IMPACT, added_latency_ms=300), Ruling.PASS),
        (replace(IMPACT, added_latency_ms=300, lost=1), Ruling.FAIL),
        (OUTAGE, Ruling.FAIL),
    ],
)
def test_slow_standby_may_slow_payments_but_neither_stop_nor_lose_them(impact, ruling):
    plan = plan_of(attribution=False)
    runs = completed(plan)
    for run in runs:
        if run.name == plan.design and "standby-slow-disks" in run.observations:
            run.observations["standby-slow-disks"] = impact
    review = summarise(plan, runs)
    assert review.ruling == ruling
    assert not review.systems[plan.design].failures["standby-slow-disks"].tolerated


def test_designs_are_compared_by_the_downtime_of_the_failure_and_not_of_its_repair():
    def outcome(failure_ms, repair_ms):
        parts = DowntimeParts(failure_ms, repair_ms)
        impact = replace(IMPACT, downtime_ms=max(failure_ms, repair_ms), downtime_parts=parts)
        return Outcome.of([impact, impact])

    assert benefit(outcome(50, 600), outcome(530, 40)) is Benefit.FASTER
    assert benefit(outcome(50, 40), outcome(50, 600)) is Benefit.NOTHING
    assert downtime(outcome(50, 600)).en == "0.05 s"


def test_longest_wait_is_shown_beside_downtime():
    hung = replace(IMPACT, downtime_ms=4_200, longest_wait_ms=4_900)
    assert describe(hung).en == "4.20 s, longest wait 4.90 s, 0 lost"
    found = {
        each.key: each.rows for each in tables.measured(reviewed("renewed-3node", leader=hung))
    }
    assert [str(found[key][0].cells[0]) for key in ("failures", "waits")] == ["4.20 s", "4.90"]


def test_consistency_violation_in_a_topology_variant_fails_the_review():
    """A consistency error fails a design review even if it occurs in a derived topology."""
    *runs, last = completed(plan_of())
    review = summarise(plan_of(), [*runs, replace(last, violations=("divergence",))])
    assert review.ruling is Ruling.FAIL


@pytest.mark.parametrize(
    ("name", "switch"),
    [("renewed-3node", OUTAGE), ("postgres-two-sites", OUTAGE), ("legacy-2node", IMPACT)],
)
def test_a_drill_that_contradicts_the_yearly_model_is_reported(name, switch):
    """A review warns if a measured failure behaves unlike the availability model's assumption."""
    assert not list(warnings(reviewed(name)))
    (warning,) = warnings(reviewed(name, switch=switch))
    assert f"yearly figure of {name}" in warning.en


@pytest.mark.parametrize(
    ("change", "ruling"), [({"downtime_ms": 5_001}, Ruling.PASS), ({"lost": 1}, Ruling.FAIL)]
)
def test_time_limits_do_not_decide_the_verdict_on_a_users_design(tmp_path, change, ruling):
    own = shutil.copy(DEFAULT, tmp_path)
    review = reviewed(own, switch=replace(IMPACT, **change))
    assert review.ruling is ruling
    assert not review.systems[review.design].failures["switch"].tolerated


def test_design_that_an_option_changes_is_not_built_in():
    assert plan_of("renewed-3node").is_design_built_in
    assert not plan_of("renewed-3node", rtt_ms=30).is_design_built_in
