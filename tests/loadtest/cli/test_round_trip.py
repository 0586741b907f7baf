"""A local cluster has no delay between its sites, so it proves no latency of a distant pair."""

import click
import pytest
from click.testing import CliRunner

from deploy.local import started
from deploy.topology import FOLDER, find
from loadtest.cli import load_targets
from loadtest.cli.load import load

P99 = ["--max-p99-ms", "100"]
ACCEPTED = "the load would start"


@pytest.mark.parametrize(
    ("rtt_ms", "is_local", "options", "expected"),
    [
        (200, True, P99, "rtt_ms of 200"),
        (200, True, [*P99, "--web"], "rtt_ms of 200"),
        (200, True, ["--max-wait-ms", "100"], "rtt_ms of 200"),
        (200, True, ["--limit", "refund.max_p50_ms=100"], "rtt_ms of 200"),
        (200, True, ["--profile", "ramp"], "rtt_ms of 200"),
        (200, True, ["--max-error-percent", "1"], ACCEPTED),
        (200, False, P99, ACCEPTED),
        (0, True, P99, ACCEPTED),
    ],
)
def test_latency_limit_is_refused_if_the_cluster_lacks_its_round_trip(
    tmp_path, monkeypatch, rtt_ms, is_local, options, expected
):
    def stop(*_):
        raise click.UsageError(ACCEPTED)

    path = tmp_path / "apart.toml"
    path.write_text(f"rtt_ms = {rtt_ms}\n" + (FOLDER / "renewed-3node.toml").read_text())
    monkeypatch.setattr(started, "CLUSTERS", tmp_path)
    monkeypatch.setattr(started, "is_down", lambda *_: False)
    monkeypatch.setattr(load_targets, "reachable_nodes", lambda _: None)
    monkeypatch.setattr(load_targets, "check_disk_space", stop)
    if is_local:
        (root := tmp_path / find(str(path)).cluster).mkdir()
        started.mark_up(root)
    result = CliRunner().invoke(load, ["-t", str(path), "--allow-real-acquirers", *options])
    assert result.exit_code == 2
    assert expected in result.output
