"""Every runbook's commands work as written, on a real cluster in the state the page is for."""

import datetime
import json
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress

import pytest

from coordinator.configuration import Configuration
from coordinator.keyvalue import OutcomeUnknown, QuotaExceeded, Unavailable
from deploy.clusters import etcd_health
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.interface import Ability
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.state import PROJECT
from loadtest.client.request import JST
from tests.deploy.runbooks import (
    PAGES,
    Checkout,
    Runbook,
    await_healthy,
    await_state,
    command_blocks,
    resume_site,
)
from tests.deploy.small import leading
from tests.waiting import until

PAY = "./kessai pay --service credit --amount 100"
STANDBY = ["b1", "b2", "b3"]
COVERED = {}


def covers(page, *blocks, ci=False):
    """Declare a soak test of a page. The test fails unless it runs all of these blocks."""
    COVERED.setdefault(page, set()).update(blocks)
    with_book = pytest.mark.parametrize("book", [(page, blocks)], indirect=True, ids=[page])
    return lambda test: pytest.mark.soak(ci=ci)(with_book(test))


def test_every_runbook_command_block_has_a_test():
    blocks = {
        page.stem: set(range(1, len(command_blocks(page.read_text())) + 1))
        for page in PAGES.glob("*.md")
        if page.stem not in ("backup", "certificates")  # run by their own tests
    }
    blocks["cutover"].remove(4)  # needs hosts: hosts/test_cutover.py runs its commands
    assert blocks == {page: set() for page in blocks} | COVERED


def test_runbook_parser_finds_indented_and_unlabelled_command_blocks():
    page = "1. Step\n\n   ```sh\n   ls\n   ```\n\n```\n./kessai up\n```\n\n```\noutput\n```\n"
    assert command_blocks(page) == ["ls\n", "./kessai up\n"]


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    with closing(Checkout(tmp_path_factory.mktemp("runbooks"))) as made:
        text = (made.root / "deploy" / "topologies" / "renewed-3node.toml").read_text()
        for old, new in {
            # A busy machine must not cause a failover that the test did not ask for.
            'mode = "automatic"': 'mode = "manual"',
            "suspicion_ms = 200": "suspicion_ms = 1000",
            "eviction_ms = 500": "eviction_ms = 2500",
            "handover_ms = 200": "handover_ms = 900",
            # A short absence is enough to need a snapshot.
            "log_keep_entries = 20000": "entries_in_memory = 20\nlog_keep_entries = 20",
        }.items():
            assert old in text
            text = text.replace(old, new)
        (made.root / "shared.toml").write_text(text)
        yield made


@pytest.fixture
def book(request, checkout):
    runbook = Runbook(*request.param, checkout)
    yield runbook
    assert not runbook.pending, "the test did not run these blocks"


@pytest.fixture
def cluster(checkout):
    """The shared cluster: healthy, led by a1, and with at least one payment."""
    checkout.shell(f"./kessai up --topology shared.toml && {PAY}")
    made = checkout.cluster()
    if await_healthy(made).active_site != "a":
        checkout.shell("./kessai site switch --to a")
    if await_healthy(made).leader.node != "a1":
        checkout.shell("./kessai handover a1")
    await_healthy(made)
    return made


@covers("reading-status", 1)
def test_status_runbook_shows_an_in_sync_cluster(book, cluster):
    assert '"mode": "in sync"' in book.run(1)


@covers("audit", 1)
def test_audit_runbook_passes_routine_and_full_audits(book, cluster):
    assert book.run(1).count("all 6 agree") == 2


@covers("switch-lost")
def test_network_switch_runbook_checks_pass_on_a_healthy_cluster(book, cluster):
    """On a healthy cluster, the network switch runbook shows no alarm and identical replicas."""
    assert "alarm" not in book.inline("kessai status")
    assert "all 6 agree" in book.inline("kessai audit")


@covers("node-lost", 1, 2)
def test_runbook_returns_a_crashed_node_to_the_in_sync_set(book, cluster):
    cluster.kill(["a2"])
    book.await_alarm(cluster, ", and is not in sync")
    assert "a2 is unreachable" in book.run(1)
    book.run(2)
    await_healthy(cluster)
    assert "admit a2" in book.inline("kessai events")


