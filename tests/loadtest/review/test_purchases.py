"""What to buy first, the price of reduced service, and an assumption that is a yes or no."""

from functools import cache
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from deploy.topology import find
from deploy.topology.derived import resized
from loadtest.availability.assumptions import Business, Prices, Targets, load_assumptions
from loadtest.availability.estimate import Model, estimate
from loadtest.review import change_table, markdown, modelled, published
from loadtest.review.combined import combine
from loadtest.review.conclusion import conclusion
from loadtest.review.costs import count_items
from loadtest.review.decision import decide
from loadtest.review.purchases import Design, Renewal
from loadtest.review.summary import summarise
from tests.loadtest.review.results import NO_EVENTS, PRICES, completed, plan_of

pytestmark = pytest.mark.soak(ci=True)

OLD = "legacy-2node"
NEW = "renewed-3node"
CHANGES = ("third_node", "second_switch", "synchronous_standby", "automatic_failover")
QUIET = replace(load_assumptions().with_tables(NO_EVENTS), prices=PRICES)
RTO = Targets(rto_s=60, overlapping_failures=False)
PRICE_LISTS = st.fixed_dictionaries(dict.fromkeys(PRICES.by_item(), st.integers(0, 10**7)))


@st.composite
def centres(draw):
    rates = {kind: {"per_year": draw(st.floats(0.01, 0.5))} for kind in ("node", "switch", "site")}
    business = Business("JPY", draw(st.integers(0, 10**9)), draw(st.integers(0, 10**5)))
    return replace(QUIET.with_tables(rates), prices=Prices(**draw(PRICE_LISTS)), business=business)


def solve(design):
    return estimate("", design.topology, design.assumptions, {})


def renewal(old, old_assumed, assumed):
    return Renewal(Design(find(old), old_assumed), Design(find(NEW), assumed), CHANGES, solve)


def yearly_total(topology, assumed):
    found = solve(Design(topology, assumed))
    hours = (found.downtime_s + found.reduced_service_s * 6 / 7) / 3600
    price = sum(n * getattr(assumed.prices, item) for item, n in count_items(topology).items())
    lost = found.lost_payments * assumed.business.lost_payment
    return price + hours * assumed.business.downtime_per_hour + lost


@pytest.mark.parametrize("name", [OLD, "one-site-3node", "renewed-3node-async", "postgres-3node"])
@patch.object(Model, "vary", lambda *_: [])  # ranges take most of the time
@settings(derandomize=True, deadline=None, max_examples=4)
@given(assumed=centres(), old_prices=PRICE_LISTS)
def test_purchases_add_up_to_the_whole_renewal(name, assumed, old_prices):
    before = assumed.with_tables({"prices": old_prices, "node": {"per_year": 0.6}})
    rows = renewal(name, before, assumed).rank()
    gain = yearly_total(find(name), before) - yearly_total(find(NEW), assumed)
    assert sum(row.net_gain.value for row in rows.values()) == pytest.approx(gain, abs=0.01)


@patch.object(Model, "vary", lambda *_: [])  # ranges take most of the time
@settings(derandomize=True, deadline=None, max_examples=10)
@given(centres())
def test_first_row_is_the_best_single_purchase(assumed):
    old = find(OLD)
    active, standby = old.sites
    twin = replace(resized("", old, 2)[1].sites[1], batch_every_ms=0, services=())
    singles = {
        "third_node": (resized("", old, 3)[1].sites[0], standby),
        "second_switch": (replace(active, switches=2), replace(standby, switches=2)),
        "synchronous_standby": (active, twin),
    }
    today = yearly_total(old, assumed)
    bought = {change: replace(old, sites=sites) for change, sites in singles.items()}
    bought["synchronous_standby"] = replace(
        bought["synchronous_standby"], operators=find(NEW).operators
    )
    gains = {change: today - yearly_total(each, assumed) for change, each in bought.items()}
    rows = renewal(OLD, assumed, assumed).rank()
    first = next(iter(rows))
    assert [gains[first], rows[first].net_gain.value] == pytest.approx([max(gains.values())] * 2)
    assert rows.keys() == set(CHANGES)


def decided(tables, topologies=(), **settings):
    plan = plan_of(*topologies)
    review = summarise(plan, completed(plan))
    business = Business(downtime_per_hour=10_000_000)
    assumed = replace(QUIET.with_tables(tables), business=business, **settings)
    estimates = modelled.estimates(review, assumed)
    return review, estimates, decide(review, estimates, assumed)


@pytest.mark.parametrize(("given_share", "share"), [(None, 6 / 7), (0.25, 0.25), (0, 0)])
def test_price_of_reduced_service_agrees_with_a_calculation_by_hand(given_share, share):
    outages = {"per_year": 0.1, "duration_s": 4 * 3600}
    decision = decided({"site": outages, "reduced_service": {"share": given_share}})[2]
    # The operator (half an hour) beats the repair (4 hours) in 8 of 9 outages. The repair then
    # takes another 4 hours on average, because its time is exponential.
    cost = 0.1 * 8 / 9 * 4 * share * 10_000_000
    assert decision.designs[OLD].reduced_service_cost.value == pytest.approx(cost, rel=0.001)
    assert decision.designs[NEW].reduced_service_cost.value == 0
    standby = decision.purchases["synchronous_standby"]
    assert standby.net_gain.value == pytest.approx(cost - standby.cost.yearly_yen, abs=5000)


