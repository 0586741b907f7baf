"""What the backup service uploads as the cluster and the target change."""

import errno
import json
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError, keys, retention
from deploy.backup.layout import Snapshot
from deploy.backup.repository import Repository
from deploy.backup.restore import format_time
from deploy.backup.shipping import LogShipper
from node.ledger import registry, windows
from node.ledger.commands import encode_batch
from node.ledger.references import RESTORE_GAP
from tests.deploy.backup.replicas import DAY_S, Replica
from tests.deploy.cases import soak_except
from tests.node.storage.parts import pruned_to
from tests.waiting import until


@pytest.fixture(autouse=True)
def first_backup(harness, monkeypatch):
    monkeypatch.setattr("deploy.backup.source._STATUS_TIMEOUT_S", 120)
    harness.pay()
    harness.service().run_once()


@contextmanager
def running(service):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(service.run, stop)
        try:
            yield lambda name: service.metrics.registry.get_sample_value(f"kessai_backup_{name}")
        finally:
            stop.set()
            done.result()


@pytest.mark.soak(ci=True)
def test_a_restore_to_a_point_in_time_keeps_later_revocations(harness):
    """Restoring to an earlier time does not make certificates revoked since then valid again."""
    at_ms = wall_ms() + 60_000
    harness.pay(at_ms=at_ms)
    then = harness.a1.digest()
    harness.pay(at_ms=at_ms + 1)
    harness.revoke("terminal/M1/T1")
    harness.ship()
    assert harness.restored_digest() == harness.a1.digest() != then
    assert harness.restored_digest("--until", format_time(at_ms)) == then
    assert list(json.loads((harness.out / "a3/revoked.json").read_text())) == ["terminal/M1/T1"]
    assert "no complete snapshot from before" in str(
        harness.command("restore", "--until", "2020-01-01 00:00")
    )
    stored = b"".join(each.read_bytes() for each in harness.folder.rglob("*") if each.is_file())
    assert b"tok_0001" not in stored
    assert b"terminal/M1" not in stored


@pytest.mark.soak(ci=True)
def test_log_backlog_and_snapshot_are_uploaded_in_bounded_parts(harness, monkeypatch):
    monkeypatch.setattr("node.api.backup.LOG_BYTES", 1)
    monkeypatch.setattr("node.api.backup._CHUNK_BYTES", 1000)
    monkeypatch.setattr("deploy.backup.source.PART_BYTES", 4000)
    for _ in range(3):
        harness.pay()
    timeline, _ = harness.ship()
    assert len(harness.repository.segments(timeline)) == 3
    harness.service().run_once()
    assert len(harness.repository.manifest(harness.repository.snapshots(timeline)[-1]).parts) > 2
    assert harness.restored_digest() == harness.a1.digest()


def test_backup_timeline_continues_across_a_failover(harness):
    """After a node fails, the backup continues the same log history from another node."""
    assert "from a2" in harness.events[-1]  # not the leader
    harness.stop("a2")
    harness.pay()
    assert harness.ship()[0].number == 1
    assert harness.restored_digest() == harness.a1.digest()


def test_a_lagging_follower_does_not_make_the_backup_look_current(harness):
    """Reading from a follower that is behind does not advance the backup's "up to date" time."""
    before = harness.ship()[1]
    harness.pay(on=[harness.a1])
    assert harness.ship()[1] == before


@pytest.mark.soak(ci=True)
def test_backup_starts_a_new_timeline_only_when_every_node_has_pruned_the_needed_log(harness):
    """The backup starts a separate log history only if no node still has the entries it needs."""
    for replicas, number in (([harness.a2], 1), ([harness.a1, harness.a2], 2)):
        harness.pay()
        for replica in replicas:
            replica.store.prune(replica.last.index)
            pruned_to(replica.store, replica.last.index)
        assert harness.ship()[0].number == number
    assert harness.command("restore")[1]["records"] == 2  # timeline 2 has no snapshot yet
    harness.service().run_once()
    assert harness.command("verify")[0] == 0
    assert harness.restored_digest() == harness.a1.digest()


