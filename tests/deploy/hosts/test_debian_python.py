"""The code that is sent to a host runs on the distribution's Python, which is 3.11 on Debian 12."""

import inspect
import json
import subprocess

from deploy.hosts.agent import trust
from deploy.incident import hosts
from deploy.tls import authority

PYTHON = ("/usr/bin/python3", "-I")


def test_ca_check_reports_only_a_foreign_ca(tmp_path):
    certificates = tmp_path / "a1/certificates/a1"
    certificates.mkdir(parents=True)
    (certificates / "cluster-ca.pem").write_bytes(authority.generate_ca("lab").certificate_pem)
    script = inspect.getsource(trust).replace('Path("/etc/kessai")', f"Path({str(tmp_path)!r})")

    def check(offered):
        command = [*PYTHON, "-", json.dumps(offered)]
        return subprocess.check_output(command, input=script, text=True)

    assert check(trust.installed(tmp_path)) == ""
    assert "shares no CA" in check({"cluster-ca.pem": ["another"]})


def test_incident_reader_loads_and_tells_the_time():
    """test_upgrade.py collects a whole incident from hosts with this Python."""
    sources = [(module.__name__, inspect.getsource(module)) for module in hosts._MODULES]
    done = subprocess.run(
        [*PYTHON, "-c", hosts.LOADER],
        input=f"{json.dumps(sources)}\nclock\n",
        capture_output=True,
        text=True,
    )
    assert '"record": "clock"' in done.stdout, done.stderr
