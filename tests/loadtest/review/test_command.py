"""The command and its page."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from deploy.state import PROJECT
from deploy.topology import FOLDER
from loadtest.cli import review as command
from loadtest.drills.control.operator_policy import OperatorPolicy
from loadtest.drills.verdict.verify import verify
from loadtest.review.scenarios import LEADER, SCENARIOS, STEADY
from loadtest.review.store import RESULTS, ReviewStore
from loadtest.review.summary import summarise
from loadtest.review.words import caveats
from tests.deploy.web.pages import assert_accessible, browser
from tests.loadtest.review.results import TARGETS_AND_PRICES, completed, plan_of, stored

ODD_NAME = '東京 <i>"#1" 50%'


def review(folder, *arguments):
    return CliRunner().invoke(
        command.review, ["--out", str(folder), *arguments], catch_exceptions=False
    )


@pytest.fixture
def small(tmp_path):
    plan = plan_of("one-site-3node", attribution=False)
    return stored(tmp_path, plan, completed(plan))


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    """A review with repeats, attribution, a user's file name and a failed run."""
    folder = tmp_path_factory.mktemp("review")
    own = shutil.copy(FOLDER / "one-site-3node.toml", folder / f"{ODD_NAME}.toml")
    plan = plan_of("legacy-2node", str(own), repeat=2)
    runs = completed(plan)
    failed = {"observations": {}, "problem": "<i>no etcd"}
    stored(folder, plan, [replace(r, **failed) if "one-copy" in r.name else r for r in runs])
    assert review(folder, "--no-run").exit_code == 2
    return folder / "review.html"


@pytest.mark.soak(ci=True)
def test_every_figure_links_to_its_evidence_or_assumption(page):
    """Every number in a design review's HTML results links to its measurement or assumption."""
    html = page.read_text()
    ids = re.findall(r' id="([^"]+)"', html)
    assert len(ids) == len(set(ids))
    assert set(re.findall(r'href="#([^"]*)"', html)) <= set(ids)
    results = html[
        html.index("<main>") : html.rindex("<", 0, html.index('id="availability-inputs"'))
    ]
    assert '<a href="#site.legacy-2node"><b>10.40 s' in results
    unlinked = re.sub(r"(?s)<(a|th|h1|summary|style)\b.*?</\1>|<[^>]+>|&#\d+;", "", results)
    assert not re.findall(r".{0,20}\d.{0,20}", unlinked)
    evidence = re.search(r'(?s)<tbody id="site.legacy-2node">.*?</tbody>', html)[0]
    assert evidence.count('href="reports/run.html"') == 4
    assert evidence.count("the operator waits") == 2 <= evidence.count("10.40 s")


@pytest.mark.parametrize("scenario", ["steady", "site"])
def test_evidence_has_a_cell_for_each_percentile(page, scenario):
    row = re.search(rf'(?s)<tbody id="{scenario}.legacy-2node">.*?</tr>', page.read_text())[0]
    assert '<td class="num">20</td><td class="num">40</td>' in row


def test_review_page_has_no_external_resources_and_escapes_user_text(page):
    html = page.read_text()
    assert not re.search(r"<i>|<link|\bsrc=|https?://", html)
    assert "&lt;i&gt;no etcd" in html


def test_review_page_states_the_yearly_downtime_that_no_topology_prevents(page):
    """A design review's page states how much of the yearly downtime is common to all topologies."""
    assert page.read_text().count("No design avoids 3 min of") == 1  # 0.1 faults of 30 min


def test_review_page_states_the_assumption_about_network_faults_once(page):
    assert page.read_text().count("assumed not to fail over after a network fault") == 1


def test_review_page_starts_with_the_test_conditions_and_lists_the_old_system_first(page):
    top, _, table = page.read_text().partition('<table class="matrix">')
    assert "Measured 2026-05-29, Kessai 1.2.3, 0 ms round trip between the sites, 2 runs" in top
    heads, first_row = table.split("</tr>")[:2]
    assert heads.index("chosen") > heads.index("legacy-2node")
    assert re.findall(r'href="#evidence\.(.)', first_row) == ["l", "%", "%"]


def test_review_page_does_not_sum_losses_across_failures(page):
    """A design review shows the worst data loss of any one failure, not a total."""
    row = re.search(r"(?s)lost, one failure.*?</tr>", page.read_text())[0]
    assert re.findall(r'<b><span lang="en">(.*?)<', row)[:2] == ["the last 5 s", "none"]


