"""Drills on a preloaded ledger, and the time until full redundancy."""

import json
from dataclasses import replace

import msgspec
import pytest
from click.testing import CliRunner

from deploy.clusters.interface import NotAble
from deploy.topology import find as find_topology
from kessai import main
from loadtest.checkers import Verdict
from loadtest.drills.attached.preflight import require_supported
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.definition.aged import extend_timeouts
from loadtest.drills.definition.drill import Load, find
from loadtest.drills.faults.process import Kill
from loadtest.drills.runner import RunOptions
from loadtest.drills.steps.repair import Heal
from loadtest.drills.steps.replication import AwaitRedundancy
from loadtest.drills.verdict import record
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.ruling import Ruling
from loadtest.reports.build import build
from loadtest.reports.compare import compare
from loadtest.review.observations import Run
from loadtest.review.plan import Plan, ReviewError
from loadtest.runs.progress import ProgressReporter
from tests.deploy.small import status, topology
from tests.loadtest.drills.test_steps import StepHarness
from tests.loadtest.fake_cluster import leader, peer


@pytest.mark.parametrize(
    ("arguments", "need"),
    [
        (["leader-crash", "-t", "postgres-3node"], "embedded engine"),
        (["leader-crash", "--on", "docker"], "processes or netns"),
        (["cutover"], "without a cutover"),
    ],
)
def test_settled_is_refused_where_no_ledger_can_be_preloaded(arguments, need):
    result = CliRunner().invoke(main, ["drill", "run", *arguments, "--settled", "10"])
    assert result.exit_code == 3
    assert need in result.output


def test_cpu_limit_is_refused_on_hosts_unless_it_is_optional():
    topology = find_topology("renewed-3node")
    require_supported(find("site-loss-fleet"), topology)
    with pytest.raises(NotAble, match="a cluster of its own"):
        require_supported(find("leader-starved-cpu"), topology)


def test_settled_is_refused_on_hosts():
    drill = find("leader-crash")
    require_supported(drill, find_topology(drill.topology))
    with pytest.raises(NotAble, match="a cluster of its own"):
        require_supported(msgspec.structs.replace(drill, settled=1), find_topology(drill.topology))


@pytest.mark.parametrize(
    ("name", "extended"),
    [
        ("disk-replaced", ["AwaitRedundancy"]),
        ("follower-bit-rot", ["Alarm", "AwaitInSync", "AwaitInSync"]),
    ],
)
def test_waits_for_a_pass_over_the_ledger_grow_with_its_size(name, extended):
    drill, size_bytes = find(name), 2_400_000_000
    layout = find_topology(drill.topology)
    aged = extend_timeouts(drill, layout, size_bytes)
    pairs = [(old, new) for old, new in zip(drill.steps, aged.steps, strict=True) if old != new]
    extra_s = [new.within_s - old.within_s for old, new in pairs]
    assert [type(old).__name__ for old, _ in pairs] == extended
    assert min(extra_s) > size_bytes / layout.limits.scrub_bytes_s
    assert aged.longest_s == drill.longest_s + sum(extra_s)
    assert aged.thresholds == drill.thresholds


def test_a_report_does_not_merge_runs_on_ledgers_of_different_sizes(drill_report):
    aged = replace(drill_report, settled=1000)
    lines = compare([drill_report, aged, aged]).lines
    assert [len(line.cells[0].reports) for line in lines] == [1, 2]


def test_a_review_reuses_only_runs_on_a_ledger_of_the_same_size():
    plan = Plan(settled=1000, attribution=False).with_topologies(["one-site-3node"], None)
    empty = Run(plan.design, plan.topologies[plan.design], 1, plan.rate, "machine")
    aged = msgspec.structs.replace(empty, settled=1000)
    assert plan.current([empty, aged]) == [aged]
    assert "--settled 1000" in plan.command()
    with pytest.raises(ReviewError, match="embedded engine"):
        plan.with_topologies(["postgres-3node"], None)


def await_redundancy(leader_status, disk_id, ready_ms=0):
    """Kill and heal b1, which responds with `disk_id` from `ready_ms` on; return the summary."""
    harness = StepHarness()
    cluster = harness.cluster
    cluster.statuses = lambda timeout_s=1.0: {
        "a1": leader_status,
        "b1": replace(status("b1"), disk_id=disk_id) if cluster.now_ms() >= ready_ms else None,
    }
    installing = b'{"at_ms":1,"event":"snapshot","facts":{"installing":5}}\n'
    cluster.read_log = lambda name, from_byte=0: installing * (2 if from_byte else 1)
    return harness.run(Kill("b1"), Heal(), AwaitRedundancy(within_s=20))


def test_redundancy_is_timed_from_the_fault_and_counts_the_snapshots():
    summary = await_redundancy(leader(peer("a2"), peer("b1"), peer("b2")), "db1", ready_ms=7000)
    assert [(e.node, e.took_ms, e.snapshots) for e in summary.rebuilds] == [("b1", 7000, 2)]
    assert not summary.broken


@pytest.mark.parametrize(
    ("peers", "disk_id"),
    [(("a2", "b2"), "db1"), (("a2", "b1"), "db1"), (("a2", "b1", "b2"), "new")],
    ids=["it is out of sync", "another node is", "its previous disk is counted"],
)
def test_a_drill_fails_if_redundancy_is_not_regained(peers, disk_id):
    summary = await_redundancy(leader(*map(peer, peers)), disk_id)
    assert "redundancy was not regained (snapshots: 2)" in summary.broken
    assert not summary.rebuilds


def test_redundancy_is_not_measured_without_a_healed_node():
    assert "must follow" in StepHarness().run(AwaitRedundancy()).unplayed


@pytest.mark.soak
def test_a_disk_is_replaced_on_a_preloaded_ledger_and_the_checkers_can_still_fail(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("loadtest.runs.aged_ledger.AGED_LEDGERS", tmp_path / "aged")
    drill = msgspec.structs.replace(find("disk-replaced"), settled=20_000, load=Load(20, 20))
    options = RunOptions(5, tmp_path / "evidence", "test")
    result = run_drill(drill, topology(), tmp_path / "cluster", options, ProgressReporter(print))
    summary = result.verdict.course
    assert result.verdict.ruling is Ruling.PASS
    assert (summary.settled, [each.snapshots for each in summary.rebuilds]) == (20_000, [1])
    assert summary.rebuilds[0].ledger_bytes > 20_000 * 200
    assert verify(result.folder).holds
    assert "20,000" in build(record.read(result.folder)).title.en

    export = result.folder / f"ledger-{summary.rebuilds[0].node}.ndjson"
    *rows, _ = map(json.loads, export.read_text().splitlines())
    records = [row for row in rows if row["kind"] == "record"]
    assert 0 < len(records) < 20_000
    for changed, checker in (
        ([row for row in rows if row is not records[0]], "lost_approval"),
        ([*rows, records[0]], "double_effect"),
    ):
        lines = [*changed, {"kind": "end", "lines": len(changed)}]
        export.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
        findings = evaluate_folder(result.folder, drill.thresholds).findings
        assert checker in {each.checker for each in findings if each.verdict is Verdict.FAIL}
