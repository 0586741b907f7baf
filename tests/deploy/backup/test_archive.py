"""The archiver and the archive's readers, with an in-memory ledger behind the real RPCs."""

import json
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from deploy.backup import BackupError, archiver, scratch
from deploy.backup.archive import FORMAT, Archive, ArchiveObject
from deploy.backup.archive_reader import ArchiveReader
from deploy.backup.layout import LABEL
from deploy.topology import TopologyError, load
from deploy.topology.toml_file import topology_toml
from node.engine import StorageDown
from node.ledger.commands import Service, Type
from node.ledger.horizon import add_days
from node.ledger.retention import OPEN
from node.ledger.tables import Table, business_date_of
from tests.compatibility.command_line import kessai
from tests.deploy.backup import archiving
from tests.node.ledger.harness import DATE, approved
from tests.node.ledger.retained_days import DAY_MS, plan_for, retained_days
from tests.node.ledger.test_retention import Ageing
from tests.waiting import until

FIXTURES = Path(__file__).with_name("fixtures")
CREDIT = Service.CREDIT


cluster = archiving.cluster


def archived_records(harness):
    reader = ArchiveReader(Archive(harness.repository))
    lines = (
        json.loads(line)
        for date in reader.dates()
        for line in reader.export(date, harness.decryptor, harness.root)
    )
    return [line for line in lines if line["kind"] == "record"]


@pytest.mark.soak(ci=True)
def test_planning_in_small_parts_archives_each_record_once(cluster, harness, monkeypatch):
    monkeypatch.setattr(archiver, "PART_ROWS", 7)
    for cluster.now_ms, batch in retained_days(3, 150):
        cluster.apply(*(each for each in batch if each.type != Type.ARCHIVE))
    before = cluster.records()
    cluster.now_ms += 70 * DAY_MS
    cluster.archiver().run_once()
    found = archived_records(harness)
    assert len(found) == cluster.horizon.removed > 30
    assert len(found) + len(cluster.keys()) == len(before)
    for each in found:
        each.pop("follow_ups", None)
    assert {each["key"]: each for each in found} | cluster.records() == before
    kept = json.loads(cluster.read("list", "--json").stdout)["kept"]
    assert plan_for(cluster.storage, cluster.horizon, cluster.now_ms) == ([], kept)


@pytest.mark.soak(ci=True)
def test_a_first_pass_takes_a_few_dates_at_a_time_and_later_ones_take_one(cluster, harness):
    approved(*cluster.apply(cluster.command(CREDIT, Type.SALE, date=20000101, terminal="WRONG")))
    cluster.trade(60)
    service = cluster.archiver()
    service.run_once()
    deleted = [int(each.split("stored, ")[1].split()[0]) for each in harness.events]
    assert sum(deleted) == 25 * 3
    assert max(deleted) <= 8 * 3
    harness.events.clear()
    service.run_once()
    cluster.trade()
    service.run_once()
    assert (len(harness.events), cluster.horizon.date) == (1, add_days(DATE, 26))
    metric = service.metrics.registry.get_sample_value
    assert metric("kessai_retention_deleted_records_total") == 26 * 3
    assert metric("kessai_retention_kept_records", {"reason": OPEN}) == 1


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("date", ["00000000", "20250231", "20259999"])
def test_a_tombstone_whose_date_does_not_exist_is_archived_like_any_other(cluster, date):
    key = f"T1.{date}.000001.0200"
    approved(cluster.do(CREDIT, Type.REVERSAL, of=key))
    cluster.age()
    cluster.archiver().run_once()
    assert not cluster.keys()
    assert cluster.read("find", key).exit_code == 0
    cluster.stored()[0].unlink()
    cluster.archiver(accepted=1).run_once()
    assert cluster.read("find", key).exit_code == 2


def fail(*arguments):
    raise BackupError("no space left")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("fault", ["full", "drops", "garbles", "scratch", "format", "owner"])
