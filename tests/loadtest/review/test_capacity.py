"""A review's capacities have one share of a core, and say what the renewal costs."""

import csv
import json
from dataclasses import replace as replace_field
from pathlib import Path

import pytest
from msgspec.structs import replace

from loadtest.availability.assumptions import Targets
from loadtest.drills.verdict import record
from loadtest.evidence.events import CapacityMeasured
from loadtest.evidence.saturation import Bottleneck, Saturation
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.review import overview, page, published, runner, tables, words
from loadtest.review.combined import combine, merge
from loadtest.review.conclusion import conclusion
from loadtest.review.observations import Capacity, observe
from loadtest.review.scenarios import CAPACITY
from loadtest.review.store import ReviewStore
from loadtest.review.summary import summarise
from tests.loadtest.review.results import FEW_EVENTS, completed, plan_of, run_of, stored
from tests.loadtest.review.test_decision import decided
from tests.loadtest.sample_drill import write_sample_drill

OLD, NEW = "legacy-2node", "renewed-3node"
PLAN = plan_of(OLD, NEW, attribution=False, repeat=2, rtt_ms=8, chosen_scenarios=("capacity",))


@pytest.fixture(scope="module")
def evidence(tmp_path_factory):
    return record.read(write_sample_drill(tmp_path_factory.mktemp("evidence") / "run"))


def with_saturation(evidence, rates=(990, 1070, 1100), leader_cores=0.3, bottleneck=None):
    saturation = Saturation(
        began_ms=0,
        from_ms=0,
        to_ms=9000,
        in_flight=200,
        rates=rates,
        node_cpu=0.3,
        leader_cores=leader_cores,
        bottleneck=bottleneck,
    )
    event = CapacityMeasured("healthy", "全系稼働", 50, 50, saturation=saturation)
    course = replace_field(evidence.verdict.course, carried=(event,))
    return replace_field(evidence, verdict=replace_field(evidence.verdict, course=course))


def runs_of(new=(1070, 1090), old=(1160, 1180), plan=PLAN, **fields):
    """Complete a plan with these rates, by seed. The `fields` apply to every capacity."""
    runs = completed(plan)
    for run in runs:
        if run.capacity:
            rate = (new if run.name == NEW else old)[run.seed - 1]
            run.observations["capacity"] = Capacity(rate, **({"node_cpu": 0.3} | fields))
    return runs


def said(runs, plan=PLAN):
    return words.paragraph(conclusion(*decided(runs, plan, targets=Targets())))


def test_figure_and_share_come_from_the_saturation(evidence):
    found = observe(with_saturation(evidence), [CAPACITY])
    assert found == {"capacity": Capacity(1070, node_cpu=0.3, leader_cores=0.3)}
    assert words.describe(found["capacity"]).en == "1,070 requests/s with 0.3 cores for each server"


@pytest.mark.parametrize(
    ("bottleneck", "named", "limit"),
    [
        (Bottleneck.DISK, Bottleneck.DISK, None),
        (Bottleneck.MACHINE, Bottleneck.MACHINE, Limit.MACHINE),
        (None, Bottleneck.UNKNOWN, None),
    ],
)
def test_leader_below_its_share_gives_a_lower_bound_that_names_its_limit(
    evidence, bottleneck, named, limit
):
    limited = with_saturation(evidence, leader_cores=0.2, bottleneck=bottleneck)
    found = observe(limited, [CAPACITY])["capacity"]
    assert found == Capacity(1070, True, limit, 0.3, named, 0.2)
    assert words.describe(found).en.startswith("at least 1,070")
    assert named.label.ja in words.describe(found).ja


def test_leader_that_served_nothing_gives_no_result(evidence):
    assert observe(with_saturation(evidence, rates=(0, 0, 0)), [CAPACITY]) == {}


