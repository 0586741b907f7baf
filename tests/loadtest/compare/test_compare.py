"""`kessai compare`: the runs that it plans, its report and its exit status."""

import datetime
import fcntl
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from deploy.local.kinds import Kind
from loadtest.cli import compare
from loadtest.cli.compare import AFTER_FAILED, ALL_GOOD, NOT_KNOWN, exit_status
from loadtest.cli.compare import compare as command
from loadtest.compare.runner import (
    QUICK,
    ComparisonPlan,
    ComparisonRun,
    chosen,
    comparable,
)
from loadtest.drills.definition.drill import Drill, DrillError, catalogue
from loadtest.drills.faults import Fault
from loadtest.drills.faults.network import SwitchDown
from loadtest.drills.faults.process import Kill
from loadtest.drills.series import DrillNotRun
from loadtest.drills.steps.load import Steady
from loadtest.drills.steps.repair import Operators
from loadtest.evidence.ruling import Ruling
from loadtest.reports import page
from loadtest.reports.model import DowntimeEnd, DrillReport

OLD, NEW = "legacy-2node", "renewed-3node"


def drill(name: str, *faults: Fault) -> Drill:
    return Drill(
        title=f"The {name}",
        title_ja="訓練",
        about="One for tests.",
        steps=(Steady(1.0), *(faults or [Kill("leader")]), Operators()),
        name=name,
    )


CRASH, LOSS = drill("crash"), drill("loss")
SECOND = drill("switch-2", SwitchDown("switch-2"))


def run_with_fake_drills(
    told: DrillReport, plan: ComparisonPlan, **ends: Any
) -> tuple[ComparisonRun, list[str]]:
    """Run a comparison without clusters. Return it and the drills' names in run order.

    `ends` maps NAME_before or NAME_after to a drill's outcome or exception. Other drills pass.
    """
    sides = {OLD: "before", NEW: "after"}
    order: list[str] = []

    def fake_runner(drill: Drill, seed: int) -> DrillReport:
        name, topology = drill.name, drill.topology
        order.append(name)
        end = ends.get(f"{name}_{sides[topology]}", {})
        if isinstance(end, BaseException):
            raise end
        outcome = {key: value for key, value in end.items() if key != "ruling"}
        return replace(
            told,
            name=name,
            ruling=end.get("ruling", Ruling.PASS),
            outcome=replace(told.outcome, **outcome),
            system=topology,
            folder=f"{len(order)}-{name}",
        )

    found = ComparisonRun(plan)
    found.run(fake_runner, lambda line: None)
    return found, order


# --- the plan -------------------------------------------------------------------------------------


def test_topology_comparison_accepts_only_drills_with_an_operators_step() -> None:
    """`kessai compare` runs only drills in which a scripted operator can recover the cluster."""
    other = msgspec.structs.replace(CRASH, steps=(Steady(1.0), Kill("leader")), name="other")
    assert comparable((CRASH, other, LOSS)) == (CRASH, LOSS)
    assert chosen((CRASH, other, LOSS), (), quick=False) == (CRASH, LOSS)
    assert chosen((CRASH, LOSS), ("loss", "loss"), quick=True) == (LOSS,)
    assert tuple(each.name for each in chosen(catalogue(), (), quick=True)) == QUICK
    with pytest.raises(DrillError, match="cannot be compared: other; available: crash, loss"):
        chosen((CRASH, other, LOSS), ("other",), quick=False)


def test_compared_topologies_get_the_same_seeds_rate_and_cluster_kind() -> None:
    plan = ComparisonPlan((CRASH, LOSS), OLD, NEW, seed=5, repeat=2, rate=40.0)
    found = plan.runs()
    assert [(drill.name, drill.topology, seed) for drill, seed in found] == [
        (name, system, seed)
        for name in ("crash", "loss")
        for seed in (5, 6)
        for system in (OLD, NEW)
    ]
    assert {(drill.load.rate, drill.on) for drill, _ in found} == {(40.0, Kind.NETNS)}


