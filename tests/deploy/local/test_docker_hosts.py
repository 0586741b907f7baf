"""Container support on hosts other than a root checkout with the private engine."""

import os
import shutil
import subprocess
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from docker.errors import ImageNotFound

from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability
from deploy.local.containers import IMAGE, DockerCluster
from deploy.local.docker import compose, engine, image
from deploy.local.folder import Folder
from deploy.local.kinds import Kind
from deploy.local.open import enter
from deploy.local.tools import apt
from deploy.local.tools.tool import Tool
from deploy.state import PROJECT
from deploy.topology import find


@pytest.fixture
def client(monkeypatch):
    """A mock of a local engine that is already running."""
    mock = MagicMock()
    mock.api.base_url, mock.api._version = "http+docker://localhost", "1.41"
    mock.info.return_value = {"OperatingSystem": "Debian", "KernelVersion": os.uname().release}
    monkeypatch.setattr(engine, "connect", lambda *_: mock)
    return mock


def test_docker_image_builds_from_an_installed_wheel_with_the_protobuf_stubs(
    client, tmp_path, monkeypatch
):
    (tmp_path / "deploy").mkdir()
    shutil.copy(PROJECT / "deploy" / "requirements.lock", tmp_path / "deploy")
    monkeypatch.setattr(image, "PROJECT", tmp_path)
    monkeypatch.setattr(image, "FOLDER", tmp_path / "state" / "docker")
    monkeypatch.setattr("sys.executable", "true")  # instead of pip
    (tmp_path / "runtime/bin").mkdir(parents=True)
    (tmp_path / "runtime" / image.runtime.PYTHON).symlink_to(shutil.which("true"))
    monkeypatch.setattr(image.runtime, "find", lambda _: tmp_path / "runtime")
    monkeypatch.setenv(image.BASE_IMAGE, "mine:1")
    client.images.get.side_effect = ImageNotFound("none yet")
    stubs = []
    client.images.build.side_effect = lambda path, **_: stubs.extend(
        Path(path).glob("usr/lib/kessai/kessai_wire/*_pb2.py")
    )
    image.build(client, print)
    assert stubs
    assert client.images.build.call_args.kwargs["buildargs"] == {"BASE": "mine:1"}


def test_a_container_starts_without_root_and_without_a_proxy(client, tmp_path, monkeypatch):
    monkeypatch.setenv(IMAGE, "kessai:1")
    monkeypatch.setattr(
        DockerCluster, "_apply_drop_rules", lambda *_: pytest.fail("nft needs root")
    )
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        client.containers.create.return_value.attrs = {"State": {"Pid": process.pid}}
        cluster = DockerCluster(find("one-site-3node"), tmp_path)
        Folder(tmp_path).prepare(cluster.topology, in_use=False)
        cluster.start(["a1"], wait_s=0)
    assert client.containers.create.call_args.kwargs["use_config_proxy"] is False


def test_network_faults_are_refused_without_root(client, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ClusterError, match="need root"):
        enter(Kind.DOCKER, {Ability.CUT}, print)


@pytest.mark.parametrize(
    ("info", "reason"),
    [
        ({"SecurityOptions": ["name=rootless"]}, "rootless"),
        ({"OperatingSystem": "Docker Desktop"}, "Docker Desktop"),
        ({"KernelVersion": "0.1"}, "in a VM"),
        ({}, "remote"),
    ],
)
def test_remote_rootless_or_vm_docker_engine_is_refused(client, tmp_path, info, reason):
    client.info.return_value |= info
    if reason == "remote":
        client.api.base_url = "http+docker://ssh"
    with pytest.raises(ClusterError, match=reason):
        DockerCluster(find("one-site-3node"), tmp_path)
    client.networks.create.assert_not_called()


def test_installed_docker_compose_plugin_is_preferred_to_downloading_one(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(apt, "release", lambda: ("ubuntu", "noble"))
    monkeypatch.setattr(Tool, "find", lambda tool, report: tool.packages[0])
    assert engine.compose_command(print) == ("docker-compose-v2",)
    (tmp_path / "docker").symlink_to("/bin/true")
    assert engine.compose_command(print) == ("docker", "compose")


@pytest.mark.soak(ci=True)
def test_a_compose_file_quotes_paths_and_disables_proxies(tmp_path):
    root = tmp_path / "it's (決済) $HOME"
    services = compose.document(find("one-site-3node"), root, "kessai:1")["services"]
    assert "$" not in str(services).replace("$$", "")
    assert all(each["environment"]["NO_PROXY"] == "*" for each in services.values())
    check = ["sh", "-c", services["a1"]["healthcheck"]["test"][1].replace("$$", "$")]
    alive = root / "data" / "a1" / "alive"
    assert subprocess.run(check).returncode == 1
    alive.touch()
    assert subprocess.run(check).returncode == 0
    os.utime(alive, (1, 1))
    assert subprocess.run(check).returncode == 1


@pytest.mark.soak(ci=True)
def test_a_regenerated_compose_file_lets_a_replaced_etcd_member_join(tmp_path):
    """In a regenerated Compose file, a wiped etcd member joins instead of bootstrapping."""

    def joining():
        services = compose.document(find("one-site-3node"), tmp_path, "kessai:1")["services"]
        flag = "--initial-cluster-state=existing"
        return [name for name, service in services.items() if flag in service["command"]]

    assert joining() == []
    for name in ("e1", "e3"):
        (tmp_path / "data" / name / "member" / "wal").mkdir(parents=True)
    assert joining() == ["e2"]