@covers("two-nodes-lost", 1)
def test_payments_resume_after_the_write_quorum_was_lost(book, cluster):
    cluster.kill([*STANDBY, "a3"])
    book.await_alarm(cluster, "one more failure stops payments: 2 in sync")
    cluster.kill(["a2"])
    book.await_alarm(cluster, "payments unavailable: no write quorum")
    book.inline("kessai status", status=1)
    book.run(1)
    await_healthy(cluster)
    book.inline("kessai audit")


@covers("coordinator-lost", 1)
def test_runbook_restarts_a_lost_coordinator(book, cluster):
    cluster.kill(["cw"])
    book.await_alarm(cluster, "has not reported for")
    book.run(1)
    await_healthy(cluster)


@covers("planned-switch", 1, 2)
def test_runbook_switches_to_the_standby_site_and_back(book, cluster):
    book.run(1)
    assert await_healthy(cluster).active_site == "b"
    book.run(2)
    before = await_healthy(cluster).leader
    book.inline("kessai handover")
    assert await_healthy(cluster).leader.node in {"a1", "a2", "a3"} - {before.node}


@covers("active-site-lost", 1, 2, 3)
def test_runbook_fails_over_to_the_standby_site(book, cluster):
    cluster.kill(["site:a"])
    book.await_alarm(cluster, "proposed: ")
    book.run(3)
    book.await_alarm(cluster, "etcd member down: e1")
    book.run(1)
    assert await_healthy(cluster).active_site == "b"
    book.run(2)


@covers("link-lost", 1, 2)
def test_standby_site_catches_up_after_being_unreachable(book, cluster):
    cluster.kill(["site:b"])
    book.await_alarm(cluster, "degraded: standby site b is not in sync")
    assert "not in sync" in book.inline("kessai site switch --to b", status=1)
    book.run(1)
    await_healthy(cluster)
    book.run(2)


@covers("standby-site-lost", 1)
def test_runbook_restarts_a_lost_standby_site(book, cluster):
    cluster.kill(["site:b"])
    book.await_alarm(cluster, "standby site b is down")
    assert "all 6 agree" in book.run(1)


@covers("pause-failover", 1)
def test_runbook_pauses_and_resumes_automatic_failover(book, cluster):
    assert ", failover paused" in book.run(1)
    await_healthy(cluster)


@covers("long-absence")
def test_a_node_catches_up_from_a_snapshot(book, cluster, checkout):
    cluster.kill(["b2"])
    missed = leading(cluster).last_index + 1
    for _ in range(10):  # the log is pruned only after enough payments to flush the ledger
        if leading(cluster).prune_index <= missed:
            checkout.shell("./kessai load --rate 100 --duration 10 || true")
    checkout.shell("./kessai up")
    await_healthy(cluster)
    assert "snapshot" in book.inline("kessai events")
    book.inline("kessai audit")


@covers("disk-lost", 1, 2)
def test_runbook_replaces_a_damaged_disk(book, cluster):
    cluster.stop(["a2"])
    data = cluster.root / "data" / "a2"
    (data / "disk" / "settlement.db").write_bytes(b"damaged" * 1000)
    assert "a2 has halted" in book.inline("kessai up", status=1)
    book.await_alarm(cluster, "a2 has halted: storage failed: stored data is damaged")
    book.run(1)
    await_healthy(cluster)
    book.run(2)
    assert (data / "aside-1" / "settlement.db").exists()


@covers("disk-lost", 3)
def test_runbook_repairs_checksums_after_a_select_on_a_crashed_disk(book, cluster):
    replica = await_healthy(cluster).statuses["a1"].replica
    cluster.kill(["a1"])
    with closing(sqlite3.connect(cluster.root / "data/a1/disk/settlement.db")) as shell:
        shell.execute("SELECT count(*) FROM log").fetchall()
    assert "--repair-checksums" in book.inline("kessai up", status=1)
    book.run(3)
    assert await_healthy(cluster).statuses["a1"].replica == replica


