"""The commands of every runbook that an alert links to work as written on installed hosts.

The tests share one cluster. Those that rewrite its history or its keys come last.
"""

import json
import signal
import subprocess

import pytest

from deploy.hosts.agent import trust
from deploy.local import etcd
from tests.deploy.hosts.runbooks import (
    SELECT_CLUSTER,
    SITE_A,
    SITE_B,
    HostRunbook,
    RunbookLab,
    host_blocks,
    linked_pages,
    topology_text,
)
from tests.deploy.runbooks import PAGES
from tests.waiting import until

PAY = "./kessai pay --deadline 120"
NEEDS_POSTGRES = {"database"}
COVERED = set()


def covers(page):
    """Declares a soak test of a page. The test fails unless it runs all of the page's blocks."""
    COVERED.add(page)
    with_book = pytest.mark.parametrize("book", [page], indirect=True)
    return lambda test: pytest.mark.soak(with_book(test))


def test_every_runbook_that_an_alert_links_to_has_a_test_on_hosts():
    assert linked_pages() - NEEDS_POSTGRES == COVERED


@pytest.mark.parametrize("page", sorted(linked_pages()))
def test_linked_runbook_selects_the_cluster_and_has_no_local_paths_in_host_commands(page):
    assert f"`{SELECT_CLUSTER}`" in (PAGES / f"{page}.md").read_text()
    for block in host_blocks(page):
        assert not [each for each in (".kessai/", "127.0.0.1", "renewed") if each in block]


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    etcd.admin_tool("etcdutl").find()
    with RunbookLab(tmp_path_factory.mktemp("runbooks")) as lab:
        small_disk = "mkdir -p /var/lib/kessai/b3 && mount -t tmpfs -o size=300m b3 $_"
        lab.on("osaka-3", small_disk)
        recipient = lab.run("kessai", "backup", "keygen", "service-key.txt").stdout.strip()
        lab.topology_file.write_text(topology_text(recipient))
        lab.shell(
            "./kessai certificates create; ./kessai certificates issue backup/all; ./kessai bundle"
        )
        lab.playbook("install.yml")
        lab.shell(f"./kessai up; {PAY}")
        yield lab


@pytest.fixture
def lab(installed):
    """The shared cluster, healthy and with site a active."""
    status = json.loads(installed.kessai("status", "--json", check=False).stdout)
    if status["alarms"]:
        installed.kessai("up")
        status = installed.json("status", "--wait", "5m")
    if status["active_site"] != "a":
        installed.kessai("site", "switch", "--to", "a")
        installed.await_healthy()
    return installed


@pytest.fixture
def book(request, lab):
    runbook = HostRunbook(request.param, lab)
    yield runbook
    assert not runbook.pending, "the test did not run these blocks"


def node_values(status, key):
    """The values of one status field, for every node; None for a node that is unreachable."""
    return [node and node[key] for node in status["nodes"].values()]


@pytest.mark.soak
def test_status_metric_and_version_option_report_the_package_version(lab):
    version = lab.on("tokyo-3", "dpkg-query --show --showformat='${Version}' kessai").stdout
    assert "+py" in version
    assert node_values(lab.json("status"), "build") == [version] * 6
    assert lab.on("tokyo-3", "kessai --version").stdout == f"kessai {version}\n"
    own = "certificates/watcher"
    tls = f"--cacert {own}/cluster-ca.pem --cert {own}/certificate.pem"
    metrics = lab.shell(f"curl --fail --silent --noproxy '*' {tls} https://tokyo-3:7301/metrics")
    assert f'kessai_build_info{{version="{version}"}} 1' in metrics


@pytest.mark.soak
def test_commands_without_a_topology_start_no_local_cluster_on_a_host(lab):
    for command in ("status", "up"):
        done = lab.on("tokyo-3", f"kessai {command}", check=False)
        assert (done.returncode, "KESSAI_TOPOLOGY" in done.stderr) == (2, True)


