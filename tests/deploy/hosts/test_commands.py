"""The cluster commands, the units and the fault program on three installed hosts."""

import re
import textwrap

import pytest

from tests.deploy.hosts.lab import Lab, one_site

pytestmark = pytest.mark.soak

SERVICE = """
[[hosts.services]]
name = "trail"
command = ["events", "--follow", "-t", "topology.toml"]
certificates = ["operator"]
files = ["trail.env"]
"""
FAULT = "/usr/lib/kessai/bin/fault lab"
ADMIN = "/usr/lib/kessai/bin/admin lab"
LEFTOVERS = "nft list ruleset; ls /run/kessai-fault; systemctl list-timers -q 'kessai-*'"
MAIN_PID = "$(systemctl show --value -pMainPID kessai-{})"
DRILL = """
import os, pathlib, socket, sys
from deploy.clusters.interface import Cut, Loss
from deploy.hosts.cluster import SshCluster
from deploy.topology import find
cluster = SshCluster(find(sys.argv[1]), pathlib.Path("root"), repair_after_s=3600)
def until(look):
    assert cluster.wait(look, 300, 0.3)
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), ["h1", "h2", "h3"]) as lab:
        (lab.folder / "trail.env").write_text("GREETING='two words'\n")
        text = one_site().replace("h2:7101", "h2:443") + SERVICE
        lab.install(text)
        for host in lab.addresses:
            lab.on(host, "useradd --create-home --password '*' --groups kessai-drill driller")
        (lab.folder / "driller.toml").write_text(text.replace("admin@", "driller@"))
        yield lab


@pytest.fixture
def lab(installed):
    installed.await_healthy()
    return installed


def control(lab, script, topology="driller.toml"):
    lab.run("python", "-c", DRILL + textwrap.dedent(script), topology)


def error_of(done):
    assert done.returncode
    assert "Traceback" not in done.stderr
    return done.stderr


def test_logs_command_reads_logs_from_remote_hosts(lab):
    assert '"node":"a2","event":"started"' in lab.kessai("logs", "a2", "-n", "1000").stdout
    assert len(lab.kessai("logs", "a2", "-n", "1").stdout.splitlines()) == 1
    assert "expected one of" in error_of(lab.kessai("logs", "a9", check=False))


def test_host_service_starts_with_its_configured_environment_variables(lab):
    lab.await_success("h3", "journalctl -u kessai-service@trail | grep -q serving")
    environment = lab.on("h3", f"cat /proc/{MAIN_PID.format('service@trail')}/environ").stdout
    assert "GREETING=two words" in environment.split("\0")


@pytest.mark.parametrize("unit", ["node@a3", "etcd@e3", "service@trail"])
def test_systemd_unit_sees_only_its_own_keys_and_data(lab, unit):
    root = f"/proc/{MAIN_PID.format(unit)}/root"
    visible = lab.on("h3", f"ls -A {root}/etc/kessai; ls -A {root}/var/lib/kessai").stdout
    assert visible.split() == [unit.partition("@")[2]] * 2
    lab.on("h3", f"systemd-analyze security --threshold=15 kessai-{unit}")


def test_down_needs_confirmation_and_up_brings_the_data_back(lab):
    """`kessai down` on hosts needs `--yes`; an earlier payment is still there after `up`."""
    key = lab.json("pay", "--deadline", "120")["key"]
    assert "Confirm with --yes" in error_of(lab.kessai("down", check=False))
    stopped = lab.json("down", "--yes")["stopped"]
    assert sorted(stopped) == ["a1", "a2", "a3", "e1", "e2", "e3", "trail"]
    assert not lab.on("h3", "systemctl list-units -q --state=active 'kessai-*@*'").stdout
    assert lab.json("up")["started"] == stopped
    lab.await_healthy()
    lab.kessai("inquire", key)
    assert lab.json("up")["started"] == []


def test_new_disk_command_archives_a_nodes_data_and_the_node_rejoins(lab):
    assert "in-sync replica" in error_of(lab.kessai("new-disk", "a3", check=False))
    lab.kessai("stop", "a3")
    lab.kessai("new-disk", "a3")
    lab.on("h3", "test -s /var/lib/kessai/a3/aside-1/settlement.db")
    lab.await_healthy()
    lab.kessai("audit", "--full")  # runs a child process inside the sandbox


def test_data_can_be_installed_only_on_a_stopped_and_empty_node(lab):
    script = """
        import pytest
        folder = pathlib.Path("copy")
        folder.mkdir()
        with pytest.raises(RuntimeError, match="h2: a2 is running"):
            cluster.put_data("a2", folder)
        replica = cluster.statuses(60)["a2"].replica
        cluster.stop(["a2"])
        assert os.system("scp -r root@h2:/var/lib/kessai/a2/disk copy") == 0
        with pytest.raises(RuntimeError, match="already has data"):
            cluster.put_data("a2", folder)
        cluster.replace_disk("a2")
        assert cluster.has_empty_disk("a2")
        cluster.put_data("a2", folder)
        cluster.start(["a2"])
        assert cluster.statuses(60)["a2"].replica == replica
    """
    control(lab, script, "topology.toml")


def test_etcd_member_rejoins_with_restored_data_or_as_a_new_empty_member(lab):
    lab.kessai("stop", "e2")
    copy = f"tar -czf /run/e2.tgz -C /var/lib/kessai/e2 member && {ADMIN} new-disk e2"
    lab.on("h2", f"{copy} && {ADMIN} put-data e2 </run/e2.tgz")
    lab.kessai("restart", "e2")
    lab.await_healthy()
    script = f"""
        member="kessai etcdctl -t topology.toml --member e1 member"
        kessai stop e2 -t topology.toml
        id=$($member list | awk -F', ' '$3 == "e2" {{print $1}}')
        until $member remove $id; do sleep 1; done
        ssh h2 sudo {ADMIN} new-disk e2
        until $member add e2 --peer-urls https://h2:7501; do sleep 1; done
    """
    lab.run("sh", "-ec", script)
    assert lab.json("up")["started"] == ["e2"]
    lab.await_healthy()


def test_changing_the_ssh_user_does_not_retire_a_host(lab):
    """A host whose SSH user changes is recognised as the same machine, and keeps running."""
    (lab.folder / "root.toml").write_text(lab.topology_file.read_text().replace("admin@", "root@"))
    script = 'cluster.become(find("root.toml")); assert len(cluster.running()) == 7'
    control(lab, script, "topology.toml")


def test_restart_command_gives_a_node_on_a_remote_host_a_new_pid(lab):
    pid = f"echo {MAIN_PID.format('node@a1')}"
    before = lab.on("h1", pid).stdout
    lab.kessai("restart", "a1")
    assert lab.on("h1", pid).stdout not in (before, "0\n")


def test_a_node_that_cannot_start_is_reported_with_its_log(lab):
    lab.on("h1", "cd /etc/kessai/a1 && mv settings.json moved")
    error = error_of(lab.kessai("restart", "a1", check=False))
    lab.on("h1", "cd /etc/kessai/a1 && mv moved settings.json")
    assert re.search(r"a1 exited on h1.*settings.json: cannot be read", error, re.DOTALL)


def test_up_reports_a_wrong_ssh_key_host_key_user_or_cluster_name(lab):
    text, config = lab.topology_file.read_text(), (lab.private / "ssh_config").read_text()
    (lab.folder / "wrong-key").write_text(config.replace("user_key", "host_key"))
    (lab.folder / "unknown-host").write_text(config.replace("known_hosts", "no_hosts"))
    for changed, expected in (
        (f'ssh_config = "wrong-key"\n{text}', "h2: cannot connect .* rejected your SSH key"),
        (f'ssh_config = "unknown-host"\n{text}', "h2: cannot connect .* host key is unknown"),
        (text.replace("admin@", "driller@"), "h2: .* needs sudo"),
        (text.replace('"lab"', '"other"'), "h2: this host belongs to cluster lab, not other"),
    ):
        (lab.folder / "changed.toml").write_text(changed)
        assert re.search(expected, error_of(lab.kessai("up", "-t", "changed.toml", check=False)))


def test_up_names_an_unreachable_host_and_starts_the_rest(lab):
    lab.kessai("stop", "trail")
    lab.set_link("h2", "down")
    done = lab.kessai("up", check=False)
    lab.set_link("h2", "up")
    assert "h2: cannot connect to admin@h2" in error_of(done)
    assert lab.on("h3", "systemctl is-active kessai-service@trail", check=False).returncode == 0, (
        done
    )


def test_user_with_only_drill_permissions_can_inject_and_observe_every_fault(lab):
    """An SSH user limited to fault injection can pause, kill and partition nodes, then undo it."""
    script = """
        def connects(host, port):
            with socket.socket() as probe:
                probe.settimeout(1)
                return probe.connect_ex((host, port)) == 0

        cluster.require_drills_allowed()
        assert set(cluster.clock_offsets_ms().values()) == {0}
        offset = len(cluster.read_log("a1"))
        cluster.pause(["a1"])
        until(lambda: cluster.is_paused("a1"))
        cluster.resume(["a1"])
        assert not cluster.is_paused("a1")
        cluster.kill(["a1"])
        assert "a1" not in cluster.running()
        cluster.start(["a1"])
        until(lambda: cluster.read_log("a1", offset).count(b'"event":"started"') == 1)
        for fault in (Cut("terminals", "a1"), Cut("a1", "terminals")):
            cluster.set_network([fault])
            assert not cluster.impairment_hit(fault)
            assert not connects("h1", 7101)
            until(lambda: cluster.impairment_hit(fault) and connects("h1", 7201))
        for fault in (Cut("a1", "e1"), Cut("e1", "e2"), Loss("site:a", "a3", 0.5)):
            cluster.set_network([fault])
            until(lambda: cluster.impairment_hit(fault))
        cluster.stop(["a3"])
        assert cluster.repair() == {"h3": ["network", "a3"]}
    """
    control(lab, script)
    assert [lab.on(host, LEFTOVERS).stdout for host in lab.addresses] == ["", "", ""]


def test_hosts_undo_injected_faults_automatically_after_a_timeout(lab):
    script = """
        cluster.repair_after_s = 5
        cluster.set_network([Cut("site:a", "a3")])
        cluster.kill(["a1"])
        cluster.pause(["e2"])
    """
    control(lab, script)
    for host in lab.addresses:
        lab.await_success(host, 'test -z "$(nft list ruleset; ls /run/kessai-fault)"')
    lab.await_healthy()


def test_fault_agent_rejects_bad_arguments_and_hosts_that_forbid_drills(lab):
    for arguments, expected in (("kill 5 other", "not configured"), ("kill 0 a1", "must last")):
        assert expected in error_of(lab.on("h1", f"{FAULT} {arguments}", check=False))
    lab.on("h1", f"{FAULT} pause 3600 a1")
    lab.playbook("install.yml", "--limit", "h1", "-e", "allow_drills=false")
    assert "drills are not allowed" in error_of(lab.on("h1", f"{FAULT} kill 5 e1", check=False))
    assert lab.on("h1", f"{FAULT} repair").stdout == '["a1"]\n'
    lab.on("h1", "echo lab >/etc/kessai/drills-allowed")


def test_purging_the_package_removes_keys_and_keeps_the_ledger(lab):
    control(lab, 'cluster.set_network([Cut("a1", "a2")]); cluster.pause(["a2"])')
    lab.on("h2", "dpkg --purge kessai")
    assert not lab.on("h2", LEFTOVERS).stdout
    lab.on("h2", "test ! -e /etc/kessai -a ! -e /usr/lib/kessai -a -d /var/lib/kessai/a2/disk")
    assert "is Kessai installed there?" in error_of(lab.kessai("logs", "a2", check=False))
    lab.playbook("install.yml", "--limit", "h2", "-e", "allow_drills=true")
    lab.kessai("up")
    lab.await_healthy()