def test_without_a_verified_archive_nothing_is_deleted(cluster, harness, monkeypatch, fault):
    cluster.age()
    target = harness.repository.target
    put = target.put
    faults = {"full": fail, "drops": lambda *_: None, "garbles": lambda n, c: put(n, c[:-1])}
    with monkeypatch.context() as patch:
        if faulty := faults.get(fault):
            patch.setattr(target, "put", lambda n, c: (faulty if ".age" in n else put)(n, c))
        elif fault == "scratch":
            patch.setattr(scratch, "_RESERVE_BYTES", 2**60)
        elif fault == "format":
            patch.setattr(cluster, "log_format", 7)
        else:
            patch.setattr(target, "get", lambda name: b'{"format": 1, "cluster": "other"}')
        with pytest.raises(BackupError):
            cluster.archiver().run_once()
    assert (cluster.horizon.date, len(cluster.keys()), cluster.stored()) == (0, 3, [])
    assert cluster.archiver().run_once().removed == 3


@pytest.mark.parametrize("skew_days", [-365, 365])
def test_clocks_that_disagree_stop_retention(cluster, monkeypatch, skew_days):
    cluster.age()
    monkeypatch.setattr(archiver, "wall_ms", lambda: cluster.now_ms + skew_days * DAY_MS)
    with pytest.raises(BackupError, match="this machine's clock"):
        cluster.archiver().run_once()
    assert not cluster.horizon.seen


def test_deletion_yields_to_a_busy_cluster_but_never_stops():
    pace = archiver.DeletionPace(1000)
    assert pace.weigh(100, 0.05) == pace.weigh(100, 0.02) == 100
    assert pace.weigh(1, 0.001) == 1
    assert pace.weigh(100, 0.03) == pytest.approx(200)
    assert pace.weigh(100, 60) == 500


def test_a_deletion_is_repeated_after_a_failover(cluster):
    cluster.age()
    failures = [StorageDown("no leader")] * 2

    def fail_twice():
        if failures:
            raise failures.pop()

    cluster.on_deletion = fail_twice
    assert cluster.archiver().run_once().removed == 3
    assert (failures, len(cluster.stored())) == ([], 1)


def test_a_record_that_changes_after_it_was_archived_is_read_in_its_newest_version(
    cluster, harness
):
    (sale,) = cluster.age()
    refunds = [cluster.command(CREDIT, Type.REFUND, 200, of=sale)]
    late = refunds[0].key
    cluster.on_deletion = lambda: refunds and cluster.apply(refunds.pop())
    assert cluster.archiver().run_once().removed == 0
    cluster.close()
    cluster.wait(36)
    cluster.archiver().run_once()
    assert not cluster.keys()
    assert len(archived_records(harness)) == 5
    found = json.loads(cluster.read("find", sale, "--json").stdout)
    assert found["record"]["refunded_minor"] == 500
    assert [each["amount_minor"] for each in found["follow_ups"]] == [300, 200]
    assert late in cluster.read("find", sale).stdout
    assert harness.command("verify")[1]["archived"] == 5


@pytest.mark.soak(ci=True)
def test_two_services_archive_together_and_stop_when_cancelled(cluster, harness):
    cluster.age(10)
    services, start = [cluster.archiver(), cluster.archiver()], threading.Barrier(2)
    with ThreadPoolExecutor(2) as pool:
        runs = [pool.submit(each.run, lambda: start.wait() >= 0) for each in services]
        try:
            until(lambda: all(each._finished for each in services), "both have finished a pass")
        finally:
            for each in services:
                each.cancel()
    assert [each.result() for each in runs] == [None, None]
    assert (cluster.keys(), len(archived_records(harness))) == (set(), 30)


def lose_everything(file):
    shutil.rmtree(file.parents[2])


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "damage",
    [
        Path.unlink,
        lambda file: shutil.rmtree(file.parent),
        lambda file: file.write_bytes(file.read_bytes()[:-1]),
        lambda file: file.rename(file.parents[1] / str(add_days(DATE, 1)) / file.name),
        lambda file: (file.parents[2] / "catalogue.json").unlink(),
        lambda file: (file.parents[2] / "catalogue.json").write_text("{}"),
        lose_everything,
    ],
)
def test_readers_report_damage_instead_of_an_answer(cluster, harness, damage):
    sale, _ = cluster.age(2)
    cluster.archiver().run_once()
    assert harness.command("verify")[0] == 0
    damage(cluster.stored()[0])
    assert cluster.read("find", sale).exit_code == 2
    exported = cluster.read("export", str(DATE))
    assert (exported.exit_code, exported.stdout) == (1, "")
    assert harness.command("verify")[0] == 1


