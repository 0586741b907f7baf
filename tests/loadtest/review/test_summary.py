"""Aggregation, attribution and the inputs of the availability model."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from loadtest.evidence.ruling import Ruling
from loadtest.review.summary import Benefit, Outcome, benefit, summarise
from loadtest.review.words import describe
from loadtest.review.yearly import measurements
from tests.loadtest.review.results import FORCED, IMPACT, OUTAGE, completed, plan_of

SLOW = replace(IMPACT, downtime_ms=700)


@pytest.mark.parametrize(
    ("present", "absent", "expected"),
    [
        ([IMPACT], [FORCED], Benefit.NO_LOSS),
        ([IMPACT], [IMPACT, OUTAGE], Benefit.NO_OUTAGE),
        ([IMPACT], [replace(FORCED, lost=0)], Benefit.NO_OPERATOR),
        ([IMPACT], [replace(SLOW, site_failover=True)], Benefit.NO_SITE_FAILOVER),
        ([IMPACT], [SLOW], Benefit.FASTER),
        ([IMPACT], [replace(IMPACT, downtime_ms=350)], Benefit.NOTHING),
        ([IMPACT, IMPACT, SLOW], [SLOW], Benefit.NOTHING),
        ([OUTAGE], [replace(OUTAGE, downtime_ms=20_000)], Benefit.NOTHING),
        ([SLOW], [IMPACT], Benefit.WORSE),
        ([FORCED], [OUTAGE], Benefit.WORSE),
    ],
)
def test_what_a_change_buys(present, absent, expected):
    assert benefit(Outcome.of(present), Outcome.of(absent)) is expected


def test_repeated_runs_show_their_range_and_an_outage_shows_no_duration():
    assert describe(Outcome.of([IMPACT, SLOW])).en == "0.40 s (0.10–0.70), 0 lost"
    assert describe(OUTAGE).en == "until repair, 0 lost"


def test_no_data_and_failed_runs_prove_nothing():
    plan = plan_of()
    for runs in ([], [replace(run, observations={}, problem="no etcd") for run in completed(plan)]):
        review = summarise(plan, runs)
        assert review.ruling is Ruling.INCONCLUSIVE
        assert {b for each in review.attribution for b in each.benefits.values()} == {
            Benefit.UNKNOWN
        }


@pytest.mark.parametrize(("name", "ruling"), [("legacy-2node", "fail"), ("renewed-3node", "pass")])
def test_the_design_must_tolerate_every_failure(name, ruling):
    assert summarise(plan_of(name), completed(plan_of(name))).ruling == ruling


def test_the_yearly_model_gets_automatic_recoveries_only():
    found = {m.name: m.measured for m in measurements(summarise(plan_of(), completed(plan_of())))}
    assert set(found["legacy-2node"]) == {"leader", "follower", "handover", "standby"}
    assert found["renewed-3node"]["site"].downtime_s == (0.06,)
    assert "site" not in found["renewed-3node-async"]
    assert found["renewed-2node-one-copy"]["leader"].source == "#leader.renewed-2node"
