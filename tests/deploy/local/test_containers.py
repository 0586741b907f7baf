"""The compose file of a cluster, and clusters in containers."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

import deploy.cli.docker
from deploy.clusters.interface import Cut
from deploy.local.containers import IMAGE, OWNER, DockerCluster, remove
from deploy.local.docker import engine, image
from deploy.local.folder import Folder
from deploy.state import PROJECT, STATE
from deploy.topology import find
from kessai import main
from tests.waiting import until

KESSAI = [sys.executable, "kessai.py"]


@pytest.mark.parametrize(("name", "policy"), [("kessai:1", "never"), ("ours/kessai:1", None)])
def test_compose_pulls_any_image_but_the_locally_built_one(name, policy, tmp_path, monkeypatch):
    monkeypatch.setattr(deploy.cli.docker, "CLUSTERS", tmp_path)
    printed = CliRunner().invoke(main, ["compose", "-t", "one-site-3node", "--image", name])
    services = json.loads(printed.output)["services"].values()
    assert {service.get("pull_policy") for service in services} == {policy}


def test_compose_file_has_every_process_and_mounts_only_its_own_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deploy.cli.docker, "CLUSTERS", tmp_path)
    printed = CliRunner().invoke(main, ["compose", "-t", "renewed-3node", "--image", "kessai:1"])
    made = json.loads(printed.output)
    topology = find("renewed-3node")
    names = {name for place in topology.places() for name in topology.at(place)}
    assert made["services"].keys() == names | {"init"}
    root = tmp_path / "renewed-compose"
    for name, service in made["services"].items():
        seen = {Path(each.split(":")[0]) for each in service["volumes"]}
        key = root / "certificates" / ("operator" if name == "init" else name)
        own = {key, root / "settings" / f"{name}.json", root / "data" / name}
        own |= {root / "identity"} if name == "init" else set()
        topology_copies = {path.with_suffix(".topology") for path in own if path.suffix == ".json"}
        assert seen == {path for path in (*own, *topology_copies) if path.exists()}
        assert key in seen
        assert service["read_only"]
        assert service["cap_drop"] == ["ALL"]
        user = int(service["user"].split(":")[0])
        assert user != 0
        assert {path.stat().st_uid for each in seen for path in (each, *each.rglob("*"))} == {user}
    assert made["services"]["ca"]["depends_on"].keys() == {"init"}
    assert "depends_on" not in made["services"]["a1"]
    settings = json.loads((root / "settings" / "a1.json").read_text())
    assert settings["terminals"].startswith("198.18.")
    assert settings["tls"] == str(root / "certificates" / "a1")


def test_compose_refuses_an_unsupported_topology_before_starting_docker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(engine, "running", lambda _: pytest.fail("Docker was started"))
    result = CliRunner().invoke(main, ["compose", "-t", "postgres-3node"])
    assert result.exit_code == 1
    assert "only the embedded engine" in result.output


def test_compose_does_not_follow_symlinks_when_changing_file_owners(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deploy.cli.docker, "CLUSTERS", tmp_path)
    asked = ["compose", "-t", "one-site-3node", "--image", "kessai:1"]
    assert CliRunner().invoke(main, asked).exit_code == 0
    secret = tmp_path / "secret"
    secret.touch()
    (tmp_path / "one-site-compose" / "data" / "a1" / "x.pem").symlink_to(secret)
    assert CliRunner().invoke(main, asked).exit_code == 0
    assert secret.stat().st_uid == os.getuid()


@pytest.mark.soak
@pytest.mark.parametrize("drill", ["leader-crash", "site-loss"])
@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_a_drill_passes_in_containers(drill: str) -> None:
    """A fault-injection scenario run with `--on docker` exits with 0.

    It uses this machine's Docker engine, or one that the test starts.
    """
    asked = ["drill", "run", drill, "--on", "docker", "--rate", "60"]
    earlier = set(STATE.glob(f"evidence/*-{drill}"))
    done = subprocess.run([*KESSAI, *asked], cwd=PROJECT, check=False)
    # A drill that aborts keeps its folder too, but prints no verdict line to name it.
    kept = ", ".join(map(str, set(STATE.glob(f"evidence/*-{drill}")) - earlier))
    assert done.returncode == 0, f"evidence: {kept or 'none, the drill did not begin'}"


@pytest.fixture
def docker() -> Iterator[engine.Engine]:
    with engine.running(print) as found:
        yield found


@pytest.mark.soak
@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_containers_of_a_killed_drill_exit_and_its_network_can_be_removed(
    docker: engine.Engine,
) -> None:
    root = STATE / "runs" / "drill"
    ours = {"label": f"{OWNER}={root}"}
    other = docker.client.containers.run(
        image.build(docker.client, print),
        ["sleep", "infinity"],
        labels={OWNER: "elsewhere"},
        detach=True,
    )
    try:
        asked = ["drill", "run", "leader-crash", "--on", "docker", "--topology", "one-site-3node"]
        with subprocess.Popen([*KESSAI, *asked], cwd=PROJECT) as drill:
            names = find("one-site-3node").at("a")
            while len(docker.client.containers.list(filters=ours, sparse=True)) < len(names):
                assert drill.poll() is None
                time.sleep(0.1)
            drill.kill()
        running = partial(docker.client.containers.list, all=True, filters=ours, sparse=True)
        until(lambda: not running(), "they end with their owner")
        remove(docker.client, root)
        assert docker.client.networks.list(filters=ours) == []
        other.reload()
        assert other.status == "running"
    finally:
        other.remove(force=True)


@pytest.mark.soak
@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_network_partition_persists_across_a_container_restart(
    docker: engine.Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = {**docker.environment, IMAGE: image.build(docker.client, print)}
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    cluster = DockerCluster(find("one-site-3node"), tmp_path)
    try:
        Folder(tmp_path).prepare(cluster.topology, in_use=False)
        cluster.start(["a1", "a2"], wait_s=0)

        def reached(by: str, address: str) -> bool:
            """Within two seconds: over a bridge that is ages."""
            host, port = address.split(":")
            call = f"import socket; socket.create_connection(({host!r}, {port}), 2)"
            inside = ["nsenter", f"--net=/proc/{cluster.pid(by)}/ns/net", sys.executable]
            return not subprocess.run([*inside, "-c", call], capture_output=True).returncode

        a1, a2 = (cluster.topology.terminal_endpoints[name] for name in ("a1", "a2"))
        until(lambda: reached("a1", a2) and reached("a2", a1), "both listen")
        cluster.set_network([Cut("a1", "a2")])
        assert not reached("a1", a2)
        cluster.kill(["a2"])
        cluster.start(["a2"], wait_s=0)
        until(lambda: reached("a2", a2), "a2 listens again")
        assert not reached("a1", a2)
        cluster.set_network([])
        assert reached("a1", a2)
    finally:
        cluster.kill(["a1", "a2"])
        remove(docker.client, tmp_path.resolve())
