"""Drills, evidence and benchmarks of the PostgreSQL engine."""

import json
import subprocess
import sys

import msgspec
import pytest

from deploy.local import postmasters
from deploy.state import PROJECT
from deploy.topology import find as find_topology
from loadtest.bench import database_ledger
from loadtest.checkers import Verdict, divergence
from loadtest.cli.drill.batch import runnable_drills
from loadtest.compare.runner import ComparisonPlan
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.definition.drill import FOLDER, Load, find
from loadtest.drills.runner import RunOptions
from loadtest.evidence.ledger import Audit, Evidence, InsufficientEvidence, Ledger, Meta
from loadtest.runs import preload
from loadtest.runs.progress import ProgressReporter
from node.ledger.apply import apply_payload
from node.ledger.audit import digest
from node.ledger.tables import MemoryStorage
from node.postgres import snapshot
from tests.node.postgres.nodes import sql


def test_topology_comparison_skips_drills_that_a_postgres_cluster_cannot_run():
    drills = tuple(map(find, ("leader-crash", "switch-down", "leader-disk-error", "clock-wrong")))
    plan = ComparisonPlan(drills, "postgres-two-sites", "renewed-3node")
    assert set(plan.lacking()) == {(each.name, plan.before) for each in drills[2:]}


@pytest.mark.soak(ci=True)
def test_running_all_drills_skips_those_for_another_storage_engine(built_in_drills, monkeypatch):
    monkeypatch.setattr("loadtest.cli.drill.batch.catalogue", lambda: built_in_drills)
    names = {"leader-disk-error", "postgres-patroni-crash"}
    assert names & set(runnable_drills("renewed-3node")) == {"leader-disk-error"}
    assert names & set(runnable_drills("postgres-3node")) == {"postgres-patroni-crash"}


def exported(source, *audits):
    meta = Meta(1, "a1", "", "id", 5, 0, "", 5, source=source)
    return Evidence(None, (Ledger(meta, (), (), (), (), ()),), audits)


def test_divergence_checker_reports_problems_from_an_external_databases_audit():
    audit = Audit("a1", 5, "", "", "{}", records=3, problem="")
    result = divergence.check(exported("database", audit))
    assert not result.problems
    assert "standbys were not compared" in result.notes[0]
    wrong = msgspec.structs.replace(audit, problem="a total differs")
    assert divergence.check(exported("database", wrong)).problems
    for evidence in (exported("database"), exported("database-server", audit)):
        with pytest.raises(InsufficientEvidence):
            divergence.check(evidence)


@pytest.mark.soak(ci=True)
def test_preloaded_database_matches_a_ledger_built_by_applying_the_same_log(database):
    indexes = "SELECT indexdef FROM pg_indexes WHERE schemaname = 'kessai' ORDER BY 1"
    before = sql(database, indexes)
    sql(database, "DROP SCHEMA kessai CASCADE")
    database_ledger.fill(database, "tokyo", 300, print)
    assert sql(database, indexes) == before
    expected = MemoryStorage()
    for entry in preload.log(300):
        apply_payload(expected, entry.index, entry.payload)
    report = snapshot.audit(database)
    assert (report.problem, report.records, report.index) == ("", 300, entry.index)
    assert report.ledger_digest == digest(expected)


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("postgres-*.toml")))
def test_all_checkers_pass_after_a_drill_with_a_database_fault(name, tmp_path):
    drill = msgspec.structs.replace(find(name), load=Load(rate=20))
    options, root = RunOptions(1, tmp_path, "test"), tmp_path / "cluster"
    result = run_drill(drill, find_topology(drill.topology), root, options, ProgressReporter(print))
    assert (result.verdict.course.broken, result.verdict.course.unplayed) == ("", "")
    assert [each.verdict for each in result.verdict.findings] == [Verdict.PASS] * 6
    assert not postmasters.find(root)


def bench_rounds(options):
    command = [sys.executable, PROJECT / "kessai.py", "bench", *options.split(), "--warm-up=0"]
    found = json.loads(subprocess.check_output([*command, "--rounds=1", "--seconds=1", "--json"]))
    assert found["terminals"] == 1000
    return found["comparisons"][0]["rounds"]


@pytest.mark.soak
def test_benchmark_reports_the_primarys_cpu_time_for_a_preloaded_database():
    rounds = bench_rounds("-t postgres-3node --settled 200000 --in-flight 64")
    assert rounds["3 nodes on PostgreSQL, 200,000 payments"][0]["cpu_us"]["primary"] > 0


@pytest.mark.soak
def test_both_engines_are_benchmarked_with_one_two_and_three_nodes():
    rounds = bench_rounds("-t one-site-3node -t postgres-3node --scale-out 0.15 --in-flight 64")
    scaled = [f"3 nodes on PostgreSQL, load on {count}" for count in (1, 2, 3)]
    assert list(rounds) == ["echo", "3 replicas, load on 1", *scaled]
    assert {"nodes", "primary", "standbys"} <= rounds[scaled[-1]][0]["cpu_us"].keys()
