"""The comparisons that come from the model alone: the majority layout and reliable servers."""

import pytest
from msgspec.structs import replace

from loadtest.availability.assumptions import load_assumptions
from loadtest.review import modelled, tables
from loadtest.review.summary import summarise
from tests.loadtest.review.results import completed, plan_of


@pytest.fixture
def rates(monkeypatch):
    """Each estimate's server failure rate, without solving the model."""
    monkeypatch.setattr(modelled, "estimate", lambda _n, _t, own, _m: own.node.per_year)
    review = summarise(plan_of(), completed(plan_of()))
    return lambda tables: modelled.estimates(review, replace(load_assumptions(), topology=tables))


@pytest.mark.parametrize(
    ("per_year", "legacy", "design", "old_servers"),
    [({}, 2, 2, 4), ({"legacy-2node": 7}, 7, 2, 7), ({"renewed-3node": 0.5}, 2, 0.5, 2)],
)
def test_old_server_failure_rate_comes_from_the_legacy_topology_or_an_assumed_ratio(
    rates, per_year, legacy, design, old_servers
):
    """A design review takes old hardware's failure rate from the old system, or assumes one."""
    found = rates({name: {"node": {"per_year": rate}} for name, rate in per_year.items()})
    assert found.pop("legacy-2node") == legacy
    assert found.pop("renewed-3node-old-servers") == old_servers
    assert found.pop("renewed-2node-old-servers") == old_servers
    assert set(found.values()) == {design}  # also for the variants and the majority layout


@pytest.mark.soak(ci=True)
def test_reviewed_design_and_majority_layout_tolerate_different_double_failures():
    """A design review shows that Kessai and a plain majority quorum survive different faults."""
    plan = plan_of("renewed-3node", attribution=False)
    review = summarise(plan, completed(plan))
    table = tables.against_majority(review, modelled.estimates(review, load_assumptions()))
    stops = {row.title.en: [cell.bad for cell in row.cells] for row in table.rows}
    assert stops["Active site is lost"] == [False, False]
    assert stops["Leader fails during a standby outage"] == [False, True]
    assert stops["Active site is lost during a standby outage"] == [True, False]
