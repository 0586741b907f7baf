"""The slow-disk and clock faults that a node on a host reads from files."""

import time

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coordinator.runtime.clocks import wall_ms
from node.drill_faults import apply_fault_files
from node.storage import faults


@pytest.fixture
def prefix(tmp_path):
    yield str(tmp_path / "a1")
    apply_fault_files(str(tmp_path / "absent"))


def clock_offset_minutes():
    return round((wall_ms() / 1000 - time.time()) / 60)


def test_clock_fault_shifts_the_nodes_clock_until_its_file_is_deleted(prefix, tmp_path):
    (tmp_path / "a1.clock").write_text("-3600")
    apply_fault_files(prefix)
    assert clock_offset_minutes() == -60
    (tmp_path / "a1.clock").unlink()
    apply_fault_files(prefix)
    assert clock_offset_minutes() == 0


def test_disk_fault_delays_each_sync_and_is_logged_once(prefix, tmp_path, monkeypatch, capfd):
    sleeps, file = [], tmp_path / "a1.disk"
    monkeypatch.setattr(faults.time, "sleep", sleeps.append)
    file.write_text("250")
    marker = faults.hit_marker(file.stat().st_mtime_ns)
    for _ in range(2):
        apply_fault_files(prefix)
        faults.SYNC_DELAY.wait()
    file.unlink()
    apply_fault_files(prefix)
    faults.SYNC_DELAY.wait()
    assert sleeps == [0.25, 0.25]
    assert capfd.readouterr().err.count(marker) == 1


@settings(
    max_examples=40,
    derandomize=True,
    deadline=None,
    database=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(st.binary(max_size=12).map(lambda junk: junk + b"x") | st.just(b"9" * 20))
def test_invalid_fault_file_injects_nothing(prefix, tmp_path, content):
    (tmp_path / "a1.clock").write_bytes(content)
    apply_fault_files(prefix)
    assert clock_offset_minutes() == 0
