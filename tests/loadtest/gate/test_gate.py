"""Ramps, baselines, replay totals and the evidence of a load test."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest

from deploy.inputs.values import InputError
from loadtest.cli.output import load_verdict_lines
from loadtest.client.history import Intent, Mark, Reply, Result, ResultRecord, gathered
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request, Type
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import Workload, read_baseline
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.ramp import judge_steps, sustained_rate, without_sliver
from loadtest.drills.verdict.record import seal_load_test
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.cluster_health import (
    CLUSTER_HEALTH,
    ClusterFault,
    ClusterHealth,
    ClusterState,
)
from loadtest.evidence.events import EventLog, Stopped
from loadtest.evidence.metrics import measure
from loadtest.evidence.ruling import Ruling
from loadtest.gate import ramp
from loadtest.gate.unfinished import HISTORY
from loadtest.load.plan import Progress
from loadtest.load.schedule import Profile
from loadtest.reports import load_test
from loadtest.runs.seal import write_json
from tests.loadtest.load.test_load_results import queued
from tests.loadtest.load.test_traffic_files import EXAMPLES

STEADY = Profile("steady", "", 30, 9, 1)
RAMP = ramp.rising_from(10, replace(STEADY, name="ramp"))
WORKLOAD = Workload("steady", 30, 9, 1, "")
MANIFEST = bundle.Manifest("load", "", "", 1, {})


@pytest.fixture
def run(tmp_path):
    """Seals a run of 100-yen sales. With `result` None, nothing was sent.

    With `code`, every second sale is declined with it.
    """

    def run(
        profile=STEADY, result=Result.OK, latency=lambda rate: 50, limits=None, code="", **criteria
    ):
        (tmp_path / HISTORY).unlink(missing_ok=True)
        with Recorder(tmp_path / HISTORY) as history:
            history.write(Mark("load began", 0))
            history.write(Mark("arrivals stopped", 9000))
            for start_s, end_s, share in profile.intervals if result else ():
                rate = round(profile.rate * share)
                for n in range(round(rate * (end_s - start_s))):
                    due = 1000 * (start_s + n / rate)
                    sale = Request(
                        "M", "T", 1, int(due), service=1, type=Type.SALE, amount_minor=100
                    )
                    key, heard = sale.key, due + latency(rate)
                    history.write(Intent(key, key, due, due, sale))
                    last = ResultRecord(key, key, result, due, due, heard, 1, "")
                    if code and n % 2:
                        reply = Reply(key, 2, code, "", "", 0, None, 0, 0, "")
                        last = msgspec.structs.replace(last, result=Result.DECLINED, reply=reply)
                    history.write(last)
        wanted = Criteria(
            WORKLOAD, profile, Thresholds(**limits or {}), **{"verify": False} | criteria
        )
        outcome = evaluate_folder(tmp_path, wanted)
        seal_load_test(tmp_path, wanted, outcome, MANIFEST)
        assert verify(tmp_path).holds
        return outcome

    return run


HEALTHY = ClusterState("in sync", ("a1", "b1"), revision=5)
NO_STANDBY = ClusterState("degraded", ("a1",), (ClusterFault("standby-down", "b"),), revision=6)
UNKNOWN = ClusterState(unknown="no access")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("before", "after", "if_required", "remark"),
    [
        (HEALTHY, HEALTHY, Ruling.PASS, ""),
        (NO_STANDBY, NO_STANDBY, Ruling.FAIL, "standby-down (b)"),
        (HEALTHY, NO_STANDBY, Ruling.FAIL, "after it, degraded"),
        (NO_STANDBY, HEALTHY, Ruling.FAIL, "after it, healthy"),
        (HEALTHY, replace(HEALTHY, revision=7), Ruling.FAIL, "changed during the load"),
        (UNKNOWN, HEALTHY, Ruling.FAIL, ""),
        (HEALTHY, UNKNOWN, Ruling.FAIL, ""),
        (HEALTHY, None, Ruling.FAIL, ""),
    ],
)
def test_degraded_cluster_is_stated_everywhere_and_fails_only_on_request(
    run, tmp_path, before, after, if_required, remark
):
    write_json(tmp_path / CLUSTER_HEALTH, ClusterHealth(before, after))
    assert run(limits={"require_healthy": True}).ruling is if_required
    result = run()
    assert result.ruling is Ruling.PASS
    assert remark in result.degradation
    rate, _, health = load_verdict_lines(result)[-1].partition(" ms. ")
    assert rate.startswith("PASS: The system served")
    expected = f"the longest downtime was 0.05 s. {result.degradation}."
    assert health.lower() == (expected if remark else "")
    assert (result.degradation in verify(tmp_path).notes) is bool(remark)
    load_test.write(load_test.read(tmp_path), out := tmp_path / "report.html")
    assert result.cluster.describe() in out.read_text().lower()


def test_required_health_fails_without_a_record_but_not_an_unfinished_run(run):
    limits = {"require_healthy": True}
    assert run(limits=limits).ruling is Ruling.FAIL
    assert run(limits=limits, unfinished="disk full").ruling is Ruling.INCONCLUSIVE


@pytest.mark.soak(ci=True)
def test_load_ramp_reports_the_highest_rate_within_the_limits(run):
    saturating = {"profile": RAMP, "latency": lambda rate: 50 if rate <= 20 else 900}
    assert run(**saturating).sustained_rate == 20
    assert run(**saturating, limits={"min_rate": 20}).ruling is Ruling.PASS
    assert run(**saturating, limits={"min_rate": 21}).ruling is Ruling.FAIL
    assert run(**saturating, limits={"max_p99_ms": 950}).sustained_rate == 30
    assert run(RAMP, limits={"min_rate": 31}).ruling is Ruling.INCONCLUSIVE


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("code", ["68", "91"])
def test_load_test_fails_if_an_acquirer_leaves_payments_undecided(run, code):
    assert run(code=code).ruling is Ruling.FAIL
    allowed = {"max_declined_percent": 60}
    assert run(RAMP, code="05", limits=allowed).sustained_rate == 30
    assert run(RAMP, code=code).sustained_rate == 0
    for limit in ("max_error_percent", "max_declined_percent"):
        assert run(code=code, limits={limit: 50}).ruling is Ruling.PASS
        assert run(code=code, limits={limit: 49}).ruling is Ruling.FAIL


def test_ramp_step_that_builds_a_backlog_is_not_counted_as_sustained():
    """A load level counts as sustained only if the cluster keeps up without a growing queue."""
    history = gathered(queued(3 * [10] + 3 * [20] + 3 * [30], capacity=18))
    steps, _ = judge_steps(history, measure(history), RAMP, Thresholds())
    assert sustained_rate(steps) == 10
    assert [round(each.served_per_s) for each in steps] == [10, 18, 18]


@pytest.mark.parametrize(("stopped_ms", "count"), [(6010, 2), (7000, 3)])
def test_ramp_step_that_had_hardly_begun_is_left_out(stopped_ms, count):
    history = gathered(queued(3 * [10] + 3 * [20] + 3 * [30], capacity=18))
    figures = replace(measure(history), stopped_ms=measure(history).began_ms + stopped_ms)
    steps, _ = judge_steps(history, figures, RAMP, Thresholds())
    assert len(without_sliver(steps, figures, RAMP)) == count


def test_load_ramp_stops_on_lasting_saturation_but_not_on_a_spike():
    detector = ramp.SaturationDetector(Thresholds())
    seconds = [Progress(n, 9, 1, 1 if n == 6 else 900, 0, 0, 0) for n in range(1, 11)]
    assert [each.at_s for each in seconds if detector.is_saturated(each)] == [10]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("result", [None, Result.REFUSED, Result.UNKNOWN, Result.DECLINED])
@pytest.mark.parametrize("profile", [STEADY, RAMP])
def test_load_test_without_approvals_is_refused_as_a_baseline(run, tmp_path, profile, result):
    assert run(profile, result, limits={"max_error_percent": 100}).ruling is Ruling.FAIL
    with pytest.raises(InputError, match="served no load"):
        read_baseline(tmp_path, WORKLOAD)


def test_load_test_fails_if_latency_or_rate_is_worse_than_the_baseline(run, tmp_path):
    profile = replace(STEADY, rate=40)  # enough for a p99
    run(profile)
    before = read_baseline(tmp_path, WORKLOAD)
    assert run(profile, latency=lambda _: 59, baseline=before).ruling is Ruling.PASS
    slower = {"profile": profile, "latency": lambda _: 61, "baseline": before}
    assert run(**slower).ruling is Ruling.FAIL
    assert run(**slower, limits={"max_regression_percent": 25}).ruling is Ruling.PASS
    assert run(replace(STEADY, rate=20), baseline=before).ruling is Ruling.FAIL
    with pytest.raises(InputError, match="terminals was 1, is 2"):
        read_baseline(tmp_path, replace(WORKLOAD, terminals=2))
    with pytest.raises(InputError, match="workload: its scenario, mix, replay, rates"):
        read_baseline(tmp_path, replace(WORKLOAD, traffic="other"))


def test_load_baseline_is_refused_if_its_run_failed(run, tmp_path):
    assert run(limits={"max_p99_ms": 1}).ruling is Ruling.FAIL
    with pytest.raises(InputError, match="FAIL"):
        read_baseline(tmp_path, WORKLOAD)


def test_baseline_error_suggests_the_speed_option_if_replay_durations_differ(run, tmp_path):
    before = replace(WORKLOAD, profile="replay", rate=3060 / 35.75, duration_s=35.75)
    (tmp_path / "before.json").write_bytes(msgspec.json.encode(replace(run(), workload=before)))
    slower = replace(before, rate=3060 / 71.4, duration_s=71.39999999999999)
    with pytest.raises(InputError, match=r"workload: .* 35.75 s, is 71.4 s \(check --speed\)$"):
        read_baseline(tmp_path / "before.json", slower)


def test_load_test_fails_if_it_has_more_declines_than_the_baseline_run(run, tmp_path):
    run()
    before = read_baseline(tmp_path, WORKLOAD)
    result = run(code="05", limits={"max_declined_percent": 100}, baseline=before)
    assert [c.name for c in result.checks if c.ruling is Ruling.FAIL] == [
        "declined against the baseline"
    ]


def test_replay_fails_unless_approved_totals_match_its_file_exactly(run):
    assert run(totals={"CREDIT SALE": (270, 27_000)}).ruling is Ruling.PASS
    assert run(totals={"CREDIT SALE": (270, 27_001)}).ruling is Ruling.FAIL


def test_load_verify_is_inconclusive_if_no_ledgers_were_exported(run, tmp_path):
    EventLog(tmp_path / "events.ndjson").add(Stopped("no ledgers"))
    assert run(verify=True).ruling is Ruling.INCONCLUSIVE


def test_an_edited_verdict_is_detected_even_with_a_new_manifest(run, tmp_path):
    """Verification detects a load test's "fail" edited to "pass", even with updated checksums."""
    run(limits={"max_p50_ms": 1})
    verdict = tmp_path / "verdict.json"
    verdict.write_text(verdict.read_text().replace('"fail"', '"pass"'))
    bundle.seal(tmp_path, MANIFEST)
    assert not verify(tmp_path).holds


