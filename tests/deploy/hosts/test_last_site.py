"""The last site takes over on installed hosts, and systemd starts the lost ones again (X7)."""

import json

import pytest

from deploy.local import etcd
from tests.deploy.hosts.runbooks import SITE_A, HostRunbook, RunbookLab, topology_text

PAY = "./kessai pay --deadline 120"
LOST_HOSTS = ("tokyo-3", "nagoya-1")


@pytest.mark.soak
def test_hosts_that_boot_after_the_takeover_approve_nothing_and_rejoin_in_turn(tmp_path):
    etcd.admin_tool("etcdutl").find()
    with RunbookLab(tmp_path) as lab:
        lab.install(topology_text("").partition("[[hosts.services]]")[0])
        book = HostRunbook("last-site", lab)
        lab.shell(PAY)
        # The units stay enabled, as after a power cut.
        lab.halt("e3", "cw")
        lab.on("tokyo-3", "systemctl kill --signal=STOP 'kessai-*'")
        for host in LOST_HOSTS:
            lab.set_link(host, "down")
        assert "could not be stopped" in book.run(1, typed="b\na\n")
        lab.shell(PAY)

        for host in LOST_HOSTS:
            lab.set_link(host, "up")
            lab.await_success(host, "true")
        lab.on("nagoya-1", "systemctl start kessai-etcd@e3 kessai-coordinator@cw")
        lab.on("tokyo-3", "systemctl kill --signal=KILL 'kessai-*'")  # systemd restarts them
        status = lab.await_status(
            lambda status: all(
                (status["nodes"][name] or {}).get("role") == "halted" for name in SITE_A[:3]
            )
        )
        assert status["active_site"] == "b"

        lab.set_link("nagoya-1", "down")
        partly = lab.kessai("site", "rejoin", "--json", check=False)
        result = json.loads(partly.stdout)
        assert (partly.returncode, set(result["pending"])) == (1, {"e3", "cw"})
        assert sorted(result["reinitialised"]) == ["a1", "a2", "a3"]
        lab.set_link("nagoya-1", "up")
        lab.await_success("nagoya-1", "true")
        book.run(2)
        assert "all 6 agree" in book.run(3)
        lab.shell(PAY)
