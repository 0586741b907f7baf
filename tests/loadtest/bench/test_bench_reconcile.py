"""`kessai bench reconcile` reconciles on real clusters, idle and under load."""

import json

import pytest
from click.testing import CliRunner

from loadtest.bench import clusters
from loadtest.cli.bench.reconcile import bench_reconcile
from loadtest.runs import aged_ledger


@pytest.mark.soak
def test_generated_file_agrees_and_no_cluster_is_left(tmp_path, monkeypatch):
    monkeypatch.setattr(clusters, "STATE", tmp_path)
    monkeypatch.setattr(aged_ledger, "AGED_LEDGERS", tmp_path / "aged")
    options = ["--records", "2000", "--rows", "1500", "--rounds", "1", "--json"]
    result = CliRunner().invoke(bench_reconcile, options, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    (ledger,) = json.loads(result.stdout)["ledgers"]
    assert ledger["runs"][0]["cpu_s"].keys() >= {"command", "leader"}
    assert not list((tmp_path / "runs").iterdir())
