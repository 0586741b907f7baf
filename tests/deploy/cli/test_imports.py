"""Commands that operators repeat must start quickly."""

import subprocess
import sys

import pytest

UNUSED = {
    *("apsw", "docker", "jinja2", "locust", "prometheus_client", "psutil", "tomlkit"),
    *("deploy.hosts.cluster", "deploy.local.processes", "deploy.tls", "node.replication"),
    *("deploy.backup", "deploy.inputs.tables", "deploy.web", "rich.live"),
}


@pytest.mark.soak(ci=True)
def test_status_and_pay_import_nothing_that_starts_or_runs_a_node():
    program = "import kessai, sys; [kessai.main.commands[name] for name in ('status', 'pay')]"
    command = [sys.executable, "-c", f"{program}; print(*sys.modules)"]
    imported = set(subprocess.check_output(command, text=True).split())
    assert {"deploy.cli.status", "deploy.cli.pay"} <= imported
    assert imported & UNUSED == set()
