"""The page of a load test."""

import html
import json
import re
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from deploy.bilingual import same
from kessai_client.records import Exchange, NodeStages
from loadtest.client.history import Result, Unsent
from loadtest.client.request import Call, Request, Type
from loadtest.client.services import Service, label
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import read_baseline
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.cluster_health import CLUSTER_HEALTH, ClusterHealth, ClusterState
from loadtest.gate import ramp
from loadtest.gate.unfinished import Started, is_load_test, running
from loadtest.reports import load_test
from loadtest.reports.latency_text import request_table
from loadtest.reports.leader_changes import LeaderChange
from loadtest.reports.load_text import describe_slowest
from loadtest.reports.request_tables import label_type
from loadtest.runs.seal import write_json
from tests.compatibility.command_line import kessai
from tests.loadtest.invented_runs import (
    MANIFEST,
    STEADY,
    WORKLOAD,
    Sent,
    judge_load,
    sales,
    with_refunds,
    write_history,
)

pytestmark = pytest.mark.soak(ci=True)

TESTS = Path(__file__).parents[2]
ARCHIVES = sorted(str(path.relative_to(TESTS)) for path in TESTS.rglob("*evidence*.tar.xz"))


@pytest.fixture
def run(tmp_path):
    (tmp_path / "run").mkdir()
    return tmp_path / "run"


def render(folder):
    out = folder.parent / "report.html"
    load_test.write(load_test.read(folder), out)
    return out.read_text(encoding="utf-8")


def to_english(page):
    page = re.sub(r'<(style|script).*?</\1>|<(t?span)[^>]* lang="ja".*?</\2>', "", page, flags=re.S)
    text = " ".join(html.unescape(re.sub(r"<[^>]+>", " ", page)).split())
    assert not re.search(r"\b(nan|inf|None(?! of)|BilingualText)\b", text)
    return text


def test_page_has_the_rates_each_limit_and_each_type(run):
    judge_load(run, with_refunds(wait_ms=400), "--limit=refund.max_p99_ms=300", "--max-p50-ms=50")
    text = to_english(render(run))
    assert "served 10.0 of the 10.0 requests/s" in text
    assert "(refund) 400 ms <= 300 ms ✗" in text
    assert "20.0 ms <= 50 ms ✓" in text
    assert "credit refund 5 0 0 0.5 400 ms" in text
    assert "total 100 0 0 10.0 20.0 ms 400 ms" in text
    assert "slowest type of request was credit refund" in text


def test_quick_sales_are_not_called_slowest_if_every_refund_timed_out(run):
    result = judge_load(run, with_refunds(wait_ms=10_000, result=Result.REVERSED))
    assert result.figures.longest_wait_ms == 10_000
    slowest = describe_slowest(result)
    assert slowest is None or "credit refund" in slowest.en


@pytest.mark.parametrize(
    ("capacity", "claim"), [(20, "sustained 20"), (30, "at least 30"), (0, "No rate")]
)
def test_ramp_names_and_marks_its_sustained_rate(run, capacity, claim):
    profile = ramp.rising_from(10, replace(STEADY, name="ramp", rate=30))
    requests = []
    for start_s, end_s, share in profile.intervals:
        rate = round(profile.rate * share)
        for n in range(round(rate * (end_s - start_s))):
            result = Result.REFUSED if rate > capacity and n % 4 == 1 and n < 30 else Result.OK
            requests.append(Sent(1000 * (start_s + n / rate), result=result))
    judge_load(run, requests, profile=profile)
    text = to_english(render(run))
    assert claim in text
    assert (f"highest sustained rate: {capacity}/s" in text) is bool(capacity)


@pytest.mark.parametrize("is_old", [False, True])
def test_baseline_is_shown_beside_the_run(run, tmp_path, is_old):
    judge_load(tmp_path / "before", with_refunds())
    path = tmp_path / "before" / "verdict.json"
    if is_old:
        verdict = json.loads(path.read_text())
        del verdict["total"], verdict["by_type"], verdict["over_time"]
        path.write_text(json.dumps(verdict))
    judge_load(run, sales(range(100), wait_ms=40), baseline=read_baseline(path, WORKLOAD))
    text = to_english(render(run))
    assert "p50 latency 20.0 ms 40.0 ms +100%" in text
    assert ("(credit refund) 20.0 ms – –" in text) is not is_old
    charts = text.partition("over time")[2].partition("Each point covers")[0]
    assert "Requests per second" in charts
    assert ("Baseline" in charts) is not is_old


