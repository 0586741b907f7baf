"""Targets, prices and the conclusion of the review's first page."""

import dataclasses
import json
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from deploy.inputs import schema
from deploy.inputs.values import InputError
from loadtest.availability.assumptions import Prices, Targets, load_assumptions
from loadtest.review import overview, tables, words
from loadtest.review.conclusion import conclusion, tone
from loadtest.review.decision import decide
from loadtest.review.observations import Capacity, SteadyState
from loadtest.review.scenarios import FAILURES
from loadtest.review.store import RESULTS, ReviewStore
from loadtest.review.summary import Origin, UnusedRuns, summarise
from loadtest.review.targets import judge
from tests.loadtest.review.results import (
    FORCED,
    IMPACT,
    LATENCY,
    OUTAGE,
    TARGETS_AND_PRICES,
    completed,
    plan_of,
    stored,
)

PLAN = plan_of(attribution=False, nodes=(2, 3), repeat=2)
DESIGN = "renewed-3node"
DEFAULTS = load_assumptions()
TARGETS = Targets(rto_s=60, rpo_s=0, availability_percent=99.999, p99_ms=200)
PRICES = Prices(server=1000, switch=100, site=10_000, link=10, witness=1)
ESTIMATE = SimpleNamespace(
    usable=True,
    availability=0.999995,
    downtime_s=158,
    single_copy_s=0,
    unavoidable_s=0,
    assumed_pause_s=0,
    is_measured=True,
    contributors=[],
    loss_events=0,
    lost_payments=0,
    sensitivity=[],
    variations=[],
    reversals=[],
    reduced_service_s=0,
    weighted_reduced_service_s=0,
)


def decided(runs=None, plan=PLAN, estimate=ESTIMATE, **tables):
    """Return the arguments of `conclusion`, without solving the yearly model."""
    review = summarise(plan, completed(plan) if runs is None else runs)
    assumptions = replace(DEFAULTS, **({"targets": TARGETS} | tables))
    own = SimpleNamespace(**vars(estimate), inputs=assumptions.inputs())
    estimates = dict.fromkeys(review.systems, own)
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
    """Return a row of the table of designs, in which the design is first and the old one last."""
    rows = overview.designs(*decided(*arguments, **keywords)).select(1, 2, 0).rows
    return next(list(map(str, r.cells)) for r in rows if r.title == words.text(f"row_{key}"))


def notes(*arguments, **keywords):
    return words.paragraph(overview.designs(*decided(*arguments, **keywords)).notes).en


def test_forced_failover_misses_the_targets_for_overlapping_failures_only():
    missed = {key for key, status in statuses().items() if status != "met"}
    assert missed == {"rto_overlapping", "rpo_overlapping"}
    assert cells("rto_overlapping")[0] == "until repair (missed)"  # without the witness
    assert cells("rpo_overlapping")[0] == "unbounded (missed)"


def test_stored_review_meets_its_targets_without_a_scenario_of_a_later_release():
    plan = replace(PLAN, later_scenarios=("site-slow-disks",))
    assert statuses(plan=plan) == statuses()
    assert statuses(completed(plan))["rto"] == "not_measured"


def test_no_target_is_met_without_data_or_with_failed_runs_only():
    for runs in ([], [replace(run, observations={}, problem="no etcd") for run in completed(PLAN)]):
        review, estimates, decision = decided(runs)
        assert set(decision.designs[DESIGN].targets.values()) == {"not_measured"}
        assert tone(review, decision) == "inconclusive"
        assert "has been shown" in conclusion(review, estimates, decision)[0].en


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


@pytest.mark.parametrize(("added_ms", "expected"), [(200, "met"), (201, "missed")])
def test_packet_loss_that_lasts_misses_the_rto_although_every_service_answered(added_ms, expected):
    impact = replace(IMPACT, added_latency_ms=added_ms)
    assert statuses(with_result("switch-lossy", impact))["rto"] == expected
    assert statuses(with_result("site-slow-disks", impact))["rto"] == "met"


