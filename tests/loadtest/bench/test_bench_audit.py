"""`kessai bench audit` times real audits and leaves nothing behind."""

import json

import pytest
from click.testing import CliRunner

from loadtest.bench.audit import _Replica
from loadtest.cli.bench import audit


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(audit, "STATE", tmp_path)
    yield lambda line: CliRunner().invoke(audit.bench_audit, line.split())
    assert list((tmp_path / "runs").iterdir()) == []


def test_audit_benchmark_measures_every_ledger_size_in_every_round(run):
    """The ledger audit benchmark reports one timing per round for each requested ledger size."""
    result = run("--records 10 --records 50 --changes 30 --rounds 2 --full --json")
    ledgers = json.loads(result.stdout)["ledgers"]
    assert [(each["records"], len(each["routine_s"])) for each in ledgers] == [(10, 2), (50, 2)]
    assert all(each["full_s"] > 0 for each in ledgers)


def test_audit_benchmark_gives_no_timing_if_the_audit_finds_a_problem(run, monkeypatch):
    monkeypatch.setattr("node.storage.routine_audit.summarise", lambda problems: "7 is not 8")
    result = run("--records 10")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "7 is not 8" in result.stderr


def test_benchmark_refuses_ledger_sizes_that_do_not_fit_on_the_disk(run):
    assert "GB free" in run(f"--records {10**14}").stderr


def test_audit_benchmark_traffic_updates_old_ledger_records(tmp_path):
    """The ledger audit benchmark's traffic includes refunds, so it changes existing ledger rows."""
    replica = _Replica(tmp_path / "a1", 20)
    replica.settle(40)
    totals = json.loads(replica._store.audit(0).result().totals_json)
    replica.close()
    assert totals["CREDIT"]["refunded_minor"] == 2