@covers("disk-full", 1, 2, 3)
def test_a_node_resumes_when_its_disk_has_space(book, cluster, checkout):
    folder = Folder(cluster.root)
    settings, fault = folder.settings("b3"), folder.disk_fault("b3")
    settings.write_text(
        json.dumps(json.loads(settings.read_text()) | {"disk_fault_file": str(fault)})
    )
    checkout.shell("./kessai restart b3")
    disk = await_healthy(cluster).statuses["b3"].replica
    folder.write(fault, b'{"full": true}')
    checkout.shell(PAY)
    until(lambda: b"waiting for disk space" in cluster.read_log("b3"))
    assert "the disk is full" in book.inline("kessai logs b3")
    book.await_alarm(cluster, "the disk of b3 is full")
    book.run(1)  # test_full_disks.py runs these steps on file systems that are really full
    fault.unlink()
    book.run(2)
    book.run(3)
    assert await_healthy(cluster).statuses["b3"].replica == disk


@covers("wrong-place", 1)
def test_second_instance_of_a_running_node_is_refused(book, cluster, checkout):
    again = shlex.join([sys.executable, "-m", "node", str(Folder(cluster.root).settings("a2"))])
    assert "in use by another process" in checkout.shell(f"! {again}")
    assert await_healthy(cluster).statuses["a2"].replica in book.run(1)


@covers("clock-wrong")
def test_runbook_moves_leadership_away_from_a_node_with_clock_skew(book, cluster, checkout):
    skewed = ProcessCluster(cluster.topology, cluster.root, needs={Ability.CLOCK})
    skewed.stop(["a2"])
    skewed.start(["a2"])
    await_healthy(cluster)
    checkout.shell("./kessai handover a2")
    skewed.set_clock("a2", 3600)
    until(lambda: checkout.shell(PAY) and "s ahead of" in book.inline("kessai events"))
    book.inline("kessai handover")
    skewed.set_clock("a2", 0)  # the runbook's next step, which ends the clock-skew alarm
    assert await_healthy(cluster).leader.node != "a2"
    cluster.stop(["a2"])


@covers("rolling-restart", 1, 2, 3, 4)
def test_rolling_restart_runbook_restarts_every_process(book, cluster):
    before = {name: cluster.pid(name) for name in cluster.running()}
    for block in (1, 2, 3):
        book.run(block)
    await_healthy(cluster)
    assert all(cluster.pid(name) not in (None, pid) for name, pid in before.items())
    assert "log format" in book.run(4)


@covers("promotion-with-loss", 1, 2, 3, 4, ci=True)
def test_runbook_forces_a_failover_and_rejoins_the_old_site(book, cluster, checkout):
    cluster.kill(STANDBY)
    book.await_alarm(cluster, "degraded: standby site b is not in sync")
    checkout.shell(PAY)
    cluster.kill(["site:a"])
    cluster.start(STANDBY)
    await_state(cluster, lambda sight: sight.waiting_site == "b")
    forced = "./kessai site switch --to b --allow-data-loss --confirm b --confirm-off a"
    assert "run `kessai site resume` first" in checkout.shell(forced, status=1)
    assert cluster.view().active_site == "a"
    resume_site(checkout, cluster, "b", other="a")
    book.inline("kessai site switch --to b", status=1)
    book.run(1, typed="b\na\n")
    assert "3 of 6 compared  NOT PROVEN" in book.run(2, status=1)
    book.run(3)
    assert await_healthy(cluster).active_site == "b"
    book.run(4)


