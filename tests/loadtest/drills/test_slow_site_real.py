"""The drill `site-slow-disks` on real processes."""

import subprocess
import sys

import pytest

from deploy.state import PROJECT

DRILL = PROJECT / "loadtest/drills/catalogue/site-slow-disks.toml"


@pytest.mark.soak
@pytest.mark.parametrize("fsync_ms", [100, 400])
@pytest.mark.alone  # it judges latency
def test_H4_real_cluster_has_normal_latency_within_20_s_and_loses_nothing(fsync_ms, tmp_path):
    text = DRILL.read_text().replace("delay_ms = 100", f"delay_ms = {fsync_ms}")
    assert f"delay_ms = {fsync_ms}" in text
    file = tmp_path / DRILL.name
    file.write_text(text)
    command = [sys.executable, "kessai.py", "drill", "run", str(file), "--rate", "50"]
    assert subprocess.run(command, cwd=PROJECT, check=False).returncode == 0
