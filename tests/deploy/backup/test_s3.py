"""Backup to a real S3 server, SeaweedFS, in a network namespace that has only loopback."""

import json
import os
import subprocess
import sys
import time
import urllib.request
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError, retention
from deploy.backup.target import open_target
from deploy.environment import child_environment
from deploy.state import PROJECT
from tests.deploy.backup.replicas import BackupHarness
from tests.stock_tools import from_conda_forge
from tests.waiting import LIMIT_S, until

URL = "s3://backups/prod"
SETTINGS = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test-secret",
    "AWS_ENDPOINT_URL": "http://127.0.0.1:48331",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@pytest.mark.soak
def test_s3_backup_survives_an_outage_applies_retention_and_restores(tmp_path):
    weed = from_conda_forge("seaweedfs", "weed")
    isolated = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child"]
    command = [*isolated, sys.executable, "-m", __name__, weed, tmp_path]
    environment = child_environment() | SETTINGS
    subprocess.run(command, cwd=PROJECT, env=environment, check=True, timeout=3 * LIMIT_S)


@contextmanager
def seaweedfs(weed, root):
    keys = {
        "accessKey": SETTINGS["AWS_ACCESS_KEY_ID"],
        "secretKey": SETTINGS["AWS_SECRET_ACCESS_KEY"],
    }
    user = {"name": "test", "credentials": [keys], "actions": ["Read", "Write", "List"]}
    (root / "s3.json").write_text(json.dumps({"identities": [user]}))
    (root / "data").mkdir(exist_ok=True)
    options = (
        "server -dir=data -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -s3 "
        "-s3.config=s3.json -master.volumeSizeLimitMB=64 -volume.max=32 -volume.preStopSeconds=0 "
        # Not the default ports, which would name the Unix sockets of any other SeaweedFS here.
        "-s3.port=48331 -filer.port=48332 -master.port=48333 -volume.port=48334"
    )
    with (
        (root / "weed.log").open("ab") as log,
        subprocess.Popen(
            [weed, *options.split()], cwd=root, env=child_environment(), stdout=log, stderr=log
        ) as server,
    ):
        try:
            until(lambda: server.poll() is not None or accepts_writes(), "SeaweedFS is up")
            assert server.poll() is None, (root / "weed.log").read_text()
            yield
        finally:
            server.terminate()
            server.wait()
            for left in Path("/tmp").glob("seaweedfs-*-[45]833[1-4].sock"):
                left.unlink()


def accepts_writes():
    time.sleep(0.5)
    with suppress(OSError):
        bucket = urllib.request.Request("http://127.0.0.1:48332/buckets/backups/", method="POST")
        urllib.request.urlopen(bucket, timeout=LIMIT_S).close()
    with suppress(BackupError):
        open_target("s3://backups").put("probe", b"probe")
        return True
    return False


def scenario(weed, harness):
    with seaweedfs(weed, harness.root):
        harness.pay()
        harness.revoke("terminal/M1/T1")
        harness.service().run_once()
    harness.pay()
    with pytest.raises(BackupError, match=f"cannot read {URL}/"):
        harness.ship()
    with seaweedfs(weed, harness.root):
        timeline, _ = harness.ship()
        assert harness.restored_digest() == harness.a1.digest()
        assert len(harness.repository.restores()) == 1

        harness.service().run_once()
        harness.pay()
        harness.ship()
        assert len(retention.prune(harness.repository, 2 * wall_ms(), 1)) == 1
        status, found = harness.command("verify")
        assert (status, found["snapshots"], found["records"], found["revocations"]) == (0, 1, 3, 1)

        (segment,) = harness.repository.segments(timeline)
        harness.repository.target.delete([segment.path])
        assert harness.command("verify")[1]["problems"] == [f"{URL}/{segment.path} is missing"]

        large = os.urandom(17 << 20)
        harness.repository.target.put("large", large)
        assert harness.repository.target.get("large") == large
        with pytest.raises(BackupError, match="cannot write s3://no-such-bucket/"):
            open_target("s3://no-such-bucket").put("object", b"")
        os.environ["AWS_SECRET_ACCESS_KEY"] = "wrong"
        message = harness.command("verify")[1]["error"]["message"]
        assert f"cannot read {URL}/" in message, message
        assert "403" in message, message


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with closing(BackupHarness(Path(sys.argv[2]), URL)) as made:
        scenario(sys.argv[1], made)
