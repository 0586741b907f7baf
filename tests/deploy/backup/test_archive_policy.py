"""The ledger's retention policy, the proof that a date is complete, and wrong clocks."""

import json
import shutil
from unittest.mock import Mock

import pytest

from deploy.backup import BackupError, ObjectCold, PassSkipped, archive_check, keys
from deploy.backup.archive import Archive
from deploy.backup.archiver import Archiver
from deploy.backup.target import DirectoryTarget
from node.ledger.commands import POLICY_FORMAT, Outcome, Service, Type
from node.ledger.horizon import add_days
from node.ledger.retention_policy import Policy
from node.ledger.tables import MemoryStorage
from tests.compatibility.command_line import kessai
from tests.deploy.backup import archiving
from tests.node.ledger.harness import DATE, approved
from tests.node.ledger.retained_days import DAY_MS

CREDIT = Service.CREDIT
cluster = archiving.cluster


def serve(cluster, *arguments, **options):
    return cluster.new_archiver(*arguments, **options).run_once(is_service=True)


def go_back(harness, copy):
    shutil.rmtree(harness.folder)
    shutil.copytree(copy, harness.folder)


def test_A6_only_the_service_turns_retention_on_and_only_while_nothing_is_old(cluster, harness):
    cluster.trade(36)
    for attempt in (cluster.new_archiver(36).run_once, lambda: serve(cluster, 35)):
        with pytest.raises(PassSkipped, match="backup archive set"):
            attempt()
    assert (cluster.horizon.policy, harness.folder.exists()) == (None, False)
    assert serve(cluster, 36).policy == Policy(36, harness.url)


def test_A6_days_rise_with_the_topology_and_fall_only_as_previewed(cluster):
    cluster.trade(40)
    serve(cluster, 40)
    assert serve(cluster, 400).policy.days == 400
    assert "retention: raising the days from 40 to 400" in cluster.harness.events
    preview = json.loads(cluster.set_policy(options=("--dry-run", "--json")).stdout)
    assert cluster.set_policy(options=()).exit_code == 2
    with pytest.raises(BackupError, match="400 days"):
        serve(cluster, 35)
    assert not cluster.record_action.called
    assert "400 -> 35" in cluster.set_policy(options=("--yes",)).stdout
    assert "400 -> 35" in cluster.record_action.call_args.args[2]
    horizon = cluster.new_archiver(35).run_once()
    assert (horizon.date, horizon.removed) == (preview["horizon"], preview["records"])
    assert horizon.removed == 5 * 3


def test_A6_a_copy_becomes_the_archive_only_if_it_is_chosen_and_intact(cluster, harness):
    cluster.trade(38)
    cluster.archiver().run_once()
    copy = shutil.copytree(harness.folder, harness.root / "copy")
    min(copy.glob("archive/dates/*/*")).write_bytes(b"")
    cluster.trade()
    with pytest.raises(PassSkipped, match=harness.url):
        serve(cluster, url=copy)
    cluster.set_policy(url=copy)
    with pytest.raises(PassSkipped):
        serve(cluster)
    with pytest.raises(BackupError, match="lacks 3 records"):
        serve(cluster, url=copy)
    shutil.copytree(harness.folder / "archive/dates", copy / "archive/dates", dirs_exist_ok=True)
    link = harness.root / "link"
    link.symlink_to(copy)
    assert serve(cluster, url=link).removed == 4 * 3


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("log_format", [8, POLICY_FORMAT])
def test_the_archive_follows_its_ledger_to_another_engine_and_admits_no_other(cluster, log_format):
    cluster.log_format = log_format
    cluster.trade(35)
    serve(cluster)
    cluster.trade()
    serve(cluster)
    cluster.cluster_id = "moved"
    cluster.log_format = POLICY_FORMAT
    cluster.trade()
    assert serve(cluster).removed == 6
    assert cluster.horizon.archive.cluster_id == "c1"
    cluster.storage = MemoryStorage()
    cluster.cluster_id = "staging"
    cluster.wait(1)
    with pytest.raises(BackupError, match="was not restored"):
        cluster.archiver().run_once()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("is_service", [False, True])
def test_archiving_continues_through_an_upgrade_without_a_step(cluster, harness, is_service):
    cluster.log_format = 8
    sales = cluster.trade(40)
    serve(cluster, 40)
    for _ in range(2):
        cluster.trade()
        cluster.order(days=40)
    serve(cluster, 40)
    assert "upgrade finish" in cluster.set_policy().output
    for cluster.log_format, archive_format in ((8, 1), (POLICY_FORMAT, 2)):
        cluster.trade()
        with pytest.raises(PassSkipped):
            cluster.new_archiver(32).run_once(is_service=is_service)
        with pytest.raises(PassSkipped):
            serve(cluster, 40, url=harness.root / "other")
        cluster.new_archiver(40).run_once(is_service=is_service)
        assert Archive(harness.repository).catalogue().format == archive_format
    assert (cluster.horizon.policy.days, cluster.horizon.removed) == (40, 4 * 3)
    cluster.stored()[0].unlink()
    assert cluster.read("find", sales[0]).exit_code == 2


