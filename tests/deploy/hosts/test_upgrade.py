"""upgrade.yml between release 0.9.0 and this one, under load."""

import re
from datetime import UTC, datetime

import pytest

from deploy.local.tools import runtime_lock
from tests.deploy.hosts import old_release
from tests.deploy.hosts.lab import Lab, one_site
from tests.deploy.hosts.payer import paying

pytestmark = pytest.mark.soak

DRILL = ("drill", "run", "leader-crash", "--on=ssh", "--rate=10", "--confirm=lab")


def pythons(lab):
    """The versions of the interpreters that run the nodes."""
    script = "/proc/$(systemctl show --value -p MainPID 'kessai-node@*')/exe -V"
    return {lab.on(host, script).stdout.split()[1] for host in lab.addresses}


def settings(lab):
    script = "tar c /etc/kessai | sha256sum"
    return [lab.on(host, script).stdout for host in lab.addresses]


def assert_hosts_were_changed_in_the_planned_order(output):
    planned = re.findall(r"h\d", re.search(r'\\"hosts\\": \[.*?\]', output)[0])
    assert re.findall(r"Install the package.*\nchanged: \[(h\d)", output) == planned


@pytest.mark.alone  # the drill judges the downtime
def test_last_release_is_upgraded_drilled_and_rolled_back_under_load(tmp_path):
    checkout = old_release.check_out(tmp_path / "0.9.0")
    old_kessai = old_release.kessai_command(checkout)
    old_playbook = (checkout / ".venv/bin/ansible-playbook", "-v", "-i", "old/inventory.json")
    with Lab(tmp_path, ["h1", "h2", "h3"]) as lab:
        lab.topology_file.write_text(one_site())
        lab.run(*old_kessai, "certificates", "create", "-t", lab.topology_file)
        lab.run(*old_kessai, "bundle", "--out", "old", "-t", lab.topology_file)
        lab.run(*old_playbook, "old/install.yml", "-e", "allow_drills=true")
        since = datetime.now(UTC).isoformat()
        lab.run(*old_kessai, "up", "-t", lab.topology_file)
        lab.await_healthy()
        hosts_python = lab.on("h1", "python3 -V").stdout.split()[1]
        assert pythons(lab) == {hosts_python}
        before = settings(lab)

        # This sends today's code to the old package's interpreter.
        incident = lab.json("incident", "collect", "--since", since, "--out", "incident.tar.gz")
        assert [gap for gap in incident["gaps"] if gap["source"] in lab.addresses] == []

        lab.kessai("bundle", "--out", "new")
        refused = lab.playbook("install.yml", bundle="new", check=False)
        assert refused.returncode
        assert "run upgrade.yml first" in refused.stdout
        with paying(lab):
            upgrade = lab.playbook("upgrade.yml", "-v", bundle="new")
            assert_hosts_were_changed_in_the_planned_order(upgrade.stdout)
            assert pythons(lab) == {runtime_lock.read_python_version()}
            assert "changed:" not in lab.playbook("upgrade.yml", bundle="new").stdout

            verdict = lab.kessai(*DRILL).stdout
            print(verdict)
            assert "PASS" in verdict
            lab.await_healthy()

            rollback = lab.run(*old_playbook, "old/upgrade.yml")
            assert_hosts_were_changed_in_the_planned_order(rollback.stdout)
            assert pythons(lab) == {hosts_python}
        for host in lab.addresses:
            lab.on(host, "test ! -e /usr/lib/kessai/runtime")
        assert settings(lab) == before
        lab.run(*old_kessai, "audit", "--full", "-t", lab.topology_file)


def test_upgrade_playbook_refuses_an_unhealthy_cluster_unless_forced(tmp_path):
    with Lab(tmp_path, ["h1"]) as lab:
        lab.install(one_site(["h1"]), start=False)
        lab.on("h1", "dpkg --remove kessai")
        assert "needs a healthy cluster" in lab.playbook("upgrade.yml", check=False).stdout
        lab.on("h1", "test ! -e /usr/bin/kessai")
        lab.playbook("upgrade.yml", "--limit", "h1", "-e", "force=true")
        lab.on("h1", "kessai --version")
