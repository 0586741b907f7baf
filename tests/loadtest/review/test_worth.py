"""Net gains, their ranges, the recommendation, and the files that a committee takes away."""

import csv
import random

import pytest
from markdown_it import MarkdownIt
from msgspec.structs import asdict, replace

from deploy.bilingual import same
from deploy.inputs.values import InputError
from loadtest.availability.assumptions import YEAR_S, Business, Prices, Targets, load_assumptions
from loadtest.review import change_table, markdown, modelled, overview, page, spreadsheet
from loadtest.review.cells import ENGLISH, Cell, Row, Table
from loadtest.review.conclusion import conclusion
from loadtest.review.decision import decide
from loadtest.review.ranges import Range
from loadtest.review.scenarios import FAILURES
from loadtest.review.summary import summarise
from loadtest.review.yearly_cells import availability_cell, duration_cell, money_cell
from tests.loadtest.review.results import FEW_EVENTS, NO_EVENTS, PRICES, completed, plan_of

DESIGN, OLD = "renewed-3node", "legacy-2node"
COSTS = Business(downtime_per_hour=50_000_000, lost_payment=1000)


@pytest.fixture(scope="module")
def review():
    plan = plan_of(nodes=(2, 3))
    return summarise(plan, completed(plan))


@pytest.fixture(scope="module")
def estimates(review):
    return modelled.estimates(review, FEW_EVENTS)


@pytest.fixture
def decided(review, estimates, monkeypatch):
    monkeypatch.setattr("loadtest.review.changes._break_even", lambda *_: None)
    return lambda **tables: (
        review,
        estimates,
        decide(review, estimates, replace(FEW_EVENTS, **tables)),
    )


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(8))
def test_rows_and_the_remainder_add_up_for_any_prices(decided, seed):
    rng = random.Random(seed)
    new, old = (
        {key: rng.randrange(10**8) for key in Prices.__struct_fields__ if key != "measured"}
        for _ in range(2)
    )
    business = Business(downtime_per_hour=rng.randrange(10**9), lost_payment=rng.randrange(10**5))
    tables = {"prices": Prices(**new), "topology": {OLD: {"prices": old}}, "business": business}
    _, estimates, decision = decided(**tables)
    rows = [*(each.worth for each in decision.changes), decision.remainder]
    counts = {"server": (6, 3), "switch": (4, 2), "site": (2, 2), "link": (1, 1), "witness": (1, 1)}
    extra_cost = sum(ours * new[key] - theirs * old[key] for key, (ours, theirs) in counts.items())
    saved_s = estimates[OLD].downtime_s - estimates[DESIGN].downtime_s
    assert sum(row.cost.yearly_yen for row in rows) == extra_cost
    assert sum(row.saved_downtime_s.value for row in rows) == pytest.approx(saved_s)
    total = decision.designs[DESIGN].worth
    assert sum(row.net_gain.value for row in rows) == pytest.approx(total.net_gain.value)


def test_standby_bears_the_better_link_the_larger_sites_and_the_witness(decided):
    old = {OLD: {"prices": {"site": 5_000_000, "link": 100_000, "witness": 0}}}
    review, _, decision = decided(prices=PRICES, topology=old)
    assert decision.changes[2].cost.yearly_yen == 1_000_000 + 2 * 4_000_000 + 400_000 + 2_000_000
    assert decision.remainder.cost.yearly_yen == 0
    rows = change_table.changes(review, decision).rows
    labels = [row.label for row in rows]
    assert "Identical standby; 1 server, site upgrade, link upgrade, witness" in labels


def test_net_gain_and_its_range_agree_with_a_calculation_by_hand(review, monkeypatch):
    """Only sites fail, so automatic failover replaces the operator's time with a short pause."""
    monkeypatch.setattr("loadtest.review.changes._break_even", lambda *_: None)
    outages = {"site": {"per_year": 0.1, "duration_s": 36_000, "measured": "a log"}}
    assumed = load_assumptions().with_tables(NO_EVENTS | outages)
    assumed = replace(assumed, topology={OLD: {"prices": {"witness": 0}}})
    assumed = replace(assumed, prices=PRICES, business=Business(downtime_per_hour=100_000_000))
    decision = decide(review, modelled.estimates(review, assumed), assumed)

    def net_gain(response_s):
        # The outage ends with the operator or the repair, whichever comes first.
        outage_s = 1 / (1 / response_s + 1 / 36_000)
        return 0.1 * (outage_s - 0.06) / 3600 * 100_000_000

    gain = decision.changes[3].worth.net_gain
    by_hand = [net_gain(response_s) for response_s in (1800, 900, 3600)]
    assert [gain.value, gain.low, gain.high] == pytest.approx(by_hand, abs=10_000)