@pytest.mark.parametrize(("per_year", "is_reversed"), [(0.2, True), (2, False)])
def test_conclusion_says_if_a_yes_or_no_reverses_it(per_year, is_reversed):
    tables = {"switch": {"per_year": per_year}, "reduced_service": {"share": 0}}
    arguments = decided(tables, targets=RTO)
    worth = arguments[2].designs[NEW].worth
    # With a failover, the outage ends with the operator or the repair, whichever comes first.
    assert worth.saved_downtime_s.low == pytest.approx(per_year / (1 / 1800 + 1 / 14_400), rel=0.02)
    condition = conclusion(*arguments)[-2]
    assert condition.en.startswith("If operators fail over") == is_reversed
    assert ("net loss" in condition.en) == is_reversed


@pytest.mark.parametrize(("per_year", "is_named"), [(0.001, True), (1, False)])
def test_table_says_which_target_needs_a_change_that_does_not_pay(per_year, is_named):
    review, _, decision = decided({"site": {"per_year": per_year}}, targets=replace(RTO, rpo_s=0))
    note = change_table.changes(review, decision).notes[0].en
    assert ("standby” does not pay for itself, but is needed for RTO, RPO" in note) == is_named


def test_review_without_an_old_system_starts_from_the_design_without_its_changes():
    decision = decided({"site": {"per_year": 0.1}}, [NEW])[2]
    costs = [change.cost.yearly_yen for change in decision.changes]
    assert costs == [2 * PRICES.server, 2 * PRICES.switch, PRICES.server, 0]
    assert (decision.purchases.keys(), decision.remainder) == (set(CHANGES), None)


@pytest.mark.parametrize(
    ("chosen", "first"), [((), "second_switch"), (("third_node",), "third_node")]
)
def test_chosen_purchases_come_before_one_with_a_better_gain(chosen, first):
    assumed = replace(
        QUIET.with_tables({"switch": {"per_year": 1}}), business=Business("JPY", 10**7)
    )
    assert next(iter(renewal(OLD, assumed, assumed).rank(chosen))) == first


def test_table_names_a_change_that_the_choice_lacks():
    review, _, decision = decided({"site": {"per_year": 1}}, targets=RTO)
    assert (
        "the choice: Third node, Second switch."
        in change_table.changes(review, decision).notes[0].en
    )


@pytest.mark.parametrize(("per_year", "pays"), [(0.02, True), (0.001, False)])
def test_conclusion_names_a_change_that_pays_although_no_design_does(per_year, pays):
    first = " ".join(each.en for each in conclusion(*decided({"switch": {"per_year": per_year}})))
    assert first.startswith("Keep the present system") != pays
    assert ("Buy a second switch. The sum to approve is ¥200,000" in first) == pays


@pytest.mark.parametrize(("targets", "is_partial"), [(Targets(), True), (RTO, False)])
def test_purchase_that_beats_the_best_design_is_chosen_unless_a_target_forbids(targets, is_partial):
    arguments = decided({"switch": {"per_year": 0.2}}, targets=targets)
    assert OLD not in arguments[2].chosen
    assert ("uy a second switch." in conclusion(*arguments)[0].en) == is_partial


@pytest.mark.parametrize(("per_year", "is_reversed"), [(0.02, True), (0.2, False)])
def test_conclusion_says_if_a_yes_or_no_reverses_a_single_purchase(per_year, is_reversed):
    tables = {"switch": {"per_year": per_year}, "reduced_service": {"share": 0}}
    condition = conclusion(*decided(tables))[-2].en
    assert ("network fault" in condition and "has a net loss" in condition) == is_reversed


def test_first_standby_leaves_automatic_failover_its_own_gain():
    assumed = QUIET.with_tables({"site": {"per_year": 0.1}})
    rows = renewal("one-site-3node", assumed, assumed).rank()
    saved_s = rows["automatic_failover"].saved_downtime_s.value
    assert saved_s == pytest.approx(0.1 / (1 / 1800 + 1 / 14_400), rel=0.02)


@cache
def load_published():
    return combine(published.load())


@pytest.mark.parametrize(
    ("targets", "expected"),
    [
        (Targets(availability_percent=99.99), "buy a second switch."),
        (Targets(), "Keep the present system"),
    ],
)
def test_missed_target_needs_only_the_purchases_that_reach_it(targets, expected):
    review = load_published()
    assumed = QUIET.with_tables({"switch": {"per_year": 0.5}})
    assumed = replace(assumed, business=Business("JPY", 1000), targets=targets)
    estimates = modelled.estimates(review, assumed)
    decision = decide(review, estimates, assumed)
    page = "\n".join(markdown.first_page(review, estimates, decision))
    assert expected in page
    # Automatic failover reaches that target too, so no single change is needed.
    for phrase in ("borrows runs from similar ones", "Needed for", "is the cheapest"):
        assert (phrase in page) == (targets != Targets())