def test_readers_tell_an_absent_key_from_one_that_they_cannot_look_up(cluster, harness):
    (sale,) = cluster.age()
    cluster.archiver().run_once()
    assert cluster.read("find", f"T9.{DATE}.000001.0200").exit_code == 1
    assert cluster.read("find", f"T1.{cluster.today}.000001.0200").exit_code == 2
    assert cluster.read("find", "T1").exit_code == 2
    for date in (add_days(DATE, -1), cluster.today):
        assert cluster.read("export", str(date)).exit_code == 1
    harness.key = FIXTURES / "test-key.txt"
    wrong_key = cluster.read("find", sale)
    assert (wrong_key.exit_code, "decrypts" in wrong_key.stderr) == (2, True)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("lose", "lost", "intact"), [(Path.unlink, 3, 0), (lose_everything, 6, 1)])
def test_lost_objects_stop_retention_until_the_loss_is_accepted(
    cluster, harness, lose, lost, intact
):
    sales = cluster.trade(38)
    cluster.now_ms -= DAY_MS
    cluster.archiver().run_once()
    lose(cluster.stored()[0])
    cluster.now_ms += DAY_MS
    assert cluster.read("list").exit_code == 1
    with pytest.raises(BackupError, match=f"lacks {lost} records"):
        cluster.archiver(accepted=lost - 1).run_once()
    assert cluster.horizon.removed == 6
    assert cluster.archiver(accepted=lost).run_once().removed == 9
    cluster.archiver().run_once()
    assert [cluster.read("find", key).exit_code for key in sales[:3]] == [2, 2 * intact, 0]
    status, result = harness.command("verify")
    assert (status, result["archive_lacks"]) == (0, lost)


def test_an_archive_that_lacks_what_another_service_deleted_denies_no_payment(cluster, harness):
    cluster.log_format = 8  # a policy allows no other target
    cluster.archiver().run_once(is_service=True)
    cluster.trade()
    elsewhere = approved(cluster.do(CREDIT, Type.SALE, terminal="T2", date=DATE)).key
    approved(cluster.do(0, Type.CLOSE, terminal="T2"))
    cluster.wait(37)
    read_range = cluster.read_range

    async def delete_before_the_copy(table, *arguments):
        if table is Table.RECORD and not cluster.horizon.removed:
            cluster.order(groups=(cluster.group(elsewhere),))
        return await read_range(table, *arguments)

    cluster.read_range = delete_before_the_copy
    Archive(harness.repository).register((), cluster.horizon)
    cluster.archiver().run_once()
    assert not cluster.keys()
    assert cluster.read("find", elsewhere).exit_code == 2
    assert cluster.read("export", str(DATE)).exit_code == 1
    assert cluster.read("list").exit_code == 1
    cluster.archiver(accepted=1).run_once()
    assert cluster.read("export", str(DATE), "--partial").exit_code == 0


@pytest.mark.parametrize("is_copied", [True, False])
def test_retention_continues_in_a_new_target_that_holds_no_backup(cluster, harness, is_copied):
    cluster.age()
    cluster.archiver().run_once()
    (harness.folder / LABEL).unlink()
    if not is_copied:
        lose_everything(cluster.stored()[0])
        with pytest.raises(BackupError, match="lacks 3 records"):
            cluster.archiver().run_once()
        assert not list(harness.folder.iterdir()), "it may be a mount point without its disk"
    cluster.trade()
    cluster.wait(36)
    assert cluster.archiver(accepted=0 if is_copied else 3).run_once().removed == 6