def test_change_shows_a_net_gain_with_the_costs_of_outages_and_else_a_price_per_hour(decided):
    def heads(**tables):
        review, _, decision = decided(**tables)
        return [each.en for each in change_table.changes(review, decision).heads]

    assert "Net gain a year" in heads(prices=PRICES, business=COSTS)
    assert "Price per hour saved" in heads(prices=PRICES)
    assert len(heads(business=COSTS)) == len(heads(prices=PRICES)) - 1


def test_item_without_a_price_leaves_the_net_gain_open(decided):
    decision = decided(prices=replace(PRICES, switch=None), business=COSTS)[2]
    gains = [bool(each.worth.net_gain) for each in decision.changes]
    assert gains == [True, False, True, True]
    assert decision.designs[DESIGN].worth.net_gain is decision.recommendation is None


@pytest.mark.parametrize(
    "tables",
    [
        {"prices": replace(PRICES, server=None)},
        {"topology": {DESIGN: {"prices": asdict(PRICES)}}},
    ],
)
def test_difference_from_an_unknown_price_is_not_a_lower_bound(decided, tables):
    review, _, decision = decided(**tables)
    *_, total = change_table.changes(review, decision).rows
    assert "¥" not in str(total.cells[0])
    assert decision.remainder.cost.yearly_yen is None


@pytest.mark.parametrize(
    ("business", "notes"),
    [
        (Business(lost_payment=1), ["Downtime costs ¥0 an hour, and a lost payment ¥1."]),
        (Business(downtime_per_hour=1), ["Downtime costs ¥1 an hour, and a lost payment ¥0."]),
        (Business(), []),
    ],
)
def test_page_shows_the_costs_of_an_outage_and_that_a_missing_one_is_zero(decided, business, notes):
    table = overview.designs(*decided(prices=PRICES, business=business))
    assert [e.en[: len(notes[0])] for e in table.notes if "Downtime costs" in e.en] == notes


@pytest.mark.parametrize(
    ("per_hour", "is_old_best", "holds"),
    [(1, True, True), (2_500_000, True, False), (10**12, False, True)],
)
def test_recommendation_says_whether_it_holds_across_the_range(
    decided, per_hour, is_old_best, holds
):
    arguments = decided(prices=PRICES, business=Business(downtime_per_hour=per_hour))
    found = arguments[2].recommendation
    assert (found.designs == (OLD,), found.holds) == (is_old_best, holds)
    said = " ".join(each.en for each in conclusion(*arguments))
    assert ("No single assumption" in said, "is doubled, buy" in said) == (holds, not holds)
    assert "of site outage" in said  # software faults stop both systems alike


def test_availability_target_within_the_range_does_not_hold(decided):
    for percent, holds in ((99.99, True), (99.9993, False)):
        targets = Targets(availability_percent=percent)
        found = decided(targets=targets)[2].recommendation
        assert (DESIGN in found.designs, found.holds) == (True, holds)
    assert (found.input, found.factor, found.becomes) == (found.input, 2, ())


def test_unattainable_target_leaves_no_recommendation_that_could_hold(decided):
    said = " ".join(each.en for each in conclusion(*decided(targets=Targets(rto_s=0))))
    assert "No design meets every target" in said
    assert "holds" not in said


def test_peak_that_no_run_assessed_leaves_the_choice_to_the_other_targets(monkeypatch):
    monkeypatch.setattr("loadtest.review.changes._break_even", lambda *_: None)
    plan = plan_of(chosen_scenarios=tuple(each.name for each in FAILURES), attribution=False)
    review = summarise(plan, completed(plan))
    estimates = modelled.estimates(review, FEW_EVENTS)

    def choose(**targets):
        decision = decide(review, estimates, replace(FEW_EVENTS, targets=Targets(**targets)))
        return decision.recommendation.designs, conclusion(review, estimates, decision)

    others = {"rto_s": 60, "overlapping_failures": False}
    designs, said = choose(peak_per_s=1, **others)
    assert designs == choose(**others)[0] != ()
    assert "peak capacity" in said[-1].en
    assert choose(peak_per_s=1)[0] == (OLD, DESIGN)


def test_price_per_hour_is_the_price_over_the_downtime_that_it_saves(decided):
    worth = decided(prices=PRICES)[2].designs[DESIGN].worth
    assert worth.price_per_hour.value == pytest.approx(
        3_200_000 * 3600 / worth.saved_downtime_s.value
    )