@pytest.mark.soak
def test_status_blames_the_operators_foreign_certificates_instead_of_the_cluster(lab):
    lab.shell("mkdir second; cp staging.toml second")
    lab.kessai("certificates", "create", "-t", "second/staging.toml")
    done = lab.kessai("status", "-t", "second/staging.toml", check=False)
    (line,) = (done.stdout + done.stderr).splitlines()
    assert "not from the cluster's CA" in line


@covers("disk-full")
def test_disk_runbook_clears_the_alarm_of_an_almost_full_disk(book, lab):
    lab.on(
        "osaka-3",
        "cd /var/lib/kessai/b3 && mkdir aside-1 && "
        "fallocate -l $(($(df --output=avail -B1 . | tail -1) - 12000000)) aside-1/settlement.db",
    )
    assert "the disk of b3 is almost full" in "".join(lab.await_alarm("disk-low")["alarms"])
    book.run(1)
    lab.await_alarm("ballast-missing")
    book.run(2)
    assert "/var/lib/kessai/b3/aside-1" in book.run(3)
    book.run(4)
    lab.await_alarm("ballast-missing", active=False)
    lab.await_alarm("disk-low", active=False)
    assert "aside-1/settlement.db" in lab.shell("tar -tf b3-aside-1.tar.gz")


@covers("wrong-place")
def test_duplicate_node_raises_an_alarm_until_the_runbook_stops_it(book, lab):
    lab.shell("ssh root@tokyo-3 tar -cC /etc/kessai a2 | ssh root@nagoya-1 tar -xC /etc/kessai")
    settings = json.loads(lab.on("nagoya-1", "cat /etc/kessai/a2/settings.json").stdout)
    moved = json.dumps(settings | {"listen": lab.addresses["nagoya-1"]})
    lab.on("nagoya-1", f"echo '{moved}' >/etc/kessai/a2/settings.json")
    lab.on("nagoya-1", "systemctl enable --now kessai-node@a2")
    assert "duplicate node name a2" in "".join(lab.await_alarm("node-rejected")["alarms"])
    until(lambda: "peer-rejected" in book.inline("kessai events"))
    book.run(1)
    stop = "ssh HOST sudo systemctl disable --now kessai-node@a2"
    assert f"`{stop}`" in book.text
    lab.shell(stop.replace("HOST", "admin@nagoya-1"))
    lab.on("nagoya-1", "rm -r /etc/kessai/a2")
    lab.await_alarm("node-rejected", active=False)


@covers("node-lost")
def test_node_runbook_returns_a_stopped_node_to_the_in_sync_set(book, lab):
    lab.halt("a2")
    lab.await_status(lambda status: len(status["in_sync"]) == 2)
    assert "a2 is unreachable" in book.run(1)
    book.run(2)
    lab.await_healthy()


@covers("two-nodes-lost")
def test_quorum_runbook_resumes_payments(book, lab):
    lab.halt("a1", "a2", "a3")
    lab.await_alarm("unavailable")
    book.run(1)
    lab.shell(PAY)


@covers("coordinator-lost")
def test_coordinator_runbook_restarts_the_coordinator(book, lab):
    lab.halt("cw")
    lab.await_alarm("coordinator-down")
    book.run(1)
    lab.await_healthy()


@covers("pause-failover")
def test_pause_runbook_pauses_and_resumes_failover(book, lab):
    assert ", failover paused" in book.run(1)
    assert lab.json("status")["pause"] is None


@covers("overload")
def test_overload_runbook_moves_the_leadership(book, lab):
    before = lab.json("status")["leader"]
    book.inline("kessai handover")
    assert "handover-requested" in book.inline("kessai events")
    assert lab.json("status", "--wait", "5m")["leader"] != before


@covers("slow-node")
def test_slow_node_runbook_reads_the_status_and_events(book):
    assert "leads epoch" in book.inline("kessai status")
    assert "serving" in book.inline("kessai events")


@covers("network-fault")
def test_network_runbook_reads_the_status_and_events(book):
    assert "leads epoch" in book.inline("kessai status")
    assert "serving" in book.inline("kessai events")