@pytest.mark.parametrize(("response_s", "expected"), [(59, "met"), (60, "missed")])
def test_rto_is_judged_with_the_centres_operator_response(response_s, expected):
    runs = with_result("site", replace(FORCED, lost=0, services=7, forced=False))
    operator = replace(DEFAULTS.operator, response_s=response_s)
    assert statuses(runs, operator=operator)["rto"] == expected


def test_rpo_is_judged_by_the_most_that_a_forced_failover_can_lose():
    found = statuses(name="legacy-2node", targets=Targets(rpo_s=4))  # 117 payments are 2.3 s
    assert found == {"rpo": "missed", "rpo_overlapping": "missed"}
    assert statuses(targets=Targets(rpo_s=3600))["rpo_overlapping"] == "missed"


@pytest.mark.parametrize(
    ("impact", "expected"),
    [
        (replace(IMPACT, delay_ms=90), "met"),
        (replace(IMPACT, downtime_ms=60_500, delay_ms=500), "not_measured"),
        (replace(IMPACT, downtime_ms=60_500, delay_ms=499), "missed"),
        (replace(IMPACT, downtime_ms=600_000), "missed"),
        (replace(FORCED, services=7, delay_ms=10_000), "missed"),  # the operator takes too long
    ],
)
def test_busy_machine_excuses_only_the_delay_that_was_measured(impact, expected):
    runs = [replace(run, busy_share=0.9) for run in with_result("site", impact)]
    assert statuses(runs)["rto"] == expected
    assert ("measured delay" in notes(runs)) is (expected == "not_measured")


def with_results(scenario, *results):
    runs = completed(PLAN)
    measured = [run for run in runs if run.name == DESIGN and scenario in run.observations]
    for run, result in zip(measured, results, strict=True):
        run.observations[scenario] = result
    return runs


@pytest.mark.parametrize(
    ("p99_ms", "expected"), [(76, "met"), (50, "not_measured"), (11, "not_measured")]
)
def test_latency_target_that_any_run_exceeds_is_undetermined(p99_ms, expected):
    latencies = (SteadyState(dataclasses.replace(LATENCY, p99_ms=each)) for each in (12, 76))
    runs, targets = with_results("steady", *latencies), Targets(p99_ms=p99_ms)
    assert statuses(runs, targets=targets) == {"p99": expected}
    assert ("kessai load" in notes(runs, targets=targets)) is (expected == "not_measured")
    assert decided(runs, targets=targets)[2].designs[DESIGN].figures["p99"].least == 12


@pytest.mark.parametrize(
    ("downtimes_ms", "expected"),
    [
        ((900, 1000), "met"),
        ((900, 1020), "not_measured"),
        ((900, 5000), "missed"),
        ((1010, 1020), "missed"),
    ],
)
def test_downtimes_straddle_a_target_only_within_the_noise(downtimes_ms, expected):
    runs = with_results("site", *(replace(IMPACT, downtime_ms=each) for each in downtimes_ms))
    assert statuses(runs, targets=Targets(rto_s=1))["rto"] == expected


@pytest.mark.parametrize(
    ("capacities", "expected"),
    [
        ((Capacity(500), Capacity(600, lower_bound=True)), "met"),
        ((Capacity(400), Capacity(450)), "not_measured"),
        ((Capacity(400), Capacity(600)), "not_measured"),
        ((Capacity(400, lower_bound=True),) * 2, "not_measured"),
    ],
)
def test_earlier_releases_search_can_meet_a_peak_but_not_miss_it(capacities, expected):
    runs = [run for run in with_results("capacity", *capacities) if run.name == DESIGN]
    assert statuses(runs, targets=Targets(peak_per_s=500)) == {"capacity": expected}


def test_page_says_that_capacity_was_not_assessed_unless_it_was():
    without = replace(PLAN, chosen_scenarios=("leader",))
    peak = Targets(peak_per_s=1)
    assert statuses(plan=without, targets=peak) == {"capacity": "not_measured"}
    assert "--scenario capacity" in notes(plan=without, targets=peak)
    assert "peak capacity" in conclusion(*decided())[-1].en
    assert "peak capacity" not in conclusion(*decided(targets=peak))[-1].en


