"""The programs that run as root on a host, in a temporary directory and with a fake systemd."""

import io
import json
import os
import shutil
import subprocess
import sys
import syslog
import tarfile

import pytest

from deploy.hosts.agent import admin, configure, fault, node_faults, system
from deploy.hosts.agent.system import AgentError, Manifest
from node.postgres.binding import LEDGER_ID_FILE


class Systemd:
    """Reports every unit as running, and fails each command that contains `failing`."""

    def __init__(self):
        self.commands, self.failing = [], None

    def __call__(self, command, **options):
        self.commands.append(" ".join(map(str, command)))
        shown = "\n".join(f"MainPID={os.getpid()}\nSubState=running\n" for _ in command[3:])
        error = "Job failed.\nSee the journal.\n"
        return subprocess.CompletedProcess(command, self.failing in command, shown, error)

    def ran(self, text):
        return any(text in each for each in self.commands)


def archive(more_files=(), /, **kinds):
    manifest = {"cluster": "c", "host": "h", "kinds": kinds, "ports": {}, "format": 1}
    files = {f"{name}/key": f"key of {name}" for name in kinds} | dict(more_files)
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, text in (files | {"host.json": json.dumps(manifest)}).items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
    return buffer.getvalue()


@pytest.fixture
def systemd(tmp_path, monkeypatch):
    monkeypatch.setattr(subprocess, "run", Systemd())
    monkeypatch.setattr(shutil, "chown", lambda *path, **owner: None)
    for module in (system, configure, admin):
        monkeypatch.setattr(module, "CONFIG", tmp_path / "etc")
    monkeypatch.setattr(configure, "_UNITS", tmp_path / "units")
    monkeypatch.setattr(fault, "_ACTIVE", tmp_path)
    monkeypatch.setattr(node_faults, "_FOLDER", tmp_path / "node-faults")
    configure.configure("c", archive(a1="node", extra="service"))
    return subprocess.run


def test_connection_limit_is_installed_only_if_the_host_can_load_it(systemd, tmp_path, monkeypatch):
    limited = archive({"a1/firewall.nft": "rules"}, a1="node", extra="service")
    monkeypatch.setattr(shutil, "which", lambda _: None)
    with pytest.raises(AgentError, match="needs nftables"):
        configure.configure("c", limited)
    monkeypatch.setattr(shutil, "which", lambda name: name)
    systemd.failing = "nft"
    with pytest.raises(AgentError, match="nft failed"):
        configure.configure("c", limited)
    systemd.failing = None
    assert configure.configure("c", limited) == [str(tmp_path / "etc/a1/firewall.nft")]


@pytest.mark.parametrize(("state", "loads"), [("running", 2), ("paused", 2), ("stopped", 0)])
def test_changed_connection_limit_is_loaded_unless_its_node_is_stopped(
    systemd, tmp_path, monkeypatch, state, loads
):
    """A reconfiguration moves a coordinator without restarting the nodes that must exempt it."""
    monkeypatch.setattr(shutil, "which", lambda name: name)
    monkeypatch.setattr(configure, "states", lambda _: {"a1": state})
    for rules in ("old address", "old address", "new address"):
        configure.configure("c", archive({"a1/firewall.nft": rules}, a1="node", extra="service"))
    assert systemd.commands.count(f"nft -f {tmp_path}/etc/a1/firewall.nft") == loads


def test_process_with_a_pending_stop_signal_is_resumed(systemd):
    """Undoing a pause fault sends SIGCONT, even if the process does not show as stopped yet."""
    fault._interrupt(Manifest.installed("c"), "pause", ["a1"], 5)  # it may be inside fsync
    fault.repair(Manifest.installed("c"), [])
    assert systemd.ran("--signal=CONT kessai-node@a1")


def test_failed_fault_repair_keeps_its_timer_and_can_be_repeated(systemd):
    """If undoing an injected fault fails, its automatic undo timer stays set for another try."""
    manifest = Manifest.installed("c")
    fault._interrupt(manifest, "kill", ["a1"], 5)
    systemd.failing = "start"
    with pytest.raises(AgentError):
        fault.repair(manifest, [])
    assert not systemd.ran("stop kessai-repair")
    systemd.failing = None
    assert [fault.repair(manifest, []) for _ in range(2)] == [["a1"], []]
    assert systemd.ran("stop kessai-repair")


@pytest.mark.parametrize("kind", node_faults.BY_KIND.values(), ids=node_faults.BY_KIND)
def test_node_fault_exists_only_while_it_has_a_repair_timer(systemd, tmp_path, kind):
    manifest, file = Manifest.installed("c"), tmp_path / f"node-faults/a1.{kind.kind}"
    for node, value in (("extra", 1), ("a9", 1), ("a1", kind.highest + 1)):
        with pytest.raises(AgentError):
            fault._impair_node(manifest, kind, node, value, 5)
    systemd.failing = "systemd-run"
    with pytest.raises(AgentError):
        fault._impair_node(manifest, kind, "a1", 100, 5)
    assert not file.exists()
    systemd.failing = None
    fault._impair_node(manifest, kind, "a1", 100, 5)
    assert fault.repair(manifest, ["a1"]) == []  # restarting the node leaves the fault
    assert file.read_text() == "100"
    assert fault.repair(manifest, []) == [kind.name_for("a1")]
    assert not file.exists()


