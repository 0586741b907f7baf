"""A review with acquirers: its plan, metrics, tables and stored format."""

import dataclasses
import json
import re
from pathlib import Path

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from deploy.topology import Acquirer, find
from loadtest.checkers.acquirer_books import Discrepancy, Kind
from loadtest.drills.verdict import record
from loadtest.drills.verdict.acquirer_metrics import AcquirerMetrics
from loadtest.evidence.ruling import Ruling
from loadtest.review import tables
from loadtest.review.observations import AcquirerImpact, observe
from loadtest.review.scenarios import LEADER
from loadtest.review.store import RESULTS, ReviewStore
from loadtest.review.summary import summarise
from tests.loadtest.review.results import completed, plan_of, stored
from tests.loadtest.review.test_command import review
from tests.loadtest.review.test_runs import PROBE, with_events
from tests.loadtest.sample_drill import write_sample_drill

CLEAN = AcquirerImpact(15, 0, 0, 0)
PLAN = plan_of(acquirers=True, attribution=False, chosen_scenarios=("leader", "site"), repeat=2)


def runs_with(**impacts):
    """Complete `PLAN`. `old` and `new` give each system's site loss, by run; all else is clean."""

    def impact_of(run, name):
        given = impacts.get("old" if run.name == "legacy-2node" else "new")
        return given[run.seed - 1] if given and name == "site" else CLEAN

    return [
        replace(
            run,
            observations={
                name: replace(each, acquirers=impact_of(run, name))
                for name, each in run.observations.items()
            },
        )
        for run in completed(PLAN)
    ]


LOSSY = runs_with(old=[AcquirerImpact(14, 40, 90_000, 2), AcquirerImpact(16, 60, 110_000, 4)])


def test_every_topology_gets_acquirers_and_every_failure_its_own_cluster():
    plan = plan_of(acquirers=True)
    assert all(each.simulated_acquirers for each in plan.all_topologies().values())
    assert all(sum(bool(s.faults) for s in job.batch) <= 1 for job in plan.missing([]))
    assert "--acquirers" in plan.command()
    assert not plan.current(completed(plan_of()))


def test_designs_real_acquirer_is_simulated_and_given_to_the_other_topologies():
    real = Acquirer("bank", "198.18.0.9:5000", ("CREDIT",), ca="ca.pem", timeout_ms=900)
    design = replace(find("renewed-3node"), acquirers=(real,))
    plan = replace(PLAN, topologies=PLAN.topologies | {"renewed-3node": design})
    old, new = (each.acquirers for each in plan.columns().values())
    assert old == new
    assert (new[0].name, new[0].timeout_ms, new[0].simulated, new[0].ca) == ("bank", 900, True, "")
    old, new = (each.acquirers for each in replace(plan, acquirers=UNSET).columns().values())
    assert (old, new[0].simulated) == ((), True)


def test_impact_takes_the_acquirer_metrics_from_the_evidence(tmp_path):
    evidence = with_events(record.read(write_sample_drill(tmp_path / "run")), PROBE)

    def measure(metrics):
        verdict = dataclasses.replace(evidence.verdict, acquirers=metrics)
        return observe(dataclasses.replace(evidence, verdict=verdict), [LEADER])["leader"].acquirers

    charges = tuple(Discrepancy(Kind.CHARGED_WITHOUT_SALE, "cards", r, "", 500) for r in "AB")
    assert measure(None) is UNSET
    assert measure(AcquirerMetrics(9, charges, 3, ())) == AcquirerImpact(9, 2, 1000, 3)
    assert measure(AcquirerMetrics(9, None, 3, ())) == AcquirerImpact(9, None, None, 3)


@pytest.mark.soak(ci=True)
def test_text_page_and_json_show_charges_without_a_sale_and_declines(tmp_path):
    stored(tmp_path, PLAN, LOSSY)
    result = review(tmp_path, "--no-run", "--json")
    assert result.exit_code == 0
    systems = json.loads(result.stdout)["review"]["systems"]
    old, new = (systems[name]["failures"]["site"]["acquirers"] for name in PLAN.topologies)
    assert old["without_sale_minor"] == {"median": 100_000, "least": 90_000, "greatest": 110_000}
    assert (old["failover_declines"]["median"], new["without_sale"]["greatest"]) == (3, 0)
    html = (tmp_path / "review.html").read_text()
    assert set(re.findall(r'href="#([^"]*)"', html)) <= set(re.findall(r' id="([^"]+)"', html))
    for shown in (
        "60 charged without a sale",
        "売上なしの請求 60 件",
        "110,000 yen",
        "have repeats = true, remembers_reversals = true",
    ):
        assert shown in html
    rows = tables.acquirers(summarise(PLAN, LOSSY)).rows
    assert ["60", "110,000"] in [list(map(str, row.cells[:2])) for row in rows]


def test_design_fails_if_it_charges_a_customer_without_a_sale():
    assert summarise(PLAN, LOSSY).ruling is Ruling.PASS
    assert summarise(PLAN, runs_with(new=[CLEAN, AcquirerImpact(9, 1, 5, 0)])).ruling is Ruling.FAIL


def test_books_that_were_not_compared_never_read_as_zero():
    results = summarise(PLAN, runs_with(new=[CLEAN, AcquirerImpact(9, None, None, 0)]))
    cell = next(r for r in tables.acquirers(results).rows if "site is lost" in r.label).cells[0]
    assert cell.bad
    assert str(cell) == "unknown"


def test_review_without_acquirers_mentions_none(tmp_path):
    plan = plan_of("one-site-3node", attribution=False)
    stored(tmp_path, plan, completed(plan))
    assert review(tmp_path, "--no-acquirers").exit_code == 0
    for name in (RESULTS, "review.json", "review.html"):
        text = (tmp_path / name).read_text().replace(str(tmp_path), "")
        assert "acquirer" not in re.sub(r'"\w*acquirers?": ?\[\]', "", text)  # a topology's keys


def test_review_results_in_file_format_3_can_be_read():
    store = ReviewStore(Path(__file__).with_name("format3"))
    results = summarise(store.plan, store.runs)
    assert not results.missing
    assert results.systems["legacy-2node"].acquirer_outcomes["site"].most_without_sale > 0