@pytest.mark.soak(ci=True)
def test_a_complete_review_is_rendered_without_running_anything(small, monkeypatch):
    """`kessai review` on finished results starts no cluster, but applies new failure rates."""
    monkeypatch.delattr(command, "enter")
    (assumed := small.folder / "own.toml").write_text(f"{TARGETS_AND_PRICES}[node]\nper_year = 17")
    result = review(small.folder, "--json", "--assumptions", str(assumed))
    assert result.exit_code == 0
    inputs = json.loads(result.stdout)["availability"]["one-site-3node"]["inputs"]
    assert (inputs["node.per_year"]["value"], inputs["failover.leader_s"]["value"]) == (17, 0.06)
    assessment = json.loads(result.stdout)["decision"]["designs"]["one-site-3node"]
    assert assessment["targets"]["rto"] == "met"
    assert "target: 60 s" in (small.folder / "review.html").read_text()


@pytest.mark.soak(ci=True)
def test_review_prints_only_the_decision_unless_verbose(small):
    brief, verbose = (review(small.folder, "--no-run", *each).stdout for each in ((), ("-v",)))
    assert "Failures tolerated" in brief
    assert "--verbose" in brief
    assert "Follower fails" not in brief
    assert "Follower fails" in verbose


def test_postgres_availability_estimate_uses_the_measured_failover_time(tmp_path):
    plan = plan_of("postgres-3node", attribution=False)
    stored(tmp_path, plan, completed(plan))
    estimates = json.loads(review(tmp_path, "--no-run", "--json").stdout)["availability"]
    assert estimates["postgres-3node"]["inputs"]["failover.leader_s"]["value"] == 0.06


def test_review_json_contains_the_verdict_and_the_warnings(small):
    document = json.loads(review(small.folder, "--no-run", "--json", "--repeat=2").stdout)
    assert document["verdict"] == "inconclusive"
    assert document["warnings"][0].startswith("Incomplete")


@pytest.mark.soak(ci=True)
def test_incomplete_review_on_a_busy_machine_has_one_banner_and_one_remedy(tmp_path):
    plan = plan_of("renewed-3node", attribution=False, chosen_scenarios=("leader", "site-hangs"))
    first, second = (replace(each, busy_share=0.99) for each in completed(plan))
    stored(tmp_path, plan, [first, replace(second, observations={}, problem="no steady state")])
    assert review(tmp_path, "--no-run").exit_code == 2
    top = (tmp_path / "review.html").read_text().partition('<section id="failures"')[0]
    assert re.findall(r'class="(verdict|warning)', top) == ["verdict"]
    assert (top.count("new directory"), top.count("to resume")) == (1, 0)
    assert re.findall(r"\b1 of (?:the )?(\d+)", top) == ["1", "1"]
    assert "(not measured: 1)" in top


def test_mistyped_node_count_can_be_replaced_in_a_stored_review(small):
    """A saved design review with a wrong `--nodes` value accepts a corrected one."""
    stored(small.folder, replace(small.plan, nodes=(9,)), small.runs)
    assert review(small.folder, "--no-run", "--nodes=3").exit_code == 0


@pytest.mark.soak(ci=True)
def test_an_interrupted_review_exits_with_130_and_says_how_to_resume(small, monkeypatch):
    monkeypatch.setattr(command, "_run", lambda *_: False)
    (own := small.folder / "own.toml").write_text("[node]\nper_year = 17\n")
    result = review(small.folder, "--assumptions", str(own))
    assert result.exit_code == 130
    assert f"--assumptions {own}" in result.stderr


def test_review_exits_with_1_after_a_consistency_violation(small):
    stored(small.folder, small.plan, [replace(r, violations=("divergence",)) for r in small.runs])
    result = review(small.folder, "--no-run")
    assert result.exit_code == 1
    assert "A consistency check failed" in result.output


@pytest.mark.parametrize(
    ("results", "arguments", "message"),
    [
        (None, ["--no-run"], "holds no results; use the published ones with --published"),
        (None, ["renewed-3nod"], "did you mean"),
        (None, ["--nodes", "2,x"], "--nodes"),
        (None, ["--assumptions", "absent.toml"], "absent.toml"),
        ('{"format": 10}', [], "has format 10"),
        ('{"format": 1, "pl', [], "cannot read"),
    ],
)
def test_review_refuses_bad_input_before_writing_any_file(tmp_path, results, arguments, message):
    if results:
        (tmp_path / RESULTS).write_text(results)
    result = review(tmp_path, *arguments)
    assert result.exit_code == 3
    assert message in result.output
    assert [each.read_text() for each in tmp_path.iterdir()] == ([results] if results else [])


