"""`up`, `init` and `compose` never put an empty ledger in place of a lost one."""

import json
import shutil
import subprocess
import sys

import pytest
from msgspec.structs import replace

import deploy.cli.docker
import deploy.cli.new_disk
import deploy.cli.options
from coordinator.bootstrap import EXIT_LEDGER_LOST, BootstrapRequest
from coordinator.runtime.settings import dump
from deploy.clusters import ClusterError
from deploy.local import etcd
from deploy.local.folder import Folder
from deploy.local.program import end_all
from deploy.operations.initialisation import plan_of
from deploy.topology import Site
from deploy.topology.toml_file import topology_toml
from tests.compatibility.command_line import kessai
from tests.deploy import small


class LocalCluster:
    """The command line for one node and one etcd member."""

    def __init__(self, folder, **changed):
        three = small.topology()
        one = {"sites": (Site("a", three.nodes[:1]),), "etcd": three.etcd[:1], "copies_min": 1}
        self.topology = replace(three, **one, **changed)
        self.file, self.root = folder / "t.toml", folder / "clusters" / "small"
        self.file.write_bytes(topology_toml(self.topology))
        self.record = Folder(self.root).id_file(self.topology)

    def run(self, *words, status=0):
        result = kessai(*words, "-t", self.file)
        assert result.exit_code == status, result.output
        return result.output

    def lose(self, *names):
        end_all(self.root)
        for name in names:
            shutil.rmtree(self.root / "data" / name)


@pytest.fixture(autouse=True)
def clusters(tmp_path, monkeypatch):
    for module in (deploy.cli.options, deploy.cli.docker):
        monkeypatch.setattr(module, "CLUSTERS", tmp_path / "clusters")
    yield tmp_path / "clusters"
    end_all(tmp_path / "clusters" / "small")


@pytest.fixture
def cluster(tmp_path):
    local = LocalCluster(tmp_path)
    local.run("up")
    return local


@pytest.mark.soak(ci=True)
def test_up_after_total_data_loss_needs_the_new_ledger_option(cluster):
    """`kessai up` starts an empty ledger in place of a lost one only with `--new-ledger`."""
    lost_id = cluster.record.read()
    cluster.lose("a1", "e1")
    assert lost_id in cluster.run("up", status=1)
    assert not etcd.has_data(cluster.root / "data" / "e1")  # a restore needs no --replace

    cluster.run("restart", "e1", "a1")  # as systemd or Docker would, which creates empty disks
    for command in ("up", "init"):
        assert "backup restore" in cluster.run(command, status=1)
    request = cluster.root / "request.json"
    arguments = (cluster.topology.etcd_endpoints, 30_000, "", plan_of(cluster.topology))
    request.write_bytes(dump(BootstrapRequest("small", *arguments, str(cluster.record.path))))
    in_container = subprocess.run([sys.executable, "-m", "coordinator.bootstrap", request])
    assert in_container.returncode == EXIT_LEDGER_LOST

    cluster.run("up", "--new-ledger")
    assert cluster.record.read() not in ("", lost_id)
    assert lost_id in cluster.run("events")
    assert "changed nothing" in cluster.run("up", "--new-ledger")


@pytest.mark.soak(ci=True)
def test_unrecorded_cluster_id_is_saved_by_the_status_up_init_and_down_commands(cluster):
    """If the local cluster id file is missing, everyday commands write it again."""
    cluster_id = cluster.record.read()
    for command in ("status", "up", "init", "down"):
        cluster.record.delete()
        cluster.run(command)
        assert cluster.record.read() == cluster_id, command


@pytest.mark.soak
def test_up_is_refused_when_nodes_lost_their_data_but_etcd_is_intact(cluster):
    """`kessai up` does not start wiped nodes while etcd still describes their lost ledger."""
    cluster.lose("a1")
    assert "backup restore" in cluster.run("up", status=1)
    assert "etcd still has" in cluster.run("up", "--new-ledger", status=1)
    assert "etcd still has" in cluster.run("up", status=1)
    shutil.rmtree(cluster.root)  # a deliberate wipe
    cluster.run("up")


@pytest.mark.soak(ci=True)
def test_new_disk_command_needs_force_for_an_in_sync_node_during_an_outage(cluster, monkeypatch):
    """`kessai new-disk` needs `--force` to wipe an in-sync node while there is no leader."""
    monkeypatch.setattr(deploy.cli.new_disk, "_ELECTION_WAIT_S", 0)
    cluster.run("stop", "a1")
    assert "--force" in cluster.run("new-disk", "a1", status=1)
    assert not (cluster.root / "data/a1/aside-1").exists()
    cluster.run("new-disk", "a1", "--force")
    assert (cluster.root / "data/a1/aside-1").exists()


@pytest.mark.soak(ci=True)
def test_edited_topology_is_refused_by_new_disk_command_but_down_stops_every_process(cluster):
    """After a topology edit, `new-disk` refuses to act, but `down` still stops the old nodes."""
    cluster.file.write_text(cluster.file.read_text().replace('"a1"', '"a9"'))
    assert "different topology" in cluster.run("new-disk", "a9", status=1)
    assert json.loads(cluster.run("down", "--json"))["stopped"] == ["e1", "a1"]


@pytest.mark.parametrize("command", ["up", "down"])
def test_compose_cluster_is_not_mistaken_for_the_local_one_of_its_name(clusters, command):
    """Commands for local processes refuse a Docker Compose cluster with a matching name."""
    kessai("compose", "-t", "one-site-3node", "--image", "kessai:1")
    result = kessai(command, "-t", "one-site-compose")
    assert (result.exit_code, "docker compose" in result.stderr) == (1, True)
    assert not (clusters / "one-site").exists()


def test_docker_compose_cluster_needs_the_new_ledger_option_after_total_data_loss(clusters):
    command = ("compose", "-t", "one-site-3node", "--image", "kessai:1")
    init = json.loads(kessai(*command).stdout)["services"]["init"]
    folder = Folder(clusters / "one-site-compose")
    record = folder.id_file(folder.topology())
    assert json.loads(folder.settings("init").read_text())["id_file"] == str(record.path)
    loop = [each.replace("$$", "$") for each in init["command"][:4]]
    refused = subprocess.run([*loop, "sh", "-c", f"exit {EXIT_LEDGER_LOST}"], timeout=60)
    assert refused.returncode == EXIT_LEDGER_LOST
    record.write("id-1")
    assert "compose --new-ledger" in kessai(*command).stderr
    assert kessai(*command, "--new-ledger").exit_code == 0
    assert record.read() == ""


def test_lost_ca_is_not_regenerated_while_the_cluster_is_running(tmp_path):
    """Lost CA files are an error for a running cluster; only a stopped one gets a new CA."""
    folder = Folder(tmp_path)
    topology = replace(small.topology(), tls=str(folder.root / "certificates"))
    folder.prepare(topology, in_use=False)
    shutil.rmtree(topology.tls)
    with pytest.raises(ClusterError, match="lost its CA"):
        folder.prepare(topology, in_use=True)
    folder.prepare(topology, in_use=False)