def test_share_and_bottleneck_are_stored_and_published(tmp_path, monkeypatch):
    runs = runs_of(lower_bound=True, bottleneck=Bottleneck.DISK)
    stored(tmp_path, PLAN, runs)
    assert ReviewStore(tmp_path).runs == runs
    monkeypatch.setattr(published, "PATH", tmp_path / "published.json")
    published.save(PLAN, runs)
    assert [run.capacity for run in published.load()[1]] == [run.capacity for run in runs]


def test_review_results_in_file_format_4_keep_what_limited_the_capacity():
    store = ReviewStore(Path(__file__).with_name("format4"))
    review = summarise(store.plan, store.runs)
    system = review.systems[NEW]
    assert (round(system.capacity.median), system.capacity_limits) == (152, (Limit.MACHINE,))
    assert review.capacity_node_cpu is None
    assert REMEDIES[Limit.MACHINE][0] in tables.steady_state(review).notes[-1].en


def test_table_has_the_share_the_worst_run_and_the_range():
    table = tables.steady_state(summarise(PLAN, runs_of()))
    assert table.heads[0].en == "Capacity with 0.3 cores for each server"
    assert list(map(str, table.rows[-1].cells)) == ["1,070/s", "1,070–1,090"]
    assert not any("lower bound" in note.en for note in table.notes)


def test_one_limited_run_makes_a_lower_bound_whose_limit_both_tables_name():
    runs = runs_of()
    runs[-1].observations["capacity"] = Capacity(900, True, None, 0.3, Bottleneck.DISK)
    review, estimates, decision = decided(runs, PLAN)
    steady = tables.steady_state(review)
    assert list(map(str, steady.rows[-1].cells)) == ["at least 900/s", "900–1,070"]
    for table in (steady, overview.designs(review, estimates, decision)):
        assert Bottleneck.DISK.label.en in table.notes[-1].en
        assert OLD not in table.notes[-1].en


@pytest.mark.parametrize(
    ("measured", "expected"),
    [
        ({}, "1,070 requests/s and legacy-2node 1,160, so the renewal costs about 8% of"),
        ({"new": (1276, 1300)}, "adds about 10%"),
        ({"new": (1070, 1160)}, "no difference in capacity was shown"),
        ({"new": (1170, 1300)}, "no difference in capacity was shown"),
        ({"lower_bound": True}, "is not known"),
        ({"node_cpu": None}, "is not known"),
    ],
)
def test_conclusion_says_what_the_renewal_costs_only_if_the_runs_show_it(measured, expected):
    sentences = said(runs_of(**measured))
    assert expected in sentences.en
    assert ("%" in sentences.ja) == ("%" in expected)


def test_single_runs_show_no_cost():
    once = replace(PLAN, repeat=1)
    assert "more than one run" in said(runs_of(plan=once), once).en


def test_no_cost_is_given_without_the_old_systems_capacity():
    assert "serves" not in said([run for run in runs_of() if run.name == NEW]).en


@pytest.mark.parametrize(
    ("peak", "status", "doubt"),
    [
        (1070, "met", None),
        (1080, "not_measured", "server_size"),
        (9000, "not_measured", "server_size"),
    ],
)
def test_peak_above_the_capacity_at_a_share_is_undetermined_and_not_missed(peak, status, doubt):
    arguments = decided(runs_of(), PLAN, targets=Targets(peak_per_s=peak))
    figure = arguments[2].designs[NEW].figures["capacity"]
    assert (figure.value, figure.status, figure.doubt) == (1070, status, doubt)
    notes = words.paragraph(overview.designs(*arguments).notes)
    assert [f"kessai capacity --peak {peak} " in each for each in notes] == [bool(doubt)] * 2


@pytest.mark.parametrize("peak", [400, 5000])
def test_peak_gives_no_size_of_a_server(peak):
    runs = runs_of(leader_cores=0.3, idle_cores=0.05)
    arguments = decided(runs, PLAN, targets=Targets(peak_per_s=peak))
    assert [each.cores for each in arguments[2].designs.values()] == [None, None]
    assert not any("size" in row.label for row in overview.designs(*arguments).rows)
    assert "processor" not in words.paragraph(conclusion(*arguments)).en


