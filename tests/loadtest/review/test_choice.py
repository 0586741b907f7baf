"""The choice among all combinations: its rule, its sentences, its column and its file."""

import json
import random
import shlex
from functools import cache

import pytest
from msgspec.structs import replace

from deploy.topology import find
from loadtest.availability.assumptions import MEAN_RATE, Business, Prices, Targets
from loadtest.availability.estimate import Model, estimate
from loadtest.review import (
    change_table,
    choice_file,
    combination_table,
    cost_table,
    modelled,
    overview,
    published,
)
from loadtest.review.combinations import CHANGES, has_change
from loadtest.review.combined import combine
from loadtest.review.completion import with_borrowed
from loadtest.review.conclusion import conclusion, tone
from loadtest.review.decision import decide
from loadtest.review.plan import Plan
from loadtest.review.summary import summarise
from tests.loadtest.review.results import FEW_EVENTS, PRICES, completed, plan_of, stored
from tests.loadtest.review.test_command import review as run_review

pytestmark = pytest.mark.soak(ci=True)

OLD = "legacy-2node"
RATES = FEW_EVENTS.with_tables({"switch": {"per_year": 0.2}, "node": {"per_year": 1}})
SINGLE = Targets(rto_s=30, rpo_s=0, overlapping_failures=False)
LIMITS = {
    "rto_s": [0.1, 1.3, 5, 30, 7200],
    "rpo_s": [0, 2, 10],
    "availability_percent": [99.9, 99.99, 99.995, 99.999, 99.9993],
    "p99_ms": [20, 33, 50, 300],
}
OWN_FILE = """
[targets]
availability_percent = 99.99
[prices]
server = 9_000
switch = 2_500
site = 120_000
link = 40_000
witness = 6_000
[topology.legacy-2node.prices]
witness = 0
"""


@pytest.fixture(scope="module", autouse=True)
def _quick_model():
    """Leave out ranges and break-evens, and solve each topology once: prices do not change it."""
    solved = {}

    def solve_once(name, topology, assumed, measured):
        key = repr((topology, assumed.inputs(), measured))
        if key not in solved:
            solved[key] = estimate(name, topology, assumed, measured)
        return solved[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Model, "vary", lambda *_: [])
        patch.setattr("loadtest.review.changes._break_even", lambda *_: None)
        patch.setattr("loadtest.review.candidates.estimate", solve_once)
        yield


@cache
def load_published():
    review = combine(published.load())
    return review, modelled.estimates(review, RATES)


def decided(targets=SINGLE, per_hour=10_000_000, prices=PRICES, review=None, **tables):
    measured, estimates = load_published()
    review = review or measured
    business = Business("JPY", per_hour, 100)
    assumed = replace(RATES, targets=targets, business=business, prices=prices, **tables)
    return review, estimates, decide(review, estimates, assumed)


def decided_for_rpo():
    without_witness = {OLD: {"prices": {"witness": 0}}}
    return decided(replace(SINGLE, rto_s=None), per_hour=1, topology=without_witness)


def decided_for_rpo_by_price():
    """Without a cost of outages, automatic failover gains nothing."""
    review, estimates = load_published()
    assumed = replace(RATES, targets=replace(SINGLE, rto_s=None), prices=PRICES)
    assumed = replace(assumed, topology={OLD: {"prices": {"witness": 0}}})
    return review, estimates, decide(review, estimates, assumed)


def said(*arguments):
    return " ".join(each.en for each in conclusion(*arguments))


def draw_centre(seed):
    """Draw prices, and targets. The first seeds have each value of each target alone."""
    rng = random.Random(seed)
    alone = [{key: each} for key, values in LIMITS.items() for each in values]
    limits = {key: rng.choice([None, *values]) for key, values in LIMITS.items()}
    targets = Targets(
        **(alone[seed] if seed < len(alone) else limits), overlapping_failures=rng.random() < 0.3
    )
    prices = {key: round(10 ** rng.uniform(3, 7)) for key in PRICES.by_item()}
    cheaper = {key: round(each * rng.random()) for key, each in prices.items()}
    own = {OLD: {"prices": dict(rng.sample(sorted(cheaper.items()), rng.randrange(4)))}}
    return decided(targets, round(10 ** rng.uniform(3, 10)), Prices(**prices), topology=own)[2]


