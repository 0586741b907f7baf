"""patch.yml, and the runbook's repair of a host that lost the package, on hosts under load."""

import re

import pytest

from tests.deploy.hosts.lab import Lab, one_site
from tests.deploy.hosts.payer import paying

pytestmark = pytest.mark.soak

# The hosts have no mirror.
FAKE_APT = (
    "printf '#!/bin/sh\\necho $1 >>/root/apt\\n' >/usr/local/bin/apt-get; chmod +x /usr/local/bin/*"
)


@pytest.fixture
def lab(tmp_path):
    with Lab(tmp_path, ["h1", "h2", "h3"]) as lab:
        lab.install(one_site())
        yield lab


def test_hosts_are_updated_and_rebooted_in_the_planned_order_under_load(lab):
    for host in lab.addresses:
        lab.on(host, f"{FAKE_APT}; touch /run/before-reboot")
        lab.on(host, "systemctl unmask systemd-logind")  # Ansible's `shutdown` needs it
    assert lab.playbook("patch.yml", "-e", "force=true", check=False).returncode
    with paying(lab):
        output = lab.playbook("patch.yml", "-v").stdout
    planned = re.findall(r"h\d", re.search(r'\\"hosts\\": \[.*?\]', output)[0])
    assert re.findall(r"TASK \[Reboot.*\nchanged: \[(h\d)", output) == planned
    for host in lab.addresses:
        done = lab.on(host, "test ! -e /run/before-reboot && cat /root/apt")
        assert done.stdout.split() == ["update", "upgrade"]
    lab.kessai("audit")


def test_host_without_the_package_stops_patching_until_it_is_installed_again(lab):
    lab.on("h2", "apt-get remove --yes kessai")
    lab.reboot("h2")
    assert "needs a healthy cluster" in lab.playbook("patch.yml", check=False).stdout
    lab.playbook("upgrade.yml", "--limit", "h2", "-e", "force=true")
    lab.await_healthy()
    lab.kessai("audit")
