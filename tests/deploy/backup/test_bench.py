"""`kessai bench backup` after a failed measurement. test_disasters.py has a complete run."""

from unittest.mock import AsyncMock, Mock

import pytest

from deploy.local.processes import ProcessCluster
from deploy.topology import find
from loadtest.bench import backup
from loadtest.stress.closed_loop import BenchError


def test_backup_benchmark_reports_a_failed_measurement_and_limits_its_retries(
    tmp_path, monkeypatch
):
    """The backup benchmark logs and retries a failed measurement, and raises if that persists."""
    failure, said = BenchError("not the leader"), []
    measure = AsyncMock(side_effect=[failure, Mock(rate=7.0), *[failure] * 5])
    monkeypatch.setattr(backup, "measure", measure)
    server = Mock(cluster=Mock(ProcessCluster, topology=find("one-site-3node")))
    benchmark = backup.BackupBenchmark(lambda: server, tmp_path, said.append)
    assert benchmark._measure_rate("log uploads", 1) == 7.0
    assert said == ["  repeating log uploads: not the leader"]
    with pytest.raises(BenchError, match="not the leader"):
        benchmark._measure_rate("log uploads", 1)