def test_both_histories_of_a_forced_failover_can_be_restored(harness):
    """After a forced failover, the backup can restore either the old or the new site's ledger."""
    harness.a1.facts["in_sync"] = harness.a2.facts["in_sync"] = ["a1/d"]
    harness.pay(on=[harness.a1])
    harness.ship()
    harness.a2.facts |= {"in_sync": ["a2/d"], "given_up": ["a1/d"], "serving": True}
    harness.pay(on=[harness.a2])
    harness.service().run_once()
    assert harness.restored_digest() == harness.a2.digest() != harness.a1.digest()
    assert harness.restored_digest("--timeline", "1") == harness.a1.digest()
    harness.stop("a2")
    harness.a1.facts["serving"] = False
    with pytest.raises(BackupError, match="discarded"):
        harness.ship()


def test_diverged_log_is_never_appended_to_the_backup(harness):
    """A log that conflicts with the backed-up one is stored as a separate history."""
    harness.pay(on=[harness.a1])
    harness.pay(on=[harness.a2])
    harness.ship()
    harness.stop("a2")
    assert harness.ship()[0].number == 2
    assert "another hash" in harness.events[-1]


def test_overlapping_log_segments_of_two_backup_services_restore_the_exact_ledger(harness):
    """If two backup services upload overlapping parts of the log, a restore is still exact."""
    timeline, start = harness.ship()
    harness.pay()
    slower = harness.ship()[1]
    for stale in (start, slower):
        harness.repository.put_head(timeline, stale)
        harness.pay()
        harness.ship()
    assert [each[1:] for each in harness.repository.segments(timeline)] == [(2, 2), (2, 3), (3, 4)]
    assert harness.command("verify")[0] == 0
    assert harness.restored_digest() == harness.a1.digest()