@pytest.mark.soak(ci=True)
def test_duplicates_do_not_hide_that_an_older_copy_of_format_1_is_adopted(cluster, harness):
    cluster.log_format = 8
    sales = cluster.trade(35)
    serve(cluster)
    cluster.trade()
    restored = MemoryStorage(cluster.storage)
    serve(cluster)
    cluster.storage = restored
    serve(cluster)
    last_night = shutil.copytree(harness.folder, harness.root / "last-night")
    cluster.trade()
    serve(cluster)
    go_back(harness, last_night)
    cluster.log_format = POLICY_FORMAT
    with pytest.raises(BackupError, match="lacks 3 records"):
        cluster.archiver().run_once()
    serve(cluster, accepted=3)
    assert [cluster.read("find", key).exit_code for key in sales[:2]] == [0, 2]


def test_A7_an_older_copy_never_denies_a_record_that_left_the_ledger_late(cluster, harness):
    late = approved(cluster.do(CREDIT, Type.SALE, terminal="T2")).key
    cluster.trade()
    approved(cluster.do(0, Type.CLOSE, terminal="T2"))
    cluster.trade(35)
    service = cluster.archiver()
    service.run_once()

    def find(key):
        with_ledger = "-t", cluster.topology_file()
        return [cluster.read("find", key, *options).exit_code for options in ((), with_ledger)]

    unused = f"T9.{DATE}.000001.0200"
    assert find(unused) == [2, 1]
    last_night = shutil.copytree(harness.folder, harness.root / "last-night")
    cluster.trade()
    service.run_once()
    assert (find(unused), find(late)) == ([1, 1], [0, 0])
    go_back(harness, last_night)
    assert find(late) == [2, 2]
    with pytest.raises(BackupError, match="lacks 5 records"):
        service.run_once()
    assert cluster.read("list").exit_code == 1


@pytest.mark.soak(ci=True)
def test_A7_the_service_finds_a_damaged_object_and_only_its_date_is_in_doubt(
    cluster, harness, monkeypatch
):
    monkeypatch.setattr(archive_check, "REREAD_DATES", 3)
    sales = cluster.trade(40)
    cluster.archiver().run_once()
    cluster.stored()[1].write_bytes(b"")

    def work_for_three_dates():
        for _ in range(3):
            cluster.trade()
            serve(cluster)

    with pytest.raises(BackupError, match="lacks 3 records"):
        work_for_three_dates()
    assert cluster.read("list").exit_code == 1
    assert "lacks 3" in cluster.alarms()["retention-stalled"]
    serve(cluster, accepted=3)
    assert not cluster.alarms()
    work_for_three_dates()
    wanted = f"T9.{DATE}.000001.0200", sales[1], sales[2]
    assert [cluster.read("find", key).exit_code for key in wanted] == [1, 2, 0]
    assert harness.command("verify")[0] == 0


def test_cold_objects_stop_neither_retention_nor_verification(cluster, harness, monkeypatch):
    sales = cluster.trade(36)
    cluster.archiver().run_once()
    get = DirectoryTarget.get

    def get_unless_cold(target, name):
        if f"/{DATE}/" in name:
            raise ObjectCold(name)
        return get(target, name)

    monkeypatch.setattr(DirectoryTarget, "get", get_unless_cold)
    cluster.trade()
    assert serve(cluster).removed == 6
    status, result = harness.command("verify")
    assert (status, result["archived"], result["cold_objects"]) == (0, 3, 1)
    assert cluster.read("find", sales[0]).exit_code == 2


def test_an_alarm_names_the_terminals_that_never_close_until_they_do(cluster):
    for terminal in ("OLD", "WEB", "WEB"):
        approved(cluster.do(CREDIT, Type.SALE, terminal=terminal))
    cluster.trade(35)
    serve(cluster)
    assert not cluster.alarms()
    cluster.trade()
    serve(cluster)
    assert "SHOP-1/WEB, SHOP-1/OLD" in cluster.alarms()["retention-blocked"]
    for terminal in ("OLD", "WEB"):
        approved(cluster.do(0, Type.CLOSE, terminal=terminal))
    serve(cluster)
    assert not cluster.alarms()


