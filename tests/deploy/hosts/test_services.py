"""The documented services on a host, bundled from a wheel, with an etcd that the user operates."""

import re
import shutil
import subprocess
import sys
import zipfile
from contextlib import contextmanager

import pytest

from coordinator.tls.names import Role
from deploy.local import etcd
from deploy.merchants import EXAMPLE
from deploy.state import PROJECT, STATE
from deploy.tls import authority
from tests.deploy.hosts.lab import Lab, one_site
from tests.test_wheel import LEFT_OUT

pytestmark = pytest.mark.soak

EXTERNAL_ETCD = """
[external_etcd]
endpoints = ["https://operator:2379"]
prefix = "/teams/payments"
ca_file = "ca.pem"
cert_file = "site.pem"
"""
FETCH = "python3 -c 'import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read())'"


def documented_services():
    pages = (PROJECT / f"docs/{name}.md" for name in ("install", "merchants", "sales-site"))
    block = re.compile(r"```toml\n(\[\[hosts\.services\]\].*?)```", re.DOTALL)
    return "\n".join(block.search(page.read_text())[1] for page in pages)


def from_wheel(folder):
    """The `kessai` command of an unpacked wheel, which shares our downloaded tools."""
    shutil.copytree(PROJECT, folder / "source", ignore=shutil.ignore_patterns(*LEFT_OUT))
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder]
    subprocess.run(build, cwd=folder / "source", check=True)
    with zipfile.ZipFile(next(folder.glob("*.whl"))) as wheel:
        wheel.extractall(folder / "site")
    (folder / "kessai").symlink_to(STATE)
    return ["env", f"XDG_STATE_HOME={folder}", sys.executable, folder / "site/kessai.py"]


@contextmanager
def external_etcd(lab):
    ca = authority.generate_ca("other")
    pair = authority.sign(ca, "other", Role.ETCD, "etcd", hosts=["operator"], days=1)
    (lab.folder / "ca.pem").write_bytes(ca.certificate_pem)
    (lab.folder / "site.pem").write_bytes(pair.key_pem + pair.certificate_pem)
    options = (
        "--listen-client-urls=https://198.18.77.1:2379 --advertise-client-urls=https://operator:2379"
        " --cert-file=site.pem --key-file=site.pem --trusted-ca-file=ca.pem --log-level=error"
    )
    with subprocess.Popen(lab.command(etcd.find(), *options.split())) as server:
        try:
            yield
        finally:
            server.kill()


def test_documented_host_services_run_under_systemd_without_restarting(tmp_path):
    kessai = from_wheel(tmp_path / "wheel")
    text = re.sub(r'\[\[etcd\]\]\n(.+\n)+|, "e1"', "", one_site(["h1"]))
    settings = (EXAMPLE / "notices.toml").read_text()
    (tmp_path / "notices.toml").write_text(settings.replace("smtp.centre.example", "localhost"))
    (tmp_path / "secrets.env").write_text(f"KESSAI_SMTP_PASSWORD=x\nKESSAI_WEBHOOK_KEY={'k' * 64}")
    with Lab(tmp_path, ["h1"]) as lab, external_etcd(lab):
        lab.topology_file.write_text(text + documented_services() + EXTERNAL_ETCD)
        lab.kessai("certificates", "create")
        lab.run(*kessai, "bundle", "-t", lab.topology_file)
        lab.playbook("install.yml")
        lab.kessai("up")
        lab.kessai("pay", "--deadline", "120")
        lab.await_success("h1", f"{FETCH} http://h1:7300/metrics | grep -F 'kessai_alarms '")
        lab.await_success("h1", f"{FETCH} http://h1:8080/status.json | grep -w available")
        lab.await_success("h1", "ss -ltn | grep :8443")
        lab.kessai("merchants", "apply", EXAMPLE / "merchants.csv")
        lab.await_success("h1", "kessai notices list --check --state /var/lib/kessai/notices")
        restarts = lab.on("h1", "systemctl show --value -pNRestarts 'kessai-service@*'").stdout
        assert restarts.split() == ["0"] * 4
