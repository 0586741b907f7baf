"""A restore can be previewed, lists what it leaves out, and keeps the replaced revocations."""

import json
import shutil
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordinator.runtime.clocks import wall_ms
from coordinator.tls.revocations import read_revocations, save_revocations
from deploy.backup import install
from deploy.backup.restore import format_time
from deploy.topology.toml_file import topology_toml
from node.audit import unapplied_command_lines
from node.ledger.commands import encode_batch
from node.ledger.retention import Order, order_command
from node.replication.log import Entry
from tests.compatibility.command_line import kessai
from tests.deploy.local.test_line_record import REAL
from tests.node.ledger.retained_days import DAY_MS
from tests.node.storage.parts import acquired_sale, sale

ROOT = Path(__file__).parents[3]
NOW = datetime.now(UTC)


@pytest.fixture(autouse=True)
def first_backup(harness, monkeypatch):
    monkeypatch.setattr("deploy.backup.source._STATUS_TIMEOUT_S", 120)
    harness.pay()
    harness.service().run_once()


@pytest.fixture
def local(harness, monkeypatch):
    """A stopped local cluster, which a restore does not start."""
    monkeypatch.setattr("deploy.cli.options.CLUSTERS", harness.root / "clusters")
    monkeypatch.setattr("deploy.cli.backup_restore.record_action", lambda *arguments: None)
    monkeypatch.setattr(install, "_start", lambda *arguments: None)
    data = harness.root / "clusters/one-site/data"
    for node in ("a1", "a2"):
        (data / node).mkdir(parents=True)

    def restore(*arguments, source=harness.url, typed=None):
        options = ("-i", harness.key, "--scratch", harness.root, "--json", "-t", "one-site-3node")
        result = kessai("backup", "restore", source, *options, *arguments, typed=typed)
        return result.exit_code, json.loads(result.stdout)

    return SimpleNamespace(data=data, restore=restore)


def listed(result):
    lines = Path(result["left_out"]["path"]).read_text().splitlines()
    return [(each["kind"], each["key"]) for each in map(json.loads, lines)]


def contents(folder):
    return {each: each.read_bytes() for each in folder.rglob("*") if each.is_file()}


def test_restore_preview_lists_the_same_omitted_payments_and_changes_nothing(harness):
    """`restore --dry-run` lists the payments a real restore would lose, and changes no backup."""
    at_ms = wall_ms() + 60_000
    for offset_ms in range(3):
        harness.pay(at_ms=at_ms + offset_ms)
    harness.ship()
    before, until = contents(harness.folder), ("--until", format_time(at_ms))
    status, preview = harness.command("restore", *until, "--dry-run")
    assert (status, preview["records"], preview["unlisted"]) == (0, 2, [])
    assert listed(preview) == [("record", sale(3).key), ("record", sale(4).key)]
    assert preview["left_out"]["amounts_minor"] == {
        "JPY": sale(3).amount_minor + sale(4).amount_minor
    }
    assert contents(harness.folder) == before
    assert list(harness.out.iterdir()) == [Path(preview["left_out"]["path"])]
    assert listed(harness.command("restore", *until)[1]) == listed(preview)


def test_complete_restore_writes_no_list_of_omitted_payments(harness):
    result = harness.command("restore")[1]
    assert (result["left_out"]["count"], result["left_out"]["path"]) == (0, None)
    assert not list(harness.out.glob("*.jsonl"))


def test_restore_lists_the_payments_of_later_backup_timelines_as_omitted(harness):
    """Restoring an earlier log history lists the payments of later ones as left out."""
    harness.a1.facts["given_up"] = harness.a2.facts["given_up"] = ["b1/d"]
    harness.pay()
    harness.service().run_once()
    assert listed(harness.command("restore", "--timeline", "1")[1]) == [("record", sale(2).key)]


def test_restore_lists_a_later_pending_payment_as_possibly_omitted(harness):
    harness.a1.facts["given_up"] = harness.a2.facts["given_up"] = ["b1/d"]
    payment, (pending, _) = acquired_sale(9)
    for replica in harness.replicas.values():
        replica.commit(pending.payload)
    harness.service().run_once()
    assert listed(harness.command("restore", "--timeline", "1")[1]) == [("possible", payment.key)]


