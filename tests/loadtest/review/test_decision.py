"""Targets, prices and the conclusion of the review's first page."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from deploy.inputs import schema
from deploy.inputs.values import InputError
from loadtest.availability.assumptions import Prices, Targets, load_assumptions
from loadtest.review import markdown, overview
from loadtest.review.decision import decide
from loadtest.review.summary import summarise
from tests.loadtest.review.results import (
    FORCED,
    IMPACT,
    OUTAGE,
    TARGETS_AND_PRICES,
    completed,
    plan_of,
)

PLAN = plan_of(attribution=False, nodes=(2, 3), repeat=2)
DESIGN = "renewed-3node"
DEFAULTS = load_assumptions()
TARGETS = Targets(rto_s=60, rpo_s=0, availability_percent=99.999, p99_ms=200)
PRICES = Prices(server=1000, switch=100, site=10_000, link=10, witness=1)
ESTIMATE = SimpleNamespace(
    usable=True, availability=0.999995, downtime_s=158, inputs=DEFAULTS.inputs()
)


def decided(runs=None, plan=PLAN, estimate=ESTIMATE, **tables):
    """Return the arguments of `overview.conclusion`, without solving the yearly model."""
    review = summarise(plan, completed(plan) if runs is None else runs)
    estimates = dict.fromkeys(review.systems, estimate)
    assumptions = replace(DEFAULTS, **({"targets": TARGETS} | tables))
    return review, estimates, decide(review, estimates, assumptions)


def statuses(*arguments, name=DESIGN, **keywords):
    return decided(*arguments, **keywords)[2].designs[name].targets


def with_result(scenario, impact, name=DESIGN):
    """Complete `PLAN`, with another result for the first run of one scenario."""
    runs = completed(PLAN)
    run = next(each for each in runs if each.name == name and scenario in each.observations)
    run.observations[scenario] = impact
    return runs


def cells(key, *arguments, **keywords):
    title = overview.text(key)
    return next(
        r.cells for r in overview.rows(*decided(*arguments, **keywords)) if r.title == title
    )


def test_forced_failover_misses_the_targets_for_overlapping_failures_only():
    missed = {key for key, status in statuses().items() if status != "met"}
    assert missed == {"rto_overlapping", "rpo_overlapping"}
    assert "judged with an operator time of 30 min" in str(cells("rto_overlapping")[-1])
    assert str(cells("rpo_overlapping")[-1]) == (
        "**missed:** 480, if forced after a 10 s standby outage, 0 if the operator waits"
    )


def test_stored_review_meets_its_targets_without_a_scenario_of_a_later_release():
    plan = replace(PLAN, later_scenarios=("site-slow-disks",))
    assert statuses(plan=plan) == statuses()
    assert statuses(completed(plan))["rto"] == "not_measured"


def test_no_target_is_met_without_data_or_with_failed_runs_only():
    for runs in ([], [replace(run, observations={}, problem="no etcd") for run in completed(PLAN)]):
        review, estimates, decision = decided(runs)
        assert set(decision.designs[DESIGN].targets.values()) == {"not_measured"}
        assert overview.tone(review, decision) == "inconclusive"
        assert "has been shown" in overview.conclusion(review, estimates, decision)[0].en


def test_target_is_not_met_if_the_review_left_out_a_failure():
    found = statuses(plan=replace(PLAN, crashes_only=True))
    assert [key for key, status in found.items() if status == "met"] == ["p99"]


@pytest.mark.parametrize(
    ("impact", "rto", "rpo"),
    [
        (replace(IMPACT, downtime_ms=60_000), "met", "met"),
        (replace(IMPACT, downtime_ms=60_001), "missed", "met"),
        (replace(IMPACT, services=6), "missed", "met"),
        (replace(IMPACT, failed_check="stalled"), "missed", "met"),
        (replace(IMPACT, lost=1), "met", "missed"),
        (replace(IMPACT, ledgers_checked=False), "met", "not_measured"),
        (OUTAGE, "missed", "not_measured"),  # the site returned with its disks
    ],
)
def test_worst_run_decides_a_target(impact, rto, rpo):
    found = statuses(with_result("site", impact))
    assert (found["rto"], found["rpo"]) == (rto, rpo)


@pytest.mark.parametrize(("response_s", "expected"), [(59, "met"), (60, "missed")])
def test_rto_is_judged_with_the_centres_operator_response(response_s, expected):
    runs = with_result("site", replace(FORCED, lost=0, services=7, forced=False))
    operator = replace(DEFAULTS.operator, response_s=response_s)
    assert statuses(runs, operator=operator)["rto"] == expected


def test_rpo_is_judged_by_the_most_that_a_forced_failover_can_lose():
    found = statuses(name="legacy-2node", targets=Targets(rpo_s=4))  # 117 payments are 2.3 s
    assert found == {"rpo": "missed", "rpo_overlapping": "missed"}
    assert statuses(targets=Targets(rpo_s=3600))["rpo_overlapping"] == "missed"


def test_busy_machine_decides_no_target_of_time_and_a_violation_misses_the_rpo():
    found = statuses([replace(run, busy_share=0.9) for run in completed(PLAN)])
    assert (found["rto"], found["p99"], found["rpo"]) == ("not_measured", "not_measured", "met")
    diverged = [replace(run, violations=("divergence",)) for run in completed(PLAN)]
    assert statuses(diverged)["rpo"] == "missed"


@pytest.mark.parametrize(
    ("usable", "availability", "expected"),
    [(True, 0.99998, "missed"), (False, 1.0, "not_measured")],
)
def test_availability_target_needs_a_usable_estimate(usable, availability, expected):
    estimate = SimpleNamespace(usable=usable, availability=availability)
    assert statuses(estimate=estimate)["availability"] == expected


def test_cells_show_the_median_and_range_of_the_worst_failure():
    cell = cells("rto", with_result("switch", replace(IMPACT, downtime_ms=700)), targets=Targets())
    assert str(cell[-1]) == "0.40 s (0.10–0.70), Network switch fails"


def test_conclusion_names_the_cheapest_design_that_meets_every_target():
    targets = replace(TARGETS, overlapping_failures=False, availability_percent=None)
    review, estimates, decision = decided(targets=targets, prices=PRICES)
    assert [each.en for each in overview.conclusion(review, estimates, decision)[:2]] == [
        "Every target is met by renewed-2node, renewed-3node.",
        "The cheapest of these is renewed-2node, at 24,411 yen a year.",
    ]
    assert (overview.tone(review, decision), overview.tone(*decided()[::2])) == ("pass", "fail")


def test_conclusion_says_which_targets_a_cheaper_design_misses():
    targets = replace(TARGETS, overlapping_failures=False, availability_percent=None)
    runs = with_result("leader", OUTAGE, "renewed-2node")
    sentences = [e.en for e in overview.conclusion(*decided(runs, targets=targets, prices=PRICES))]
    assert sentences[0] == "Every target is met by renewed-3node."
    assert sentences[2:4] == ["legacy-2node misses: RTO, RPO.", "renewed-2node misses: RTO."]


@pytest.mark.parametrize("applies", [True, False])
def test_conclusion_says_if_the_targets_leave_out_overlapping_failures(applies):
    sentences = overview.conclusion(
        *decided(targets=replace(TARGETS, overlapping_failures=applies))
    )
    assert (overview.text("single_failures_only") in sentences) != applies


def test_downtime_of_a_forced_failover_stands_beside_that_of_waiting():
    assert "until repair if the operator waits" in str(cells("rto_overlapping")[-1])


def test_undetermined_loss_names_the_failure_in_which_no_failover_was_forced():
    targets = replace(TARGETS, rpo_s=10)
    cell = cells("rpo", with_result("site-vanishes", OUTAGE, "legacy-2node"), targets=targets)[0]
    assert cell.status == "not_measured"
    assert "no failover was forced in: Active site vanishes" in str(cell)


def test_conclusion_without_targets_compares_the_design_with_the_first_column():
    first, *_, last = overview.conclusion(*decided(targets=Targets()))
    assert first.en.startswith("renewed-3node recovers from 16 of 17")
    assert last.en.startswith("legacy-2node recovers from 9 of 17")


def test_cost_uses_a_topologys_own_prices_and_names_what_has_none():
    own = {"legacy-2node": {"prices": {"server": 1, "witness": 0}}}
    old, _, new = cells("cost", prices=replace(PRICES, witness=None), topology=own)
    assert (old.value.en, new.value.en) == ("¥20,213 a year", "at least ¥26,410 a year")
    assert new.details[-1].en == "no price for: witness"


def test_cost_names_the_source_of_its_prices(tmp_path):
    (path := tmp_path / "own.toml").write_text(f'{TARGETS_AND_PRICES}measured = "quote {{7}}"')
    cell = cells("cost", prices=PRICES, sources=load_assumptions(path).sources)[-1]
    assert cell.details[-1].en == "prices from: quote {7}"


def test_file_gives_targets_and_prices_with_their_units(tmp_path):
    (path := tmp_path / "own.toml").write_text(TARGETS_AND_PRICES)
    loaded = load_assumptions(path)
    assert (loaded.targets, loaded.prices.server) == (TARGETS, 1_200_000)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[targets]\navailability_percent = 0.9999", "at least 50"),
        ("[targets]\nrto = 5", "rto_s"),
        ("[prices]\nserver = 1.200", "whole number"),
        ('[prices]\nserver = "$5"', "prices.server"),
        ("[topology.legacy-2node.targets]\nrto_s = 5", "unknown key 'targets'"),
    ],
)
def test_bad_target_or_price_is_refused_with_its_cause(tmp_path, text, cause):
    (path := tmp_path / "own.toml").write_text(text)
    with pytest.raises(InputError, match=cause):
        load_assumptions(path)


@settings(derandomize=True, deadline=None, max_examples=25)
@given(st.integers(0, 10**15), st.sampled_from(["{}", "{:,}", "¥{:,}", "{:,}円"]))
def test_price_is_read_in_any_usual_spelling(yen, spelling):
    assert schema.convert({"site": spelling.format(yen)}, Prices).site == yen


def test_readme_does_not_present_one_forced_run_as_the_outcome_of_all():
    runs = with_result("site", FORCED)
    waited = next(each for each in runs if each.name == DESIGN and each.waits)
    waited.observations["site"] = OUTAGE
    cell = str(markdown._one_figure_cell(summarise(PLAN, runs).systems[DESIGN], "site"))
    assert "assumed operator time in 1 of 2 runs" in cell
    assert "forced failover in 1 of 2 runs" in cell


def test_run_at_a_reduced_load_meets_no_target_of_time_and_does_not_shorten_a_loss():
    runs = with_result("site", replace(IMPACT, lost=100))
    targets = replace(TARGETS, rpo_s=3)
    assert {statuses(runs, targets=targets)[key] for key in ("rto", "rpo", "p99")} == {"met"}
    found = statuses([replace(each, actual_rate=25) for each in runs], targets=targets)
    assert (found["rto"], found["rpo"], found["p99"]) == ("not_measured", "missed", "not_measured")