@pytest.mark.parametrize("seed", range(45))
def test_choice_has_every_needed_change_and_is_the_cheapest_that_meets_the_targets(seed):
    decision = draw_centre(seed)
    assert len(decision.combinations) == 12
    waived = ("rto_overlapping", "rpo_overlapping") if decision.single_failure_choice else ()
    totals = {
        name: each.cost.yearly_yen + each.outage_cost
        for name, each in decision.candidates.items()
        if all(figure.is_acceptable for key, figure in each.figures.items() if key not in waived)
    }
    assert set(decision.chosen) == {k for k, v in totals.items() if v == min(totals.values())}
    needed = [each.change for each in decision.changes if each.needed_for]
    for name in decision.chosen if decision.targets.is_set else ():
        assert all(has_change(decision.candidates[name].topology, each) for each in needed)
    if decision.bought:
        assert list(decision.purchases)[: len(decision.bought)] == list(decision.bought)
        exact = decision.candidates[decision.subject].worth.net_gain.value
        rows = [decision.purchases[change].net_gain.value for change in decision.bought]
        assert sum(rows) == pytest.approx(exact, abs=0.01)
        shown = cost_table.round_costs(decision)
        assert sum(shown.gains.values()) == shown.net_gain == pytest.approx(exact, rel=0.1, abs=1)


def test_published_runs_decide_rto_rpo_and_availability_for_all_twelve():
    decision = decided(replace(SINGLE, rpo_s=10, availability_percent=99))[2]
    for name in decision.combinations:
        assert "not_measured" not in decision.candidates[name].targets.values(), name


def test_ordinary_rto_needs_the_second_switch_although_it_does_not_pay():
    arguments = decided(prices=replace(PRICES, switch=10**8))
    assert "second_switch" in arguments[2].bought
    note = change_table.changes(*arguments[::2]).notes[0].en
    assert "“Second switch” does not pay for itself, but is needed for RTO." in note


def test_third_node_that_would_pay_is_left_out_if_it_misses_a_target():
    def with_slow_recovery(run):
        if len(run.topology.sites[0].nodes) < 3 or "site-slow-disks" not in run.observations:
            return run
        slow = run.observations["site-slow-disks"].lengthen(60_000)
        return replace(run, observations=run.observations | {"site-slow-disks": slow})

    plan, runs = published.load()
    review = combine((plan, list(map(with_slow_recovery, runs))))
    text = said(*decided(prices=replace(PRICES, server=1), review=review))
    assert "would pay for itself, but is left out" in text
    assert "a third node" not in text


@pytest.mark.parametrize("p99_ms", [1, 25, 34, 300])
def test_published_p99_does_not_remove_the_third_node(p99_ms):
    decision = decided(replace(SINGLE, p99_ms=p99_ms), prices=replace(PRICES, server=1))[2]
    assert "third_node" in decision.bought


@pytest.mark.parametrize(("hours", "is_bought"), [(3, True), (8, False)])
def test_rto_needs_the_second_switch_only_if_its_repair_takes_longer(hours, is_bought):
    targets = replace(SINGLE, rto_s=3600 * hours)
    decision = decided(targets, prices=replace(PRICES, switch=10**8))[2]
    assert ("second_switch" in decision.bought) is is_bought


@pytest.mark.parametrize(
    ("lost_payment", "sources", "is_open"),
    [(10**9, {}, True), (10**9, {MEAN_RATE: ""}, False), (1, {}, False)],
)
def test_choice_that_rests_on_the_assumed_mean_rate_asks_for_it(lost_payment, sources, is_open):
    review, estimates = load_published()
    assumed = replace(
        RATES,
        targets=Targets(p99_ms=300),
        business=Business("JPY", 1, lost_payment),
        prices=PRICES,
        sources=RATES.sources | sources,
    )
    decision = decide(review, estimates, assumed)
    assert ("give payments_per_s" in said(review, estimates, decision)) is is_open
    assert (tone(review, decision) == "pass") is not is_open