def test_node_fault_is_repaired_after_its_node_is_removed_from_the_host(systemd, tmp_path):
    """Otherwise the node would be slow, with no timer, as soon as it is configured here again."""
    fault._impair_node(Manifest.installed("c"), node_faults.DISK, "a1", 100, 5)
    configure.configure("c", archive(a2="node"), force=True)
    assert fault.repair(Manifest.installed("c"), ["DISK-a1"]) == ["DISK-a1"]
    assert not list((tmp_path / "node-faults").iterdir())


@pytest.mark.parametrize("words", ["disk 5 100 a1", "clock 5 -100 a1", "delay 5"])
def test_disk_clock_and_latency_faults_need_the_hosts_consent(
    systemd, tmp_path, monkeypatch, words
):
    monkeypatch.setattr(fault, "_ALLOWED", tmp_path / "drills-allowed")
    monkeypatch.setattr(sys, "argv", ["fault", "c", *words.split()])
    with pytest.raises(SystemExit, match="drills are not allowed"):
        fault.main()


def test_clock_fault_is_logged_with_its_node_and_offset(systemd, tmp_path, monkeypatch):
    (tmp_path / "drills-allowed").write_text("c")
    monkeypatch.setattr(fault, "_ALLOWED", tmp_path / "drills-allowed")
    monkeypatch.setattr(sys, "argv", ["fault", "c", "clock", "5", "-100", "a1"])
    monkeypatch.setattr(syslog, "syslog", (lines := []).append)
    fault.main()
    assert [json.loads(each)["detail"] for each in lines] == ["clock a1 (-100)"]


def test_latency_fault_is_refused_if_the_kernel_rejects_its_rules(systemd):
    systemd.failing = "nft"
    with pytest.raises(AgentError, match=r"Linux 5\.16.*Job failed"):
        fault._delay_packets(Manifest.installed("c"), b"[]", 5)
    assert not systemd.ran("systemd-run")


def test_host_agent_error_is_printed_on_one_line(systemd):
    systemd.failing = "start"
    with pytest.raises(SystemExit, match=r"^systemctl failed: Job failed\. See the journal\.$"):
        system.print_result(lambda: system.systemctl("start", ["unit"]))


def test_host_configuration_that_omits_a_running_node_is_refused_unless_forced(systemd, tmp_path):
    with pytest.raises(AgentError, match=r"a1 is running.*kessai reconfigure"):
        configure.configure("c", archive(a2="node"))
    assert not systemd.ran("disable")
    assert (tmp_path / "etc/a1/key").exists()
    configure.configure("c", archive(a2="node"), force=True)
    assert systemd.ran("disable --now --no-reload kessai-node@a1")


def test_reconfiguring_a_host_deletes_every_copy_of_a_removed_services_key(systemd, tmp_path):
    (tmp_path / "etc/host.tar").write_bytes(archive(a1="node", extra="service"))  # by install.yml
    configure.configure("c", archive(a1="node"))
    left = b"".join(each.read_bytes() for each in tmp_path.rglob("*") if each.is_file())
    assert b"key of a1" in left
    assert b"key of extra" not in left


def test_cluster_id_survives_reconfiguration_until_it_is_forgotten(
    systemd, tmp_path, monkeypatch, capsys
):
    """A host keeps its record of the cluster id when reconfigured, until told to delete it."""

    def call(*words):
        monkeypatch.setattr(sys, "argv", ["admin", "c", *words])
        admin.main()
        return json.loads(capsys.readouterr().out)

    monkeypatch.setattr(os, "umask", lambda mask: mask)
    monkeypatch.setattr(admin, "DATA", tmp_path)
    binding = tmp_path / "a1" / LEDGER_ID_FILE
    binding.parent.mkdir()
    binding.touch()
    assert call("cluster-id") == ""
    call("record-id", "id-1")
    configure.configure("c", archive(a1="node"))
    assert call("cluster-id") == "id-1"
    call("forget-id")
    assert (call("cluster-id"), binding.exists()) == ("", False)


@pytest.mark.parametrize(
    "kinds", [{"..": "service"}, {"/etc": "node"}, {"": "node"}, {"a1": "../node"}, {"a1": 1}, []]
)
def test_host_manifest_is_refused_if_a_name_allows_path_traversal(kinds):
    fields = {"format": 1, "cluster": "c", "host": "h", "kinds": kinds, "ports": {}}
    with pytest.raises(AgentError, match="damaged"):
        Manifest.decode(json.dumps(fields).encode())