@pytest.mark.soak(ci=True)
def test_review_in_file_format_1_is_complete_unless_all_failures_are_requested(tmp_path):
    """An old saved design review counts as complete, unless `--all-failures` asks for more."""
    plan = plan_of("renewed-3node", attribution=False, crashes_only=True)
    runs = [replace(run, latency_rate=None, actual_rate=run.rate) for run in completed(plan)]
    stored(tmp_path, plan, runs)
    document = json.loads((tmp_path / RESULTS).read_text()) | {"format": 1}
    del document["plan"]["crashes_only"]
    (tmp_path / RESULTS).write_text(json.dumps(document))
    result = review(tmp_path, "--no-run", "--json")
    assert result.exit_code == 0
    assert "--all-failures" in json.loads(result.stdout)["warnings"][1]
    wider = json.loads(review(tmp_path, "--no-run", "--json", "--all-failures").stdout)
    assert wider["review"]["missing"] == 6


@pytest.mark.soak(ci=True)
def test_capacity_of_an_earlier_format_stays_a_lower_bound_when_saved_again(tmp_path):
    shutil.copy(Path(__file__).with_name("format1") / RESULTS, tmp_path)
    ReviewStore(tmp_path).save()
    document = json.loads(review(tmp_path, "--no-run", "--json").stdout)
    assert document["format"] == 2
    systems = document["review"]["systems"].values()
    assert [each["capacity_limits"] for each in systems if each["capacity"]] == [[None]]
    html = (tmp_path / "review.html").read_text()
    assert "at least 611/s" in html
    assert "do not compare designs" in html


@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_review_of_an_earlier_format_keeps_its_procedure_and_says_so(tmp_path, number):
    shutil.copy(Path(__file__).with_name(f"format{number}") / RESULTS, tmp_path)
    ReviewStore(tmp_path).save()
    store = ReviewStore(tmp_path)
    assert "earlier release's procedure" in next(caveats(summarise(store.plan, store.runs))).en
    assert store.plan.operator_policy(next(store.plan.missing([]))) is OperatorPolicy.RUNBOOK
    assert review(tmp_path, "--no-run", "--write", "--scenario=all").exit_code == 3


def test_review_results_in_file_format_5_have_both_outcomes_of_a_forced_failover():
    store = ReviewStore(Path(__file__).with_name("format5"))
    results = summarise(store.plan, store.runs)
    (outcome,) = results.systems["renewed-3node"].failures.values()
    assert (outcome.lost.median, outcome.waiting.lost.median) == (597, 0)
    assert (results.missing, results.earlier_procedure) == (0, False)


def test_review_results_in_file_format_6_have_the_slow_site():
    store = ReviewStore(Path(__file__).with_name("format6"))
    systems = summarise(store.plan, store.runs).systems
    assert systems["renewed-3node"].failures["site-slow-disks"].tolerated
    assert not systems["legacy-2node"].failures["site-slow-disks"].tolerated


def test_review_in_file_format_8_keeps_its_later_scenarios(tmp_path):
    document = json.loads((Path(__file__).with_name("format8") / RESULTS).read_text())
    document["plan"]["chosen_scenarios"] = []
    (tmp_path / RESULTS).write_text(json.dumps(document))
    results = summarise(ReviewStore(tmp_path).plan, [])
    assert (results.later_scenarios, results.newer_scenarios) == ((), ("standby-slow-disks",))


@pytest.mark.parametrize("omitted", ["capacity", "leader"])
def test_review_in_file_format_6_lacks_no_scenario_that_was_added_later(tmp_path, omitted):
    document = json.loads((Path(__file__).with_name("format6") / RESULTS).read_text())
    chosen = [name for name in SCENARIOS if name != omitted and "witness" not in name]
    document["plan"]["chosen_scenarios"] = chosen
    (tmp_path / RESULTS).write_text(json.dumps(document))
    results = summarise(ReviewStore(tmp_path).plan, [])
    assert bool(results.later_scenarios) == (omitted == "capacity")
    is_flagged = any("only chosen scenarios" in each.en for each in caveats(results))
    assert is_flagged == (omitted == "leader")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("number", "has_parts"), [(6, False), (7, True)])
def test_review_shows_a_repairs_downtime_from_file_format_7(tmp_path, number, has_parts):
    shutil.copy(Path(__file__).with_name(f"format{number}") / RESULTS, tmp_path)
    review(tmp_path, "--no-run")
    assert ("from its repair" in (tmp_path / "review.html").read_text()) == has_parts


def test_review_results_in_file_format_2_can_be_read():
    store = ReviewStore(Path(__file__).with_name("format2"))
    hung = summarise(store.plan, store.runs).systems["renewed-3node"].failures["site-hangs"]
    assert hung.safe
    assert hung.longest_wait_ms.median >= hung.downtime_ms.median > 0


def test_review_results_in_file_format_1_can_be_read():
    store = ReviewStore(Path(__file__).with_name("format1"))
    assert summarise(store.plan, store.runs).systems["legacy-2node"].failures["site"].services == 1


