"""A review of chosen scenarios."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from loadtest.cli.review import parse_scenarios
from loadtest.evidence.ruling import Ruling
from loadtest.review.scenarios import CAPACITY, SCENARIOS, drill_of
from loadtest.review.summary import summarise
from tests.loadtest.review.results import completed, plan_of, stored
from tests.loadtest.review.test_command import review


def test_scenario_filter_plans_only_the_chosen_scenarios_and_relevant_variants():
    """`kessai review --scenario` runs only that failure, on the topologies that it concerns."""
    plan = plan_of("renewed-3node", chosen_scenarios=("switch-lossy",))
    jobs = [(job.name, [each.name for each in job.batch]) for job in plan.missing([])]
    assert jobs == [(n, ["switch-lossy"]) for n in ("renewed-3node", "renewed-3node-one-switch")]
    assert "--scenario switch-lossy" in plan.command()


def test_review_without_a_failure_scenario_is_inconclusive():
    plan = plan_of(chosen_scenarios=("steady",))
    assert summarise(plan, completed(plan)).ruling is Ruling.INCONCLUSIVE


@pytest.mark.soak(ci=True)
def test_review_warns_of_a_stored_scenario_filter_that_a_new_option_can_replace(tmp_path):
    """A saved design review that covers only some failures says so, and can be widened."""
    plan = plan_of("one-site-3node", attribution=False, chosen_scenarios=("leader",))
    stored(tmp_path, plan, completed(plan))

    def document(*options):
        return json.loads(review(tmp_path, "--no-run", "--json", *options).stdout)

    assert "only chosen scenarios: leader" in document()["warnings"][0]
    wider = document("--scenario", "follower,steady", "--scenario", "leader")["review"]
    assert (wider["failures"], wider["missing"]) == (["leader", "follower"], 2)
    assert len(document("--scenario", "all")["review"]["failures"]) == 21


@pytest.mark.soak(ci=True)
def test_review_in_file_format_5_needs_the_slow_site_only_once_it_is_chosen(tmp_path):
    plan = plan_of("one-site-3node", attribution=False)
    runs = [replace(run, latency_rate=None, actual_rate=run.rate) for run in completed(plan)]
    runs = [run for run in runs if "site-slow-disks" not in run.observations]
    stored(tmp_path, replace(plan, latency_rate=plan.rate), runs)
    assert review(tmp_path, "--no-run").exit_code == 2
    file = tmp_path / "results.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 5}))
    assert review(tmp_path, "--no-run").exit_code == 0
    assert review(tmp_path, "--no-run", "--scenario", "all,site-slow-disks").exit_code == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--scenario", "site-hang"], "did you mean 'site-hangs'"),
        (["--scenario", ""], "expected one of steady"),
        (["one-site-3node", "--scenario", "standby"], "no chosen scenario applies"),
        (["--scenario", "leader", "--write"], "needs --scenario all"),
    ],
)
def test_unusable_scenario_filter_is_refused_before_any_run(tmp_path, arguments, message):
    result = review(tmp_path, *arguments)
    assert (result.exit_code, message in result.output) == (3, True)
    assert not list(tmp_path.iterdir())


@settings(derandomize=True, max_examples=30)
@given(
    st.lists(st.sampled_from(list(SCENARIOS)), min_size=1, max_size=3),
    st.sampled_from([",", ", ", "、", "，"]),
)
def test_review_scenario_names_are_case_insensitive(names, separator):
    assert parse_scenarios(separator.join(names).upper()) == tuple(names)


def test_only_the_capacity_run_gets_extra_terminals():
    for job in plan_of("renewed-3node", attribution=False).missing([]):
        terminals = drill_of(job.batch, job.name, job.topology, 50).load.terminals
        if CAPACITY in job.batch:
            assert job.batch == (CAPACITY,)
            assert terminals >= 1500
        else:
            assert terminals == 100