def test_rpo_alone_needs_only_the_identical_standby_and_its_witness():
    text = said(*decided_for_rpo_by_price())
    assert text.startswith("For your targets, buy an identical standby. ")
    assert "approve is ¥3,000,000 a year. That includes a witness" in text
    arguments = decided_for_rpo()
    assert "a net loss" in said(*arguments)
    needs = {each.change: each.needed_for for each in arguments[2].changes if each.needed_for}
    assert needs == {"synchronous_standby": ("rpo",)}


@pytest.mark.parametrize("attribution", [True, False])
def test_choice_is_called_cheapest_only_if_the_combinations_were_judged(attribution):
    plan, runs = published.load()
    plan = replace(plan, attribution=attribution)
    review = summarise(plan, [run for run in runs if run.name in plan.all_topologies()])
    targets = Targets(rpo_s=0, overlapping_failures=False)
    assumed = replace(RATES, targets=targets, prices=PRICES, business=Business("JPY", 1, 1))
    estimates = modelled.estimates(review, assumed)
    text = said(review, estimates, decide(review, estimates, assumed))
    assert "a net loss" in text
    assert ("No cheaper option" in text) == attribution


def test_long_rto_is_met_by_a_second_switch_and_an_identical_standby():
    review, estimates = load_published()
    assumed = replace(RATES, targets=replace(SINGLE, rto_s=7200), prices=PRICES)
    decision = decide(review, estimates, assumed)
    assert set(decision.bought) == {"second_switch", "synchronous_standby"}


def test_conclusion_says_what_the_third_nodes_gain_consists_of():
    assert "The downtime from “pause on losing a follower” falls most" in said(*decided())


def test_combination_without_an_agreeing_run_meets_no_target():
    plan, runs = published.load()
    lossy = f"{OLD}-with-standby-failover"
    review = summarise(plan, [run for run in runs if run.name != lossy])
    assumed = replace(RATES, targets=SINGLE, prices=PRICES)
    decision = decide(review, load_published()[1], assumed)
    one_switch = decision.candidates[f"{OLD} + synchronous_standby + automatic_failover"]
    assert one_switch.targets == {"rto": "not_measured", "rpo": "not_measured"}
    assert "second_switch" in decision.bought


@pytest.mark.parametrize(("server", "pays"), [(1, True), (10**8, False)])
def test_conclusion_says_whether_the_third_node_pays(server, pays):
    arguments = decided(prices=replace(PRICES, server=server))
    assert ("The third node pays for itself" in said(*arguments)) == pays
    assert ("The third node does not pay for itself" in said(*arguments)) != pays
    assert ("a third node" in conclusion(*arguments)[0].en) == pays


def test_conclusion_says_which_target_needs_a_third_node_that_does_not_pay():
    text = said(*decided(replace(SINGLE, rto_s=1.2), prices=replace(PRICES, server=10**8)))
    assert "does not pay for itself" in text
    assert "It is needed for RTO." in text


def test_conclusion_names_the_failures_that_a_cheap_choice_does_not_tolerate():
    cheap = said(*decided_for_rpo_by_price())
    assert "worse than the present system in these failures" in cheap
    assert "tolerates still stop or slow payments: “Network switch fails”," in cheap
    assert "still stop or slow" not in said(*decided())


def test_overlapping_failures_leave_the_choice_empty_and_give_one_for_single_failures():
    arguments = decided(replace(SINGLE, overlapping_failures=True))
    assert arguments[2].choice.designs == ()
    assert arguments[2].single_failure_choice == decided()[2].choice
    assert "when two failures overlap. For single failures, buy" in conclusion(*arguments)[0].en
    (table,) = combination_table.combinations(arguments[2])
    statuses = {row.label: str(row.cells[-1]) for row in table.rows}
    assert statuses["Second switch, Identical standby, Automatic failover; the choice"] == "met"
    assert (len(statuses), statuses["Identical standby"]) == (12, "missed: RTO")
    assert decided(Targets(rto_s=0.1))[2].single_failure_choice is None


