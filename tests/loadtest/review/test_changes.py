"""The price of each change, the one-copy pair, and how the decision is shown."""

import dataclasses
import re

import pytest
from msgspec.structs import replace

from loadtest.availability.assumptions import Targets
from loadtest.availability.estimate import Model, estimate
from loadtest.availability.labels import format_interval
from loadtest.review import change_table, chart, markdown, modelled, overview, tables, terminal
from loadtest.review.changes import _find_limit
from loadtest.review.completion import with_borrowed
from loadtest.review.decision import decide
from loadtest.review.summary import summarise
from loadtest.review.yearly import measurements
from tests.loadtest.review.results import FORCED, OUTAGE, completed, plan_of
from tests.loadtest.review.test_decision import DEFAULTS, DESIGN, PRICES, TARGETS

PLAN = plan_of(nodes=(2, 3), repeat=2)
PAIR = "renewed-2node-one-copy"


def needed_for(review, decision, title):
    table = change_table.changes(review, decision, for_spreadsheet=True)
    return next(str(row.cells[-2]) for row in table.rows if row.title.en == title)


def reviewed(name=f"{DESIGN}-manual", scenario="site", impact=None):
    runs = completed(PLAN)
    for run in runs:
        if run.name == name and scenario in run.observations:
            run.observations[scenario] = impact or replace(FORCED, lost=0, services=7, forced=False)
    return summarise(PLAN, runs)


@pytest.fixture(scope="module", autouse=True)
def without_sensitivities():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Model, "vary", lambda *_: [])
        yield


@pytest.fixture(scope="module")
def priced():
    review = reviewed()
    estimates = modelled.estimates(review, DEFAULTS)
    assumed = replace(DEFAULTS, prices=PRICES, targets=TARGETS)
    return review, estimates, decide(review, estimates, assumed)


@pytest.fixture
def no_search(monkeypatch):
    monkeypatch.setattr("loadtest.review.changes.downtime_function", lambda *_: lambda _: 0)


@pytest.mark.soak(ci=True)
def test_changes_add_up_to_the_extra_cost_and_count_no_gain_twice(priced):
    _, estimates, decision = priced
    items = [each.cost.items for each in decision.changes]
    assert items == [{"server": 2}, {"switch": 2}, {"server": 1}, {"witness": 0}]
    new, old = (decision.designs[name].cost.yearly_yen for name in (DESIGN, "legacy-2node"))
    assert sum(each.cost.yearly_yen for each in decision.changes) == new - old
    both_s = estimates[f"{DESIGN}-async"].downtime_s - estimates[DESIGN].downtime_s
    assert sum(each.saved_downtime_s for each in decision.changes[2:]) == pytest.approx(both_s)


@pytest.mark.soak(ci=True)
def test_change_is_needed_for_the_targets_that_are_missed_only_without_it(priced):
    needed = [each.needed_for for each in priced[2].changes]
    assert needed == [(), (), ("rto", "rpo", "availability"), ("rto", "availability")]


@pytest.mark.soak(ci=True)
def test_third_node_is_needed_if_the_pair_misses_a_default_target(priced, no_search):
    review = reviewed("renewed-2node", "leader-hangs", OUTAGE)
    decision = decide(review, priced[1], DEFAULTS)
    assert needed_for(review, decision, "Third node") == "RTO"
    assert "Needed for" not in str(change_table.changes(review, decision).heads)
    with_own_target = decide(review, priced[1], replace(DEFAULTS, targets=Targets(p99_ms=1)))
    assert needed_for(review, with_own_target, "Third node") == "no target"


@pytest.mark.soak(ci=True)
def test_unmeasured_change_is_not_called_unnecessary(priced, no_search):
    review = summarise(PLAN, [run for run in completed(PLAN) if run.name != "renewed-2node"])
    decision = decide(review, priced[1], DEFAULTS)
    assert needed_for(review, decision, "Third node") == "undetermined"


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("percent", "needed"), [(99, "no target"), (99.9999, "no attainable target")]
)
def test_target_beyond_the_design_makes_no_change_needless(priced, no_search, percent, needed):
    decision = decide(*priced[:2], replace(DEFAULTS, targets=Targets(availability_percent=percent)))
    assert needed_for(priced[0], decision, "Automatic failover") == needed