@pytest.mark.parametrize("traded_dates", [0, 3])
def test_A1_the_horizon_never_passes_the_dates_that_terminals_use(cluster, traded_dates):
    cluster.trade(traded_dates)
    today = cluster.today
    approved(cluster.do(CREDIT, Type.SALE, terminal="WRONG", date=20991231))
    cluster.now_ms += 365 * DAY_MS
    assert json.loads(cluster.set_policy().stdout)["is_idle"]
    assert serve(cluster).date == (add_days(today, -2) if traded_dates else 0)
    assert not cluster.alarms()
    approved(cluster.do(CREDIT, Type.SALE, terminal="T2", date=today))
    cluster.now_ms -= 365 * DAY_MS  # the operator corrects the ledger's time
    cluster.trade(36)
    assert serve(cluster).removed == 3 * (traded_dates + 1)


def test_A1_an_operator_lowers_a_future_horizon_but_not_below_a_deleted_record(cluster):
    sale = cluster.command(CREDIT, Type.SALE)
    cluster.apply(sale)
    cluster.trade()
    cluster.now_ms += 365 * DAY_MS
    cluster.archiver().run_once()
    cluster.now_ms -= 365 * DAY_MS
    assert cluster.do(CREDIT, Type.SALE).outcome == Outcome.ARCHIVED
    assert "in the future" in cluster.alarms()["retention-stalled"]
    with pytest.raises(BackupError, match="backup archive set"):
        serve(cluster)
    assert json.loads(cluster.set_policy().stdout)["horizon"] == cluster.horizon.date
    assert cluster.apply(sale)[0].outcome == Outcome.ARCHIVED
    cluster.trade(36)
    assert serve(cluster).removed == 7
    assert cluster.stored() == sorted(cluster.stored(), key=lambda file: file.name)


@pytest.mark.parametrize(
    ("problem", "outcome", "status"),
    [(None, "done", 0), (PassSkipped("why"), "skipped", 0), (BackupError("why"), None, 1)],
)
def test_a_single_run_reports_the_backup_apart_from_the_pass(
    cluster, harness, monkeypatch, problem, outcome, status
):
    harness.pay()
    cluster.endpoints = harness.endpoints
    monkeypatch.setattr(Archiver, "run_once", Mock(side_effect=problem))
    options = "-r", keys.generate(harness.root / "new-key.txt"), "--scratch", harness.root, "--json"
    done = kessai(
        "backup", "run", "-t", cluster.topology_file(), "--to", harness.url, "--once", *options
    )
    result = json.loads(done.stdout)
    assert (done.exit_code, result.get("retention")) == (status, outcome)
    assert harness.repository.snapshots(*harness.repository.timelines())
    assert ("why" in done.stderr) == bool(problem)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("is_required", [False, True])
@pytest.mark.parametrize("problem", [None, PassSkipped("why")])
def test_a_single_run_ends_with_a_skipped_pass_and_can_fail_on_it(
    cluster, harness, monkeypatch, problem, is_required
):
    harness.pay()
    cluster.endpoints = harness.endpoints
    monkeypatch.setattr(Archiver, "run_once", Mock(side_effect=problem))
    options = ["-r", keys.generate(harness.root / "new-key.txt"), "--scratch", harness.root]
    options += ["--require-retention"] * is_required
    done = kessai(
        "backup", "run", "-t", cluster.topology_file(), "--to", harness.url, "--once", *options
    )
    last_line = done.output.splitlines()[-1]
    assert done.exit_code == (is_required and bool(problem))
    assert "backed up" in last_line
    assert last_line.endswith("nothing was archived: why") == bool(problem)


def archive_without_policy(cluster):
    """Archive one date in log format 8, and return the keys of all sales."""
    cluster.log_format = POLICY_FORMAT - 1
    sales = cluster.trade(35)
    serve(cluster)
    cluster.trade()
    assert serve(cluster).removed
    return sales


@pytest.mark.parametrize("log_format", [POLICY_FORMAT - 1, POLICY_FORMAT])
def test_a_single_run_into_a_copy_deletes_nothing_before_the_first_policy(
    cluster, harness, log_format
):
    sales = archive_without_policy(cluster)
    copy = shutil.copytree(harness.folder, harness.root / "copy")
    cluster.log_format = log_format
    cluster.trade()
    with pytest.raises(PassSkipped):
        cluster.new_archiver(url=copy).run_once()
    assert cluster.keys() >= {sales[1]}
    cluster.new_archiver().run_once()
    assert cluster.keys().isdisjoint(sales[:2])


def test_an_earlier_ledger_with_a_new_id_continues_the_archive_once_it_is_named(cluster):
    sales = archive_without_policy(cluster)
    earlier = MemoryStorage(cluster.storage)
    cluster.trade()
    serve(cluster)
    cluster.storage = earlier
    cluster.log_format = POLICY_FORMAT
    cluster.cluster_id = "restored"
    with pytest.raises(BackupError, match="was not restored from it"):
        serve(cluster)
    cluster.set_policy()
    serve(cluster)
    assert cluster.keys().isdisjoint(sales[:2])
    assert cluster.read("find", sales[1]).exit_code == 0
