"""The last site takes over on installed hosts, and systemd starts the lost ones again (X7)."""

import json
import subprocess
from types import SimpleNamespace

import pytest

from deploy.hosts.agent import admin
from deploy.hosts.agent.system import AgentError
from deploy.hosts.cluster import SshCluster
from deploy.local import etcd
from deploy.topology import load
from tests.deploy.hosts.lab import STAGING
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


@pytest.mark.soak
def test_X8_hosts_that_boot_while_the_last_site_is_unreachable_approve_nothing(tmp_path):
    def pay(amount, deadline_s):
        options = ("--terminal", f"T{amount}", "--amount", amount, "--deadline", deadline_s)
        return lab.kessai("pay", *options, "--json", check=False)

    etcd.admin_tool("etcdutl").find()
    with RunbookLab(tmp_path) as lab:
        lab.install(topology_text("").partition("[[hosts.services]]")[0])
        assert pay(1000, 120).returncode == 0
        # As in a power cut, the units stay enabled, and the takeover cannot touch the disks.
        lab.halt(*SITE_A, "e3", "cw")
        for host in LOST_HOSTS:
            lab.set_link(host, "down")
        assert "could not be stopped" in HostRunbook("last-site", lab).run(1, typed="b\na\n")
        approved_by_b = pay(2000, 120)
        assert approved_by_b.returncode == 0

        lab.set_link("osaka-3", "down")
        for host in LOST_HOSTS:
            lab.set_link(host, "up")
            lab.await_success(host, "true")
            lab.reboot(host)
        # Site a and the witness have a quorum of the earlier etcd, and all of a's nodes answer.
        status = lab.await_status(
            lambda status: (
                all(status["nodes"][name] for name in SITE_A[:3])
                and "kessai site resume" in json.dumps(status["outage"])
            )
        )
        assert status["active_site"] == "a"
        assert pay(3000, 30).returncode == 3, "no node leads until the deadline"

        lab.set_link("osaka-3", "up")
        lab.await_success("osaka-3", "true")
        rejoined = lab.json("site", "rejoin")
        assert (sorted(rejoined["reinitialised"]), rejoined["unlisted"]) == (["a1", "a2", "a3"], [])
        assert rejoined["lost"].startswith("0 settlements"), "site a has approved nothing"
        lab.shell(f"test -f {rejoined['lost_file']} -a ! -s {rejoined['lost_file']}")
        lab.await_healthy()
        key = json.loads(approved_by_b.stdout)["key"]
        assert lab.json("inquire", key)["reply"]["response_code"] == "00"
        assert "all 6 agree" in lab.shell("./kessai audit")


@pytest.fixture
def cluster(tmp_path):
    with SshCluster(load(STAGING), tmp_path) as made:
        yield made


@pytest.mark.parametrize("content", [bytes(range(256)) * 99, None], ids=["data", "no data"])
def test_etcd_database_arrives_whole_after_a_greeting(cluster, tmp_path, monkeypatch, content):
    def run_here(host, words, root):
        return b"welcome" + subprocess.run(words, capture_output=True, check=True).stdout

    monkeypatch.setattr("deploy.hosts.cluster.DATA", tmp_path)
    monkeypatch.setattr(cluster._ssh, "run", run_here)
    if content:
        file = tmp_path / "e2" / etcd.DATABASE
        file.parent.mkdir(parents=True)
        file.write_bytes(content)
    assert cluster.read_etcd_database("e2") == (content or b"")


@pytest.mark.parametrize(
    ("count", "options"),
    [(2, ["--members=e1=https://tokyo-3:7501,e2=https://osaka-3:7501"]), (3, [])],
)
def test_joining_member_is_told_the_members_only_if_some_are_missing(
    cluster, monkeypatch, count, options
):
    calls = []
    monkeypatch.setattr(cluster, "_call", lambda host, program, *words: calls.append(words))
    monkeypatch.setattr(etcd, "members_to_join", lambda topology, member: topology.etcd[:count])
    cluster.start(["e1"], wait_s=0)
    assert calls == [("has-data", "e1"), ("join", *options, "e1")]


@pytest.mark.parametrize(
    ("has_run", "expected"), [(False, [("join", "e1"), ("start", "a1")]), (True, [("start", "a1")])]
)
def test_empty_member_starts_only_if_it_has_never_run(cluster, monkeypatch, has_run, expected):
    calls, lines = [], []
    listed = {each.peers: SimpleNamespace(started=has_run) for each in cluster.topology.etcd}
    monkeypatch.setattr(cluster, "_call", lambda host, program, *words: calls.append(words))
    monkeypatch.setattr(cluster, "_report", lines.append)
    monkeypatch.setattr(type(cluster.topology), "credentials", lambda topology: None)
    monkeypatch.setattr(etcd.EtcdAdmin, "members", lambda admin, stale: listed)
    cluster.start(["e1", "a1"], wait_s=0)
    assert calls == [("has-data", "e1"), *expected]
    assert any("e1 has lost its data" in line for line in lines) == has_run


def test_agent_passes_on_a_member_list_but_no_other_variable():
    members = "e1=https://[::1]:7501,e2=https://osaka-3:7501"
    assert f"\nETCD_INITIAL_CLUSTER={members}\n" in admin._join_variables(members)
    assert "ETCD_INITIAL_CLUSTER=" not in admin._join_variables("")
    with pytest.raises(AgentError):
        admin._join_variables(f"{members}\nETCD_NAME=e2")
