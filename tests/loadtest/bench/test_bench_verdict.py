"""`kessai bench verdict` finds the planted faults, and leaves nothing behind."""

import pytest
from click.testing import CliRunner

from loadtest.bench import verdict
from loadtest.cli.bench import verdict as bench_verdict


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(bench_verdict, "STATE", tmp_path)
    yield lambda line: CliRunner().invoke(bench_verdict.bench_verdict, line.split())
    assert list((tmp_path / "runs").iterdir()) == []


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("option", ["--verify", "--own-system"])
def test_benchmark_measures_every_step_and_finds_the_planted_faults(run, option):
    result = run(f"--requests 2000 --rounds 1 {option}")
    assert result.exit_code == 0, result.output
    steps = [line.split()[2] for line in result.stdout.splitlines() if "MiB" in line]
    assert steps == ["collection", "verdict", "report"]


@pytest.mark.soak(ci=True)
def test_benchmark_fails_if_a_planted_fault_is_not_found(run, monkeypatch):
    monkeypatch.setattr(verdict, "LOST", verdict.LOST + 1)
    result = run("--requests 2000 --rounds 1 --verify")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "lost_approval" in result.stderr


def test_benchmark_refuses_a_run_that_does_not_fit_on_the_disk(run):
    assert "GB free" in run(f"--requests {10**14}").stderr
