"""Only verified data counts as backed up, and a backup's time is that up to which it is complete.

The damage is injected into what a node sends, as from a release that does not check its own data.
"""

import json
import os
import random
import time
from contextlib import closing

import apsw
import msgspec
import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError, layout, retention
from deploy.backup.restore import format_time
from deploy.backup.snapshot_check import SnapshotCheck
from node.storage import schema
from tests.compatibility.command_line import kessai
from tests.deploy.backup.replicas import DAY_S, BackupHarness
from tests.deploy.backup.test_service import no_space, running
from tests.deploy.cases import soak_except
from tests.waiting import until


@pytest.fixture(autouse=True)
def one_payment(harness, monkeypatch):
    monkeypatch.setattr("deploy.backup.source._STATUS_TIMEOUT_S", 120)
    harness.pay()


def edited(content, edit, folder):
    file = folder / "edited.db"
    file.write_bytes(content)
    with closing(apsw.Connection(str(file))) as connection:
        edit(connection)
    return file.read_bytes()


def sql(statement):
    return lambda connection: connection.execute(statement).fetchall()


def change_meta(**fields):
    def edit(connection):
        connection.execute(
            *msgspec.structs.replace(schema.read_meta(connection), **fields).update()
        )

    return edit


def duplicate_row(connection):
    """What a replica writes after its index has lost a key: checksums and tallies all match."""
    ((number, crc),) = connection.execute("SELECT tab, crc FROM ledger WHERE rowid = 1")
    connection.execute("INSERT INTO ledger SELECT * FROM ledger WHERE rowid = 1")
    table = next(table for table, each in schema.TABLE_NUMBER.items() if each == number)
    tallies = schema.read_meta(connection).tallies
    tally = schema.Tally(tallies[table].rows + 1, tallies[table].crc_sum + crc)
    change_meta(tallies=tallies | {table: tally})(connection)


DAMAGE = {
    "row": sql("UPDATE ledger SET value = zeroblob(9) WHERE rowid = 1"),
    "key": sql("UPDATE ledger SET key = CAST(x'ff31' AS TEXT) WHERE rowid = 1"),
    "missing row": sql("DELETE FROM ledger WHERE rowid = 1"),
    "duplicate row": duplicate_row,
    "chain hash": change_meta(prune_hash="00" * 32),
}


def damage_snapshots(replica, edit, folder, monkeypatch):
    original = replica.store.open_snapshot

    def open_snapshot():
        future = original()
        made, file = future.result()
        content = edited(file.read(), edit, folder)
        assert len(content) == made.size
        os.pwrite(file.fileno(), content, 0)
        file.seek(0)
        return future

    monkeypatch.setattr(replica.store, "open_snapshot", open_snapshot)


def stored(harness):
    return [
        s for each in harness.repository.timelines() for s in harness.repository.snapshots(each)
    ]


def store_unverified(harness, snapshot, edit=None):
    """Rewrites a snapshot as release 9fc186a would have stored it."""
    repository = harness.repository
    if edit:
        (digest,) = repository.manifest(snapshot).parts
        content = repository.read_part(snapshot, 0, digest, harness.decryptor)
        repository.put_snapshot(snapshot, [edited(content, edit, harness.root)], harness.encryptor)
    manifest = repository.manifest(snapshot)
    old = {name: getattr(manifest, name) for name in ("size_bytes", "stored_bytes", "parts")}
    repository.target.put(snapshot.manifest, layout.encode_record(old))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("damage", soak_except(DAMAGE, "row", "chain hash"))
def test_backup_reports_a_damaged_snapshot_and_fetches_one_from_the_next_node(
    harness, monkeypatch, damage
):
    damage_snapshots(harness.a2, DAMAGE[damage], harness.root, monkeypatch)
    service = harness.service()
    service.run_once()
    assert harness.events[-2].startswith("damaged: a2 at ")
    assert "from a1" in harness.events[-1]
    assert service.metrics.registry.get_sample_value("kessai_backup_errors_total") == 1
    assert len(list(harness.folder.glob("timelines/*/snapshots/*"))) == 1
    assert not list(harness.root.glob("snapshot-check-*"))
    assert harness.restored_digest() == harness.a1.digest()


def test_backup_keeps_its_verified_snapshot_when_every_node_sends_a_damaged_one(
    harness, monkeypatch
):
    harness.service().run_once()
    before = stored(harness)
    for replica in harness.replicas.values():
        damage_snapshots(replica, DAMAGE["row"], harness.root, monkeypatch)
    with pytest.raises(BackupError, match=r"a2 at .* damaged.*a1 at .* damaged"):
        harness.service(keep_s=0).run_once()
    assert stored(harness) == before