def test_restore_lists_a_pending_payment_whose_result_follows_a_log_gap(harness):
    payment, (pending, result) = acquired_sale(9)
    for payload in (pending.payload, b"", result.payload):
        for replica in harness.replicas.values():
            replica.commit(payload)
        timeline, _ = harness.ship()
    (harness.folder / harness.repository.segments(timeline)[1].path).unlink()
    assert listed(harness.command("restore", "--skip-damaged")[1]) == [("possible", payment.key)]


def test_restore_lists_requests_after_a_backup_log_gap_as_possibly_omitted(harness):
    """Payments logged after a missing backup segment are listed as possibly lost by a restore."""
    for _ in range(2):
        harness.pay()
        timeline, _ = harness.ship()
    lost = harness.repository.segments(timeline)[0]
    (harness.folder / lost.path).unlink()
    status, result = harness.command("restore", "--skip-damaged")
    assert (status, listed(result)) == (0, [("possible", sale(3).key)])
    assert lost.path in result["unlisted"][0]


def test_restore_with_replace_lists_payments_that_only_the_replaced_disks_have(harness, local):
    """A restore over existing data lists the payments that are on disk but not in the backup."""
    harness.pay()
    harness.pay(on=[harness.a2])
    harness.stop("a1", "a2")
    for node in ("a1", "a2"):
        shutil.copytree(harness.root / node, local.data / node, dirs_exist_ok=True)
    status, result = local.restore("--dry-run")
    assert (status, "--replace" in result["refusal"]) == (1, True)
    status, result = local.restore("--replace", "--dry-run")
    assert (status, listed(result)) == (0, [("record", sale(2).key), ("record", sale(3).key)])
    assert not list(local.data.parent.glob("data-aside-*"))
    (local.data / "a2/disk/settlement.db").write_bytes(b"rotten" * 1000)
    status, result = local.restore("--replace", "--confirm", "one-site")
    assert (status, listed(result)) == (0, [("record", sale(2).key)])
    assert "a2" in result["unlisted"][0]


def test_restore_with_replace_drops_an_approved_payment_only_with_the_clusters_name(harness, local):
    harness.pay()
    harness.stop("a1", "a2")
    shutil.copytree(harness.root / "a1", local.data / "a1", dirs_exist_ok=True)
    disk = local.data / "a1/disk/settlement.db"
    before = disk.read_bytes(), harness.repository.restores()
    for options, typed in [((), None), ((), "yes\n"), (("--confirm", "other"), "one-site\n")]:
        status, result = local.restore("--replace", *options, typed=typed)
        assert (status, "--confirm one-site" in result["error"]["message"]) == (1, True)
    assert (disk.read_bytes(), harness.repository.restores()) == before
    assert not list(local.data.parent.glob("given-up/*"))
    status, result = local.restore("--replace", typed="one-site\n")
    assert (status, listed(result)) == (0, [("record", sale(2).key)])
    assert Path(result["left_out"]["path"]).stat().st_mode & 0o077 == 0


def test_restore_with_replace_asks_if_it_cannot_read_the_replaced_disk(local):
    assert local.restore("--replace")[0] == 0
    (local.data / "a1/disk/settlement.db").write_bytes(b"rotten" * 1000)
    status, result = local.restore("--replace")
    assert (status, "--confirm" in result["error"]["message"]) == (1, True)


@pytest.mark.parametrize("source", ["backup", "snapshot file"])
def test_restore_with_replace_keeps_the_revocations_of_every_node(harness, local, source):
    """A restore over existing data merges the revoked-certificate lists of all the nodes."""
    (part,) = harness.folder.rglob("000000.gz.age")
    (harness.root / "snapshot file").write_bytes(harness.decryptor.decrypt(part.read_bytes()))
    revoked = {"terminal/M1/T1": NOW, "terminal/M1/T2": NOW}
    save_revocations(local.data / "a1/revoked.json", {"terminal/M1/T1": NOW})
    save_revocations(
        local.data / "a2/revoked.json", revoked | {"terminal/M1/T1": NOW.replace(2020)}
    )
    assert local.restore("--replace", source=harness.root / source)[1]["revocations"] == 2
    assert read_revocations(local.data / "a3/revoked.json") == revoked


def test_restore_that_was_interrupted_after_archiving_keeps_the_revocations(local):
    """A repeated restore still finds the certificate revocations in the archived node data."""
    save_revocations(local.data / "a1/revoked.json", {"terminal/M1/T1": NOW})
    local.data.rename(local.data.with_name("data-aside-1"))
    assert local.restore("--replace")[1]["revocations"] == 1


