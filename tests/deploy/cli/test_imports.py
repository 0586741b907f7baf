"""Commands that operators repeat must start quickly."""

import subprocess
import sys

import pytest

UNUSED = {
    *("apsw", "docker", "jinja2", "locust", "prometheus_client", "psutil", "tomlkit"),
    *("deploy.hosts.cluster", "deploy.local.processes", "deploy.tls", "node.replication"),
    *("deploy.backup", "deploy.inputs.tables", "deploy.web", "rich.live"),
}


def list_imports(*commands):
    program = f"import kessai, sys; [kessai.main.commands[name] for name in {commands}]"
    command = [sys.executable, "-c", f"{program}; print(*sys.modules)"]
    return set(subprocess.check_output(command, text=True).split())


@pytest.mark.soak(ci=True)
def test_status_and_pay_import_nothing_that_starts_or_runs_a_node():
    imported = list_imports("status", "pay")
    assert {"deploy.cli.status", "deploy.cli.pay"} <= imported
    assert imported & UNUSED == set()


@pytest.mark.soak(ci=True)
def test_pay_imports_neither_etcds_client_nor_cryptography():
    assert list_imports("pay") & {"aetcd", "cryptography"} == set()


@pytest.mark.soak(ci=True)
def test_drill_imports_no_cluster_backend_until_it_runs_one():
    assert list_imports("drill") & {"aetcd", "grpc", "deploy.local.processes"} == set()


@pytest.mark.soak(ci=True)
def test_load_and_drill_import_no_docker_web_server_or_simulator():
    imported = list_imports("load", "drill")
    assert {"loadtest.cli.load", "loadtest.cli.drill.commands"} <= imported
    assert (
        imported & {"docker", "markdown_it", "uvicorn", "loadtest.verification.simulator"} == set()
    )