@covers("long-absence")
def test_absence_runbook_reads_the_events_and_audits_a_node_that_has_caught_up(book, lab):
    lab.halt("a2")
    lab.shell(f"{PAY}; ./kessai up")
    lab.await_healthy()
    assert "set-change" in book.inline("kessai events")
    assert "all 6 agree" in book.inline("kessai audit")


@covers("acquirer-down")
def test_acquirer_runbook_reads_the_status_and_events(book):
    assert "leads epoch" in book.inline("kessai status")
    assert "serving" in book.inline("kessai events")


@covers("clock-wrong")
def test_clock_runbook_moves_the_leadership(book):
    assert "clock of" not in book.inline("kessai status")
    assert " -> " in book.inline("kessai handover")


@covers("disk-sizing")
def test_sizing_runbook_shows_the_used_reference_numbers_and_the_log(book):
    assert '"index_used"' in book.inline("kessai status --json")
    assert "a1" in book.inline("kessai logs a1").split("\n", 2)[2]


@covers("disk-lost")
def test_damaged_disk_runbook_replaces_one_disk_and_repairs_checksums_on_another(book, lab):
    lab.halt("a2")
    lab.on("tokyo-3", "yes damaged | head -c 8000 >/var/lib/kessai/a2/disk/settlement.db")
    book.inline("kessai up", status=1)
    lab.await_alarm("node-halted")
    book.run(1)
    lab.await_healthy()
    assert "all 6 agree" in book.run(2)
    lab.on("tokyo-3", "test -e /var/lib/kessai/a2/aside-1/settlement.db")

    disk_id = lab.json("status")["nodes"]["a1"]["disk_id"]
    lab.halt("a1")
    book.run(3)
    assert lab.json("status", "--wait", "5m")["nodes"]["a1"]["disk_id"] == disk_id
    lab.on("tokyo-3", "test -e /var/lib/kessai/a1/aside-1/settlement.db")


@covers("standby-site-lost")
def test_standby_runbook_restarts_the_site(book, lab):
    lab.halt(*SITE_B)
    lab.await_alarm("standby-down")
    assert "all 6 agree" in book.run(1)


@covers("link-lost")
def test_link_runbook_brings_an_unplugged_standby_back_in_sync(book, lab):
    lab.set_link("osaka-3", "down")
    try:
        lab.await_alarm("standby-out-of-sync")
    finally:
        lab.set_link("osaka-3", "up")
    lab.await_success("osaka-3", "true")
    book.run(1)
    lab.await_healthy()
    assert "all 6 agree" in book.run(2)


@covers("active-site-lost")
def test_failover_runbook_activates_the_standby_site(book, lab):
    lab.halt(*SITE_A)
    lab.await_alarm("failover-proposed")
    book.run(3)
    book.run(1)
    assert lab.json("status", "--wait", "5m")["active_site"] == "b"
    assert "all 6 agree" in book.run(2)


@covers("rolling-restart")
def test_rolling_restart_runbook_applies_pending_settings(book, lab):
    lab.topology_file.write_text(lab.topology_file.read_text() + "[limits]\nqueue_delay_ms = 900\n")
    lab.kessai("bundle")
    lab.playbook("install.yml")
    pending = [["limits.queue_delay_ms"]] * 6
    lab.await_status(lambda status: node_values(status, "pending_settings") == pending)
    assert book.inline("kessai status").count("limits.queue_delay_ms") == 6
    for block in (1, 2, 3):
        book.run(block)
    assert node_values(lab.json("status", "--wait", "5m"), "pending_settings") == [[]] * 6
    assert "log format" in book.run(4)


@covers("etcd-away")
def test_etcd_runbook_restarts_all_members(book, lab):
    lab.halt("e1", "e2", "e3")
    lab.await_alarm("etcd-unavailable")
    book.run(1)
    book.run(2)
    lab.await_healthy()


@covers("etcd-full")
def test_etcd_quota_runbook_compacts_and_defragments(book, lab):
    assert "/kessai/staging/configuration" in book.run(1)
    assert "compacted revision" in book.run(2)
    assert book.run(3).count("Finished defragmenting") == 3
    lab.await_healthy()
    book.run(4)