@covers("last-site", 1, 2, 3, ci=True)
def test_X7_last_site_serves_alone_and_the_returning_site_only_rejoins(book, cluster, checkout):
    """Site b misses a payment, and has been restarted, so it knows nothing of its eviction."""
    site_a, forced = ["a1", "a2", "a3"], "./kessai site switch --to b --last-site"
    assert "serves payments" in checkout.shell(forced, status=1)
    kept = json.loads(checkout.shell(f"set +x; {PAY} --json 2>/dev/null").partition("\n")[2])
    cluster.kill(["site:b"])
    await_state(cluster, lambda sight: sight.mode == "degraded")
    lost = json.loads(checkout.shell(f"set +x; {PAY} --json 2>/dev/null").partition("\n")[2])
    cluster.kill(["site:witness", "site:a"])
    cluster.start(["site:b"])
    for flags in ("", "--dry-run", "--allow-data-loss"):
        assert forced[2:] in checkout.shell(f"./kessai site switch --to b {flags}", status=1)
    assert "not confirmed that site a is off" in checkout.shell(f"{forced} --confirm b", status=1)
    book.run(1, typed="b\na\n")
    checkout.shell(PAY)

    # On hosts that the command could not reach, the members would have kept their data.
    for member in ("e1", "e3"):
        archive = max((cluster.root / "data" / member).glob("member.*"))
        archive.rename(archive.with_name("member"))
    earlier_etcd = [each.client for each in cluster.topology.etcd if each.name != "e2"]

    def return_site_a():
        cluster.start(site_a)
        sight = await_state(
            cluster, lambda sight: all(sight.statuses[name].role == "halted" for name in site_a)
        )
        assert sight.leader.site == "b"
        assert [name for name, is_healthy in sight.etcd.items() if is_healthy] == ["e2"]

    cluster.start(["e1", "ca"])
    return_site_a()
    cluster.kill(site_a)
    cluster.start(["site:witness"])
    tls = cluster.topology.credentials()
    until(lambda: all(etcd_health.healthy(each, tls) for each in earlier_etcd))
    return_site_a()
    for command in ("up", "new-disk a1"):
        assert "kessai site rejoin" in checkout.shell(f"./kessai {command}", status=1)
    checkout.shell(f"./kessai restart {cluster.view().leader.node} && {PAY}")

    book.run(2)
    listing = max((cluster.root / "given-up").glob("a-to-b-*"), key=lambda f: f.stat().st_mtime)
    assert [json.loads(line)["key"] for line in listing.read_text().splitlines()] == [lost["key"]]
    assert "all 6 agree" in book.run(3)
    checkout.shell(f"./kessai inquire {kept['key']}")
    assert "nothing to rejoin" in checkout.shell("./kessai site rejoin")


@covers("etcd-away", 1, 2)
def test_runbook_restarts_etcd_after_all_members_died(book, cluster):
    cluster.kill(["e1", "e2", "e3"])
    book.await_alarm(cluster, "etcd is unreachable, so failover is impossible now")
    book.run(1)
    book.run(2)
    await_healthy(cluster)


@covers("etcd-full", 1, 2, 3, 4)
def test_failover_works_again_after_etcd_reached_its_quota(book, cluster, checkout):
    async def fill(etcd):
        while True:
            with suppress(OutcomeUnknown, Unavailable):
                try:
                    await etcd.put("/another-application", bytes(1_000_000))
                except QuotaExceeded:
                    return

    with_etcd(cluster.topology, fill)
    book.await_alarm(cluster, "etcd is full (NOSPACE) and rejects writes")
    assert "NOSPACE" in checkout.shell("./kessai handover", status=1)
    cluster.kill(["a1"])
    until(lambda: b"etcd-full" in cluster.read_log("a2") + cluster.read_log("a3"))
    assert "etcd-full.md" in checkout.shell("./kessai up", status=1)
    assert "/another-application" in book.run(1)
    for block in (2, 3, 4):
        book.run(block)
    await_healthy(cluster)


@covers("etcd-member-lost", 1, 2)
def test_runbook_restarts_or_replaces_an_etcd_member(book, cluster, checkout):
    cluster.kill(["e2"])
    book.await_alarm(cluster, "etcd member down: e2; another failure loses quorum")
    book.run(1)
    cluster.kill(["e2"])
    shutil.rmtree(cluster.root / "data" / "e2")
    assert "Error: etcd member e2 has lost its data" in book.run(1, status=1)
    refused = checkout.shell("./kessai restart e2", status=1)
    assert "e2 has lost its data" in refused
    assert "started e2" not in refused
    book.run(2)
    await_healthy(cluster)


