"""Process logs are bounded in size, and rotation loses no line."""

import json
import os
import subprocess
import sys

import psutil
import pytest

from coordinator.runtime.log_rotation import BACKUPS, LOG_FILE, MAX_MIB
from tests.deploy.small import stub_cluster
from tests.waiting import until

WRITER = """
from coordinator.runtime import structured_log
from coordinator.runtime import log_rotation
log_rotation.MAX_MIB = 1000 / 2**20
out = structured_log.StructuredLog("node", "a1")
for number in range(200):
    out.write("count", str(number))
print('{"detail": "200"}')
"""


def write(log):
    """Run a process that writes numbered lines to `log`, with rotation enabled."""
    with log.open("ab") as out:
        command, environment = [sys.executable, "-c", WRITER], os.environ | {LOG_FILE: str(log)}
        subprocess.run(command, stdout=out, stderr=out, env=environment, check=True)


def numbers(*files):
    """Return the sequence numbers of the log lines in `files`."""
    return [int(json.loads(line)["detail"]) for f in files for line in f.read_text().splitlines()]


def test_rotation_keeps_the_newest_log_lines_in_a_bounded_number_of_files(tmp_path):
    write(tmp_path / "a1.log")
    files = sorted(tmp_path.iterdir(), reverse=True)
    assert len(files) == 1 + BACKUPS
    assert all(file.stat().st_size < 1100 for file in files)
    kept = numbers(*files)
    assert kept == list(range(kept[0], 201))


def test_logging_continues_when_rotation_cannot_rename_the_log_file(tmp_path):
    for number in (BACKUPS - 1, BACKUPS):
        (tmp_path / f"a1.log.{number}" / "in the way").mkdir(parents=True)
    write(tmp_path / "a1.log")
    assert numbers(tmp_path / "a1.log") == list(range(201))


@pytest.mark.soak
def test_long_lived_cluster_rotates_the_log_files_of_nodes_and_etcd(tmp_path):
    cluster = stub_cluster(tmp_path / "a, b #1", owned=False)
    log = cluster.log("e1")
    log.parent.mkdir(parents=True)
    log.write_bytes(b"\n" * (MAX_MIB << 20))
    try:
        cluster.start()
        assert psutil.Process(cluster.pid("a1")).environ()[LOG_FILE] == str(cluster.log("a1"))
        cluster.kill(["e2"])
        until(lambda: list(log.parent.glob("e1-*.log")) and log.exists() and log.stat().st_size)
        assert log.stat().st_size < MAX_MIB << 20
    finally:
        cluster.stop()