def test_negative_saving_has_its_cause_beside_it():
    # Quick repairs keep two failures from overlapping, which the larger standby would survive.
    assumed = RATES.with_tables({"node": {"per_year": 12, "duration_s": 60}})
    assumed = assumed.with_tables({"switch": {"per_year": 0}, "link": {"per_year": 0}})
    assumed = replace(assumed, targets=replace(SINGLE, rto_s=None), prices=PRICES)
    review = load_published()[0]
    decision = decide(review, modelled.estimates(review, assumed), assumed)
    cells = [cell for row in change_table.changes(review, decision).rows for cell in row.cells[1:4]]
    negative = [cell for cell in cells if cell.value.en.startswith("\u2212")]
    # A standby's servers pause payments only once they are synchronous.
    assert "more downtime from: pause on losing a follower" in [e.detail.en for e in negative]
    assert not [cell for cell in negative if " to " in cell.detail.en]


def test_choice_that_no_design_equals_has_the_second_column():
    table = overview.list_tables(*decided_for_rpo())[1]
    assert [each.en for each in table.heads[:3]] == [OLD, "The choice", "renewed-3node"]
    row = next(each for each in table.rows if "(RPO)" in each.label)
    assert list(map(str, row.cells[:2])) == ["the last 5 s (missed)", "none (met)"]


def test_printed_command_measures_the_choice_and_the_next_review_uses_its_runs(tmp_path):
    (own := tmp_path / "ours.toml").write_text(OWN_FILE)
    arguments = ("--published", "--json", "--assumptions", str(own))
    first = run_review(tmp_path, *arguments)
    document = json.loads(first.stdout)
    choice = document["decision"]["partial_renewals"][document["decision"]["subject"]]
    assert choice["borrowed"]
    path = tmp_path / document["choice_file"]
    assert [each for each in CHANGES if has_change(find(str(path)), each)] == choice["purchases"]
    command = next(each for each in first.stderr.splitlines() if each.startswith("To measure it"))
    assert shlex.split(command)[5:] == [
        str(path),
        "--out",
        str(tmp_path),
        "--no-attribution",
        "--quick",
    ]

    plan = Plan(attribution=False, repeat=1).with_topologies([str(path)], None)
    predicted = with_borrowed(load_published()[0], "", find(str(path))).runs
    stored(tmp_path, plan, [replace(run, name=path.stem) for run in predicted])
    second = run_review(tmp_path, *arguments)
    decision = json.loads(second.stdout)["decision"]
    chosen = (decision["designs"] | decision["partial_renewals"])[decision["subject"]]
    assert (chosen["topology"], chosen["borrowed"]) == (choice["topology"], {})
    assert (second.exit_code, "To measure it" in second.stderr) == (0, False)


def test_edited_choice_file_is_kept_and_the_choice_gets_another_name(tmp_path):
    decision = decided_for_rpo()[2]
    first = choice_file.write(decision, tmp_path)
    assert choice_file.write(decision, tmp_path) == first
    (tmp_path / first).write_text("# our hosts")
    second = choice_file.write(decision, tmp_path)
    assert (tmp_path / first).read_text() == "# our hosts"
    assert find(str(tmp_path / second)) == decision.candidates[decision.subject].topology


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({"rtt_ms": 8}, ""),
        ({"chosen_scenarios": ("site",)}, "--scenario all --all-failures"),
        ({"rtt_ms": 20, "rate": 80}, "--rtt-ms 8 --rate 50 --latency-rate 30"),
    ],
)
def test_command_overrides_the_stored_settings_that_would_waste_its_runs(
    tmp_path, settings, options
):
    review, _, decision = decided_for_rpo()
    command = choice_file.format_command(review, decision, tmp_path, plan_of(**settings))
    assert " ".join(shlex.split(command)[5:]) == options


def test_present_system_is_the_subject_if_a_missing_price_leaves_it_among_the_chosen():
    plan = plan_of(OLD, "renewed-3node", attribution=False, repeat=2, quick=False)
    review = summarise(plan, completed(plan))
    assumed = replace(
        RATES,
        targets=Targets(p99_ms=200),
        business=Business("JPY", downtime_per_hour=100_000_000),
        prices=replace(PRICES, server=None),
    )
    estimates = modelled.estimates(review, assumed)
    decision = decide(review, estimates, assumed)
    assert set(decision.chosen) == {OLD, "renewed-3node"}
    assert decision.subject == OLD
    assert "keep the present system" in conclusion(review, estimates, decision)[0].en
