"""The documented programs, run from an installed wheel against a real two-site cluster."""

import json
import re
import shutil
import subprocess
import sys
import sysconfig
import venv

import pytest

from deploy.clusters.directory import directory
from deploy.clusters.node_client import Control
from deploy.local.processes import ProcessCluster
from deploy.topology import find
from kessai_client.discovery import discover
from kessai_client.transport import ChannelPool
from tests.deploy.small import leading, on_free_ports
from tests.test_wheel import LEFT_OUT, PROJECT

pytestmark = pytest.mark.soak


def programs(page):
    return re.findall(r"```python\n(.*?)```", (PROJECT / page).read_text(), re.DOTALL)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """An environment with the wheel and our dependencies, which cannot see the checkout."""
    root = tmp_path_factory.mktemp("installed")
    shutil.copytree(PROJECT, root / "source", ignore=shutil.ignore_patterns(*LEFT_OUT))
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", root]
    subprocess.run(build, cwd=root / "source", check=True)
    venv.create(root / "venv", symlinks=True)
    python = root / "venv/bin/python"
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--no-compile"]
    subprocess.run([*install, "--no-deps", "--no-index", *root.glob("*.whl")], check=True)
    (site,) = root.glob("venv/lib/*/site-packages")
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    where = [python, "-I", "-c", "import kessai_client; print(kessai_client.__file__)"]
    assert subprocess.check_output(where, text=True).startswith(str(site))
    return python


@pytest.fixture
def cluster(tmp_path):
    file = tmp_path / "topology.toml"
    file.write_text(on_free_ports(PROJECT / "deploy/topologies/renewed-3node.toml"))
    root = tmp_path / ".kessai/clusters/renewed"
    with ProcessCluster(find(str(file)), root, owned=True) as cluster:
        cluster.start(wait_s=120)
        yield cluster


def command(python, program, address):
    return [python, "-I", "-u", "-c", program.replace("127.0.0.1:7101", address)]


def test_the_readme_program_pays_through_a_leader_kill_and_a_site_loss(python, cluster, tmp_path):
    (program,) = programs("README.md")
    assert len(program.splitlines()) <= 10
    first = leading(cluster, lambda leader: len(leader.standby_in_sync) == 3)
    printed = []
    # The small pipe keeps the program less than 100 payments ahead of the faults.
    with subprocess.Popen(
        command(python, program, first.leader_endpoint),
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        bufsize=0,
        pipesize=4096,
    ) as process:
        try:
            for line in process.stdout:
                printed.append(line.decode().split())
                if len(printed) == 50:
                    cluster.kill([first.node])  # the only address that the program was given
                elif len(printed) == 250:
                    second = leading(cluster, lambda leader: len(leader.standby_in_sync) == 3)
                    cluster.kill([f"site:{second.site}"])
            assert process.wait(60) == 0
        finally:
            process.kill()

    last = leading(cluster)
    assert last.site != second.site
    with Control(cluster.topology.control_endpoints[last.node]) as control:
        rows = [json.loads(line) for line in control.export(last.applied_index)]
    ledger = [[r["key"], str(r["captured_minor"]), r["rrn"]] for r in rows if r["kind"] == "record"]
    assert [int(amount) for _, amount, _ in printed] == list(range(1, 501))
    assert sorted(ledger) == sorted(printed)


def test_the_manuals_examples_run_from_a_standby_address(python, cluster, tmp_path):
    nodes = directory(cluster.topology)
    with ChannelPool(nodes.tls) as channels:
        found = discover(nodes.endpoints[-1:], channels, 60_000)
    assert (found.sites, found.paths) == (nodes.sites, nodes.paths)
    blocking, concurrent = (
        command(python, each, nodes.endpoints[-1]) for each in programs("docs/client.md")
    )
    output = subprocess.check_output(blocking, cwd=tmp_path, text=True)
    assert output.startswith("51\n")
    assert "captured_minor=5980, voided_minor=980, refunded_minor=1200" in output
    subprocess.run(concurrent, cwd=tmp_path, check=True)


def test_a_users_mypy_sees_the_types(python, tmp_path):
    for number, program in enumerate(programs("README.md") + programs("docs/client.md")):
        (tmp_path / f"example{number}.py").write_text(program)
    (tmp_path / "wrong.py").write_text(
        "import kessai\n"
        "async def pay(client: kessai.Client, other: kessai.AsyncClient) -> None:\n"
        "    client.sale('1', 'tok')\n"
        "    client.sale(1, 'tok', service='credit')\n"
        "    (await other.sale(1, 'tok')).missing\n"
    )
    mypy = [sys.executable, "-m", "mypy", "--strict", "--python-executable", python, "."]
    output = subprocess.run(mypy, cwd=tmp_path, capture_output=True, text=True).stdout
    assert re.findall(r"(\S+): error", output) == [f"wrong.py:{n}" for n in (3, 4, 5)], output