def test_capacity_of_an_earlier_release_misses_no_peak():
    decision = decided(runs_of(node_cpu=None), PLAN, targets=Targets(peak_per_s=1100))[2]
    assert decision.designs[NEW].figures["capacity"].is_acceptable
    assert decision.designs[NEW].targets == {"capacity": "not_measured"}


def test_peak_that_only_the_old_system_reaches_at_the_share_does_not_change_the_choice():
    plan = replace(PLAN, chosen_scenarios=())
    runs = runs_of(plan=plan)
    targets = Targets(rto_s=60, rpo_s=0, overlapping_failures=False)
    with_peak = decided(runs, plan, targets=replace(targets, peak_per_s=1100))[2]
    assert with_peak.chosen == decided(runs, plan, targets=targets)[2].chosen == (NEW,)


@pytest.mark.parametrize("earlier_share", [None, 0.6])
def test_capacities_at_an_earlier_share_count_as_missing(earlier_share):
    runs = [*runs_of(node_cpu=earlier_share)[:-1], runs_of()[-1]]
    review = summarise(PLAN, runs)
    assert (review.capacity_node_cpu, review.missing) == (0.3, 3)
    assert review.systems[NEW].capacity.least == 1090
    assert review.systems[OLD].capacity is None


@pytest.mark.parametrize(("earlier_share", "measured"), [(None, 4), (0.6, 4), (0.3, 1)])
def test_resumed_review_measures_capacities_at_another_share_again(
    tmp_path, monkeypatch, earlier_share, measured
):
    store = stored(tmp_path, PLAN, runs_of(node_cpu=earlier_share)[:-1])
    monkeypatch.setattr(runner, "_complete_run", lambda job, *_: run_of(job))
    jobs = []
    runner.run_missing(store, jobs.append, "a laptop", lambda _: None)
    assert (len(jobs), summarise(PLAN, store.runs).missing) == (measured, 0)


def test_complete_review_without_shares_stays_complete():
    assert not list(PLAN.missing(runs_of(node_cpu=None)))


@pytest.mark.parametrize("own_share", [None, 0.3, 0.6])
def test_own_capacity_is_never_shown_beside_a_published_one(own_share):
    own = [run for run in runs_of(new=(500, 510), node_cpu=own_share) if run.name == NEW]
    review = combine((PLAN, runs_of()), (PLAN, own), nodes=[4])
    measured = {name: each.capacity.least for name, each in review.systems.items() if each.capacity}
    assert measured == {NEW: 500}
    assert (review.capacity_node_cpu, review.missing) == (own_share, 0)


def test_published_capacities_stay_beside_own_runs_of_other_scenarios():
    own_plan = replace(PLAN, chosen_scenarios=("leader",))
    review = combine((PLAN, runs_of()), (own_plan, completed(own_plan)))
    assert (review.capacity_node_cpu, review.systems[OLD].capacity.least) == (0.3, 1160)


def test_new_share_can_be_published_only_for_every_topology():
    earlier, again = runs_of(node_cpu=None), runs_of()
    assert list(PLAN.missing(merge(earlier, [run for run in again if run.name == NEW])))
    assert merge(earlier, again) == again


@pytest.mark.soak(ci=True)
def test_page_json_and_spreadsheet_have_the_share(tmp_path):
    page.write(summarise(PLAN, runs_of()), FEW_EVENTS, tmp_path)
    html = (tmp_path / page.PAGE).read_text()
    assert "各サーバー 0.3 コア" in html
    assert "keeps the leader saturated" in html
    assert "during a ramp" not in html
    assert json.loads((tmp_path / page.DOCUMENT).read_text())["review"]["capacity_node_cpu"] == 0.3
    with (tmp_path / page.SPREADSHEET).open(encoding="utf-8-sig") as file:
        lines = [each for each in csv.DictReader(file) if "0.3 cores" in each["row"]]
    assert [(each["column"], each["value"], each["high"]) for each in lines] == [
        (OLD, "1160", "1180"),
        (NEW, "1070", "1090"),
    ]
