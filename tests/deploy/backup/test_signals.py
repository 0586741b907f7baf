"""SIGTERM stops `kessai backup run`, whatever it is waiting for."""

import json
import os
import signal
import subprocess
import sys
import threading

import pytest

from deploy.backup import keys
from deploy.cli import backup
from deploy.state import PROJECT
from tests.waiting import LIMIT_S

STUCK_TARGET = """
import os, signal, sys, threading
from deploy.backup.target import DirectoryTarget
from deploy.cli import backup, backup_options
from deploy.signals import interrupt_on_signals

def hang(*arguments):
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

DirectoryTarget.get = hang
backup._STOP_GRACE_S = 0.1
backup_options.node_endpoints = lambda topology: {}
with interrupt_on_signals():
    backup.run(sys.argv[1:])
"""


@pytest.mark.soak(ci=True)
def test_sigterm_ends_the_backup_service_while_its_target_hangs(tmp_path):
    options = ["-t", "one-site-3node", "--to", tmp_path, "-r", keys.generate(tmp_path / "key")]
    command = [sys.executable, "-c", STUCK_TARGET, *options, "--json"]
    ended = subprocess.run(
        command, cwd=PROJECT, stdout=subprocess.PIPE, timeout=LIMIT_S, check=True
    )
    assert json.loads(ended.stdout) == {"target": str(tmp_path)}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("mode", ["run", "run_once"])
@pytest.mark.parametrize("step", ["log", "verification"])
def test_sigterm_cancels_a_hung_backup_step_and_cleans_up(harness, monkeypatch, mode, step):
    released = threading.Event()

    def hang(*arguments):
        os.kill(os.getpid(), signal.SIGTERM)
        released.wait(LIMIT_S)
        return 0, ()

    harness.pay()
    if step == "log":
        monkeypatch.setattr(harness.a2.store, "read_committed", hang)
    else:
        monkeypatch.setattr("deploy.backup.snapshot_check.SnapshotCheck._read_metadata", hang)
    monkeypatch.setattr("deploy.backup.source._STATUS_TIMEOUT_S", LIMIT_S)
    monkeypatch.setattr(backup, "_STOP_GRACE_S", LIMIT_S / 2)
    service = harness.service()
    try:
        with pytest.raises(KeyboardInterrupt):
            backup._call_until_signal(getattr(service, mode), service, lambda: pytest.fail("stuck"))
    finally:
        released.set()
    assert not list(harness.folder.glob("timelines/*/snapshots/*"))
    assert not list(harness.root.glob("snapshot-check-*"))
    assert service.metrics.registry.get_sample_value("kessai_backup_errors_total") == 0