@pytest.mark.parametrize("lost_entries", [0, 30])
def test_new_leader_is_marked_at_its_first_approval(run, lost_entries):
    def approve(number, node, index):
        return Sent(100 * number, log_index=index, record={"stages": NodeStages(node, 1, 1, 1)})

    # An asynchronous standby continues the log from an earlier position.
    requests = [approve(n, "a1", n + 1) for n in range(50)]
    requests += [approve(n, "b1", n + 1 - lost_entries) for n in range(50, 100)]
    requests[10] = replace(requests[10], wait_ms=8000)  # a late reply of the former leader
    states = (ClusterState("in sync", leader=node) for node in ("a1", "b1"))
    write_json(run / CLUSTER_HEALTH, ClusterHealth(*states))
    judge_load(run, requests)
    assert load_test.read(run).leader_changes == (LeaderChange(5.02, "a1", "b1", 100),)
    assert "from a1 to b1 at 5.0 s, with 0.10 s of downtime" in to_english(render(run))
    assert "The longest downtime was 0.12 s." in to_english(render(run))  # at the late request


def test_servers_that_share_the_load_are_not_marked(run):
    notes = [{"exchange": Exchange(note=f"web{n % 2}")} for n in range(100)]
    judge_load(run, [Sent(100 * n, record=note) for n, note in enumerate(notes)])
    assert load_test.read(run).leader_changes == ()


def test_unsent_requests_count_as_offered_and_as_errors(run):
    judge_load(run, sales()[:60], extra=[Unsent("T0", 40)])
    text = to_english(render(run))
    assert "served 6.0 of the 10.0 requests/s" in text
    assert "never sent 40 40" in text
    assert "total 100 40 (40%)" in text


@pytest.mark.parametrize("count", [0, 100])
def test_run_without_a_payment_shows_no_latency(run, count):
    judge_load(run, sales(range(100), result=Result.REFUSED)[:count])
    page = render(run)
    assert 'class="verdict fail"' in page
    assert "p99 latency –" in to_english(page).lower()


def test_unfinished_run_has_figures_but_no_verdict(run):
    with running(run, Started(MANIFEST, Criteria(WORKLOAD, STEADY, Thresholds()))):
        write_history(run, sales())
    page = render(run)
    assert 'class="verdict inconclusive"' in page
    assert "credit sale 100 0" in to_english(page)
    assert "no file has changed" not in page


def test_altered_file_is_named_and_its_page_is_not_green(run):
    judge_load(run, sales())
    intact = render(run)
    assert "no file has changed" in intact
    assert "<main>" in intact
    assert "Not confirmed" not in intact
    write_history(run, sales()[1:])
    page = render(run)
    assert "history-load.ndjson" in page
    assert '<main class="altered">' in page
    assert page.index("Not confirmed") < page.index('class="verdict pass"')
    assert "no file has changed" not in page


def test_forged_reading_is_either_rejected_or_not_shown(run):
    judge_load(run, sales(), "--max-downtime-ms=500")
    verdict = json.loads((run / "verdict.json").read_text())
    verdict["measured_checks"][1]["reading"] = same("1.234 ms")
    write_json(run / "verdict.json", verdict)
    bundle.seal(run, MANIFEST)
    is_shown = "1.234 ms" in render(run)
    assert not is_shown or not verify(run).holds


def test_text_from_the_user_and_the_system_is_escaped(run):
    requests = sales(range(50), record={"exchange": Exchange(note="<x-note>{0}")})
    requests[60] = Sent(6000, record={"exchange": Exchange(note="other")})
    requests[70] = Sent(7000, result=Result.REFUSED, record={"detail": "<x-detail>{0}"})
    judge_load(run, requests, target="<x-target>{0}", scenario_error="<x-error>{0}")
    page = render(run)
    assert "<x-" not in page
    assert set(re.findall(r"&lt;x-(\w+)&gt;\{0\}", page)) == {"note", "detail", "target", "error"}


def test_every_kind_of_request_has_a_japanese_label():
    kinds = [*({"type": kind} for kind in Type), *({"call": call} for call in Call)]
    for service in Service:
        for kind in kinds:
            name = label(Request("M", "T", 1, 1, service=service, **kind)).lower()
            assert not label_type(name).ja.isascii()


@pytest.mark.parametrize("name", ARCHIVES)
def test_old_evidence_gets_a_page_with_its_sealed_verdict(run, tmp_path, name):
    with tarfile.open(TESTS / name) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (run / member.name).parent.mkdir(parents=True, exist_ok=True)
            (run / member.name).write_bytes(archive.extractfile(member).read())
    verdicts = [path for path in run.rglob("verdict.json") if path.parent.name != "own-listing"]
    assert verdicts
    for number, path in enumerate(verdicts):
        out, sealed = tmp_path / f"{number}.html", json.loads(path.read_text())
        kessai("report", path.parent, "--out", out)
        page = out.read_text(encoding="utf-8")
        assert f'class="verdict {sealed["ruling"]}"' in page
        if is_load_test(path.parent):
            assert f"total {sealed['requests']:,} " in to_english(page)


def test_slowest_requests_of_an_own_system_are_in_utc_like_the_rest_of_its_page(run):
    breakdown = judge_load(run, sales([10], wait_ms=900)).latency_breakdown
    assert [row[-1].en for row in request_table(breakdown)[:2]] == ["JST", "09:00:01"]
    own = request_table(replace(breakdown, is_own_system=True))
    assert [row[-1].en for row in own[:2]] == ["UTC", "00:00:01"]
