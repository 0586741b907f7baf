"""A topology without a run gets a column of estimates from the published ones."""

import pytest

from deploy.topology import FOLDER
from loadtest.availability.rules import rules_for
from loadtest.review import published, words
from loadtest.review.combined import combine
from loadtest.review.estimated import predict
from loadtest.review.observations import Impact
from loadtest.review.plan import ReviewError
from loadtest.review.scenarios import SCENARIOS
from loadtest.review.summary import Origin
from tests.loadtest.review.results import IMPACT, completed, plan_of

PUBLISHED = published.load()


@pytest.fixture
def edited(tmp_path):
    def edited(name, edit, saved_as="ours"):
        text = (FOLDER / f"{name}.toml").read_text()
        assert edit(text) != text
        (path := tmp_path / f"{saved_as}.toml").write_text(edit(text))
        return str(path)

    return edited


def without_b3(text):
    return "\n\n".join(block for block in text.split("\n\n") if '"b3"' not in block)


def test_model_predicts_how_every_published_failure_ended():
    plan, runs = PUBLISHED
    rules = {name: rules_for(topology) for name, topology in plan.all_topologies().items()}
    endings = set()
    for run in (run for run in runs if not run.waits):
        for name, found in run.observations.items():
            if isinstance(found, Impact) and (ending := predict(rules[run.name], SCENARIOS[name])):
                assert ending.fits(found), (run.name, name, ending)
                endings.add(ending)
    assert len(endings) == 5


def test_three_and_two_servers_fail_like_the_design_but_for_standby_maintenance(edited):
    review = combine(PUBLISHED, unmeasured=[edited("renewed-3node", without_b3)])
    ours, design = review.systems["ours"], review.systems[review.design]
    differing = [
        n for n, each in ours.failures.items() if each.ended_by != design.failures[n].ended_by
    ]
    assert differing == ["site-during-maintenance"]
    assert (review.missing, set(ours.origins.values())) == (0, {Origin.ESTIMATED})
    assert set(design.origins.values()) == {Origin.PUBLISHED}
    assert "‡ Estimated from similar designs, without a run: ours" in words.provenance(review).en


def test_old_system_with_another_lag_loses_payments_in_proportion(edited):
    path = edited("legacy-2node", lambda text: text.replace("= 5000", "= 60000"))
    systems = combine(PUBLISHED, unmeasured=[path], rtt_ms=20).systems
    ours, old = (systems[name].failures["site"] for name in ("ours", "legacy-2node"))
    assert (ours.lost.greatest, ours.services) == (12 * old.lost.greatest, 1)


@pytest.mark.parametrize("name", ["renewed-5node", "one-site-3node", "renewed-3node-async"])
def test_built_in_topology_is_estimated_only_where_it_was_not_measured(name):
    review = combine(PUBLISHED, unmeasured=[name])
    assert (name in review.columns, review.missing) == (True, 0)
    is_published = review.systems[name].origins["site"] is Origin.PUBLISHED
    assert is_published == name.endswith("async")


def test_own_run_replaces_an_estimate(edited):
    path = edited("renewed-3node", without_b3)
    plan = plan_of(path, rtt_ms=8, attribution=False, chosen_scenarios=("leader",))
    ours = combine(PUBLISHED, (plan, completed(plan)), unmeasured=[path]).systems["ours"]
    assert (ours.origins["leader"], ours.origins["site"]) == (Origin.OWN, Origin.ESTIMATED)
    assert ours.failures["leader"].downtime_ms.greatest == IMPACT.downtime_ms


def test_other_timeouts_or_a_published_name_are_refused(edited):
    slower = edited(
        "renewed-3node", lambda text: text.replace("eviction_ms = 500", "eviction_ms = 900")
    )
    with pytest.raises(ReviewError, match=r"no published run has its \[timings\]"):
        combine(PUBLISHED, unmeasured=[slower])
    with pytest.raises(ReviewError, match="rename the file"):
        combine(PUBLISHED, unmeasured=[edited("renewed-3node", without_b3, "legacy-2node")])
