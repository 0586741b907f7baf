"""What the backup service uploads as the cluster and the target change."""

from __future__ import annotations

import errno
import json
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from coordinator.clocks import wall_ms
from deploy.backup import BackupError, keys, retention
from deploy.backup.layout import Snapshot
from deploy.backup.repository import Repository
from deploy.backup.restore import format_time
from deploy.backup.shipping import LogShipper
from node.ledger import registry, windows
from node.ledger.commands import encode_batch
from node.storage.restore import INDEX_GAP
from tests.deploy.backup.replicas import DAY_S, Replica
from tests.node.storage.parts import pruned_to
from tests.waiting import until


@pytest.fixture(autouse=True)
def first_backup(scene, monkeypatch):
    monkeypatch.setattr("deploy.backup.source._STATUS_TIMEOUT_S", 120)
    scene.pay()
    scene.service().run_once()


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


def test_a_restore_to_a_point_in_time_keeps_later_revocations(scene):
    at_ms = wall_ms() + 60_000
    scene.pay(at_ms=at_ms)
    then = scene.a1.digest()
    scene.pay(at_ms=at_ms + 1)
    scene.revoke("terminal/M1/T1")
    scene.ship()
    assert scene.restored_digest() == scene.a1.digest() != then
    assert scene.restored_digest("--until", format_time(at_ms)) == then
    assert list(json.loads((scene.out / "a3/revoked.json").read_text())) == ["terminal/M1/T1"]
    assert "no complete snapshot from before" in str(
        scene.command("restore", "--until", "2020-01-01 00:00")
    )
    stored = b"".join(each.read_bytes() for each in scene.folder.rglob("*") if each.is_file())
    assert b"tok_0001" not in stored
    assert b"terminal/M1" not in stored


def test_a_backlog_and_a_snapshot_are_uploaded_in_pieces(scene, monkeypatch):
    monkeypatch.setattr("node.api.backup.LOG_BYTES", 1)
    monkeypatch.setattr("node.api.backup._CHUNK_BYTES", 1000)
    monkeypatch.setattr("deploy.backup.source.PART_BYTES", 4000)
    for _ in range(3):
        scene.pay()
    timeline, _ = scene.ship()
    assert len(scene.repository.segments(timeline)) == 3
    scene.service().run_once()
    assert len(scene.repository.manifest(scene.repository.snapshots(timeline)[-1]).parts) > 2
    assert scene.restored_digest() == scene.a1.digest()


def test_a_failover_continues_the_timeline(scene):
    assert "from a2" in scene.events[-1]  # not the leader
    scene.stop("a2")
    scene.pay()
    assert scene.ship()[0].number == 1
    assert scene.restored_digest() == scene.a1.digest()


def test_a_lagging_follower_does_not_make_the_backup_look_current(scene):
    before = scene.ship()[1]
    scene.pay(on=[scene.a1])
    assert scene.ship()[1] == before


def test_a_new_timeline_starts_only_when_no_node_has_the_log(scene):
    for replicas, number in (([scene.a2], 1), ([scene.a1, scene.a2], 2)):
        scene.pay()
        for replica in replicas:
            replica.store.prune(replica.last.index)
            pruned_to(replica.store, replica.last.index)
        assert scene.ship()[0].number == number
    assert scene.command("restore")[1]["records"] == 2  # timeline 2 has no snapshot yet
    scene.service().run_once()
    assert scene.command("verify")[0] == 0
    assert scene.restored_digest() == scene.a1.digest()


def test_both_histories_of_a_forced_failover_can_be_restored(scene):
    scene.a1.facts["in_sync"] = scene.a2.facts["in_sync"] = ["a1/d"]
    scene.pay(on=[scene.a1])
    scene.ship()
    scene.a2.facts |= {"in_sync": ["a2/d"], "given_up": ["a1/d"], "serving": True}
    scene.pay(on=[scene.a2])
    scene.service().run_once()
    assert scene.restored_digest() == scene.a2.digest() != scene.a1.digest()
    assert scene.restored_digest("--timeline", "1") == scene.a1.digest()
    scene.stop("a2")
    scene.a1.facts["serving"] = False
    with pytest.raises(BackupError, match="discarded"):
        scene.ship()


