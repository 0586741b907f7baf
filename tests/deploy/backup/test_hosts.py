"""The backup service under systemd, and a restore over SSH."""

import json
import re
import time

import pytest

from coordinator.runtime.clocks import wall_ms
from tests.deploy.hosts.lab import Lab, one_site
from tests.waiting import until

TARGET = "/var/lib/kessai/backup/backups"


@pytest.mark.soak
def test_wiped_hosts_are_restored_from_the_service_units_backup(tmp_path):
    hosts = ["h1", "h2", "h3"]
    with Lab(tmp_path, hosts) as lab:
        recipient = lab.run("kessai", "backup", "keygen", "key.txt").stdout.strip()
        command = f"backup run -t topology.toml --to {TARGET} -r {recipient} --interval 1s".split()
        text = one_site(hosts) + (
            f'[[hosts.services]]\nname = "backup"\ncommand = {json.dumps(command)}\n'
            'certificates = ["backup"]\n'
        )
        lab.topology_file.write_text(text)
        lab.kessai("certificates", "create")
        lab.kessai("certificates", "issue", "backup/all")
        lab.install(text)
        payment = lab.json("pay", "--service", "credit", "--amount", "100")
        lab.kessai("certificates", "revoke", "terminal/M1/STOLEN")
        for host in hosts:
            lab.await_success(host, "grep -q STOLEN /var/lib/kessai/a?/revoked.json")
        now_ms = wall_ms()

        def is_current():
            time.sleep(1)
            listed = json.loads(lab.on("h3", f"kessai backup list {TARGET} --json", False).stdout)
            return any((each["until_ms"] or 0) > now_ms for each in listed.get("timelines", []))

        until(is_current, "the payment is backed up")
        lab.kessai("down", "--yes")
        lab.run("sh", "-c", f"ssh root@h3 tar -cC {TARGET}/.. backups | tar -x")
        restore = ("backup", "restore", "backups", "-i", "key.txt")
        lab.on("h1", "rm -r /var/lib/kessai/a1 /var/lib/kessai/e1")
        assert "there is data on a2, a3, e2, e3" in lab.kessai(*restore, check=False).stderr

        refusal = lab.kessai(*restore, "--replace", "--confirm", "", check=False).stderr
        cluster = re.search(r"--confirm (\S+)", refusal)[1]  # the hosts' disks cannot be compared
        assert lab.json(*restore, "--replace", "--confirm", cluster)["revocations"] == 1
        lab.kessai("inquire", payment["key"])
        lab.kessai("pay", "--service", "credit", "--amount", "200")
        lab.kessai("audit")
        lab.on("h1", "grep -q STOLEN /var/lib/kessai/a1/revoked.json")
        lab.on("h2", "test -d /var/lib/kessai/a2/aside-1")
