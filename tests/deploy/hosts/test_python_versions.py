"""A TLS cluster settles on each Python, with the package's libraries and old certificates."""

import os
import re
import subprocess

import pytest

from deploy.hosts import package
from deploy.state import PROJECT
from tests.deploy.hosts.lab import one_site
from tests.deploy.hosts.old_release import generate_files
from tests.environments import interpreter
from tests.ports import free_addresses

SETTLE = """
from pathlib import Path
from deploy.local.processes import ProcessCluster
from deploy.topology import find
from tests.deploy.hosts.payer import pay_until_input_ends
with ProcessCluster(find("topology.toml"), Path("cluster"), owned=True) as cluster:
    cluster.start(wait_s=300)
    pay_until_input_ends(cluster.topology)
"""


@pytest.mark.soak
@pytest.mark.parametrize("certificates", ["a6be0eb", "current"])
@pytest.mark.parametrize("version", ["3.11", "3.15"])
def test_tls_cluster_settles_a_payment_on_each_supported_python(tmp_path, version, certificates):
    text = re.sub(r"\[\[hosts\]\]\n(.+\n)+", "", one_site())
    text = text.replace("metrics =", 'replication = "h1:7601"\nmetrics =')
    text = re.sub(r"h\d:\d+", lambda _: free_addresses(1)[0], text)
    (tmp_path / "topology.toml").write_text(text)
    if certificates == "a6be0eb":
        generate_files(tmp_path, text)
    issued = {file: file.read_bytes() for file in tmp_path.glob("certificates/**/*.pem")}
    path = f"{PROJECT}:{PROJECT / 'proto'}:{package.libraries(version, print)}"
    variables = {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "1"}
    command = [os.path.realpath(interpreter(version)), "-c", SETTLE]  # outside any venv
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, input=b"")
    assert done.returncode == 0
    assert {file: file.read_bytes() for file in issued} == issued