@covers("etcd-member-lost")
def test_etcd_member_runbook_restarts_and_then_replaces_a_member(book, lab):
    lab.halt("e2")
    lab.await_alarm("etcd-member-down")
    book.run(1)
    lab.await_healthy()
    assert book.run(2).count("is healthy") == 3
    lab.on("osaka-3", "test -d /var/lib/kessai/e2/aside-1")
    lab.halt("e2")
    lab.on("osaka-3", "rm -r /var/lib/kessai/e2/member")
    assert "e2 has lost its data" in book.run(1, status=1)
    assert "Error: e2 did not start" in lab.kessai("restart", "e2", check=False).stderr
    assert book.run(2).count("is healthy") == 3


@covers("reconfigure")
def test_interrupted_reconfiguration_and_outdated_topology_raise_alarms(book, lab):
    edit = host_blocks("reconfigure")[0].splitlines()[1]
    lab.shell(f"cp staging.toml old.toml; {edit}")
    command = lab.command("kessai", "reconfigure", "-t", "staging.toml", "--to", "new.toml", "-y")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as running:
        assert any(line.startswith(b"[1/") for line in running.stdout)
        running.send_signal(signal.SIGINT)
        running.communicate()
    lab.await_alarm("reconfiguration-unfinished")
    book.run(1)
    for code in ("reconfiguration-unfinished", "topology-mismatch"):
        lab.await_alarm(code, active=False)
    outdated = lab.await_alarm("topology-mismatch", "-t", "old.toml")
    assert 'a3.terminals` is "tokyo-3:7109"' in outdated["alarms"][0]
    assert node_values(lab.json("status"), "pending_settings") == [[]] * 6


@covers("etcd-restored")
def test_etcd_restore_runbook_keeps_the_current_configuration(book, lab):
    book.run(1)
    lab.shell(f"./kessai site switch --to b; {PAY}")
    lab.await_healthy()
    for block in (2, 3, 4):
        book.run(block)
    status = lab.await_status(lambda status: (status["epoch"] or 0) > 1_000_000_000)
    assert status["active_site"] == "b"
    assert "all 6 agree" in book.run(5)


@covers("promotion-with-loss")
def test_forced_failover_runbook_promotes_the_standby_and_rejoins_the_old_site(book, lab):
    lab.halt("b1", "b2", "b3")
    lab.await_alarm("standby-out-of-sync")
    lab.shell(PAY)
    lab.halt(*SITE_A)
    lab.on("osaka-3", "systemctl start kessai-node@b1 kessai-node@b2 kessai-node@b3")
    lab.await_status(lambda status: all(node_values(status, "node")[3:]))
    book.inline("kessai site resume", typed="a\n")
    book.run(1, typed="b\na\n")
    assert "NOT PROVEN" in book.run(2, status=1)
    book.run(3)
    assert lab.json("status", "--wait", "5m")["active_site"] == "b"
    assert "all 6 agree" in book.run(4)


@covers("backup")
def test_backup_runbook_backs_up_verifies_and_restores_a_payment(book, lab):
    lab.await_status(lambda status: all(node_values(status, "backup_complete_ms")))
    assert "snapshot" in book.inline("kessai logs backup")
    key = lab.json("pay", "--deadline", "120")["key"]
    book.run(1)
    book.run(2)
    assert "all 6 agree" in book.run(3, typed="staging\n")
    lab.kessai("inquire", key)


@covers("certificates")
def test_certificate_runbook_renews_certificates_and_replaces_the_cluster_ca(book, lab):
    expiry_ms = max(node_values(lab.json("status"), "certificate_expires_ms"))
    book.run(1)
    lab.await_status(
        lambda status: all(
            (each or 0) > expiry_ms for each in node_values(status, "certificate_expires_ms")
        )
    )
    before = node_values(lab.json("status"), "cluster_cas")[0]
    book.run(2)
    own = lab.folder / "certificates/cluster-ca.pem"
    after = trust.fingerprints({own.relative_to(lab.folder.parent): own.read_bytes()})[own.name]
    assert after != before
    lab.await_status(lambda status: node_values(status, "cluster_cas") == [after] * 6)
    lab.await_healthy()
    lab.shell(PAY)