def test_reproduction_command_includes_every_plan_setting() -> None:
    """A topology comparison gives the `kessai compare` command that repeats it exactly."""
    plan = ComparisonPlan((CRASH, LOSS), OLD, NEW, seed=5, repeat=2, rate=40.0)
    assert plan.whole_command == (
        "kessai compare --drill crash --drill loss --before legacy-2node --after renewed-3node "
        "--seed 5 --repeat 2 --rate 40"
    )
    own = ComparisonPlan((CRASH,), OLD, NEW, files={"crash": "my drills/crash.toml"})
    assert "--drill 'my drills/crash.toml' --before" in own.whole_command


# --- what comes of it -----------------------------------------------------------------------------


def test_comparison_summary_counts_passed_drills_and_losses_on_old_and_new_topology(
    drill_report: DrillReport,
) -> None:
    """A topology comparison's summary gives drills passed and payments lost, before and after."""
    bad = {"ruling": Ruling.FAIL, "lost": 117, "gap_ended": DowntimeEnd.OPERATORS}
    found, order = run_with_fake_drills(
        drill_report, ComparisonPlan((CRASH, LOSS), OLD, NEW), loss_before=bad
    )
    assert len(order) == 4
    comparison = found.comparison()
    assert comparison.renewal is not None
    assert comparison.renewal.sentence.en == (
        "After the upgrade: 2 of 2 drills passed, no lost payments. Before: 1 of 2 drills passed, "
        "up to 117 lost payments and 0 duplicate charges per drill."
    )
    assert exit_status(comparison) == ALL_GOOD  # what the old system fails is a finding
    assert comparison.renewal.command in as_markdown(found)


def test_comparison_reports_the_largest_payment_loss_instead_of_the_sum(
    drill_report: DrillReport,
) -> None:
    plan = ComparisonPlan((CRASH, LOSS), OLD, NEW)
    found, _ = run_with_fake_drills(
        drill_report, plan, crash_before={"lost": 100}, loss_before={"lost": 117}
    )
    assert "up to 117 lost payments" in as_markdown(found)


def as_markdown(found: ComparisonRun) -> str:
    return "\n".join(compare.lines(found.comparison(), datetime.date(2026, 11, 23)))


def test_drill_is_skipped_without_failure_if_the_topology_lacks_equipment(
    drill_report: DrillReport,
) -> None:
    found, order = run_with_fake_drills(drill_report, ComparisonPlan((CRASH, SECOND), OLD, NEW))
    assert order == ["crash", "crash", "switch-2"]
    assert "| before | not applicable: site a has no switch 2: it has 1" in as_markdown(found)
    assert exit_status(found.comparison()) == ALL_GOOD
    found, _ = run_with_fake_drills(drill_report, ComparisonPlan((SECOND,), NEW, OLD))
    assert exit_status(found.comparison()) == NOT_KNOWN  # nothing was judged of the new system


@pytest.mark.parametrize(
    ("ends", "status"),
    [
        ({}, ALL_GOOD),
        ({"crash_before": {"ruling": Ruling.FAIL}}, ALL_GOOD),
        ({"crash_after": {"ruling": Ruling.FAIL}}, AFTER_FAILED),
        ({"crash_before": {"ruling": Ruling.INCONCLUSIVE}}, NOT_KNOWN),
        ({"crash_after": {"ruling": Ruling.INCONCLUSIVE}}, NOT_KNOWN),
        ({"crash_before": DrillNotRun("etcd did not start")}, NOT_KNOWN),
    ],
)
def test_compare_exits_nonzero_if_the_new_topology_fails_or_any_run_is_inconclusive(
    drill_report: DrillReport, ends: dict[str, object], status: int
) -> None:
    found, _ = run_with_fake_drills(drill_report, ComparisonPlan((CRASH,), OLD, NEW), **ends)
    assert exit_status(found.comparison()) == status


def test_markdown_has_the_results_table_and_the_reproduction_command(
    drill_report: DrillReport,
) -> None:
    plan = ComparisonPlan((CRASH, LOSS), OLD, NEW)
    found, _ = run_with_fake_drills(
        drill_report, plan, loss_before={"ruling": Ruling.FAIL, "lost": 5}
    )
    written = compare.lines(found.comparison(), datetime.date(2026, 11, 23))
    rows = [line.split(" | ") for line in written if line.startswith("| ")]
    assert len(rows) == 1 + 2 * 2
    assert (rows[3][1], rows[3][2], rows[3][4]) == ("before", "fail", "5")
    assert (rows[4][1], rows[4][2]) == ("**after**", "pass")
    assert f"./{plan.whole_command}" in written
    document = f"head\n{compare.TABLE.begin}\nold\n{compare.TABLE.end}\ntail"
    filled = compare.TABLE.fill(document, written)
    assert "\nold\n" not in filled
    assert (filled[:4], filled[-4:]) == ("head", "tail")