def test_figures_for_two_failures_name_the_pairs_that_were_measured():
    assert "active site + witness" in notes()
    assert "witness" not in notes(plan=replace(PLAN, crashes_only=True))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("p99_ms", "expected"), [(200, "met"), (1, "not_measured")])
def test_measured_or_estimated_latency_meets_a_limit_unless_the_machine_was_saturated(
    p99_ms, expected
):
    for share, status in ((0.5, expected), (0.51, "not_measured")):
        runs = completed(PLAN)
        for run in (each for each in runs if "steady" in each.observations):
            run.observations["steady"] = SteadyState(LATENCY, share)
        assert statuses(runs, targets=Targets(p99_ms=p99_ms)) == {"p99": status}
        assert ("--latency-rate" in notes(runs)) is (share > 0.5)
        review, estimates, measured = decided(runs, targets=Targets(p99_ms=p99_ms))
        review.systems[DESIGN].origins.update(steady=Origin.ESTIMATED)
        assert decide(review, estimates, replace(DEFAULTS, targets=measured.targets)) == measured


def test_own_and_estimated_figures_are_marked_among_published_ones():
    review, estimates, _ = decided()
    assert "published" not in words.provenance(review).en
    unused = (UnusedRuns(DESIGN, 3, "rate", 150, 50), UnusedRuns(DESIGN, 1, "topology"))
    review = dataclasses.replace(review, published_rtt_ms=8, unused_runs=unused)
    for system in review.systems.values():
        system.origins.update(dict.fromkeys(system.origins, Origin.PUBLISHED))
    assert "All measurements are the published" in words.provenance(review).en
    review.systems[DESIGN].origins.update(leader=Origin.OWN, steady=Origin.ESTIMATED)
    assert "8 ms. † Uses your own runs: renewed-3node (leader)" in words.provenance(review).en
    measured, estimated = words.provenance(review).en.split("‡")
    assert "round trip" not in measured
    assert "for a round trip of 0 ms" in estimated
    decision = decide(review, estimates, replace(DEFAULTS, targets=TARGETS))
    shown = {str(row.cells[1]) for row in overview.designs(review, estimates, decision).rows}
    assert {"0.1 s† (met)", "40 ms‡ (met)", "until repair (missed)"} <= shown
    assert ["rate = 150" in each.en for each in words.warnings(review)] == [True, False]


def test_review_of_every_failure_omits_capacity_without_a_warning():
    plan = replace(PLAN, chosen_scenarios=("steady", *(each.name for each in FAILURES)))
    review = summarise(plan, completed(plan))
    assert not list(words.warnings(review))
    assert words.text("capacity") not in tables.steady_state(review).heads


def test_violation_misses_the_rpo():
    diverged = [replace(run, violations=("divergence",)) for run in completed(PLAN)]
    assert statuses(diverged)["rpo"] == "missed"


@pytest.mark.parametrize(
    ("usable", "availability", "expected"),
    [(True, 0.99998, "missed"), (False, 1.0, "not_measured")],
)
def test_availability_target_needs_a_usable_estimate(usable, availability, expected):
    estimate = SimpleNamespace(**vars(ESTIMATE) | {"usable": usable, "availability": availability})
    assert statuses(estimate=estimate)["availability"] == expected


def test_cells_show_the_worst_run_of_the_worst_failure():
    cell = cells("rto", with_result("switch", replace(IMPACT, downtime_ms=700)), targets=Targets())
    assert cell == ["0.7 s", "0.1 s", "until repair"]


def test_conclusion_names_the_cheapest_design_that_meets_every_target():
    targets = replace(TARGETS, overlapping_failures=False, availability_percent=None)
    busy = [replace(run, busy_share=0.9) for run in completed(PLAN)]
    review, estimates, decision = decided(busy, targets=targets, prices=PRICES)
    choice, price, *_ = conclusion(review, estimates, decision)
    assert choice.en == "For your targets, choose the design with 2 + 2 servers."
    assert price.en.startswith("The sum to approve is ¥1,200 a year.")
    assert (tone(review, decision), tone(*decided()[::2])) == ("pass", "fail")