def test_etcd_runbook_saves_every_field_of_the_newest_configuration(tmp_path):
    expected = {
        "cluster_id": "c1",
        "active_site": "b",
        "in_sync": {"a": ["a1/01"], "b": ["b1/02", "b2/03"]},
        "copies_min": 3,
        "given_up": ["a2/04"],
        "log_format": 9,
        "reference_base": 2**30,
    }
    assert expected.keys() == set(Configuration.__struct_fields__)
    sets = expected["in_sync"]
    node = expected | {"in_sync": sets["b"], "standby_in_sync": sets["a"]}
    nodes = {
        "a1": node | {"configuration_revision": 1, "active_site": "a"},
        "a2": None,
        "b1": node | {"configuration_revision": 2},
    }
    status = {"nodes": nodes, "sites": [{"name": name} for name in sets]}
    (tmp_path / "status.json").write_text(json.dumps(status))
    script = (PAGES / "etcd-restored.md").read_text().split("<<'END'\n")[1].split("\nEND\n")[0]
    saved = subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path)
    assert json.loads(Configuration.from_json(saved).to_json()) == expected


@covers("etcd-restored", 1, 2, 3, 4, 5)
def test_etcd_is_restored_from_an_outdated_backup(book, cluster, checkout):
    """After the runbook restores an old etcd backup, the configuration is current again."""
    book.run(1)
    checkout.shell(f"./kessai site switch --to b && {PAY}")
    configuration = await_healthy(cluster).records.configuration
    for name in ("e1", "e2"):
        cluster.kill([name])
        shutil.rmtree(cluster.root / "data" / name)
    for block in (2, 3, 4):
        book.run(block)
    await_state(cluster, lambda sight: sight.leader and sight.leader.epoch > 1_000_000_000)
    assert await_healthy(cluster).records.configuration == configuration
    book.run(5)
    checkout.shell(PAY)


@covers("cutover", 1)
def test_cutover_runbook_runs_the_capacity_check_and_rehearsal(book, checkout):
    checkout.shell("./kessai down")
    book.run(1, keep_going=True)  # whether the capacity suffices depends on this machine
    assert (checkout.root / "capacity.html").exists()


@covers("cutover", 2, 3, 5)
def test_runbook_performs_a_cutover_and_rolls_it_back(book, checkout):
    """The migration runbook's commands make the new site active, then return to the old site."""
    checkout.shell("./kessai down")
    checkout.shell("test -e .kessai/rehearsed.json || ./kessai cutover rehearse --rate 20")
    book.run(2)
    try:
        example = (PROJECT / "docs" / "services.md").read_text()
        window = re.search(r'\[\[window\]\]\nid = "renewal-2".*?(?=```)', example, re.DOTALL)[0]
        now = datetime.datetime.now(JST)
        for old, new in {
            "2017-06-12T00:00:00": f"{now:%FT%T}",
            "2017-06-12T04:30:00": f"{now + datetime.timedelta(hours=4):%FT%T}",
            "2017-06-26": f"{now + datetime.timedelta(days=14):%F}",
            ", from = 01:30:00": "",
        }.items():
            window = window.replace(old, new)
        (checkout.root / "windows.toml").write_text(window)
        book.run(3)
        for step in ("follow", "compare", "dry-run", "announce", "switch", "verify", "observe"):
            assert f"{step} (" in book.inline("kessai cutover next")
        assert checkout.cluster("legacy").view().active_site == "b"
        book.run(5)
        book.inline("kessai down")
        book.inline("kessai up -t legacy")
        assert checkout.cluster("legacy").view().active_site == "a"
    finally:
        checkout.shell("./kessai down")


@covers("reconfigure", 1)
def test_runbook_moves_a_node_to_a_new_address(book, tmp_path):
    with closing(Checkout(tmp_path)) as own:  # the shared cluster must keep its topology
        own.shell("./kessai up && ./kessai status --wait 5m")
        assert "move a3 to" in Runbook("reconfigure", (), own).run(1)
        assert own.cluster().topology.terminal_endpoints["a3"].endswith(":7109")
    book.pending.clear()