def test_a_diverged_log_is_never_appended(scene):
    scene.pay(on=[scene.a1])
    scene.pay(on=[scene.a2])
    scene.ship()
    scene.stop("a2")
    assert scene.ship()[0].number == 2
    assert "another hash" in scene.events[-1]


def test_overlapping_uploads_of_two_services_restore_once(scene):
    timeline, start = scene.ship()
    scene.pay()
    slower = scene.ship()[1]
    for stale in (start, slower):
        scene.repository.put_head(timeline, stale)
        scene.pay()
        scene.ship()
    assert [each[1:] for each in scene.repository.segments(timeline)] == [(2, 2), (2, 3), (3, 4)]
    assert scene.command("verify")[0] == 0
    assert scene.restored_digest() == scene.a1.digest()


def test_only_a_restored_cluster_may_continue_the_backup(scene):
    with pytest.raises(BackupError, match="holds backups of test, not other"):
        scene.service(cluster="other").run_once()
    scene.a1.facts["cluster_id"] = scene.a2.facts["cluster_id"] = "wiped"
    with pytest.raises(BackupError, match="wiped was not restored"):
        scene.ship()
    for options in ([], ["--read-only"], []):
        scene.command("restore", *options)
    assert sorted(index // INDEX_GAP for index in scene.repository.restores().values()) == [1, 2]
    scene.stop("a1", "a2")
    restored = scene.start("a1", scene.out / "a1")
    scene.service().run_once()
    scene.pay()
    scene.ship()
    assert scene.restored_digest() == restored.digest()


def test_new_recipients_start_a_timeline_and_displace_the_old_service(scene):
    old = LogShipper("test", scene.repository, scene.encryptor, scene.log)
    scene.ship(old)
    old_key, scene.key = scene.key, scene.root / "new.txt"
    scene.encryptor = keys.Encryptor([keys.generate(scene.key)])
    scene.service().run_once()
    with pytest.raises(BackupError, match="other recipients"):
        scene.ship(old)
    assert not old.owns_target
    assert scene.restored_digest() == scene.a1.digest()
    assert "wrong key: timeline 1" in str(scene.command("verify"))
    assert scene.command("verify", "-i", old_key)[0] == 0


def no_space(descriptor):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_a_full_target_is_named_and_loses_nothing(scene, monkeypatch):
    scene.pay()
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", no_space)
        with running(scene.service()) as metric:
            until(lambda: metric("errors_total") >= 2)
            assert metric("last_upload_timestamp_seconds") == 0
            assert f"cannot write {scene.url}/" in scene.events[-1]
            assert "No space left" in scene.events[-1]
            full.undo()
            now_ms = wall_ms()
            until(lambda: metric("last_upload_timestamp_seconds") * 1000 > now_ms)
            assert metric("last_snapshot_timestamp_seconds") > 0
    assert not list(scene.folder.rglob(".*"))
    assert scene.restored_digest() == scene.a1.digest()


def test_an_unmounted_target_is_not_created_again(scene):
    service = scene.service()
    service.run_once()
    scene.folder.rename(scene.root / "away")
    with pytest.raises(BackupError, match=r"kessai-backup\.json is missing"):
        service.run_once()
    assert not scene.folder.exists()


def test_an_interrupted_snapshot_is_deleted(scene):
    def parts():
        yield b"first"
        raise KeyboardInterrupt

    snapshot = Snapshot(scene.ship()[0], 1, wall_ms(), "0" * 8)
    with pytest.raises(KeyboardInterrupt):
        scene.repository.put_snapshot(snapshot, parts(), scene.encryptor)
    assert not (scene.folder / snapshot.path).exists()


def test_retention_keeps_what_its_period_needs(scene):
    repository = scene.repository
    for minutes in (1, 2):
        scene.pay(at_ms=wall_ms() + minutes * 60_000)
        scene.service().run_once()
    (timeline,) = repository.timelines()
    first, second, third = repository.snapshots(timeline)
    abandoned = Snapshot(timeline, 1, first.at_ms - retention.ABANDONED_MS, "0" * 8)
    repository.target.put(abandoned.incomplete, b"")
    assert retention.prune(repository, second.at_ms + 999, 1000) == []
    assert not (scene.folder / abandoned.path).exists()
    (scene.folder / first._replace(upload="1" * 8).path).mkdir()
    assert retention.prune(repository, second.at_ms + 1000, 1000) == [first]
    assert [each.first for each in repository.segments(timeline)] == [3]
    assert scene.command("verify")[0] == 0
    part = (scene.folder / third.part(0)).rename(scene.root / "part")
    assert retention.prune(repository, 2 * third.at_ms, 1) == []
    assert scene.restored_digest() == scene.a1.digest()  # from the older snapshot
    part.rename(scene.folder / third.part(0))
    assert retention.prune(repository, 2 * third.at_ms, 1) == [second]
    assert scene.restored_digest() == scene.a1.digest()


def test_a_lost_head_starts_a_timeline_and_the_old_one_expires(scene):
    (scene.folder / scene.ship()[0].head).unlink()
    scene.ship()
    assert retention.prune(scene.repository, 2 * wall_ms(), 1) == []
    scene.service().run_once()
    retention.prune(scene.repository, 2 * wall_ms(), 1)
    assert [each.number for each in scene.repository.timelines()] == [2]
    assert scene.command("verify")[0] == 0


def test_verify_audits_the_ledger(scene, monkeypatch):
    scene.pay()
    scene.ship()
    monkeypatch.setattr("node.ledger.tables.WorkingSet.keep_line", lambda *arguments: None)
    status, result = scene.command("verify")
    assert status == 1
    assert "the audit failed" in result["problems"][0]


def test_the_registry_and_the_windows_are_restored_from_snapshot_and_log(scene):
    def commit(command):
        payload = encode_batch(wall_ms(), (command,))
        for replica in scene.replicas.values():
            replica.commit(payload)

    merchants = {"M1": registry.Merchant("Shop", (registry.Contract.CREDIT,))}
    shards = {registry.merchant_shard("M1"): merchants}
    commit(registry.update_command(registry.Part("a", 0, 0, last=False, merchants=shards)))
    scene.service().run_once()  # in the middle of an import
    commit(registry.update_command(registry.Part("a", 0, 1, last=True)))
    commit(windows.order(windows.Windows(1)))
    scene.ship()
    assert scene.command("verify")[0] == 0
    assert scene.restored_digest() == scene.a1.digest()
    with (
        closing(Replica("a2", scene.out / "a2").store) as store,
        closing(store.open_view().result()[0]) as view,
    ):
        read = view.rows.get
        assert registry.read_merchants(read, registry.read_head(read)) == merchants
        assert windows.stored(view.rows).revision == 1


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_lost_new_key_does_not_lock_the_older_timelines(scene, has_snapshot):
    scene.encryptor = keys.Encryptor([keys.generate(scene.root / "lost.txt")])
    (scene.service().run_once if has_snapshot else scene.ship)()
    for command in ("verify", "restore"):
        status, result = scene.command(command, "--timeline", "1")
        assert (status, "wrong key: timeline 2" in str(result)) == (1, True)
    assert scene.restored_digest("--timeline", "1", "--skip-damaged") == scene.a1.digest()


def test_payments_in_a_timeline_without_a_snapshot_are_not_dropped_silently(scene):
    scene.a1.facts["given_up"] = scene.a2.facts["given_up"] = ["b1/d"]
    scene.ship()
    scene.pay()
    scene.ship()
    for command in ("verify", "restore"):
        status, result = scene.command(command)
        assert (status, "no complete snapshot" in str(result)) == (1, True)
        assert scene.command(command, "--timeline", "1")[0] == 0
    assert scene.command("restore", "--skip-damaged")[1]["records"] == 1


def test_an_older_snapshot_replaces_a_damaged_one_only_if_the_log_reaches_it(scene):
    timeline, head = scene.ship()
    scene.pay()
    scene.service().run_once()
    scene.repository.put_head(timeline, head)  # as if the log upload had not followed yet
    shutil.rmtree(scene.folder / timeline.path / "log")
    (scene.folder / scene.repository.snapshots(timeline)[-1].part(0)).unlink()
    assert scene.command("restore")[0] == 1
    assert scene.command("restore", "--skip-damaged")[1]["records"] == 1


@pytest.mark.parametrize("lost", ["*", "manifest.json", "000000.gz.age"])
def test_a_snapshot_that_disappears_is_replaced(scene, lost):
    with running(scene.service()) as metric:
        first = until(lambda: metric("last_snapshot_timestamp_seconds"))
        for file in list(scene.folder.glob(f"timelines/*/snapshots/*/{lost}")):
            file.unlink()
        until(lambda: metric("last_snapshot_timestamp_seconds") > first)
    assert scene.restored_digest() == scene.a1.digest()


def test_a_nodes_clock_jump_does_not_date_the_backup_in_the_future(scene, monkeypatch):
    for module in ("control", "backup"):
        monkeypatch.setattr(f"node.api.{module}.wall_ms", lambda: wall_ms() + DAY_S * 1000)
    scene.service().run_once()
    assert scene.command("verify")[1]["until_ms"] <= wall_ms()


def test_future_payment_timestamps_do_not_silence_the_stale_backup_alert(scene):
    scene.pay(at_ms=wall_ms() + DAY_S * 1000)
    with running(scene.service()) as metric:
        assert until(lambda: metric("last_upload_timestamp_seconds")) <= wall_ms() / 1000


def test_a_full_target_does_not_collect_empty_timelines(scene, monkeypatch):
    scene.a1.facts["given_up"] = scene.a2.facts["given_up"] = ["b1/d"]
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", no_space)
        for _ in range(3):
            with pytest.raises(BackupError, match="No space left"):
                scene.ship()
    assert scene.ship()[0].number == 2


def test_a_single_run_applies_retention_to_a_full_target(scene, monkeypatch):
    scene.service().run_once()
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", no_space)
        with pytest.raises(BackupError, match="No space left"):
            scene.service(keep_s=0).run_once()
    assert scene.command("verify")[1]["snapshots"] == 1


def test_failed_retention_is_retried_often_enough_to_alert(scene, monkeypatch):
    def denied(*arguments):
        raise BackupError("cannot delete")

    monkeypatch.setattr(retention, "prune", denied)
    with running(scene.service()) as metric:
        until(lambda: metric("errors_total") > 3)


def test_a_single_run_replaces_a_corrupt_revocation_list(scene):
    scene.revoke("terminal/M1/T1")
    (scene.folder / scene.ship()[1].revocations).write_bytes(b"rotten")
    assert scene.command("verify")[0] == 1
    scene.service().run_once()
    assert scene.command("restore")[1].get("revocations") == 1


@pytest.mark.parametrize("read", ["read_segment", "manifest"])
def test_verify_does_not_report_what_expires_while_it_runs(scene, monkeypatch, read):
    for _ in range(2):
        scene.pay()
        scene.service().run_once()
    original = getattr(Repository, read)

    def expire_first(*arguments):
        monkeypatch.setattr(Repository, read, original)
        assert retention.prune(scene.repository, wall_ms() + 1, 1)
        return original(*arguments)

    monkeypatch.setattr(Repository, read, expire_first)
    status, result = scene.command("verify")
    assert (status, result["problems"], result["snapshots"]) == (0, [], 1)