def test_gains_are_counted_from_the_named_old_system(decided):
    decision = decided(prices=PRICES, business=Business(old_system="renewed-2node"))[2]
    assert decision.designs[DESIGN].worth.cost.yearly_yen == 2 * PRICES.server
    with pytest.raises(InputError, match=r"business\.old_system.*did you mean 'legacy-2node'"):
        decided(business=Business(old_system="legacy-2nod"))


@pytest.mark.parametrize(("currency", "shown"), [("USD", "USD 26,900,000"), ("€", "€26,900,000")])
def test_currency_is_a_setting(decided, currency, shown):
    lines = markdown.first_page(*decided(prices=PRICES, business=replace(COSTS, currency=currency)))
    assert shown in "".join(lines)
    assert "¥" not in "".join(lines)


def test_currency_is_a_code_or_a_symbol(tmp_path):
    (path := tmp_path / "own.toml").write_text('[business]\ncurrency = "=1+1"')
    with pytest.raises(InputError, match="currency: expected a code or symbol"):
        load_assumptions(path)


def test_yearly_figures_have_two_digits_and_a_range():
    downtime_s = Range(195.6, 105.6, 375.6)
    assert duration_cell(downtime_s).describe(ENGLISH) == "3.3 min (110 s to 6.3 min)"
    assert (
        availability_cell(downtime_s, None).describe(ENGLISH) == "99.99938% (99.9988% to 99.99966%)"
    )
    assert str(availability_cell(Range(*[YEAR_S * 0.000_149] * 3), 99.985)) == "99.985%"
    assert str(availability_cell(Range(*[57 * 60] * 3), None)) == "99.989%"
    cell = money_cell(Range(437e6, -1234, 1.26e9), "JPY")
    assert (cell.value.ja, cell.detail.en) == ("¥4.4億", "\u2212¥1,200 to ¥1.3B")


def read_csv(path, tables):
    spreadsheet.write(path, tables, ENGLISH)
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def test_spreadsheet_has_the_figures_as_numbers(decided, tmp_path):
    arguments = decided(prices=PRICES, business=COSTS)
    lines = read_csv(
        tmp_path / "d.csv", [change_table.changes(*arguments[::2], for_spreadsheet=True)]
    )
    *rows, total = (float(e["value"]) for e in lines if e["column"] == "Net gain a year")
    assert sum(rows) == pytest.approx(total)
    assert total == arguments[2].designs[DESIGN].worth.net_gain.value
    assert [cell for line in lines for cell in line.values() if cell.startswith("'")] == []


@pytest.mark.parametrize(
    "name", ["=1+1", "@a", "a|b", "<b>*x*</b> [y](z) `c` $d$", "# e", "1. f", "- g"]
)
def test_users_text_stays_text(tmp_path, name):
    table = Table(
        "designs", same("x"), [same(name)], [Row(same("r"), [Cell(same("1"), "")])], [same(name)]
    )
    (line,) = read_csv(tmp_path / "d.csv", [table])
    assert line["column"] == (name if name[0].isalpha() else f"'{name}")
    tokens = MarkdownIt().enable("table").parse("\n".join(markdown.format_table(table)))
    texts = [[(e.type, e.content) for e in each.children] for each in tokens if each.children]
    assert texts.count([("text", name)]) == 2


@pytest.mark.parametrize(("old", "old_prices"), [(OLD, {"server": 1}), ("renewed-2node", {})])
def test_spreadsheet_has_every_released_row(review, tmp_path, old, old_prices):
    assumed = replace(FEW_EVENTS, prices=PRICES, topology={old: {"prices": old_prices}})
    page.write(review, replace(assumed, business=replace(COSTS, old_system=old)), tmp_path)
    lines = csv.DictReader((tmp_path / page.SPREADSHEET).read_text("utf-8-sig").splitlines())
    gains = {e["row"]: float(e["value"]) for e in lines if e["column"] == "Net gain a year"}
    total = gains.pop("Total")
    changes = {"Third node", "Second switch", "Identical standby", "Automatic failover"}
    assert gains.keys() == {*changes, "Shared and other"}
    assert sum(gains.values()) == pytest.approx(total)


@pytest.mark.parametrize("for_spreadsheet", [True, False])
def test_only_the_spreadsheet_names_the_default_targets_that_it_uses(decided, for_spreadsheet):
    arguments = decided(prices=PRICES, business=COSTS)
    table = change_table.changes(*arguments[::2], for_spreadsheet=for_spreadsheet)
    assert ("The default targets apply" in table.notes[0].en) == for_spreadsheet
