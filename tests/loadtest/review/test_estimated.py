"""A topology without a run gets a column of estimates from the published ones."""

import pytest
from msgspec.structs import replace

from deploy.topology import FOLDER
from loadtest.availability.assumptions import Business, Targets
from loadtest.availability.rules import rules_for
from loadtest.review import modelled, overview, published, words
from loadtest.review.combined import combine
from loadtest.review.decision import decide
from loadtest.review.endings import predict
from loadtest.review.observations import Impact
from loadtest.review.plan import ReviewError
from loadtest.review.scenarios import SCENARIOS
from loadtest.review.summary import Origin
from tests.loadtest.review.results import FEW_EVENTS, IMPACT, PRICES, completed, plan_of

PUBLISHED = published.load()


@pytest.fixture
def edited(tmp_path):
    def edited(name, edit, saved_as="ours"):
        text = (FOLDER / f"{name}.toml").read_text()
        assert edit(text) != text
        (path := tmp_path / f"{saved_as}.toml").write_text(edit(text))
        return str(path)

    return edited


@pytest.fixture
def decided(monkeypatch):
    monkeypatch.setattr("loadtest.review.changes._break_even", lambda *_: None)

    def decided(source, *own, **tables):
        review = combine(PUBLISHED, *own, unmeasured=[source])
        assumed = replace(FEW_EVENTS, **tables)
        estimates = modelled.estimates(review, assumed)
        return review, estimates, decide(review, estimates, assumed)

    return decided


def without(text, *nodes):
    blocks = text.split("\n\n")
    return "\n\n".join(block for block in blocks if not any(f'"{n}"' in block for n in nodes))


def without_b3(text):
    return without(text, "b3")


def manual(text):
    return text.replace('mode = "automatic"', 'mode = "manual"')


def estimate_failures(source):
    return combine(PUBLISHED, unmeasured=[source]).systems["ours"].failures


def test_model_predicts_how_every_published_failure_ended():
    plan, runs = PUBLISHED
    rules = {name: rules_for(topology) for name, topology in plan.all_topologies().items()}
    endings = set()
    for run in (run for run in runs if not run.waits):
        for name, found in run.observations.items():
            if isinstance(found, Impact) and (ending := predict(rules[run.name], SCENARIOS[name])):
                case = run.name, name, ending
                assert (found.ended_by, found.forced) == (ending.ended_by, ending.is_forced), case
                # A slow election may also lead to a site failover.
                assert found.site_failover or not ending.moves_site, case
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
    # The standby's outage of 10 s does not grow with its lag.
    lost = systems["ours"].failures["site-during-standby-outage"].lost.greatest
    assert 10 < lost / PUBLISHED[0].rate <= 10 + 60


@pytest.mark.parametrize(
    ("name", "edit", "can_fail_over"),
    [
        ("renewed-3node", without_b3, True),
        ("renewed-3node", manual, False),
        ("renewed-3node", lambda text: without(text, "b2", "b3"), False),
        ("one-site-3node", lambda text: text + "\n", False),
        ("legacy-2node", lambda text: text.replace("= 5000", "= 0"), False),
    ],
)
def test_only_an_automatic_site_failover_escapes_slow_disks(edited, name, edit, can_fail_over):
    failures = estimate_failures(edited(name, edit))
    assert failures["site-slow-disks"].tolerated == can_fail_over
    assert any(e.site_failover and e.tolerated for e in failures.values()) == can_fail_over


@pytest.mark.parametrize("switches", [1, 2])
def test_only_a_second_switch_escapes_packet_loss(edited, switches):
    def pairs(text):
        return without(text, "a3", "b3").replace("switches = 2", f"switches = {switches}")

    outcome = estimate_failures(edited("renewed-3node", pairs))["switch-lossy"]
    assert outcome.tolerated == (switches == 2)


def test_lone_server_cannot_borrow_the_escape_from_a_slow_disk(edited):
    failures = estimate_failures(edited("legacy-2node", lambda text: without(text, "a2")))
    assert "leader-slow-disk" not in failures


def test_active_site_offers_only_its_own_services(edited):
    def limited(text):
        return text.replace('name = "a"\n', 'name = "a"\nservices = ["CREDIT"]\n')

    failures = estimate_failures(edited("renewed-3node", limited))
    assert failures["leader"].services == 1 < failures["site"].services


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("rto_s", "factor"), [(1200, 0.5), (2700, 2), (7200, 1)])
def test_recommendation_depends_on_the_operator_if_the_rto_does(edited, decided, rto_s, factor):
    targets = Targets(rto_s=rto_s, overlapping_failures=False)
    source = edited("renewed-3node", manual)
    found = decided(source, targets=targets)[2].recommendation
    assert (found.holds, found.factor) == (factor == 1, factor)
    assert ("ours" in found.designs, "ours" in found.becomes) == (factor >= 1, factor < 1)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("old_system", "mark"), [("ours", "‡"), ("legacy-2node", "")])
def test_present_system_is_first_and_an_estimate_is_marked_in_its_heading(
    edited, decided, old_system, mark
):
    business = Business(downtime_per_hour=1, old_system=old_system)
    arguments = decided(edited("renewed-3node", manual), prices=PRICES, business=business)
    _, designs, changes = overview.list_tables(*arguments)
    assert designs.heads[0].en == old_system
    assert ("legacy-2node" in [head.en for head in designs.heads]) == (old_system != "ours")
    assert "legacy-2node" in arguments[2].designs
    assert [name for name, texts in designs.captions.items() if "‡" in str(texts)] == ["ours"]
    assert "‡" not in str([designs.rows, changes.rows])
    assert overview.designs(*arguments).rows[-1].cells[1].mark == mark  # for the spreadsheet


def test_published_size_keeps_the_designs_prices_when_it_is_named(decided):
    own = {"renewed-3node": {"prices": {"server": 7}}}
    designs = decided("renewed-2node", topology=own)[2].designs
    assert designs["renewed-2node"].cost.yearly_yen == 4 * 7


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


@pytest.mark.soak(ci=True)
def test_identical_standby_saves_the_payments_of_the_old_systems_own_lag(edited, decided):
    source = edited("legacy-2node", lambda text: text.replace("y_ms = 5000", "y_ms = 60000"))

    def saved(old):
        changes = decided(source, business=Business(old_system=old))[2].changes
        return next(e.saved_payments for e in changes if e.change == "synchronous_standby")

    assert saved("ours") > 5 * saved("legacy-2node") > 0