@pytest.mark.soak
def test_review_page_is_accessible_and_has_no_broken_links(page):
    with browser() as chromium:
        tab = chromium.new_page()
        tab.goto(page.as_uri())
        assert_accessible(tab)
        assert not tab.locator("section:visible").count()
        tab.locator(".part:has(#failures) > summary").click()
        tab.locator("#failures td.chosen a").first.click()
        assert "Leader fails" in tab.locator(":target").inner_text()
        tab.evaluate("document.querySelectorAll('details').forEach(each => each.open = true)")
        assert_accessible(tab)
        tab.click("[data-set-lang=ja]")
        tab.emulate_media(color_scheme="dark")
        assert_accessible(tab)


@pytest.mark.soak
@pytest.mark.parametrize(
    "arguments",
    ["--no-run", "--published --rtt-ms=14", "--published --rtt-ms=14 OWN", "MANUAL"],
)
def test_decision_fits_a_phone_and_prints_on_one_page(tmp_path, arguments):
    if arguments == "--no-run":
        plan = plan_of(nodes=(2, 3, 5), repeat=3)
        stored(tmp_path, plan, completed(plan))
    own_designs = (
        shutil.copy(FOLDER / f"{name}.toml", tmp_path / f"our-own-{name}.toml")
        for name in ("legacy-2node", "one-site-3node", "renewed-3node")
    )
    arguments = arguments.replace("OWN", " ".join(map(str, own_designs)))
    costs = "[business]\ndowntime_per_hour = 500_000_000\nlost_payment = 10_000"
    (own := tmp_path / "own.toml").write_text(TARGETS_AND_PRICES + costs)
    if arguments == "MANUAL":  # its choice has a file and a column of its own
        example = re.search("```toml\n(.*?)```", (PROJECT / "docs/review.md").read_text(), re.S)[1]
        own.write_text(example.replace("[targets]", "[targets]\npeak_per_s = 5000"))
        arguments = "--published"
    assert review(tmp_path, *arguments.split(), "--assumptions", str(own)).exit_code == 0
    with browser() as chromium:
        for language in ("en", "ja"):
            tab = chromium.new_page()
            tab.goto(f"{(tmp_path / 'review.html').as_uri()}#lang={language}")
            assert_accessible(tab)
            tab.set_viewport_size({"width": 1200, "height": 800})
            for table in tab.locator("#decision .wide").all():
                assert table.evaluate("each => each.scrollWidth <= each.clientWidth")
            tab.evaluate("document.querySelectorAll('.part').forEach(each => each.open = true)")
            tab.set_viewport_size({"width": 390, "height": 800})
            assert tab.evaluate("document.documentElement.scrollWidth") <= 390
            tab.emulate_media(media="print")
            tab.set_viewport_size({"width": 680, "height": 900})  # A4 without its margins
            assert tab.evaluate("document.documentElement.scrollWidth") <= 680  # or all shrinks
            tab.evaluate("document.querySelectorAll('.part').forEach(each => each.open = false)")
            assert len(re.findall(rb"/Type /Page\b", tab.pdf(prefer_css_page_size=True))) == 1
            tab.emulate_media(media="screen")
            assert_accessible(tab)


@pytest.mark.soak
def test_review_runs_missing_scenarios_on_a_real_cluster_with_inter_site_delay(tmp_path):
    plan = plan_of("renewed-3node", attribution=False, rtt_ms=60)
    runs = [replace(run, rate=20) for run in completed(plan)]
    del runs[1].observations[STEADY.name], runs[0].observations[LEADER.name]
    stored(tmp_path, replace(plan, rate=20), runs)
    arguments = [sys.executable, PROJECT / "kessai.py", "review", "--json", "--out", tmp_path]
    output = subprocess.run(arguments, stdout=subprocess.PIPE, check=True).stdout
    system = json.loads(output)["review"]["systems"]["renewed-3node"]
    assert system["p50_ms"]["median"] >= 60  # a commit waits for the standby
    assert system["failures"]["leader"]["lost"]["greatest"] == 0
    name = system["runs"][-1]["evidence"]
    assert verify(tmp_path / "evidence" / name).holds
    assert (tmp_path / "reports" / f"{name}.html").exists()


@pytest.mark.parametrize("mode", ["--published", "--quick"])
@pytest.mark.parametrize(
    ("name", "named"),
    [("legacy_2node", "did you mean 'legacy-2node'"), ("renewed-3node-manual", "renewed-3node")],
)
def test_prices_that_would_not_be_used_are_refused_before_any_work(
    tmp_path, monkeypatch, mode, name, named
):
    monkeypatch.setattr(command, "_run", lambda *_: pytest.fail("the review started"))
    (file := tmp_path / "ours.toml").write_text(f"[topology.{name}.prices]\nserver = 1")
    result = review(tmp_path / "out", mode, "--assumptions", str(file))
    assert result.exit_code == 3
    assert f"[topology.{name}" in result.output
    assert named in result.output
    assert not (tmp_path / "out").exists()
