"""Clusters and load tests work from a shell that is configured for other systems."""

import os
import select
import socket
import subprocess
import sys

import psutil
import pytest

from deploy.environment import child_environment, drop_grpc_variables
from deploy.local.tools import nft
from deploy.state import PROJECT
from loadtest.load.generator import environment
from tests.deploy import small


@pytest.fixture
def corporate(tmp_path):
    """Variables of such a shell. Fails the test if anything connects to its proxy."""
    (tmp_path / ".locust.conf").write_text("users = many\n")
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        address = f"127.0.0.1:{proxy.getsockname()[1]}"
        names = ["http_proxy", "https_proxy", "all_proxy", "grpc_proxy"]
        yield dict.fromkeys([*names, *map(str.upper, names)], f"http://{address}") | {
            "no_proxy": "",
            "NO_PROXY": "",
            "GRPC_ADDRESS_HTTP_PROXY": address,
            "GRPC_ADDRESS_HTTP_PROXY_ENABLED_ADDRESSES": "127.0.0.0/8,198.18.0.0/15",
            "GRPC_SSL_CIPHER_SUITES": "none",
            "GRPC_POLL_STRATEGY": "none",
            "ETCD_NAME": "other",
            "ETCD_CONFIG_FILE": str(tmp_path / "missing.yml"),
            "ETCDCTL_ENDPOINTS": address,
            "LOCUST_RUN_TIME": "never",
            "GEVENT_LOOP": "missing",
            "PROMETHEUS_MULTIPROC_DIR": str(tmp_path / "missing"),
            "SSLKEYLOGFILE": str(tmp_path / "keys.log"),
        }
        assert not select.select([proxy], [], [], 0)[0], "the proxy was used"


def test_child_processes_do_not_inherit_settings_meant_for_other_systems(
    corporate, tmp_path, monkeypatch
):
    # Not `setenv`: gRPC threads in this process would read it, and connect to the proxy.
    monkeypatch.setattr(os, "environ", {**os.environ, **corporate, "TZ": "Asia/Tokyo"})
    assert not environment(tmp_path).keys() & corporate.keys()
    with small.stub_cluster(tmp_path / "cluster", small.two_sites()) as cluster:
        cluster.start(["e1", "ca"], wait_s=0)
        for name in ("e1", "ca"):
            inherited = psutil.Process(cluster.pid(name)).environ()
            assert inherited["TZ"] == "Asia/Tokyo"
            assert not inherited.keys() & corporate.keys()
        cluster.kill(["e1"])


@pytest.mark.soak(ci=True)
def test_cli_ignores_proxy_variables(corporate, etcd):
    script = f"""
import kessai
kessai.main  # loading the CLI drops the gRPC variables
import asyncio
from coordinator.etcd.client import EtcdClient
async def main():
    client = EtcdClient({etcd.endpoints}, 10_000)
    await client.list("/nothing/")
    await client.close()
asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-c", script], cwd=PROJECT, env=os.environ | corporate)
    assert done.returncode == 0


def test_variables_listed_in_kessai_pass_env_reach_child_processes(monkeypatch):
    wanted = {"KESSAI_PASS_ENV": "GRPC_TRACE, GO*", "GRPC_TRACE": "api", "GOGC": "50"}
    monkeypatch.setattr(os, "environ", wanted | {"GRPC_OTHER": "1", "https_proxy": "for-pip"})
    assert child_environment() == wanted
    drop_grpc_variables()
    assert os.environ == wanted | {"https_proxy": "for-pip"}


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["processes", "netns"])
def test_drill_passes_with_proxy_variables_set(corporate, tmp_path, kind):
    """A fault-injection run passes even when HTTP proxy environment variables are set.

    etcd exempts only loopback from its proxy, so `netns` is the stricter case.
    """
    if kind == "netns":
        nft.find(report=print)  # beforehand, because a download rightly uses the proxy
    drill = ["drill", "run", "follower-crash", "--topology", "one-site-3node", "--rate", "20"]
    leftover = {"HOME": str(tmp_path), "KESSAI_TLS": str(tmp_path / "another-cluster")}
    done = subprocess.run(
        [sys.executable, "kessai.py", *drill, "--on", kind],
        cwd=PROJECT,
        env=os.environ | corporate | leftover,
    )
    assert done.returncode == 0


def test_the_load_generator_finds_libraries_on_the_callers_python_path(tmp_path, monkeypatch):
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "own_library.py").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", "lib")
    command = [sys.executable, "-c", "import own_library, loadtest"]
    assert subprocess.run(command, env=environment(tmp_path), cwd="/", check=False).returncode == 0