def test_restore_with_replace_aborts_only_if_no_revocation_list_is_readable(local):
    """A restore over existing data aborts if no node has a readable revoked-certificate list."""
    (local.data / "a1/revoked.json").write_text("{")
    status, result = local.restore("--replace")
    assert (status, "a1/revoked.json" in result["error"]["message"]) == (1, True)
    assert not list(local.data.parent.glob("data-aside-*"))
    assert local.restore("--replace", "--skip-damaged", "--dry-run")[0] == 0
    save_revocations(local.data / "a2/revoked.json", {"terminal/M1/T1": NOW})
    assert local.restore("--replace")[1]["revocations"] == 1


def test_rehearsal_is_refused_on_a_topology_with_a_real_acquirer(harness):
    spare = harness.root / "spare.toml"
    acquirer = '[[acquirers]]\nname = "cards"\naddress = "127.0.0.1:1"\nservices = ["credit"]\n'
    spare.write_text((ROOT / "deploy/topologies/one-site-3node.toml").read_text() + acquirer)
    status, result = harness.command("restore", "--read-only", "-t", spare)
    assert (status, "real acquirer cards" in json.dumps(result)) == (1, True)
    harness.url = harness.root / "dump"
    harness.url.touch()
    status, result = harness.command("restore", "--read-only", "-t", spare)
    assert (status, "real acquirer cards" in json.dumps(result)) == (1, True)
    assert not harness.out.exists()


def test_restore_to_an_archived_date_says_that_its_list_is_incomplete(harness):
    at_ms = wall_ms()
    payload = encode_batch(at_ms + 3 * DAY_MS, (order_command(Order(1, 99991231)),))
    for replica in harness.replicas.values():
        replica.commit(payload)
    harness.ship()
    until = ("--until", format_time(at_ms + 60_000))
    (gap,) = harness.command("restore", *until, "--dry-run")[1]["unlisted"]
    assert "archived" in gap


def test_logged_archive_command_is_not_a_possible_payment():
    payload = encode_batch(0, (order_command(Order(35)), sale(1)))
    lines = unapplied_command_lines(Entry(1, 1, payload, b""))
    assert [json.loads(line)["key"] for line in lines] == [sale(1).key]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("elsewhere", "is_backed_up", "needs_consent"),
    [((), False, False), ((), True, True), (("--allow-real-acquirers",), False, True)],
    ids=["rehearsed", "moved and backed up", "moved"],
)
def test_superseded_ledger_needs_consent_to_reach_the_acquirer(
    harness, local, monkeypatch, elsewhere, is_backed_up, needs_consent
):
    real = harness.root / "real.toml"
    real.write_bytes(topology_toml(REAL))
    (timeline,) = harness.repository.timelines()

    def is_refused(held_id):
        monkeypatch.setattr(install.LocalNodes, "former_id", lambda _: held_id)
        status, result = local.restore(
            "-t", real, "--replace", "--dry-run", "--timeline", timeline.number, "--skip-damaged"
        )
        assert bool(status) == ("--allow-real-acquirers" in str(result))
        return bool(status)

    first = harness.command("restore", "--allow-real-acquirers")[1]["cluster_id"]
    assert (is_refused(timeline.cluster_id), is_refused(first)) == (True, False)
    second = harness.command("restore", *elsewhere)[1]["cluster_id"]
    if is_backed_up:
        start = harness.repository.restores()[second]
        later = timeline._replace(number=timeline.number + 1, start_index=start, cluster_id=second)
        harness.repository.put_head(later, harness.repository.head(timeline))
    assert (is_refused(first), is_refused(second)) == (needs_consent, False)


def test_no_ledger_is_current_if_the_original_goes_on_after_a_move(harness):
    spare = harness.command("restore", "--allow-real-acquirers")[1]["cluster_id"]
    assert harness.repository.current_ledgers() == {spare}
    harness.pay()
    harness.ship()
    assert harness.repository.current_ledgers() == set()


@pytest.mark.parametrize(
    ("stored", "count"), [(b"", 1), (b"lines unchanged\n", 2), (b"lines taken after 1\n", 1)]
)
def test_each_stored_form_of_a_restore_record_is_read(harness, stored, count):
    harness.repository.target.put("restores/001073741824-spare", stored)
    current = harness.repository.current_ledgers()
    assert ("spare" in current, len(current)) == (True, count)