def test_comparison_lists_regressions(drill_report: DrillReport) -> None:
    """A comparison lists drills that got worse on the new topology, but not small changes."""
    found, _ = run_with_fake_drills(
        drill_report,
        ComparisonPlan((CRASH, LOSS), OLD, NEW),
        crash_before={"gap_ms": 100.0},
        crash_after={"gap_ms": 300.0},  # two playings of one system differ by as much
        loss_before={"gap_ms": 1_820.0, "services": 7},
        loss_after={"ruling": Ruling.FAIL, "gap_ms": 22_110.0, "services": 0},
    )
    said = as_markdown(found).split("Regressions")[1]
    assert (
        "(loss): verdict Pass → Fail, downtime (RTO) 1.82 s → 22.11 s, services available 7 → 0"
    ) in said
    assert "(crash)" not in said
    renewal = found.comparison().renewal
    assert renewal is not None
    assert "判定 合格 → 不合格、" in renewal.worse[0].ja


def test_slowness_of_a_drill_without_a_verdict_is_no_regression(drill_report: DrillReport) -> None:
    found, _ = run_with_fake_drills(
        drill_report,
        ComparisonPlan((CRASH,), OLD, NEW),
        crash_after={"ruling": Ruling.INCONCLUSIVE, "gap_ms": 22_110.0, "unknown": 5},
    )
    assert "Regressions" not in as_markdown(found)


def test_html_and_json_reports_contain_both_topologies(
    drill_report: DrillReport, tmp_path: Path
) -> None:
    found, _ = run_with_fake_drills(
        drill_report, ComparisonPlan((CRASH, LOSS), OLD, NEW), loss_before={"ruling": Ruling.FAIL}
    )
    out = tmp_path / "new" / "comparison.html"
    page.write(found.comparison(), out)
    document = json.loads(out.with_suffix(".json").read_bytes())["comparison"]
    assert document["columns"] == [OLD, NEW]
    assert [len(line["cells"]) for line in document["lines"]] == [2, 2]
    assert document["renewal"]["command"].startswith("kessai compare --drill crash")
    assert "Before and after the upgrade" in out.read_text(encoding="utf-8")


def test_interrupted_comparison_keeps_completed_runs(drill_report: DrillReport) -> None:
    found, order = run_with_fake_drills(
        drill_report, ComparisonPlan((CRASH, LOSS), OLD, NEW), loss_before=KeyboardInterrupt()
    )
    assert found.interrupted
    assert order == ["crash", "crash", "loss"]
    assert [name for name, _ in found.unplayed] == ["loss on legacy-2node", "loss on renewed-3node"]
    comparison = found.comparison()
    assert [line.name for line in comparison.lines] == ["crash"]
    assert exit_status(comparison) == NOT_KNOWN


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--before", "x", "--after", "x"], "the same topology"),
        (["--drill", "no-such-drill"], "unknown drill 'no-such-drill'"),
        (["--drill", "demo"], "cannot be compared: demo"),
        (["--before", "no-such-topology"], "no-such-topology"),
        (
            ["--drill", "coordinator-lost", "--after", "one-site-3node"],
            "coordinator-lost on legacy-2node: the cluster has no coordinator; ",
        ),
    ],
)
def test_compare_command_rejects_invalid_drills_and_topologies(
    options: list[str], words: str
) -> None:
    done = CliRunner().invoke(command, options)
    assert done.exit_code == 3
    assert words in done.output


def test_second_concurrent_comparison_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compare, "STATE", tmp_path)
    monkeypatch.setattr(compare, "enter", lambda *given: None)
    with (tmp_path / "compare.lock").open("w") as first:
        fcntl.flock(first, fcntl.LOCK_EX)
        done = CliRunner().invoke(command, ["--quick"])
    assert done.exit_code == 3
    assert "another `kessai compare` is running" in done.output