@pytest.mark.parametrize("seed", soak_except(range(4), 0))
def test_backup_reports_a_flipped_bit_in_a_log_entry_and_does_not_store_it(
    harness, monkeypatch, seed
):
    harness.service().run_once()
    harness.pay()
    original, chance = harness.a2.store.read_committed, random.Random(seed)

    def read_committed(*arguments):
        committed, entries = original(*arguments)
        field = "payload" if seed % 2 and len(entries) > 1 else "hash"
        value = bytearray(getattr(entries[-1], field))
        value[chance.randrange(len(value))] ^= 1 << chance.randrange(8)
        last = msgspec.structs.replace(entries[-1], **{field: bytes(value)})
        return committed, (*entries[:-1], last)

    monkeypatch.setattr(harness.a2.store, "read_committed", read_committed)
    harness.events.clear()
    harness.service().run_once()
    assert {each.split(" at ")[0] for each in harness.events if "damaged" in each} == {
        "damaged: a2"
    }
    assert len(harness.repository.timelines()) == 1
    assert harness.command("verify")[0] == 0


def test_backup_retention_does_not_rely_on_an_unverified_snapshot(harness):
    """Old backup snapshots are deleted only once a newer one has passed its integrity check."""
    for _ in range(2):
        harness.service().run_once()
        harness.pay()
    old = stored(harness)
    store_unverified(harness, old[1], DAMAGE["row"])
    assert retention.prune(harness.repository, 2 * wall_ms(), 1) == []
    store_unverified(harness, old[0])
    assert retention.prune(harness.repository, 2 * wall_ms(), 1) == []
    with running(harness.service()) as metric:  # does not wait for --snapshot-every
        until(lambda: metric("last_snapshot_timestamp_seconds"))
    assert retention.prune(harness.repository, 2 * wall_ms(), 1) == old


def test_backup_retention_keeps_the_older_snapshot_if_the_newer_one_is_corrupt(harness):
    for _ in range(2):
        harness.service().run_once()
    (harness.folder / stored(harness)[1].part(0)).write_bytes(b"rotten")
    assert retention.prune(harness.repository, 2 * wall_ms(), 1) == []
    assert harness.restored_digest() == harness.a1.digest()


@pytest.mark.parametrize("damage", soak_except(["row", "key", "chain hash"], "key"))
def test_backup_verify_fails_on_damage_in_an_older_snapshot(harness, damage):
    for _ in range(2):
        harness.service().run_once()
        harness.pay()
    older = stored(harness)[0]
    store_unverified(harness, older, DAMAGE[damage])
    status, result = harness.command("verify")
    assert status == 1
    assert older.path in result["problems"][0]


def test_backup_snapshot_is_stored_unverified_when_the_scratch_disk_is_full(harness, monkeypatch):
    harness.service().run_once()
    monkeypatch.setattr("deploy.backup.snapshot_check.check_room", lambda *_: no_space(0))
    with pytest.raises(BackupError, match=r"without verifying.*No space left.*--scratch"):
        harness.service(keep_s=0).run_once()
    (timeline,) = json.loads(kessai("backup", "list", harness.url, "--json").stdout)["timelines"]
    assert [each["verified"] for each in timeline["snapshots"]] == [True, False]


def test_snapshot_verification_deletes_abandoned_scratch_copies_but_not_one_in_use(tmp_path):
    with closing(SnapshotCheck(tmp_path, 1)):
        (in_use,) = tmp_path.glob("snapshot-check-*")
        (tmp_path / "snapshot-check-killed").mkdir()
        for folder in tmp_path.glob("snapshot-check-*"):
            os.utime(folder, (0, time.time() - DAY_S))
        SnapshotCheck(tmp_path, 1).close()
        assert list(tmp_path.glob("snapshot-check-*")) == [in_use]


def test_backup_of_an_isolated_replica_has_the_time_of_its_last_entry(harness, monkeypatch):
    """A backup from a cut-off replica is dated by its last payment, so it shows as stale."""
    last_ms = wall_ms()
    harness.pay(at_ms=last_ms)
    harness.pay(on=[harness.a1])
    harness.stop("a1")
    for module in ("node.api.backup", "deploy.backup.service", "deploy.cli.backup"):
        monkeypatch.setattr(f"{module}.wall_ms", lambda: wall_ms() + DAY_S * 1000)
    service = harness.service()
    service.run_once()
    assert any(each.startswith("no-leader: ") for each in harness.events)
    metric = service.metrics.registry.get_sample_value
    assert metric("kessai_backup_last_snapshot_timestamp_seconds") == last_ms / 1000
    (timeline,) = json.loads(kessai("backup", "list", harness.url, "--json").stdout)["timelines"]
    assert timeline["from_ms"] == timeline["until_ms"] == last_ms
    assert harness.command("restore", "--until", format_time(last_ms))[1]["records"] == 2
    for _ in ("this release", "0.2.0"):
        status, result = harness.command("verify", "--max-age", "1h")
        assert (status, result["until_ms"]) == (1, last_ms)
        store_unverified(harness, stored(harness)[0])


def test_backup_time_is_unknown_without_a_leader_or_a_payment(tmp_path):
    """A backup of an empty, leaderless cluster has no date, so it fails the `--max-age` check."""
    (root := tmp_path / "empty").mkdir()
    with closing(BackupHarness(root)) as empty:
        empty.a2.commit(b"")
        empty.stop("a1")
        empty.service().run_once()
        assert "snapshot an unknown time" in kessai("backup", "list", empty.url).stdout
        status, result = empty.command("verify", "--max-age", "1h")
    assert (status, result["until_ms"]) == (1, 0)