def test_conclusion_names_every_design_of_the_lowest_cost():
    targets = replace(TARGETS, overlapping_failures=False)
    first, price, *_ = conclusion(*decided(targets=targets, prices=replace(PRICES, server=0)))
    assert "2 + 2 servers or the design with 3 + 3 servers." in first.en
    assert "¥200 a year" in price.en


@pytest.mark.parametrize(("rto_s", "is_named"), [(60, True), (0.01, False)])
def test_conclusion_names_the_setting_if_only_overlapping_failures_miss(rto_s, is_named):
    for each in words.paragraph(conclusion(*decided(targets=replace(TARGETS, rto_s=rto_s)))):
        assert ("overlapping_failures = false" in each) is is_named


def test_conclusion_passes_over_a_cheaper_design_that_misses_a_target():
    targets = replace(TARGETS, overlapping_failures=False, availability_percent=None)
    runs = with_result("leader", OUTAGE, "renewed-2node")
    sentences = [e.en for e in conclusion(*decided(runs, targets=targets, prices=PRICES))]
    assert "choose the design with 3 + 3 servers." in sentences[0]


@pytest.mark.parametrize("applies", [True, False])
def test_conclusion_says_if_the_targets_leave_out_overlapping_failures(applies):
    sentences = conclusion(*decided(targets=replace(TARGETS, overlapping_failures=applies)))
    assert (words.text("two_failures").en in sentences[-1].en) != applies


def test_loss_of_a_forced_failover_stands_beside_the_outcome_of_waiting():
    row = tables.consequences(decided()[0]).rows[0]
    assert row.label == "Active site is lost; legacy-2node"
    assert list(map(str, row.cells)) == ["forced failover", "117", "1/7", "until repair", "0"]


def test_loss_is_undetermined_if_no_failover_was_forced():
    targets = replace(TARGETS, rpo_s=10)
    assert cells("rpo", with_result("site", OUTAGE), targets=Targets())[0] == "loss unknown"
    assert "no failover was forced" in notes(with_result("site", OUTAGE), targets=targets)


@pytest.mark.parametrize(("rpo_s", "expected"), [(10, "met"), (4, "missed")])
def test_vanished_site_that_operators_wait_for_loses_what_a_crashed_one_does(rpo_s, expected):
    targets = replace(TARGETS, rpo_s=rpo_s)
    assert statuses(name="legacy-2node", targets=targets)["rpo"] == expected
    # The design's operators would have failed over, so there an outage is no policy.
    assert statuses(with_result("site-vanishes", OUTAGE), targets=targets)["rpo"] == "not_measured"


def test_conclusion_without_targets_counts_the_tolerated_failures():
    first = conclusion(*decided(targets=Targets()))[0]
    assert first.en.startswith("The design with 3 + 3 servers recovers from 18 of 20")


@pytest.mark.parametrize("p99_ms", [50, 45])
def test_latency_on_the_test_machine_excludes_no_design(p99_ms):
    latencies = (SteadyState(dataclasses.replace(LATENCY, p99_ms=each)) for each in (47, 67))
    # The RPO rules out the present system, which would otherwise be the one to keep.
    targets = Targets(p99_ms=p99_ms, rpo_s=0, overlapping_failures=False)
    arguments = decided(with_results("steady", *latencies), targets=targets)
    assert DESIGN in arguments[2].chosen
    assert "p99" in conclusion(*arguments)[-1].en


@pytest.mark.parametrize(("p99_ms", "expected"), [(29, "missed"), (30, "not_measured")])
def test_round_trip_above_the_p99_target_excludes_only_a_synchronous_standby(p99_ms, expected):
    settings = {"plan": replace(PLAN, rtt_ms=30), "targets": Targets(p99_ms=p99_ms)}
    assert statuses(**settings) == {"p99": expected}
    assert statuses(name="legacy-2node", **settings) == {"p99": "not_measured"}