@pytest.mark.soak(ci=True)
def test_end_of_the_search_for_a_break_even_is_shown_exactly(priced, no_search):
    row = change_table.break_evens(decide(*priced[:2], DEFAULTS))[0].rows[3]
    assert str(row.cells[-1]) == "over 8 h for the operator"


@pytest.mark.soak(ci=True)
def test_decision_warns_of_an_unusable_estimate(priced):
    review, estimates, decision = priced
    unusable = estimates | {PAIR: replace(estimates[PAIR], omitted_s=1e6)}
    assert f"yearly figures of {PAIR}," in str(overview.designs(review, unusable, decision).notes)
    assert "Do not rely" not in str(overview.designs(*priced).notes)


@pytest.mark.soak(ci=True)
def test_new_estimate_at_each_break_even_just_meets_the_target(priced):
    decision = decide(*priced[:2], replace(DEFAULTS, targets=Targets(availability_percent=99.9993)))
    subjects = {each.name: each for each in measurements(priced[0])}
    for change in decision.changes:
        found = change.break_even
        subject = subjects[change.without]
        table, key = found.input.split(".")
        assumed = DEFAULTS.with_tables({table: {key: found.value}})
        downtime_s = estimate("", subject.topology, assumed, subject.measured).downtime_s
        assert downtime_s == pytest.approx(220.9, rel=0.01), found


@pytest.mark.parametrize(
    ("limit", "value", "is_found"),
    [(5, 5, True), (0.3, 0.3, True), (99, 16, False), (0, 1 / 16, False)],
)
def test_break_even_is_searched_in_both_directions(limit, value, is_found):
    assert _find_limit(lambda tried: tried <= limit, 1) == (pytest.approx(value, 0.003), is_found)


@pytest.mark.soak(ci=True)
def test_variant_borrows_only_the_scenarios_in_which_it_agrees(priced):
    review = summarise(PLAN, [run for run in completed(PLAN) if run.name != PAIR])
    failures = with_borrowed(review, PAIR).failures
    assert failures["leader"] == review.systems["renewed-2node"].failures["leader"]
    assert "site-during-maintenance" in failures
    assert failures["leader-during-standby-outage"].tolerated  # unlike in renewed-2node
    table = overview.designs(*priced)
    column = [each.en for each in table.heads].index(PAIR)
    assert table.rows[1].cells[column].source == "leader.renewed-2node"


@pytest.mark.soak(ci=True)
def test_note_gives_the_rate_of_the_choice_and_that_of_the_loss(priced):
    design = priced[1][DESIGN]
    rates = re.findall(r"once in ([\d,]+) years", overview.designs(*priced).background[0].en)
    assert rates == [*map(format_interval, (design.unprotected_site_losses, design.loss_events))]


@pytest.mark.soak(ci=True)
def test_no_cell_has_two_figures(priced):
    review, estimates, _ = priced
    shown = [*overview.list_tables(*priced), *tables.measured(review)]
    shown += tables.variants(review) + tables.alternatives(review, estimates)
    for cell in (cell for table in shown for row in table.rows for cell in row.cells):
        assert len(re.findall(r"\d[\d,./–]*(?: of \d+)?", str(cell))) <= 1, cell
    assert markdown.first_page(*priced).count("### What to buy first") == 1


@pytest.mark.soak(ci=True)
def test_terminal_starts_with_the_conclusion_and_cuts_no_price(priced, capsys, monkeypatch):
    review, estimates, decision = priced
    cost = dataclasses.replace(decision.designs[DESIGN].cost, yearly_yen=56_800_000)
    designs = {name: dataclasses.replace(e, cost=cost) for name, e in decision.designs.items()}
    monkeypatch.setenv("COLUMNS", "80")
    terminal.show(review, estimates, dataclasses.replace(decision, designs=designs), verbose=False)
    output = capsys.readouterr().out
    assert output.startswith("No design meets your targets when two failures overlap.")
    assert output.count("¥56,800,000") == 4
    assert max(map(len, output.partition("Measured")[0].splitlines())) <= 80


def test_outage_until_the_repair_has_no_length_and_does_not_set_the_charts_scale():
    bars = chart.bars(reviewed())
    assert (bars["legacy-2node"]["switch"], bars["legacy-2node"]["site"]) == (None, 1)
    assert bars[DESIGN]["site"] == 100 / FORCED.downtime_ms