@pytest.mark.parametrize("number", [2, 3, 4, 5])
def test_stored_load_test_evidence_of_each_format_passes_verification(tmp_path, number):
    with tarfile.open(Path(__file__).with_name(f"load-evidence-{number}.tar.xz")) as archive:
        for member in archive:
            (tmp_path / member.name).write_bytes(archive.extractfile(member).read())
    assert bundle.read_manifest(tmp_path).format == number
    verified = verify(tmp_path)
    assert (verified.holds, verified.sealed, len(verified.findings)) == (True, Ruling.PASS, 6)


@pytest.mark.soak(ci=True)
def test_load_replay_writes_json_junit_and_verifiable_evidence(cli_harness):
    junit = cli_harness.home / "junit.xml"
    replay = ("--replay", str(EXAMPLES / "sales.csv"), "--speed", "100")
    done = cli_harness.run("load", *replay, "--max-p50-ms", "0", "--json", "--junit", str(junit))
    assert done.exit_code == 1
    assert json.loads(done.stdout)["totals"]["CREDIT SALE"] == [2, 6060]
    failed = ElementTree.parse(junit).findall(".//testcase[failure]")
    assert [each.get("name") for each in failed] == ["p50"]
    assert verify(next(cli_harness.home.glob("load/*"))).holds
    assert cli_harness.run("load", "--rate", "x", "--junit", str(junit)).exit_code == 2
    assert ElementTree.parse(junit).getroot().attrib.items() >= {("tests", "1"), ("errors", "1")}


@pytest.mark.soak(ci=True)
def test_passing_load_test_names_a_cause_only_on_request(cli_harness):
    options = ("--rate", "20", "--terminals", "50", "--duration", "1.5")
    quiet, asked = (cli_harness.run("load", *options, *more) for more in ((), ("--explain",)))
    assert (quiet.exit_code, asked.exit_code) == (0, 0)
    assert "cause" not in quiet.output.lower()
    assert "mean time because of" in asked.output
    assert "the generator used" in quiet.output


@pytest.mark.parametrize(
    ("site", "leader", "remark"),
    [("b", "b1", "site a, and ended it in site b"), ("a", "a2", "a1, and ended it with a2")],
)
def test_failover_during_the_load_is_named(run, tmp_path, site, leader, remark):
    before = ClusterState(active_site="a", leader="a1")
    after = ClusterState(active_site=site, leader=leader)
    write_json(tmp_path / CLUSTER_HEALTH, ClusterHealth(before, after))
    assert remark in load_verdict_lines(run())[-1]
    assert not ClusterHealth(before, ClusterState(unknown="no access")).failover