@pytest.mark.soak(ci=True)
def test_backup_target_refuses_another_cluster_unless_it_was_restored_from_there(harness):
    """A backup location accepts only its own cluster, or one that was restored from it."""
    with pytest.raises(BackupError, match="holds backups of test, not other"):
        harness.service(cluster="other").run_once()
    harness.a1.facts["cluster_id"] = harness.a2.facts["cluster_id"] = "wiped"
    with pytest.raises(BackupError, match="wiped was not restored"):
        harness.ship()
    for options in ([], ["--read-only"], []):
        harness.command("restore", *options)
    indexes = harness.repository.restores().values()
    assert sorted(index // RESTORE_GAP for index in indexes) == [1, 2]
    harness.stop("a1", "a2")
    restored = harness.start("a1", harness.out / "a1")
    harness.service().run_once()
    harness.pay()
    harness.ship()
    assert harness.restored_digest() == restored.digest()


def test_new_backup_key_starts_a_timeline_and_uploads_with_the_old_key_fail(harness):
    """A new encryption key starts a separate backup history, and locks out the old uploader."""
    old = LogShipper("test", harness.repository, harness.encryptor, harness.log)
    harness.ship(old)
    old_key, harness.key = harness.key, harness.root / "new.txt"
    harness.encryptor = keys.Encryptor([keys.generate(harness.key)])
    harness.service().run_once()
    with pytest.raises(BackupError, match="other recipients"):
        harness.ship(old)
    assert not old.owns_target
    assert harness.restored_digest() == harness.a1.digest()
    assert "wrong key: timeline 1" in str(harness.command("verify"))
    assert harness.command("verify", "-i", old_key)[0] == 0


def no_space(descriptor):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_full_backup_target_is_reported_and_no_data_is_lost(harness, monkeypatch):
    harness.pay()
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", no_space)
        with running(harness.service()) as metric:
            until(lambda: metric("errors_total") >= 2)
            assert metric("last_upload_timestamp_seconds") == 0
            assert f"cannot write {harness.url}/" in harness.events[-1]
            assert "No space left" in harness.events[-1]
            full.undo()
            now_ms = wall_ms()
            until(lambda: metric("last_upload_timestamp_seconds") * 1000 > now_ms)
            assert metric("last_snapshot_timestamp_seconds") > 0
    assert not list(harness.folder.rglob(".*"))
    assert harness.restored_digest() == harness.a1.digest()


def test_backup_progress_reaches_the_nodes_only_while_uploads_succeed(harness, monkeypatch):
    """Nodes are told that the backup is up to date only once its uploads succeed."""
    monkeypatch.setattr("deploy.backup.source._REPORT_TIMEOUT_S", 120)
    nodes = (harness.a1.backups, harness.a2.backups)
    earlier_ms = [each.complete_ms for each in nodes]
    harness.pay()
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", no_space)
        with running(harness.service()) as metric:
            until(lambda: metric("errors_total") >= 2)
            assert [each.complete_ms for each in nodes] == earlier_ms
            full.undo()
            now_ms = wall_ms()
            until(lambda: all(each.complete_ms > now_ms for each in nodes))
            until(lambda: all(each.interval_ms for each in nodes))
    assert not any(each.interval_ms for each in nodes)
    now_ms = wall_ms()
    harness.service().run_once()
    assert [(each.complete_ms >= now_ms, each.interval_ms) for each in nodes] == [(True, 0)] * 2


def test_backup_fails_instead_of_recreating_a_target_directory_that_vanished(harness):
    service = harness.service()
    service.run_once()
    harness.folder.rename(harness.root / "away")
    with pytest.raises(BackupError, match=r"kessai-backup\.json is missing"):
        service.run_once()
    assert not harness.folder.exists()


def test_interrupted_snapshot_upload_is_deleted_from_the_backup(harness):
    def parts():
        yield b"first"
        raise KeyboardInterrupt

    snapshot = Snapshot(harness.ship()[0], 1, wall_ms(), "0" * 8)
    with pytest.raises(KeyboardInterrupt):
        harness.repository.put_snapshot(snapshot, parts(), harness.encryptor)
    assert not (harness.folder / snapshot.path).exists()


@pytest.mark.soak(ci=True)
def test_retention_keeps_the_snapshots_and_segments_needed_to_restore_its_period(harness):
    repository = harness.repository
    for minutes in (1, 2):
        harness.pay(at_ms=wall_ms() + minutes * 60_000)
        harness.service().run_once()
    (timeline,) = repository.timelines()
    first, second, third = repository.snapshots(timeline)
    abandoned = Snapshot(timeline, 1, first.at_ms - retention.ABANDONED_MS, "0" * 8)
    repository.target.put(abandoned.incomplete, b"")
    assert retention.prune(repository, second.at_ms + 999, 1000) == []
    assert not (harness.folder / abandoned.path).exists()
    (harness.folder / first._replace(upload="1" * 8).path).mkdir()
    assert retention.prune(repository, second.at_ms + 1000, 1000) == [first]
    assert [each.first for each in repository.segments(timeline)] == [3]
    assert harness.command("verify")[0] == 0
    part = (harness.folder / third.part(0)).rename(harness.root / "part")
    assert retention.prune(repository, 2 * third.at_ms, 1) == []
    assert harness.restored_digest() == harness.a1.digest()  # from the older snapshot
    part.rename(harness.folder / third.part(0))
    assert retention.prune(repository, 2 * third.at_ms, 1) == [second]
    assert harness.restored_digest() == harness.a1.digest()


def test_backup_starts_a_new_timeline_and_expires_the_old_one_if_its_head_record_is_lost(harness):
    """If the record of upload progress is lost, the backup starts afresh and later prunes it."""
    (harness.folder / harness.ship()[0].head).unlink()
    harness.ship()
    assert retention.prune(harness.repository, 2 * wall_ms(), 1) == []
    harness.service().run_once()
    retention.prune(harness.repository, 2 * wall_ms(), 1)
    assert [each.number for each in harness.repository.timelines()] == [2]
    assert harness.command("verify")[0] == 0


def test_backup_verify_audits_the_restored_ledger(harness, monkeypatch):
    """`backup verify` fails if the ledger restored from the backup has inconsistent totals."""
    harness.pay()
    harness.ship()
    monkeypatch.setattr(
        "node.ledger.working_set.WorkingSet.put_open_total", lambda *arguments: None
    )
    status, result = harness.command("verify")
    assert status == 1
    assert "the audit failed" in result["problems"][0]


def test_merchant_registry_and_service_windows_are_restored_from_snapshot_and_log(harness):
    def commit(command):
        payload = encode_batch(wall_ms(), (command,))
        for replica in harness.replicas.values():
            replica.commit(payload)

    merchants = {"M1": registry.Merchant("Shop", (registry.Contract.CREDIT,))}
    shards = {registry.merchant_shard("M1"): merchants}
    commit(registry.update_command(registry.Part("a", 0, 0, last=False, merchants=shards)))
    harness.service().run_once()  # in the middle of an import
    commit(registry.update_command(registry.Part("a", 0, 1, last=True)))
    commit(windows.schedule_command(windows.Windows(1)))
    harness.ship()
    assert harness.command("verify")[0] == 0
    assert harness.restored_digest() == harness.a1.digest()
    with (
        closing(Replica("a2", harness.out / "a2").store) as store,
        closing(store.open_view().result()[0]) as view,
    ):
        read = view.rows.get
        assert registry.read_merchants(read, registry.read_head(read)) == merchants
        assert windows.read_schedule(view.rows).revision == 1


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_older_backup_timeline_is_restorable_when_the_newest_encryption_key_is_lost(
    harness, has_snapshot
):
    """Losing the newest encryption key does not prevent restoring what an older key encrypted."""
    harness.encryptor = keys.Encryptor([keys.generate(harness.root / "lost.txt")])
    (harness.service().run_once if has_snapshot else harness.ship)()
    for command in ("verify", "restore"):
        status, result = harness.command(command, "--timeline", "1")
        assert (status, "wrong key: timeline 2" in str(result)) == (1, True)
    assert harness.restored_digest("--timeline", "1", "--skip-damaged") == harness.a1.digest()


def test_payments_in_a_timeline_without_a_snapshot_are_not_dropped_silently(harness):
    """Verify and restore fail if newer backed-up payments have no snapshot to restore from."""
    harness.a1.facts["given_up"] = harness.a2.facts["given_up"] = ["b1/d"]
    harness.ship()
    harness.pay()
    harness.ship()
    for command in ("verify", "restore"):
        status, result = harness.command(command)
        assert (status, "no complete snapshot" in str(result)) == (1, True)
        assert harness.command(command, "--timeline", "1")[0] == 0
    assert harness.command("restore", "--skip-damaged")[1]["records"] == 1


def test_restore_fails_if_the_newest_snapshot_is_damaged_and_the_log_is_missing(harness):
    timeline, head = harness.ship()
    harness.pay()
    harness.service().run_once()
    harness.repository.put_head(timeline, head)  # as if the log upload had not followed yet
    shutil.rmtree(harness.folder / timeline.path / "log")
    (harness.folder / harness.repository.snapshots(timeline)[-1].part(0)).unlink()
    assert harness.command("restore")[0] == 1
    assert harness.command("restore", "--skip-damaged")[1]["records"] == 1


@pytest.mark.parametrize(
    "lost", soak_except(["*", "manifest.json", "000000.gz.age"], "000000.gz.age")
)
def test_backup_service_takes_a_new_snapshot_when_the_stored_one_disappears(harness, lost):
    with running(harness.service()) as metric:
        first = until(lambda: metric("last_snapshot_timestamp_seconds"))
        for file in list(harness.folder.glob(f"timelines/*/snapshots/*/{lost}")):
            file.unlink()
        until(lambda: metric("last_snapshot_timestamp_seconds") > first)
    assert harness.restored_digest() == harness.a1.digest()


def set_service_clock(monkeypatch, ahead_days):
    for module in ("service", "shipping"):
        name = f"deploy.backup.{module}.wall_ms"
        monkeypatch.setattr(name, lambda: wall_ms() + ahead_days * DAY_S * 1000)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("has_leader", [True, False])
@pytest.mark.parametrize(
    ("service_days", "ledger_days", "expires"), [(8, 0, False), (0, 8, False), (8, 8, True)]
)
def test_backups_expire_only_if_both_clocks_find_them_old(
    harness, monkeypatch, has_leader, service_days, ledger_days, expires
):
    for _ in range(2):
        harness.pay()
        harness.service().run_once()
    (timeline,) = harness.repository.timelines()
    oldest = harness.repository.snapshots(timeline)[0]
    set_service_clock(monkeypatch, service_days)
    harness.a1.facts["serving"] = has_leader
    for replica in (harness.a1, harness.a2):
        replica.facts["ledger_skew_ms"] = ledger_days * DAY_S * 1000
    harness.service(keep_s=7 * DAY_S).run_once()
    assert (oldest not in harness.repository.snapshots(timeline)) == expires
    assert any("11,520 minutes" in event for event in harness.events) != expires


def test_service_with_a_fast_clock_does_not_upload_one_snapshot_after_another(harness, monkeypatch):
    set_service_clock(monkeypatch, 8)
    service = harness.service()
    (timeline,) = harness.repository.timelines()
    before = len(harness.repository.snapshots(timeline))
    for _ in range(3):
        service._maintain(service._ship_log())
    assert len(harness.repository.snapshots(timeline)) == before + 1


def test_a_nodes_clock_jump_does_not_date_the_backup_in_the_future(harness, monkeypatch):
    for module in ("control", "backup"):
        monkeypatch.setattr(f"node.api.{module}.wall_ms", lambda: wall_ms() + DAY_S * 1000)
    harness.service().run_once()
    assert harness.command("verify")[1]["until_ms"] <= wall_ms()


def test_future_payment_timestamps_do_not_silence_the_stale_backup_alert(harness):
    harness.pay(at_ms=wall_ms() + DAY_S * 1000)
    with running(harness.service()) as metric:
        assert until(lambda: metric("last_upload_timestamp_seconds")) <= wall_ms() / 1000


def test_full_backup_target_does_not_accumulate_empty_timelines(harness, monkeypatch):
    """Retries against a full backup disk do not each leave an empty backup history behind."""
    harness.a1.facts["given_up"] = harness.a2.facts["given_up"] = ["b1/d"]
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", no_space)
        for _ in range(3):
            with pytest.raises(BackupError, match="No space left"):
                harness.ship()
    assert harness.ship()[0].number == 2


def test_one_off_backup_deletes_expired_snapshots_even_if_the_target_is_full(harness, monkeypatch):
    harness.service().run_once()
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", no_space)
        with pytest.raises(BackupError, match="No space left"):
            harness.service(keep_s=0).run_once()
    assert harness.command("verify")[1]["snapshots"] == 1


@pytest.mark.soak(ci=True)
def test_backup_service_retries_failed_pruning_and_counts_each_error(harness, monkeypatch):
    def denied(*arguments):
        raise BackupError("cannot delete")

    monkeypatch.setattr(retention, "prune", denied)
    with running(harness.service()) as metric:
        until(lambda: metric("errors_total") > 3)


def test_one_off_backup_replaces_a_corrupt_revocation_list(harness):
    """A single backup run rewrites a corrupt backup copy of the revoked-certificate list."""
    harness.revoke("terminal/M1/T1")
    (harness.folder / harness.ship()[1].revocations).write_bytes(b"rotten")
    assert harness.command("verify")[0] == 1
    harness.service().run_once()
    assert harness.command("restore")[1].get("revocations") == 1


@pytest.mark.parametrize("read", soak_except(["read_segment", "manifest"], "read_segment"))
def test_backup_verify_does_not_report_objects_that_expire_while_it_runs(
    harness, monkeypatch, read
):
    for _ in range(2):
        harness.pay()
        harness.service().run_once()
    original = getattr(Repository, read)

    def expire_first(*arguments):
        monkeypatch.setattr(Repository, read, original)
        assert retention.prune(harness.repository, wall_ms() + 1, 1)
        return original(*arguments)

    monkeypatch.setattr(Repository, read, expire_first)
    status, result = harness.command("verify")
    assert (status, result["problems"], result["snapshots"]) == (0, [], 1)