@pytest.mark.parametrize(("p99_ms", "expected"), [(50, "missed"), (200, "not_measured")])
def test_combination_that_ran_without_the_designs_round_trip_meets_no_p99(p99_ms, expected):
    distant = replace(PLAN.topologies[DESIGN], rtt_ms=80)
    plan = replace(PLAN, topologies=PLAN.topologies | {DESIGN: distant})
    review, estimates, _ = decided(plan=plan)
    near = dataclasses.replace(decided()[0].systems[DESIGN], name="a combination")
    figures = judge(review, near, estimates[DESIGN], Targets(p99_ms=p99_ms))
    assert figures["p99"].status == expected


def test_lagging_standby_misses_an_rpo_of_0_although_no_run_lost_a_payment():
    runs = completed(PLAN)
    for run in runs:
        for name in run.observations.keys() - {"steady", "capacity"}:
            run.observations[name] = IMPACT
    targets = Targets(rpo_s=0)
    assert statuses(runs, name="legacy-2node", targets=targets)["rpo"] == "missed"
    assert statuses(runs, targets=targets) == {"rpo": "met", "rpo_overlapping": "missed"}


def test_straddled_target_does_not_hide_an_unmeasured_failure():
    runs = with_results("site", *(replace(IMPACT, downtime_ms=each) for each in (900, 1020)))
    targets = Targets(rto_s=1, overlapping_failures=False)
    assert DESIGN in decided(runs, targets=targets)[2].chosen
    for run in runs:
        run.observations.pop("leader", None)
    assert decided(runs, targets=targets)[2].chosen == ()


def test_cost_uses_a_topologys_own_prices_and_names_what_has_none():
    own = {"legacy-2node": {"prices": {"server": 1, "witness": 0}}}
    prices = replace(PRICES, witness=None)
    shown = cells("cost", prices=prices, topology=own)  # the choice is a pair in each site
    assert shown == ["at least ¥24,410", "at least ¥26,410", "¥20,213"]
    assert "No price for: witness" in notes(prices=prices)


def test_cost_names_the_source_of_its_prices(tmp_path):
    (path := tmp_path / "own.toml").write_text(f'{TARGETS_AND_PRICES}measured = "quote {{7}}"')
    assert "from: quote {7}" in notes(prices=PRICES, sources=load_assumptions(path).sources)


def test_file_gives_targets_and_prices_with_their_units(tmp_path):
    (path := tmp_path / "own.toml").write_text(TARGETS_AND_PRICES)
    loaded = load_assumptions(path)
    assert (loaded.targets, loaded.prices.server) == (TARGETS, 1_200_000)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[targets]\navailability_percent = 0.9999", "at least 50"),
        ("[reduced_service]\nshare = 40", "at most 1"),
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


def test_table_does_not_present_one_forced_run_as_the_outcome_of_all():
    runs = with_result("site", FORCED)
    rows = tables.consequences(summarise(PLAN, runs)).rows
    assert "forced failover in 1 of 2 runs" in [str(row.cells[0]) for row in rows]


def test_run_at_a_reduced_load_meets_no_target_of_time_and_does_not_shorten_a_loss():
    runs = with_result("site", replace(IMPACT, lost=100))
    targets = replace(TARGETS, rpo_s=3)
    assert {statuses(runs, targets=targets)[key] for key in ("rto", "rpo", "p99")} == {"met"}
    found = statuses([replace(each, actual_rate=25) for each in runs], targets=targets)
    assert (found["rto"], found["rpo"], found["p99"]) == ("not_measured", "missed", "not_measured")


def test_review_in_format_6_without_the_planned_handover_still_meets_its_targets(tmp_path):
    names = (each.name for each in FAILURES if "witness" not in each.name)
    chosen = tuple(name for name in names if name != "handover")
    plan = plan_of(DESIGN, attribution=False, chosen_scenarios=chosen)
    stored(tmp_path, plan, completed(plan))
    path = tmp_path / RESULTS
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 6}))
    store = ReviewStore(tmp_path)
    found = statuses(store.runs, store.plan)
    assert (found["rto"], found["rpo"]) == ("met", "met")