def test_another_ledger_of_the_same_name_may_use_the_archive_only_if_it_was_restored(
    cluster, harness
):
    cluster.age()
    cluster.archiver().run_once()
    cluster.storage, cluster.cluster_id = Ageing().storage, "c2"
    with pytest.raises(BackupError, match="was not restored"):
        cluster.archiver().run_once()
    harness.repository.record_restore("c2", 9)
    cluster.archiver().run_once()


@pytest.mark.soak(ci=True)
def test_verify_compares_the_archive_with_what_the_backed_up_ledger_has_deleted(cluster, harness):
    cluster.age()
    cluster.archiver().run_once()
    for _, payload in cluster.log:
        for replica in harness.replicas.values():
            replica.commit(payload)
    harness.service(keep_s=0.001).run_once()
    status, result = harness.command("verify")
    assert (status, result["records"], result["archived"]) == (0, 0, 3)
    assert harness.restored_digest() == harness.a1.digest()
    lose_everything(cluster.stored()[0])
    assert harness.command("verify")[0] == 1
    assert harness.command("verify", "--no-archive")[0] == 0
    harness.url = shutil.copytree(harness.folder, harness.root / "rescue")
    status, result = harness.command("verify")
    assert (status, result["archive_elsewhere"]) == (0, str(harness.folder))


@pytest.mark.parametrize("number", range(1, FORMAT + 1))
def test_an_archive_of_each_format_is_read(tmp_path, number):
    shared = FIXTURES / f"archive-format-{number}", "-i", FIXTURES / "test-key.txt"
    assert kessai("backup", "archive", "find", *shared, f"T9.{DATE}.000001.0200").exit_code == 1
    found = kessai("backup", "archive", "find", *shared, f"T1.{DATE}.000001.0200", "--json")
    assert json.loads(found.stdout)["follow_ups"][0]["amount_minor"] == 300
    exported = kessai("backup", "archive", "export", *shared, str(DATE), "--scratch", tmp_path)
    lines = list(map(json.loads, exported.stdout.splitlines()))
    assert [each["kind"] for each in lines] == ["meta", *["record"] * 3, "closing", "end"]
    assert (business_date_of(lines[1]["key"]), lines[-1]["lines"]) == (DATE, 5)


def test_only_an_objects_own_name_parses_to_it():
    rng, stored = random.Random(1), ArchiveObject(DATE, 1, 20, "0" * 8, "f" * 16)
    name = Path(stored.path).name
    assert ArchiveObject.parse(DATE, name) == stored
    for _ in range(500):
        at = rng.randrange(len(name))
        changed = name[:at] + rng.choice(["", "0", "-", "\n", "９", "00"]) + name[at + 1 :]
        found = ArchiveObject.parse(DATE, changed)
        assert found is None or Path(found.path).name == changed


def test_the_alarm_is_raised_until_retention_runs_and_when_it_falls_behind(cluster):
    def is_raised():
        return "retention-stalled" in cluster.alarms()

    cluster.age()
    assert is_raised()
    cluster.archiver().run_once()
    for keeps_noting in (False, True):
        raised = [is_raised()]
        for _ in range(2):
            cluster.now_ms += DAY_MS
            if keeps_noting:
                cluster.order(days=35)
            raised.append(is_raised())
        assert raised == [False, False, True]
        cluster.archiver().run_once()


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ("days = 35", ""),
        ("days = 34", "at least 35"),
        ("days = 35\ntest_calendar = [20260101, 0, 1000]", "test_retention"),
        ("days = 1\ntest_calendar = [20260101, 0, 1000]\n[limits]\ntest_retention = true", ""),
        ("days = 1\ntest_calendar = [20260101, 0, 0]\n[limits]\ntest_retention = true", "YYYY"),
    ],
)
def test_the_retention_table_is_checked_and_reaches_the_hosts(tmp_path, table, problem):
    file = tmp_path / "topology.toml"
    original = Path(__file__).parents[3] / "deploy/topologies/one-site-3node.toml"
    file.write_text(f"{original.read_text()}\n[retention]\n{table}\n")
    if problem:
        with pytest.raises(TopologyError, match=problem):
            load(file)
    else:
        topology = load(file)
        file.write_bytes(topology_toml(topology))
        assert load(file).retention == topology.retention is not None
