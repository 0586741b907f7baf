"""Selecting a cluster on hosts, and the hints that commands and docs give for one."""

import json
import shutil

import pytest

from deploy.hosts.package import Package
from deploy.merchants.notices.outbox import open_outbox
from deploy.state import PROJECT
from tests.compatibility.command_line import kessai
from tests.deploy.hosts.image import PROGRAMS
from tests.deploy.hosts.lab import STAGING


@pytest.fixture(autouse=True)
def no_local_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr("deploy.cli.options.CLUSTERS", tmp_path / "clusters")


@pytest.fixture
def staging(tmp_path, monkeypatch):
    """A copy of staging.toml that KESSAI_TOPOLOGY selects. Use no command that contacts a host."""
    monkeypatch.setenv("KESSAI_TOPOLOGY", str(shutil.copy(STAGING, tmp_path)))
    return tmp_path


def test_topology_variable_selects_the_cluster_unless_the_option_is_given(staging):
    (staging / "other").mkdir()
    other = shutil.copy(STAGING, staging / "other")
    for options, folder in (((), staging), (("-t", other), staging / "other")):
        created = json.loads(kessai("certificates", "create", "--json", *options).stdout)
        assert created["directory"] == str(folder / "certificates")


def test_missing_file_in_the_topology_variable_is_an_error_that_names_both(monkeypatch):
    """If `KESSAI_TOPOLOGY` points to a missing file, the error names the variable and the file."""
    monkeypatch.setenv("KESSAI_TOPOLOGY", "missing.toml")
    result = kessai("status")
    assert result.exit_code == 2
    assert "KESSAI_TOPOLOGY" in result.output
    assert "missing.toml" in result.output


@pytest.mark.parametrize("command", [("random",), ("run", "leader-crash")])
def test_drill_on_hosts_reads_the_topology_variable(command, monkeypatch):
    monkeypatch.setenv("KESSAI_TOPOLOGY", "missing.toml")
    assert "missing.toml" in kessai("drill", *command, "--on", "ssh").output


def test_status_without_any_cluster_names_the_topology_variable():
    assert "KESSAI_TOPOLOGY" in kessai("status").output


@pytest.mark.parametrize("command", ["status", "up", "down"])
def test_command_without_a_topology_is_refused_on_an_installed_host(command, tmp_path, monkeypatch):
    monkeypatch.setattr("deploy.cli.options._HOST_MANIFEST", tmp_path)
    result = kessai(command)
    assert (result.exit_code, "installed cluster" in result.output) == (2, True)


@pytest.mark.parametrize("command", ["list", "retry"])
def test_notices_on_an_installed_host_need_only_their_directory(command, tmp_path, monkeypatch):
    monkeypatch.setattr("deploy.cli.options._HOST_MANIFEST", tmp_path)
    with open_outbox(tmp_path / "notices", sender_of="centre"):
        pass
    assert kessai("notices", command, "--state", str(tmp_path / "notices")).exit_code == 0
    assert "installed cluster" in kessai("notices", command).output


def test_bundle_prints_the_commands_to_install_and_to_upgrade(staging, monkeypatch):
    monkeypatch.setenv("KESSAI_OFFLINE", "1")  # or it would search for a newer etcd
    monkeypatch.setattr("deploy.cli.bundle.write_bundle", lambda *_: Package("1", 1))
    output = kessai("bundle", "--out", "new").output
    for playbook in ("install.yml", "upgrade.yml"):
        assert f"-i new/inventory.json new/{playbook}" in output


def test_certificate_hints_fit_a_cluster_on_hosts(staging):
    """Certificate commands suggest `kessai init` only if needed, and Ansible after a renewal."""
    kessai("certificates", "create")
    assert "kessai init" not in kessai("certificates", "issue", "backup/all").output
    assert "kessai init" in kessai("certificates", "issue", "watcher/second").output
    assert "install.yml" in kessai("certificates", "renew", "--offline").output


def test_node_runbook_refers_an_address_change_to_the_online_procedure():
    """The lost-node runbook links to `reconfigure.md` instead of advising a full cluster stop."""
    text = (PROJECT / "docs/operations/node-lost.md").read_text()
    assert "(reconfigure.md)" in text
    assert "stopping the whole cluster" not in text


def test_reconfigure_runbook_says_how_a_new_host_allows_drills():
    """The reconfiguration runbook names `allow_drills=true`, which permits fault injection."""
    text = (PROJECT / "docs/operations/reconfigure.md").read_text()
    assert "allow_drills=true" in text.split("## Afterwards")[1].split("\n## ")[0]


def test_guide_to_test_hosts_names_every_package_that_the_test_hosts_install():
    text = (PROJECT / "CONTRIBUTING.md").read_text().split("tests.deploy.hosts.lab")[1]
    assert [each for each in PROGRAMS.values() if f"`{each}`" not in text] == []
